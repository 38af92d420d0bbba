"""Schedules as in a crontab, in a time zone. Pure.

When the clocks change, a fixed time of day behaves as in Debian's cron: one that is skipped comes right after the gap, and
one that is repeated counts once. cronsim and the zones are loaded at the first use, as most meshes have no schedule.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING

from agent.spec.time_zones import load_zone

if TYPE_CHECKING:
    from cronsim import CronSim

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
CLOCK_CHANGE_MS = 2 * 3_600_000
"""Largest step of a zone's clocks."""


def check_schedule(schedule: str) -> None:
    """Raises ValueError(`why; what to do`) for a text that is no schedule, or one whose time never comes."""
    from cronsim import CronSimError

    if schedule.strip() == "@reboot":
        raise ValueError(f"@reboot is not a time; {EXAMPLE}")
    try:
        first = next_time(schedule, "UTC", 0)
    except CronSimError as error:
        raise ValueError(f"{str(error).lower()}; {EXAMPLE}") from error
    if first is None:
        raise ValueError("there is no such day; correct its day, month or weekday")


def as_in_crontab(schedule: str) -> str:
    """Returns a schedule in lower case, with `sun` for `sunday`, and two ranges for one that passes the end of the week,
    such as `sat-sun`. Versions up to 0.4.0 read only this form."""

    def short(word: re.Match[str]) -> str:
        return word[0][:3] if any(name.startswith(word[0]) for name in (*WEEKDAYS, *MONTHS)) else word[0]

    def in_one_week(days: re.Match[str]) -> str:
        first, last = _DAY_NUMBERS.get(days[1], 0), _DAY_NUMBERS.get(days[2], 7)
        return f"{first}-6,0-{last}" if first > last else days[0]

    text = re.sub(r"(?<![@a-z])[a-z]{4,}", short, schedule.strip().lower())
    return re.sub(r"(\w+)-(\w+)(?=(,\S*)?$)", in_one_week, text)


def has_seconds(schedule: str) -> bool:
    """Returns True for a schedule of six fields, whose first is seconds."""
    return len(schedule.split()) == 6


def times_a_day(schedule: str) -> int:
    """Returns how often a checked schedule is due on each of its days."""
    fields = _iterate(schedule, datetime.fromtimestamp(0, load_zone("UTC")))
    return len(fields.hours) * len(fields.minutes) * len(fields.seconds)


def check_timezone(name: str) -> None:
    """Raises ValueError(`why; what to do`) unless `name` is a zone of the IANA database."""
    try:
        load_zone(name)
    except (ValueError, OSError) as error:
        raise ValueError(f'unknown time zone {name[:64]!r}; write it as "Europe/Berlin" or "UTC"') from error


def next_time(schedule: str, timezone: str, after_ms: int) -> int | None:
    """Returns the first time of a checked schedule after `after_ms`; None if there is none within 50 years."""
    return next((at_ms for at_ms in _times(schedule, timezone, after_ms) if at_ms > after_ms), None)


def last_time(schedule: str, timezone: str, until_ms: int) -> int | None:
    """Returns the last time of a checked schedule up to and with `until_ms`; None if there is none within 50 years."""
    # cronsim skips other times backwards than forwards when the clocks change, so it only finds where to begin
    before = next(_times(schedule, timezone, until_ms - CLOCK_CHANGE_MS, reverse=True), None)
    last = before
    for at_ms in _times(schedule, timezone, until_ms - 2 * CLOCK_CHANGE_MS if before is None else before):
        if at_ms > until_ms:
            break
        last = at_ms
    return last


def local_text(at_ms: int, timezone: str) -> str:
    """Returns a time as the clocks of a zone show it: `Sun 2026-03-29 03:00 CEST`."""
    return datetime.fromtimestamp(at_ms // 1000, load_zone(timezone)).strftime("%a %Y-%m-%d %H:%M %Z")


def _times(schedule: str, timezone: str, from_ms: int, *, reverse: bool = False) -> Iterator[int]:
    for time in _iterate(
        schedule, datetime.fromtimestamp(from_ms // 1000, load_zone(timezone)), reverse=reverse
    ):
        yield round(time.timestamp()) * 1000


def _iterate(schedule: str, start: datetime, *, reverse: bool = False) -> CronSim:
    from cronsim import CronSim

    plain = as_in_crontab(schedule)
    return CronSim(SHORT_FORMS.get(plain, plain), start, reverse)
