"""Schedules as in a crontab, in a time zone. Pure.

When the clocks change, a fixed time of day behaves as in Debian's cron: one that is skipped comes right after the gap, and
one that is repeated counts once. cronsim and the zones are loaded at the first use, as most meshes have no schedule.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, tzinfo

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
CLOCK_CHANGE_MS = 2 * 3_600_000
"""Largest step of a zone's clocks."""


def check_schedule(schedule: str) -> None:
    """Raises ValueError(`why; what to do`) for a text that is no schedule, or one whose time never comes."""
    from cronsim import CronSimError

    if schedule.strip() == "@reboot":
        raise ValueError(f"@reboot names no time; {EXAMPLE}")
    try:
        first = next_time(schedule, "UTC", 0)
    except CronSimError as why:
        raise ValueError(f"{str(why).lower()}; {EXAMPLE}") from why
    if first is None:
        raise ValueError("there is no such day; correct its day, month or weekday")


def check_timezone(name: str) -> None:
    """Raises ValueError(`why; what to do`) unless `name` is a zone of the IANA database."""
    try:
        if name in ("localtime", "posixrules"):  # files that differ from host to host
            raise KeyError(name)
        _zone(name)
    except (KeyError, ValueError, OSError) as why:
        raise ValueError(f'no time zone {name[:64]!r}; write it as "Europe/Berlin" or "UTC"') from why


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
    return datetime.fromtimestamp(at_ms // 1000, _zone(timezone)).strftime("%a %Y-%m-%d %H:%M %Z")


def _times(schedule: str, timezone: str, from_ms: int, *, reverse: bool = False) -> Iterator[int]:
    from cronsim import CronSim

    start = datetime.fromtimestamp(from_ms // 1000, _zone(timezone))
    for time in CronSim(SHORT_FORMS.get(schedule.strip().lower(), schedule), start, reverse):
        yield round(time.timestamp()) * 1000


def _zone(name: str) -> tzinfo:
    from zoneinfo import ZoneInfo

    return ZoneInfo(name)
