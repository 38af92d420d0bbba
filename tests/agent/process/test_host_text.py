from __future__ import annotations

import os

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from agent.core.safe_text import clean
from agent.host.log_query import escape_controls
from agent.process.event_log import without_controls
from agent.process.host_text import decode_path, encode_path, host_json, host_text, is_text
from tests.agent.odd_values import assert_sendable, odd_bytes, odd_names


def test_byte_that_is_not_utf8_is_shown_in_one_way() -> None:
    assert host_text(b"caf\xe9 caf\xc3\xa9") == "caf\\xe9 café"
    assert {show("caf\udce9") for show in (host_text, clean, without_controls, escape_controls)} == {
        "caf\\xe9"
    }


@given(odd_bytes)
def test_name_and_its_bytes_give_the_same_text(data: bytes) -> None:
    text = host_text(data)
    assert text == host_text(os.fsdecode(data)) == host_text(text) and is_text(text)
    assert_sendable(text)


@given(st.lists(odd_names, min_size=1, max_size=3))
@example([b"\xe9", b"e9", b"\\xe9"])
def test_stored_path_is_text_and_comes_back(names: list[bytes]) -> None:
    path = os.fsdecode(b"/" + b"/".join(names))
    assert_sendable(encode_path(path))
    assert decode_path(encode_path(path)) == path
    assert (encode_path(path) == path) == is_text(path)


def test_json_of_the_host_has_only_text_and_numbers() -> None:
    parsed = host_json(b'{"caf\xe9": ["\\ud800", "\\ud83d\\ude00", NaN, -Infinity, 1e999, 1.5]}')
    assert parsed == {"caf\\xe9": ["\\ud800", "😀", None, None, None, 1.5]}
    with pytest.raises(ValueError, match="nested"):
        host_json(b"[" * 100_000)
