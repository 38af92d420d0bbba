"""Sizes and durations in the form that people type, such as `64M` and `7d`: parsed and formatted. Pure."""

import re
from decimal import Decimal

from discovery.time_units import DAY_MS, HOUR_MS, MINUTE_MS

KEEP_BYTES_MIN = 1 << 20
KEEP_BYTES_MAX = 1 << 50
KEEP_MS_MIN = MINUTE_MS
KEEP_MS_MAX = 3650 * DAY_MS
SUFFIXES = {"K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}
UNIT_MS = {"ms": 1, "s": 1000, "m": MINUTE_MS, "h": HOUR_MS, "d": DAY_MS}
YEAR_MS = 366 * UNIT_MS["d"]
DEADLINE_MAX_MS = 7 * UNIT_MS["d"]
"""The longest deadline that nodes accept for a command."""
_SIZE = re.compile(r"([0-9]{1,18})([KMGT]?)")
_LONG_UNIT = re.compile(r"(?<=[0-9.][KMGT])i?B$", re.IGNORECASE)
_DURATION = re.compile(r"([0-9]{1,15}(?:\.[0-9]{1,6})?)(ms|s|m|h|d)?", re.ASCII)


def duration_ms(value: str | int | float, max_ms: int | None = YEAR_MS) -> int:
    """Converts `250ms`, `30s`, `5m`, `2h`, `7d` or a number of seconds to milliseconds. Raises ValueError otherwise."""
    text = format(value, "f") if isinstance(value, float) else str(value)
    match = None if isinstance(value, bool) else _DURATION.fullmatch(text)
    if not match:
        raise ValueError(
            "not a duration; write it as 250ms, 30s, 5m, 2h or 7d; a number without a unit means seconds"
        )
    ms = round(Decimal(match[1]) * UNIT_MS[match[2] or "s"])
    if max_ms is not None and ms > max_ms:
        longest = "a year" if max_ms == YEAR_MS else duration_text(max_ms)
        raise ValueError(f"longer than {longest}; use a shorter duration")
    return ms


def duration_text(ms: int) -> str:
    """Returns a duration as a user would write it: `250ms`, `90s`, `7d`."""
    unit = next(unit for unit in ("d", "h", "m", "s", "ms") if ms % UNIT_MS[unit] == 0)
    return f"{ms // UNIT_MS[unit]}{unit}"


def with_short_unit(size: str) -> str:
    """Shortens a size's unit to one letter, such as `10GB` or `10GiB` to `10G`. Other text is returned unchanged."""
    return _LONG_UNIT.sub("", size)


def parse_size(value: int | str) -> int:
    """Parses `512K`, `64M`, `2G` (units of 1,024) or a number of bytes. Raises ValueError otherwise."""
    match = _SIZE.fullmatch(with_short_unit(str(value)))
    if not match:
        raise ValueError(f"{str(value)[:40]!r} is not a size; write it as 512K, 64M or 2G")
    return int(match[1]) * SUFFIXES.get(match[2], 1)


def parse_keep_bytes(value: int | str) -> int:
    """Parses the size limit of a replicated log, such as `64M`, into bytes.

    Raises ValueError if the size is invalid or out of range.
    """
    size = parse_size(value)
    if not KEEP_BYTES_MIN <= size <= KEEP_BYTES_MAX:
        raise ValueError("out of range; use 1M to 1024T")
    return size


def parse_keep_ms(value: str | int | float) -> int:
    """Parses the retention time of records, in milliseconds. Raises ValueError if it is invalid or out of range."""
    retention_ms = duration_ms(value, None)
    if not KEEP_MS_MIN <= retention_ms <= KEEP_MS_MAX:
        raise ValueError("out of range; use 1m to 3650d")
    return retention_ms


def cores_text(millicores: int) -> str:
    """Formats millicores as a number of cores, such as `0.5` or `16`."""
    return f"{millicores / 1000:.3f}".rstrip("0").rstrip(".")


def size_text(size: int) -> str:
    """Formats bytes like `512M`, `2.0G` or `1023`. Rounds down, so that available space is never overstated."""
    for unit in reversed(SUFFIXES):
        if size >= SUFFIXES[unit]:
            tenths = size * 10 // SUFFIXES[unit]
            return f"{tenths // 10}{unit}" if unit in "KM" else f"{tenths // 10}.{tenths % 10}{unit}"
    return str(size)
