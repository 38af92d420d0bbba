"""Decodes a row from another host leniently: one invalid field must not hide the others. Pure."""

import contextlib
import math
from collections.abc import Iterator, Mapping
from functools import cache
from typing import get_args

import msgspec

from discovery.text import clean

_EMPTY_VALUES: tuple[object, ...] = ("", [], None, 0, False, {})
_fields = cache(msgspec.structs.fields)
# Searching bytes for an integer is faster than for a one-byte string.
_BACKSLASH = 0x5C
_DEL = 0x7F


def decode_row[S: msgspec.Struct](row_type: type[S], row: Mapping[str, object]) -> S:
    """Returns a row as a struct. A missing or invalid field has its default, or is empty if it has no default."""
    with contextlib.suppress(msgspec.ValidationError):
        return msgspec.convert(row, row_type)
    # `ListSpec.complete` gives null to the fields that an older host omits. Checking each field is far slower.
    with contextlib.suppress(msgspec.ValidationError):
        return msgspec.convert({key: value for key, value in row.items() if value is not None}, row_type)

    # At least one field is invalid. Each field gets the first candidate value that fits its type.
    values = {}
    for field in _fields(row_type):
        for value in _candidates(field, row.get(field.encode_name)):
            with contextlib.suppress(msgspec.ValidationError):
                values[field.name] = msgspec.convert(value, field.type)
                break
    return row_type(**values)


def _candidates(field: msgspec.structs.FieldInfo, received: object) -> Iterator[object]:
    yield received
    if isinstance(received, float) and math.isfinite(received):
        yield round(received)
    elif isinstance(received, Mapping | list) and (struct := _nested_struct(field.type)):
        if isinstance(received, Mapping):
            yield decode_row(struct, received)
        else:
            yield [decode_row(struct, item) for item in received if isinstance(item, Mapping)]
    if field.required:
        yield from _EMPTY_VALUES


def _nested_struct(declared: object) -> type[msgspec.Struct] | None:
    """Returns the struct class inside a type such as `list[Peer] | None`, or None if there is none.

    Also returns None for a struct with a required field, because repairing its invalid data would mean inventing values.
    """
    if isinstance(declared, type) and issubclass(declared, msgspec.Struct):
        return None if any(field.required for field in _fields(declared)) else declared
    return next(filter(None, map(_nested_struct, get_args(declared))), None)


def decode_verbatim[S: msgspec.Struct](row_type: type[S], row: Mapping[str, object]) -> S | None:
    """Decodes a row that needs no cleaning or repair. Returns None unless the row is valid and all printable ASCII.

    This is a fast path that avoids `sanitize`.
    """
    # JSON has no infinite numbers, and escapes all control characters except DEL.
    with contextlib.suppress(msgspec.MsgspecError, TypeError, ValueError, OverflowError):
        text = msgspec.json.encode(row)
        if text.isascii() and _BACKSLASH not in text and _DEL not in text:
            return msgspec.json.decode(text, type=row_type)
    return None


def sanitize(row: Mapping[str, object]) -> dict[str, object]:
    """Returns a copy of a row with text that is safe to print, and with finite numbers."""
    return {clean(key): _sanitize_value(value) for key, value in row.items()}


def _sanitize_value(value: object) -> object:
    if value is None or isinstance(value, int):
        return value
    if isinstance(value, str):
        return clean(value)
    if isinstance(value, Mapping):
        return sanitize(value)
    if isinstance(value, list | tuple):
        return list(map(_sanitize_value, value))
    return None if isinstance(value, float) and not math.isfinite(value) else value
