"""Tests the pause that a receiver asks for, and that no reason quotes a URL."""

import pytest

from agent.alerts.records.send_attempt import SendFailure, retry_after_s, without_url


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("30", 30),
        ("0.5", 0.5),
        ("-3", 0),
        ("1e99", 86400),
        ("Thu, 01 Jan 1970 00:02:00 GMT", 20),
        ("Thu, 01 Jan 99999 00:00:00 GMT", None),
        ("nan", None),
        ("soon", None),
        ("", None),
    ],
)
def test_retry_after_is_a_number_or_a_date(header: str, seconds: float | None) -> None:
    assert retry_after_s(header, now_s=100) == seconds


def test_words_of_a_service_lose_every_part_of_the_url() -> None:
    url = "ntfys://ops:hun%2Fter2@ntfy.example:8443/lab-7f3k?token=tk_123"
    said = "no topic LAB-7F3K for ops\nwith hun/ter2 (hun%2Fter2), token tk_123 at https://ntfy.example:8443"
    assert without_url(said, url) == "no topic … for … with … (…), token … at https://…:…"


@pytest.mark.parametrize(
    ("text", "shown"),
    [("secret-long", "…"), ("hun ab", "… ab"), ("a;\tb\x1b", "a, b\\x1b"), ("x" * 201, "x" * 200)],
)
def test_reason_is_one_short_line_without_fragments_of_a_secret(text: str, shown: str) -> None:
    assert without_url(text, "json://ab:hun%2Fter@secret/secret-long") == shown


def test_partial_delivery_names_the_targets_that_were_left_out() -> None:
    assert SendFailure("busy").text == "busy"
    assert SendFailure("busy", done=("a",), left_out="b").text == "not sent to b, only to the others: busy"
