"""Converts file names, user names, log lines and other bytes from the host to valid Unicode. Pure.

Python represents a byte that is not UTF-8 as a lone surrogate, which msgspec, SQLite and terminals reject. This module
replaces it with an escape such as `\\xe9`. Keep the surrogate form only to pass a name back to the operating system.
"""

from __future__ import annotations

import json
import math
import os
import re
from typing import Any

HOST_ERRORS = "backslashreplace"
"""Error handler that gives the same text as `host_text`, for a stream that is decoded piece by piece."""
_SURROGATE = re.compile("[\ud800-\udfff]")
_BYTE = re.compile("[\udc80-\udcff]")
_BYTE_BASE = 0xDC00
_STORED_BYTE = re.compile("///([89a-f][0-9a-f])")
_QUOTED_BYTE = re.compile(r"\\udc([89a-f][0-9a-f])")
_JSON_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]|[\udc80-\udcff]")


def host_text(value: bytes | str | os.PathLike[str]) -> str:
    """Converts bytes or a name from the operating system to valid Unicode, escaping bytes that are not UTF-8."""
    if isinstance(value, bytes):
        return value.decode("utf-8", HOST_ERRORS)
    text = os.fspath(value)
    return text if text.isascii() else _SURROGATE.sub(_escape, text)


def _escape(match: re.Match[str]) -> str:
    code = ord(match[0])
    return f"\\x{code - _BYTE_BASE:02x}" if _BYTE.match(match[0]) else f"\\u{code:04x}"


def error_text(message: str) -> str:
    """Like `host_text`, but also converts surrogates that `repr` has escaped: `\\udce9` becomes `\\xe9`."""
    return _QUOTED_BYTE.sub(r"\\x\1", host_text(message))


def is_text(name: str) -> bool:
    """Returns False if a name or an argument has bytes that are not UTF-8."""
    return name.isascii() or _SURROGATE.search(name) is None


def with_host_text(value: Any) -> Any:
    """Applies `host_text` recursively to every string and key of a JSON-like value."""
    if isinstance(value, str):
        return host_text(value)
    if isinstance(value, dict):
        return {with_host_text(key): with_host_text(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [with_host_text(item) for item in value]
    return value


def host_json(data: bytes) -> Any:
    """Parses a program's JSON output. NaN and Infinity become None. Raises ValueError for invalid JSON."""
    text = data.decode("utf-8", "surrogateescape")
    try:
        value = json.loads(text, parse_float=_parse_finite_float, parse_constant=_parse_finite_float)
        return with_host_text(value) if _JSON_SURROGATE.search(text) else value
    except RecursionError as error:
        raise ValueError("nested too deeply") from error


def _parse_finite_float(text: str) -> float | None:
    number = float(text)
    return number if math.isfinite(number) else None


def encode_path(path: str) -> str:
    """Encodes a normalised path as valid Unicode, in a form that can be decoded exactly.

    A byte that is not UTF-8 becomes `///e9`, which can't occur in a normalised path. The escapes of `host_text` would
    be ambiguous, because systemd unit names can contain a literal `\\xe9`.
    """
    return path if path.isascii() else _BYTE.sub(lambda match: f"///{ord(match[0]) - _BYTE_BASE:02x}", path)


def decode_path(stored: str) -> str:
    """Decodes a path that `encode_path` has encoded."""
    if "///" not in stored:
        return stored
    return _STORED_BYTE.sub(lambda match: chr(_BYTE_BASE + int(match[1], 16)), stored)
