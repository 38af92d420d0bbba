"""Prevents encoding errors when the terminal can't display some characters."""

import codecs
import io
import sys

from discovery.text import os_text


def replace_unprintable() -> None:
    """Makes stdout and stderr print `?` for unencodable characters, and escapes such as `\\xe9` for non-UTF-8 bytes."""
    codecs.register_error("qd.unprintable", _replacement)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="qd.unprintable")


def _replacement(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    lacking = error.object[error.start : error.end]
    return "".join("?" if os_text(char) == char else os_text(char) for char in lacking), error.end
