"""Computes and formats a check's uptime for a range of UTC days, including the parts that have no data."""

from collections.abc import Iterable, Iterator
from datetime import date, timedelta

import msgspec

from agent.protocol.lists.checks import RETENTION_DAYS, CheckHistory, Period, uptime_of
from agent.views.drawing.spans import Line
from agent.views.lists.checks import uptime_text
from discovery.time_units import DAY_MS, HOUR_S
from discovery.wording import counted
from tui.model.page_parts import fact
from tui.model.user_input.time_input import utc_date

GAP_MIN_MS = 120_000
"""Missing time up to which a day counts as complete. An aggregator may add a day's last minute to the next day."""
ONE_DAY = timedelta(days=1)


class Gap(msgspec.Struct):
    """Consecutive days that lack data. Both dates are included."""

    since: date
    until: date
    no_data_ms: int
    whole_days: bool
    """True if the days have no data at all; False if each day lacks only a part."""


class UptimeReport(msgspec.Struct, frozen=True):
    """A check's uptime from `since` through `until`. `qd check --since` outputs it under the JSON key `period`."""

    since: date
    until: date
    monitored_ms: int
    down_ms: int
    no_data_ms: int
    gaps: list[Gap]
    days: list[Period]
    """The days of the period that have data."""

    @property
    def uptime(self) -> float | None:
        return uptime_of(self.days)


def start_ms(day: date) -> int:
    """Returns the Unix time at which a UTC day begins."""
    return (day - utc_date(0)).days * DAY_MS


def uptime_report(history: CheckHistory, since: date, until: date, now_ms: int) -> UptimeReport:
    """Returns a check's uptime report from `since` through `until`. Time after `now_ms` doesn't count as missing data."""
    until = max(since, min(until, utc_date(now_ms)))
    end_ms = min(start_ms(until) + DAY_MS, now_ms + 1)
    days = [day for day in history.days if start_ms(since) <= day.at_ms < end_ms and day.monitored_ms]
    gaps = _join_adjacent(_gaps(days, start_ms(since), end_ms))
    return UptimeReport(
        since=since,
        until=until,
        monitored_ms=sum(day.monitored_ms for day in days),
        down_ms=sum(day.down_ms for day in days),
        no_data_ms=sum(gap.no_data_ms for gap in gaps),
        gaps=gaps,
        days=days,
    )


def _gaps(days: Iterable[Period], begin_ms: int, end_ms: int) -> Iterator[Gap]:
    """Yields the date ranges from `begin_ms` to `end_ms` in which monitoring data is partly or wholly missing."""
    next_ms = begin_ms
    for day in days:
        if next_ms < day.at_ms:
            yield _empty_days(next_ms, day.at_ms)
        next_ms = min(day.at_ms + DAY_MS, end_ms)
        missing_ms = next_ms - day.at_ms - day.monitored_ms
        if missing_ms > GAP_MIN_MS:
            yield Gap(utc_date(day.at_ms), utc_date(day.at_ms), missing_ms, whole_days=False)
    if next_ms < end_ms:
        yield _empty_days(next_ms, end_ms)


def _empty_days(begin_ms: int, end_ms: int) -> Gap:
    return Gap(utc_date(begin_ms), utc_date(end_ms - 1), end_ms - begin_ms, whole_days=True)


def _join_adjacent(gaps: Iterable[Gap]) -> list[Gap]:
    """Merges adjacent date ranges that lack data, so that a nightly pause takes one line of the report.

    Days without any data aren't merged with days that lack only some.
    """
    joined: list[Gap] = []
    for gap in gaps:
        if joined and joined[-1].whole_days == gap.whole_days and joined[-1].until + ONE_DAY == gap.since:
            joined[-1].until = gap.until
            joined[-1].no_data_ms += gap.no_data_ms
        else:
            joined.append(gap)
    return joined


def report_lines(name: str, report: UptimeReport, now_ms: int, cells: int) -> list[Line]:
    """Returns the page of `qd check --since`."""
    lines: list[Line] = [[(f" {name}  ", "title"), (f"{_dates(report)} (UTC)", "text")], []]
    if report.uptime is None:
        lines += fact("uptime", "unknown: no data for this period", cells)
    else:
        lines += fact("uptime", f"{uptime_text(report.uptime)} in {_duration(report.monitored_ms)}", cells)
        lines += fact("down", _duration(report.down_ms) if report.down_ms else "never", cells)
    for day in report.days:
        if day.down_ms:
            lines += fact("", f"{utc_date(day.at_ms)}: {_duration(day.down_ms)}", cells)
    if report.gaps:
        lines += fact("no data", f"{_duration(report.no_data_ms)}, excluded from uptime", cells)
    for gap in report.gaps:
        amount = "all day" if gap.whole_days else _duration(gap.no_data_ms)
        lines += fact("", f"{_dates(gap)}: {amount}", cells)
    if (utc_date(now_ms) - report.since).days > RETENTION_DAYS:
        lines += fact("", f"daily summaries are kept for {RETENTION_DAYS} days", cells)
    return lines


def _dates(span: Gap | UptimeReport) -> str:
    return str(span.since) if span.since == span.until else f"{span.since} to {span.until}"


def _duration(ms: int) -> str:
    """Returns a duration in two units, such as `2 h 29 min`. One unit is too coarse for a report of downtime."""
    seconds = max(1, round(ms / 1000))
    if seconds < HOUR_S:
        minutes, seconds = divmod(seconds, 60)
        parts = [(minutes, f"{minutes} min"), (seconds, f"{seconds} s")]
    elif ms < DAY_MS:
        hours, minutes = divmod(round(seconds / 60), 60)
        parts = [(hours, f"{hours} h"), (minutes, f"{minutes} min")]
    else:
        days, hours = divmod(round(seconds / HOUR_S), 24)
        parts = [(days, counted(days, "day")), (hours, f"{hours} h")]
    return " ".join(text for amount, text in parts if amount)
