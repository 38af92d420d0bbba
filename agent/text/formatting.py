"""Formats times, durations, sizes and percentages for display. Unknown values are shown as `–`."""

import math
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Literal, overload

from discovery.time_units import DAY_S, HOUR_MS, HOUR_S, MINUTE_S

type Unit = Literal["load", "share", "celsius", "bytes_s"]

UNKNOWN = "–"
HALF_DAY_MS = 12 * HOUR_MS
"""A time without a date is unambiguous for this long."""
_AGE_UNITS = (
    (1, MINUTE_S, "s"),
    (MINUTE_S, HOUR_S, "m"),
    (HOUR_S, 2 * DAY_S, "h"),
    (DAY_S, 1000 * DAY_S, "d"),
)
"""Length of a unit, the age from which the next one is used, and its symbol."""


def finite_number(value: object) -> float | None:
    """Returns `value` as a float if it is a finite number, or else None, so that it is displayed as unknown."""
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return None
    return float(value) if math.isfinite(value) else None


def list_of(value: object) -> list[Any]:
    """Returns a list or tuple as a list, and an empty list for any other value. Rows contain tuples until serialised."""
    if isinstance(value, list):
        return value
    return list(value) if isinstance(value, tuple) else []


@overload
def mappings[Map: Mapping[str, object]](value: Sequence[Map] | None) -> list[Map]: ...
@overload
def mappings(value: object) -> list[Mapping[str, Any]]: ...
def mappings(value: object) -> list[Any]:
    """Returns the items of a list or tuple that are mappings. Any other value gives an empty list."""
    return [item for item in list_of(value) if isinstance(item, Mapping)]


def age(ms: float | None) -> str:
    """Formats an age in at most four characters: `0s`, `59s`, `59m`, `47h`, `99d`, `9y`."""
    if ms is None:
        return UNKNOWN
    seconds = max(0, int(ms // 1000))
    for size, limit, unit in _AGE_UNITS:
        if seconds < limit:
            return f"{seconds // size}{unit}"
    return f"{seconds // (365 * DAY_S)}y"


def countdown(ms: float) -> str:
    """Returns the time left as `4:20` or `1:02:03`; `0:00` once it is past."""
    left = max(0, math.ceil(ms / 1000))
    hours, rest = divmod(left, HOUR_S)
    return f"{hours}:{rest // 60:02}:{rest % 60:02}" if hours else f"{rest // 60}:{rest % 60:02}"


def elapsed(ms: float | None) -> str:
    """Formats the duration of an operation, such as `7 ms` or `1.2 s`."""
    if ms is None:
        return UNKNOWN
    return f"{ms:.0f} ms" if ms < 1000 else f"{ms / 1000:.1f} s"


def share(value: float | None) -> str:
    """Formats a fraction from 0 to 1 as a percentage, such as `98%`."""
    return UNKNOWN if value is None else f"{round(max(0.0, min(1.0, value)) * 100)}%"


def fill(value: float | None) -> str:
    """Formats a disk's used fraction as a percentage, rounded up like `df` does."""
    if value is None:
        return UNKNOWN
    percent = round(min(1.0, max(0.0, value)) * 100, 6)  # Float errors must not round up to the next percent.
    return share(math.ceil(percent) / 100)


def load_share(key: str, value: float | None) -> str:
    """Formats a host's usage as a percentage. `key` is `cpu`, `mem` or `disk`; disk usage is rounded up."""
    return fill(value) if key == "disk" else share(value)


def rtt(ms: float | None) -> str:
    """Formats a round-trip time in at most five characters: `0.3ms`, `12ms`, `1.5s`."""
    if ms is None:
        return UNKNOWN
    if ms < 9.95:
        return f"{ms:.1f}ms"
    if ms < 1000:
        return f"{ms:.0f}ms"
    return f"{ms / 1000:.1f}s" if ms < 100_000 else f"{ms / 1000:.0f}s"


def size(amount: float | None) -> str:
    """Formats a number of bytes in at most nine characters: `812 B`, `1.4 KiB`, `120.0 MiB`."""
    if amount is None:
        return UNKNOWN
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if amount < 1024 or unit == "TiB":
            break
        amount /= 1024
    return f"{amount:.0f} B" if unit == "B" else f"{amount:.1f} {unit}"


def rate(bytes_s: float | None) -> str:
    """Formats bytes per second in at most six characters: `812B/s`, `1.4K/s`, `120M/s`."""
    if bytes_s is None:
        return UNKNOWN
    for unit in "BKMGT":
        if bytes_s < 999.5 or unit == "T":
            break
        bytes_s /= 1024
    decimals = 1 if unit != "B" and bytes_s < 9.95 else 0
    return f"{bytes_s:.{decimals}f}{unit}/s"


def metric_text(value: float | None, unit: Unit) -> str:
    """Formats the value of a host metric in at most six terminal cells."""
    if value is None or unit == "share":
        return share(value)
    if unit == "bytes_s":
        return rate(value)
    if unit == "celsius":
        return f"{value:.0f}°C"
    return f"{value:.2f}" if value < 100 else f"{value:.0f}"


def _local_time(at_ms: float | None, pattern: str) -> str:
    if at_ms is None:
        return UNKNOWN
    try:
        return datetime.fromtimestamp(at_ms / 1000).strftime(pattern)
    except OverflowError, OSError, ValueError:
        return UNKNOWN


def date(at_ms: float | None, year: bool = True) -> str:
    """Formats a Unix time in milliseconds as local `YYYY-MM-DD HH:MM:SS`. The year is omitted if `year` is False."""
    return _local_time(at_ms, "%Y-%m-%d %H:%M:%S" if year else "%m-%d %H:%M:%S")


def minute(at_ms: float | None) -> str:
    """Returns a Unix time in milliseconds as local `MM-DD HH:MM`."""
    return _local_time(at_ms, "%m-%d %H:%M")


def zoned_date(at_ms: float | None) -> str:
    """Returns a Unix time in milliseconds as `2026-12-24 15:20:07+01:00`, for readers in other time zones."""
    if at_ms is None:
        return UNKNOWN
    try:
        return datetime.fromtimestamp(at_ms / 1000).astimezone().isoformat(" ", "seconds")
    except OverflowError, OSError, ValueError:
        return UNKNOWN


def moment(at_ms: float | None, now_ms: float | None) -> str:
    """Returns a Unix time as local `HH:MM:SS`, with month and day if it is more than half a day before `now_ms`."""
    needs_date = at_ms is not None and now_ms is not None and now_ms - at_ms > HALF_DAY_MS
    return date(at_ms, year=False) if needs_date else clock(at_ms)


def clock(at_ms: float | None) -> str:
    """Returns a Unix time in milliseconds as local `HH:MM:SS`."""
    return _local_time(at_ms, "%H:%M:%S")
