"""Evaluates cron schedules in a time zone. Pure.

Daylight saving works as in Debian's cron: a skipped time of day is due right after the gap, and a repeated time is
due once. cronsim and the zones are loaded at first use, because most meshes have no schedule.
"""

import re
from collections.abc import Iterator
from datetime import datetime

lazy from cronsim import CronSim, CronSimError

from agent.spec.time_zones import load_zone
from discovery.time_units import HOUR_MS

EXAMPLE = 'write minute, hour, day, month and weekday as in a crontab, such as "0 3 * * sun"'
SHORT_FORMS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
WEEKDAYS = ("sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday")
MONTHS = (
    *("january", "february", "march", "april", "may", "june"),
    *("july", "august", "september", "october", "november", "december"),
)
_DAY_NUMBERS = {name: at for at, day in enumerate(WEEKDAYS) for name in (day[:3], str(at))}
CLOCK_CHANGE_MS = 2 * HOUR_MS
"""The largest daylight saving shift of any time zone."""


def check_schedule(schedule: str) -> None:
    """Raises ValueError if the text isn't a cron schedule, or if the schedule is never due."""
    if schedule.strip() == "@reboot":
        raise ValueError(f"@reboot is not a time; {EXAMPLE}")
    try:
        first = next_time(schedule, "UTC", 0)
    except CronSimError as error:
        raise ValueError(f"{str(error).lower()}; {EXAMPLE}") from error
    if first is None:
        raise ValueError("there is no such day; correct its day, month or weekday")


def normalize_schedule(schedule: str) -> str:
    """Normalises a schedule to standard crontab syntax.

    Names become lower-case abbreviations such as `sun`. A range that wraps around the week, such as `sat-sun`, is
    split.
    """

    def abbreviate(word: re.Match[str]) -> str:
        return word[0][:3] if any(name.startswith(word[0]) for name in (*WEEKDAYS, *MONTHS)) else word[0]

    def split_wrapping_range(days: re.Match[str]) -> str:
        first = _DAY_NUMBERS.get(days[1], 0)
        last = _DAY_NUMBERS.get(days[2], 7)
        return f"{first}-6,0-{last}" if first > last else days[0]

    text = re.sub(r"(?<![@a-z])[a-z]{4,}", abbreviate, schedule.strip().lower())
    return re.sub(r"(\w+)-(\w+)(?=(,\S*)?$)", split_wrapping_range, text)


def has_seconds(schedule: str) -> bool:
    """Returns True for a schedule of six fields, whose first is seconds."""
    return len(schedule.split()) == 6


def times_a_day(schedule: str) -> int:
    """Returns how often a valid schedule is due on each of its days."""
    fields = _cron_iterator(schedule, datetime.fromtimestamp(0, load_zone("UTC")))
    return len(fields.hours) * len(fields.minutes) * len(fields.seconds)


def check_timezone(name: str) -> None:
    """Raises ValueError unless `name` is a zone of the IANA database."""
    try:
        load_zone(name)
    except (ValueError, OSError) as error:
        raise ValueError(f'unknown time zone {name[:64]!r}; write it as "Europe/Berlin" or "UTC"') from error


def next_time(schedule: str, timezone: str, after_ms: int) -> int | None:
    """Returns the first time of a valid schedule after `after_ms`; None if there is none within 50 years."""
    return next((at_ms for at_ms in _due_times_ms(schedule, timezone, after_ms) if at_ms > after_ms), None)


def last_time(schedule: str, timezone: str, until_ms: int) -> int | None:
    """Returns the last time of a valid schedule at or before `until_ms`; None if there is none within 50 years."""
    # Around a clock change, cronsim's reverse iteration yields different times. Use it only to find a starting point.
    before = next(_due_times_ms(schedule, timezone, until_ms - CLOCK_CHANGE_MS, reverse=True), None)
    last = before
    start_ms = until_ms - 2 * CLOCK_CHANGE_MS if before is None else before
    for at_ms in _due_times_ms(schedule, timezone, start_ms):
        if at_ms > until_ms:
            break
        last = at_ms
    return last


def local_text(at_ms: int, timezone: str) -> str:
    """Returns a time as the clocks of a zone show it: `Sun 2026-03-29 03:00 CEST`."""
    return datetime.fromtimestamp(at_ms // 1000, load_zone(timezone)).strftime("%a %Y-%m-%d %H:%M %Z")


def _due_times_ms(schedule: str, timezone: str, from_ms: int, *, reverse: bool = False) -> Iterator[int]:
    start = datetime.fromtimestamp(from_ms // 1000, load_zone(timezone))
    for time in _cron_iterator(schedule, start, reverse=reverse):
        yield round(time.timestamp()) * 1000


def _cron_iterator(schedule: str, start: datetime, *, reverse: bool = False) -> CronSim:
    normalized = normalize_schedule(schedule)
    return CronSim(SHORT_FORMS.get(normalized, normalized), start, reverse)
