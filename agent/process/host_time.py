"""Validates timestamps from files and logs, which a wrong clock or a program may have set to any value. Pure."""

from __future__ import annotations

LATEST_MS = 253_402_128_000_000
"""The latest accepted Unix time: two days before the year 10000, so `datetime` handles it in any time zone."""
_DIGITS_MAX = 30


def host_time_ms(value: object, per_second: int) -> int | None:
    """Converts a Unix time, given as an integer or a string of digits, to milliseconds.

    `per_second` is the number of input units in a second. Returns None for other input, and for a time before 1970 or
    after 9999.
    """
    if isinstance(value, str | bytes) and value.isascii() and value.isdigit() and len(value) <= _DIGITS_MAX:
        value = int(value)
    if not isinstance(value, int):
        return None
    at_ms = value * 1000 // per_second
    return at_ms if 0 <= at_ms <= LATEST_MS else None
