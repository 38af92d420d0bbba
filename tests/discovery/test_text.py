"""Tests the sanitiser, and the conversion of names that are not UTF-8."""

import os
import unicodedata

from hypothesis import given
from hypothesis import strategies as st

from discovery.text import clean, error_text, os_text

HOSTILE = "a\x1b[2J\tb\u202e\x9b\U000e0001\nc"


def test_unsafe_characters_are_removed_or_escaped() -> None:
    assert clean(HOSTILE) == "a[2J b c"
    assert clean(HOSTILE, escape=True) == r"a\x1b[2J    b\u202e\x9b\U000e0001\x0ac"


def test_letters_and_spaces_of_any_script_stay() -> None:
    text = "Büro\u00a0日本\u3000עברית"
    assert clean(text) == clean(text, escape=True) == text


@given(st.text(st.characters()), st.booleans())
def test_clean_text_is_one_line_without_controls(raw: str, escape: bool) -> None:
    text = clean(raw, escape=escape)
    assert not any(unicodedata.category(char).startswith(("C", "Zl", "Zp")) for char in text)
    assert clean(text, escape=escape) == text


def test_byte_that_is_not_utf8_is_shown_in_one_way() -> None:
    name = os.fsdecode(b"caf\xe9")
    assert os_text(name) == clean(name) == clean(name, escape=True) == r"caf\xe9"
    assert error_text(FileNotFoundError(2, "missing", name)) == r"[Errno 2] missing: 'caf\xe9'"


@given(st.binary())
def test_name_and_its_bytes_give_the_same_text(data: bytes) -> None:
    assert os_text(os.fsdecode(data)) == data.decode(errors="backslashreplace")
