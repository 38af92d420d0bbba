"""Counts how often a timer's `OnCalendar=` was due. Reads the normalised form that systemd reports; see systemd.time(7)."""

import calendar
import re
from datetime import datetime

from agent.spec.time_zones import load_zone

WEEKDAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
_SPEC = re.compile(
    r"(?:(?P<weekday>[A-Z]\S*) )?(?P<year>[^-]+)-(?P<month>[^-~]+)(?P<from_end>[-~])(?P<day>\S+) "
    r"(?P<hour>[^:]+):(?P<minute>[^:]+):(?P<second>\S+)(?: (?P<zone>\S+))?"
)
_FRACTION = re.compile(r"(?<=\d)\.\d+")


def count_elapses(spec: str, after_s: int, until_s: int) -> int:
    """Returns how often `spec` was due between two Unix times. Takes time in proportion to the minutes between them.

    Raises ValueError for an invalid `spec`.
    """
    fields = _SPEC.fullmatch(_FRACTION.sub("", spec))
    if fields is None:
        raise ValueError("not a calendar specification")
    try:
        zone = load_zone(fields["zone"]) if fields["zone"] else None
    except OSError:  # an abbreviation of the host's own zone, such as CEST
        zone = None
    weekdays = re.sub(r"[A-Z]\w+", lambda name: str(WEEKDAYS.index(name[0])), fields["weekday"] or "*")
    seconds = [second for second in range(60) if _matches(fields["second"], second)]

    count = 0
    for minute_s in range(after_s - after_s % 60, until_s + 1, 60):
        at = datetime.fromtimestamp(minute_s, zone)
        if (
            _matches(fields["minute"], at.minute)
            and _matches(fields["hour"], at.hour)
            and _matches(weekdays, at.weekday())
            and _matches(fields["month"], at.month)
            and _matches(fields["year"], at.year)
            and _matches_day(fields["day"], at, from_end=fields["from_end"] == "~")
        ):
            count += sum(after_s < minute_s + second <= until_s for second in seconds)
    return count


def _matches_day(field: str, at: datetime, *, from_end: bool) -> bool:
    if not from_end:
        return _matches(field, at.day)
    _, day_count = calendar.monthrange(at.year, at.month)
    return _matches(field, day_count - at.day + 1, end=1)


def _matches(field: str, value: int, end: int = 9999) -> bool:
    """Returns True if `value` matches a calendar field such as `01,05..09,30/15`. A step like `30/15` runs to `end`."""
    if field == "*":
        return True
    for part in field.split(","):
        span, _, step = part.partition("/")
        first, _, last = span.partition("..")
        low, high = sorted((int(first), int(last or (end if step else first))))
        if low <= value <= high and (value - int(first)) % max(1, int(step or 1)) == 0:
            return True
    return False
