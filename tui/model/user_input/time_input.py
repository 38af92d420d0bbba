"""Parses a time as people type it: `12:03`, `5m` ago, `12-19 08:30`, `yesterday`."""

import contextlib
import re
from datetime import UTC, date, datetime, timedelta

from agent.text.quantities import YEAR_MS, duration_ms
from discovery.time_units import MINUTE_MS

TIME_FORMS = "12:03, 12:03:11, 5m (ago) or 12-31 08:30"
START_FORMS = "02:00, 12-31 02:00, 2027-12-31 02:00 or 3h (from now)"
DATE_FORMS = "a day since 1970 such as 2026-01-31, yesterday, or 30d (ago)"
_TIME = re.compile(r"(?:(?:(\d{4})-)?(\d{1,2})-(\d{1,2})[ T]+)?(\d{1,2}):(\d{2})(?::(\d{2}))?", re.ASCII)


_DAYS = {"today": 0, "yesterday": 1}
_AGO = re.compile(r"(\d{1,9}) ?(s|m(?!o)|h|d)[a-z]*", re.ASCII)
"""Durations in words, as journalctl takes them: `10 min`, `2 hours`."""


def parse_time_ms(text: str, now_ms: float) -> float | None:
    """Parses a local time or a duration into Unix milliseconds; None if `text` is invalid.

    A time without a date or year means its latest occurrence up to `now_ms`.
    """
    text = text.strip()
    if text == "now":
        return now_ms
    span = text.removeprefix("-").removesuffix("ago").strip()
    match = _AGO.fullmatch(span)
    if match and not span.endswith("ms"):
        span = "".join(match.groups())
    with contextlib.suppress(ValueError):
        ago = duration_ms(span, None)
        return now_ms - ago if 0 < ago < now_ms else None
    midnight = datetime.fromtimestamp(now_ms / 1000).replace(hour=0, minute=0, second=0, microsecond=0)
    if text in _DAYS:
        return (midnight - timedelta(days=_DAYS[text])).timestamp() * 1000
    with contextlib.suppress(ValueError, OverflowError):
        if len(text) >= len("2026-01-31"):
            return datetime.fromisoformat(text).timestamp() * 1000
    return _parse_clock_time_ms(text, now_ms)


def parse_start_ms(text: str, now_ms: float) -> float:
    """Parses a local time in the future, or a duration from now, into Unix milliseconds. Raises ValueError.

    A time without a date or year means its next occurrence. The current minute counts as now.
    """
    text = text.strip()
    if text == "now":
        return now_ms
    minute_ms = now_ms - now_ms % MINUTE_MS
    at_ms = _parse_clock_time_ms(text, minute_ms, is_future=True)
    if at_ms is None:
        with contextlib.suppress(ValueError):
            at_ms = now_ms + duration_ms(text.removeprefix("+"), None)
    if at_ms is None and len(text) >= len("2026-01-31"):
        with contextlib.suppress(ValueError, OverflowError):
            at_ms = datetime.fromisoformat(text).timestamp() * 1000
    if at_ms is None or text.isdecimal():
        raise ValueError(f"not a time; use {START_FORMS}")
    if at_ms < minute_ms:
        raise ValueError("this time has passed; use a later one")
    if at_ms > now_ms + YEAR_MS:
        raise ValueError("more than a year from now; use an earlier time")
    return max(at_ms, now_ms)


def _parse_clock_time_ms(text: str, now_ms: float, *, is_future: bool = False) -> float | None:
    """Parses `HH:MM[:SS]` with an optional date in front into Unix milliseconds; None if `text` is invalid.

    Without a year or a date, returns the latest occurrence up to `now_ms`, or with `is_future` the first from then on.
    """
    match = _TIME.fullmatch(text)
    if not match:
        return None
    year, month, day, hour, minute, second = (int(part) if part else None for part in match.groups())
    now = datetime.fromtimestamp(now_ms / 1000)
    try:
        moment = now.replace(hour=hour or 0, minute=minute or 0, second=second or 0, microsecond=0)
        if month is not None and day is not None:
            moment = moment.replace(year=year or now.year, month=month, day=day)
        is_on_wrong_side = moment < now if is_future else moment > now
        if is_on_wrong_side and year is None:
            step = 1 if is_future else -1
            moment = moment + timedelta(days=step) if month is None else moment.replace(year=now.year + step)
        return moment.timestamp() * 1000
    except ValueError, OverflowError, OSError:
        return None


def utc_date(at_ms: float) -> date:
    return datetime.fromtimestamp(at_ms / 1000, UTC).date()


def parse_utc_date(text: str, now_ms: float) -> date | None:
    """Parses a date or a time, and returns its day in UTC; None if `text` is neither."""
    text = text.strip()
    today = utc_date(now_ms)
    if text in _DAYS:
        return today - timedelta(days=_DAYS[text])
    with contextlib.suppress(ValueError):
        day = date.fromisoformat(text)
        if day == datetime.fromtimestamp(now_ms / 1000).date():
            return min(day, today)  # east of Greenwich, today's date may not have begun in UTC
        return day if day >= utc_date(0) else None
    at_ms = parse_time_ms(text, now_ms)
    if at_ms is None or at_ms < 0:
        return None
    try:
        return utc_date(at_ms)
    except ValueError, OverflowError:  # after the year 9999
        return None
