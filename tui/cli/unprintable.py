"""Output in a terminal whose encoding lacks some characters."""

from __future__ import annotations

import codecs
import io
import sys

from agent.process.host_text import host_text, is_text


def replace_unprintable() -> None:
    """Replaces characters that the output's encoding lacks by `?`, instead of failing. A byte of a name that is not UTF-8
    is shown as `\\xe9`."""
    codecs.register_error("qd.unprintable", _replacement)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="qd.unprintable")


def _replacement(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    lacking = error.object[error.start : error.end]
    return "".join("?" if is_text(char) else host_text(char) for char in lacking), error.end
