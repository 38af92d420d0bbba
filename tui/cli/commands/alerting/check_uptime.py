"""`--since DATE` of `qd check` and `qd checks`: reads the period from the options, and builds the output."""

import time
from datetime import date
from typing import NamedTuple

import msgspec

from agent.protocol.lists.checks import ListedCheck, uptime_of
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import Listing
from agent.text.safe_text import shorten
from agent.views.drawing.spans import Line
from discovery.text import clean
from tui.exit_codes import UNREACHABLE, USAGE, Fail
from tui.model.alerting.uptime_report import report_lines, start_ms, uptime_report
from tui.model.user_input.time_input import DATE_FORMS, parse_utc_date, utc_date


class DateRange(NamedTuple):
    """A range of UTC days. Both dates are included."""

    since: date
    until: date

    @property
    def since_ms(self) -> int:
        return start_ms(self.since)

    @property
    def last_day(self) -> date:
        return min(self.until, utc_date(time.time() * 1000))


def parse_range(since: str | None, until: str | None) -> DateRange | None:
    """Returns the days that --since and --until select; None without these options."""
    if since is None:
        if until is not None:
            raise Fail(USAGE, "--until needs --since; add the first day of the period")
        return None
    now_ms = time.time() * 1000
    first = _parse_date("--since", since, now_ms)
    last = date.max if until is None else _parse_date("--until", until, now_ms)
    if first > utc_date(now_ms):
        raise Fail(USAGE, f"--since {first}: this day is in the future; use today or an earlier day")
    if first > last:
        raise Fail(USAGE, "--since is later than --until; swap them")
    return DateRange(first, last)


def _parse_date(option: str, text: str, now_ms: float) -> date:
    day = parse_utc_date(text, now_ms)
    if day is None:
        raise Fail(USAGE, f"{option} {shorten(clean(text), 40)}: not a valid date; use {DATE_FORMS}")
    return day


def uptime_output(listing: Listing[ListedCheck], days: DateRange, cells: int) -> tuple[Row, list[Line]]:
    """Returns the uptime report of the single check in `listing`, as (`--json` output, lines of text).

    `cells` is the width of the text in terminal columns.
    """
    [check] = listing.rows
    history = check.history
    if history is None or not history.days:
        raise Fail(UNREACHABLE, f"{check.name}: no host that stores its history responds; see `qd nodes`")
    now_ms = history.now_ms or round(time.time() * 1000)
    report = uptime_report(history, days.since, days.until, now_ms)
    row = {**check.data, "uptime": report.uptime, "period": msgspec.to_builtins(report)}
    return row, report_lines(check.name, report, now_ms, cells)


def with_period(check: ListedCheck, days: DateRange) -> ListedCheck:
    """Returns a check's row with its uptime for `days`. The uptime is unknown if the row has no daily totals."""
    totals = check.history.days if check.history else []
    period = {
        "since": str(days.since),
        "until": str(days.last_day),
        "monitored_ms": sum(each.monitored_ms for each in totals),
        "down_ms": sum(each.down_ms for each in totals),
    }
    return ListedCheck.decode({**check.data, "uptime": uptime_of(totals), "history": None, "period": period})
