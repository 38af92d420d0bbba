"""A daily range of local time, such as `08:00-22:00` in Berlin. Pure.

The range is open whenever the zone's clocks show a time inside the range, also when daylight saving repeats an hour.
"""

import functools
import logging
import re
from datetime import datetime
from typing import NamedTuple

from agent.spec.time_zones import load_zone
from discovery.time_units import DAY_MS, MINUTE_MS

logger = logging.getLogger(__name__)


DAY_MINUTES = DAY_MS // MINUTE_MS
CLOCK_CHANGE_MINUTES = 15
"""Zones change their offset only at multiples of this many minutes of Unix time."""
_TIME = r"\s*((?:[01]?[0-9]|2[0-3]):[0-5][0-9]|24:00)\s*"


class DailyHours(NamedTuple):
    """A daily time range that begins `start` minutes after local midnight and lasts `length` minutes."""

    start: int
    length: int
    timezone: str

    def is_open(self, at_ms: int) -> bool:
        return _minutes_since_start(self, at_ms // MINUTE_MS) < self.length

    def next_open_ms(self, from_ms: int) -> int:
        """Returns the first time from `from_ms` on that is inside the range."""
        return max(from_ms, _next_open_minute(self, from_ms // MINUTE_MS) * MINUTE_MS)

    def last_start_ms(self, at_ms: int) -> int:
        """Returns the Unix time at which this daily range last began, at or before `at_ms`.

        The result isn't corrected for a daylight saving change between the two times.
        """
        minute = at_ms // MINUTE_MS
        return (minute - _minutes_since_start(self, minute)) * MINUTE_MS


def read_hours(text: str, timezone: str) -> DailyHours:
    """Parses `HH:MM-HH:MM`, whose end is exclusive. Raises ValueError if the range is invalid."""
    match = re.fullmatch(f"{_TIME}-{_TIME}", text)
    if match is None:
        raise ValueError(f'{text[:32]!r} is not a time range; write it as "08:00-22:00"')
    start = _read_minute(match[1]) % DAY_MINUTES
    end = _read_minute(match[2])
    if start == end:
        raise ValueError("the range starts and ends at the same time; leave `hours` out for the whole day")
    if end < start:
        end += DAY_MINUTES
    return DailyHours(start, end - start, timezone)


def local_minute(at_ms: int, timezone: str) -> int:
    """Returns the minute of the day that a zone's clocks show."""
    local = datetime.fromtimestamp(at_ms // 1000, load_zone(timezone))
    return local.hour * 60 + local.minute


def _read_minute(text: str) -> int:
    hour, minute = text.split(":")
    return int(hour) * 60 + int(minute)


def _minutes_since_start(hours: DailyHours, unix_minute: int) -> int:
    try:
        return (local_minute(unix_minute * MINUTE_MS, hours.timezone) - hours.start) % DAY_MINUTES
    except ValueError, OSError:
        # A notification at the wrong hour is better than none.
        logger.debug("can't get the time in zone %s; its hours count as open", hours.timezone)
        return 0


@functools.lru_cache(maxsize=256)
def _next_open_minute(hours: DailyHours, unix_minute: int) -> int:
    while True:
        since_start = _minutes_since_start(hours, unix_minute)
        if since_start < hours.length:
            return unix_minute
        # Stop at each possible clock change, which may jump into the range.
        until_clock_change = CLOCK_CHANGE_MINUTES - unix_minute % CLOCK_CHANGE_MINUTES
        unix_minute += min(DAY_MINUTES - since_start, until_clock_change)
