"""Reads a row from another machine as its declared struct, so that it is safe to show. Pure."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping
from typing import TypeVar

import msgspec

from agent.core.lists.decode_row import decode_row
from agent.core.safe_text import clean

S = TypeVar("S", bound=msgspec.Struct)


def typed_row(kind: type[S], row: Mapping[str, object]) -> S:
    """Returns a row with clean texts and finite numbers. A field that is missing or invalid has its default, or is empty
    if it has none: one bad field must not hide the others."""
    with contextlib.suppress(msgspec.MsgspecError, TypeError, ValueError, OverflowError):
        text = msgspec.json.encode(row)  # which has no infinite numbers, and escapes control characters
        if text.isascii() and b"\\" not in text and b"\x7f" not in text:
            return msgspec.json.decode(text, type=kind)
    return decode_row(kind, {clean(key): _safe(value) for key, value in row.items()})


def _safe(value: object) -> object:
    if isinstance(value, str):
        return clean(value)
    if isinstance(value, Mapping):
        return {clean(key): _safe(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return list(map(_safe, value))
    return None if isinstance(value, float) and not math.isfinite(value) else value
