"""Tests of what is masked in text. `tests/fleet/test_masking.py` follows a secret through real agents."""

import random

import pytest

from agent.alerts.deliver.messages import make_digest
from agent.alerts.records.alert_record import Alert
from agent.checks.heartbeat_runs import quote_line
from agent.host.log_query import LINE_MAX_CHARS, log_text, log_texts
from agent.programs.supervisor.daemon_log import LINE_MAX_BYTES, decode_line
from agent.system.home.heartbeat_spool import last_lines
from agent.text.masking import (
    QUOTE_MAX_CHARS,
    Source,
    mask,
    mask_message,
    remember_secret,
    without_first_line,
)
from agent.text.stack_trace import stack_trace


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("https://me:pw@example.org:8/a?k=1: refused", "https://example.org:8/•••: refused"),
        ("http://example.org?k=1", "http://example.org/•••"),
        ("https://me:p/w@example.org", "https://•••"),
        ("'tgram://123:abc/456'", "'tgram://•••'"),
        ("nats://example.org:4222", "nats://example.org:4222"),
        ("unix:///run/docker.sock", "unix:///run/docker.sock"),
        ("got Bearer abcdefgh1", "got Bearer •••"),
        ("join qd1_abcDEF-123", "join qd1_•••"),
    ],
)
def test_urls_and_tokens_are_masked_without_being_known(text: str, expected: str) -> None:
    assert mask(Source.LOGGED_EVENT, text) == expected


@pytest.mark.parametrize("echo", ["p/word", "p%2Fword", "b3BzOnAvd29yZA==", "long-topic-name"])
def test_credentials_of_a_known_url_are_masked_on_their_own(echo: str) -> None:
    remember_secret(b"ntfy://ops:p%2Fword@example.org/long-topic-name")
    assert mask(Source.LOGGED_EVENT, f"example.org said {echo}") == "example.org said •••"


def test_log_lines_are_the_same_whether_masked_together_or_one_by_one(rng: random.Random) -> None:
    key = "QUJD" * 10
    remember_secret(f"first-line-of-key\n{key}\ntab\tin-a-secret".encode())
    pieces = [
        "first-line",
        "-of-key",
        key,
        "tab\tin-a-secret",
        "",
        " ",
        "\n",
        "\x1b",
        "é",
        "x" * (LINE_MAX_CHARS - 9),
    ]
    for _ in range(100):
        lines = ["".join(rng.choices(pieces, [30] * 9 + [1], k=3)) for _ in range(rng.randrange(6))]
        assert log_texts(lines) == [log_text(line) for line in lines]


def test_secret_at_the_length_limit_is_masked_before_truncation() -> None:
    remember_secret(b"0123456789")
    assert mask_message(" " * (QUOTE_MAX_CHARS - 5) + "0123456789").strip() == "•••"


@pytest.mark.parametrize("unit", ["a", "a://", "://a:", "-token", "Basic "])
def test_huge_repetitive_message_is_truncated(unit: str) -> None:
    assert len(mask_message(unit * 200_000)) <= QUOTE_MAX_CHARS


def test_stack_trace_masks_the_messages_of_causes() -> None:
    remember_secret("sécret".encode())
    error = ValueError("password=abc123\nnext")
    error.__cause__ = KeyError("sécret".encode())
    assert stack_trace(error)[1:] == ["ValueError: password=••• next", "Caused by:", "KeyError: b'•••'"]


@pytest.mark.parametrize("source", Source)
def test_known_secret_is_masked_in_each_spelling_unless_it_is_too_short(source: Source) -> None:
    for secret in (b'a "b"/c', b"Bearer horse", b"line one\nline two", b"caf\xe9", b"no"):
        remember_secret(secret)
    text = r'a "b"/c, a%20%22b%22%2Fc, a \"b\"/c, horse, line two, caf\xe9, no'
    assert mask(source, text) == "•••, " * 6 + "no"


def test_password_of_a_basic_authorization_value_is_masked_but_not_its_user() -> None:
    for secret in (b"Basic YW5uOmhvcnNlOnN0YXBsZQ==\n", b"Basic no-base64", "Basic sécret".encode()):
        remember_secret(secret)
    assert mask(Source.DAEMON_LOG, "ann:horse:staple, no-base64, sécret") == "ann:•••, •••, •••"


def test_each_line_of_a_private_key_is_masked() -> None:
    key = ["-----BEGIN KEY-----", "QUJD" * 16, "REVG" * 16, "R0hJ=="]
    remember_secret("\n".join(key).encode())
    assert [mask(Source.DAEMON_LOG, f"read {line}") for line in key] == ["read •••"] * 4


def test_log_keeps_what_only_looks_like_a_password() -> None:
    line = "GET https://shop.example/a?token=abc123"
    assert mask(Source.DAEMON_LOG, line) == line
    assert mask(Source.QUOTED_LOG, line) == "GET https://shop.example/a?token=•••"


def test_domain_of_a_contact_is_no_secret_but_a_token_in_its_host_is() -> None:
    remember_secret(b"ntfys://notifications.example/topic")
    remember_secret(b"https://en4x8k2p9q7w1.hooks.example")
    assert mask(Source.DAEMON_LOG, "2 notifications for en4x8k2p9q7w1") == "2 notifications for •••"


@pytest.mark.parametrize("printed", [b"blue\thorse", b"\x1b[31mblue\x1b[0m\thorse"])
def test_secret_with_a_tab_or_colours_is_masked_in_a_quote(printed: bytes) -> None:
    remember_secret(b"blue\thorse")
    assert quote_line(Source.HEARTBEAT, printed.decode()) == "•••"


def test_secret_that_is_longer_than_a_heartbeat_line_is_masked() -> None:
    secret = b"a long passphrase " * 100
    remember_secret(secret)
    (line,) = last_lines(b"rejected " + secret + b"\n")
    assert quote_line(Source.HEARTBEAT, line) == "rejected •••"


@pytest.mark.parametrize("chars_before_cut", range(1, 13))
def test_secret_at_the_end_of_a_truncated_log_line_leaves_no_part(chars_before_cut: int) -> None:
    secret = "Sésame-ouvre".encode()
    remember_secret(secret)
    line = b"." * (LINE_MAX_BYTES - chars_before_cut) + secret
    assert decode_line(None, line).line.lstrip(".") == "…"


@pytest.mark.parametrize(
    ("tail", "expected"), [(b"rse\nnext\n", b"next\n"), (b"rse\r9%", b"9%"), (b"rse", b"")]
)
def test_truncated_output_loses_its_partial_first_line(tail: bytes, expected: bytes) -> None:
    assert without_first_line(tail) == expected


def test_notification_masks_the_text_of_another_host_but_keeps_the_subject() -> None:
    remember_secret(b"postgres")
    remember_secret(b"blue horse")
    text = "postgresql.service failed: blue horse was refused"
    alert = Alert(id="a", name="failed", row="1", subject="postgresql.service", began_ms=0, text=text)
    notification = make_digest([(alert, "firing")], "lab", 1)
    assert notification.fields["text"] == "postgresql.service failed: ••• was refused"


def test_notification_masks_a_subject_that_is_a_command_line() -> None:
    remember_secret(b"blue-horse")
    command = "login --as blue-horse"
    alert = Alert(id="a", name="undone", row="1", subject=command, began_ms=0, text=f"{command} was undone")
    assert "horse" not in str(make_digest([(alert, "firing")], "lab", 1))


def test_secret_is_masked_in_form_encoding() -> None:
    remember_secret(b"two words&more")
    assert mask(Source.LOGGED_EVENT, "sent q=two+words%26more") == "sent q=•••"
