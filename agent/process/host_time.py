"""Times that the host reports, which may be any number: files and logs carry what a wrong clock or a program gave them.
Pure."""

from __future__ import annotations

LATEST_MS = 253_402_128_000_000
"""Two days before the year 10000, at which `datetime` ends in any time zone."""
_DIGITS_MAX = 30


def host_time_ms(value: object, per_second: int) -> int | None:
    """Converts a Unix time, as a whole number or its digits, to milliseconds. `per_second` is its unit: 1000 for
    milliseconds. Returns None for a time before 1970 or after 9999, and for anything else."""
    if isinstance(value, str | bytes) and value.isascii() and value.isdigit() and len(value) <= _DIGITS_MAX:
        value = int(value)
    if not isinstance(value, int):
        return None
    at_ms = value * 1000 // per_second
    return at_ms if 0 <= at_ms <= LATEST_MS else None
