"""Finds the time in a line of a log file. A time without a zone is in the host's local time."""

import calendar
import re
import time
from datetime import datetime
from functools import lru_cache

SEARCHED_BYTES = 400
"""Length of a line's start in which its time is searched. A JSON line may have the time after the message."""
FUTURE_MAX_S = 86_400
"""A later time is not that of the line, but for example an expiry date. The margin allows for another time zone."""

_MONTHS = (b"Jan", b"Feb", b"Mar", b"Apr", b"May", b"Jun", b"Jul", b"Aug", b"Sep", b"Oct", b"Nov", b"Dec")
_MONTH = b"|".join(_MONTHS)
_TIME = re.compile(
    rb"""(?<!\d)(?=[\dA-S])
    (?P<date>
        \d{4}[-/]\d\d[-/]\d\d           # ISO 8601, PostgreSQL, nginx's error log
      | \d\d[-/ ](?:%b)[-/ ]\d{4}       # access logs, Redis, PHP
      | (?:%b)[ ][ \d]?\d               # syslog, Apache's error log
    )
    [ T:][ ]?(?P<clock>\d\d?:\d\d:\d\d) (?:[.,](?P<fraction>\d+))?
    (?: [ ]?(?P<zone>Z\b|UTC|GMT|[-+](?:[01]\d):?(?:[0-5]\d)?\b) | [ ](?P<year>\d{4})\] )?
    """
    % (_MONTH, _MONTH),
    re.VERBOSE,
)
_UNIX_TIME = re.compile(rb'(?:^\[?|"(?:ts|time|timestamp)": ?|audit\()([12]\d{9})\.?(\d*)')
"""Matches seconds or milliseconds since 1970, as Squid, Caddy, pino and auditd write them."""
_CLOCK_OR_UNIX_TIME = re.compile(rb"[:12]\d\d(?::\d\d|\d{7})")
"""Part of every match of the two patterns above, which take several times as long to reject a line."""


def line_time_ms(line: bytes, modified_s: int) -> int | None:
    """Returns the first time in a line as Unix milliseconds, or None. `modified_s` is when its file last changed."""
    if not _CLOCK_OR_UNIX_TIME.search(line, 0, SEARCHED_BYTES):
        return None
    if match := _TIME.search(line, 0, SEARCHED_BYTES):
        date, clock, fraction, zone, year = match.groups()
        seconds = _seconds(date, clock, zone, year, modified_s)
    elif match := _UNIX_TIME.search(line, 0, SEARCHED_BYTES):
        seconds = int(match[1])
        fraction = match[2]
    else:
        return None
    if seconds is None or not 0 <= seconds <= modified_s + FUTURE_MAX_S:
        return None
    return seconds * 1000 + (int(fraction[:3].ljust(3, b"0")) if fraction else 0)


@lru_cache(64)
def _seconds(
    date: bytes, clock: bytes, zone: bytes | None, year: bytes | None, modified_s: int
) -> int | None:
    """Converts the parts of a timestamp to Unix seconds; None for an impossible date."""
    parts = re.split(rb"[-/ ]+", date)
    if len(parts) == 2:
        month = _MONTHS.index(parts[0]) + 1
        day = int(parts[1])
        # Syslog omits the year. A line from December may be in a file that was last written in January.
        latest = time.gmtime(modified_s + FUTURE_MAX_S)
        is_last_year = (month, day) > (latest.tm_mon, latest.tm_mday + 1)
        ymd = int(year or latest.tm_year - is_last_year), month, day
    elif parts[1] in _MONTHS:
        ymd = int(parts[2]), _MONTHS.index(parts[1]) + 1, int(parts[0])
    else:
        ymd = int(parts[0]), int(parts[1]), int(parts[2])

    hour, minute, second = map(int, clock.split(b":"))
    try:
        moment = datetime(*ymd, hour, minute, second)
        if zone is None:
            return int(moment.timestamp())
    except ValueError, OverflowError:
        return None
    return calendar.timegm(moment.timetuple()) - _offset_s(zone)


def _offset_s(zone: bytes) -> int:
    if zone.isalpha():
        return 0
    digits = zone[1:].replace(b":", b"")
    offset_s = int(digits[:2]) * 3600 + int(digits[2:] or 0) * 60
    return -offset_s if zone.startswith(b"-") else offset_s
