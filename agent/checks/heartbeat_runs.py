"""Merges the reports of `qd heartbeat` into a host's record of a job's runs. No I/O."""

from collections.abc import Container
from functools import partial

from msgspec.structs import replace

from agent.checks.reports import FailedRun, Runs
from agent.host.services.service import signal_text
from agent.system.home.heartbeat_spool import LINE_MAX_CHARS, LINES_MAX, Report
from agent.text.masking import Masked, Source, mask
from agent.text.textfiles import strip_colours
from discovery.text import clean


def quote_line(source: Source, line: str, *, is_truncated: bool = False) -> Masked:
    """Returns an output line without colours and secrets, safe for notifications and for every role."""
    printable = clean(strip_colours(line).replace("\t", "    ")).rstrip()
    return mask(source, printable, max_chars=LINE_MAX_CHARS, is_truncated=is_truncated)


def with_report(
    runs: Runs,
    report: Report,
    now_ms: int,
    *,
    with_lines: bool = True,
    good: Container[int] = (0,),
    outcome: str = "",
) -> Runs:
    """Returns `runs` updated with a job's report. Reports may arrive late, twice or reordered: the run that ended last
    wins.

    `good` has the exit statuses that count as success. `outcome` describes a run that has no real exit status."""

    newest = partial(_newest_ms, now_ms)
    runs = replace(runs, started_at_ms=newest(runs.started_at_ms, report.started_at_ms))
    if report.ended_at_ms is None:
        return runs

    is_good = report.status in good
    if is_good:
        runs = replace(runs, good_at_ms=newest(runs.good_at_ms, report.ended_at_ms))
    ended_at_ms = min(report.ended_at_ms, now_ms)
    quoted = [quote_line(Source.HEARTBEAT, line) for line in report.lines] if with_lines else []
    lines = tuple(filter(None, quoted))[-LINES_MAX:]
    detail = outcome or _exit_text(report.status)
    if not is_good and lines:
        detail += f": {lines[-1].strip()}"

    failed_at_ms = runs.failure.ended_at_ms if runs.failure else None
    if not is_good and newest(failed_at_ms, ended_at_ms) == ended_at_ms:
        runs = replace(runs, failure=FailedRun(ended_at_ms, detail, lines))
    if newest(runs.ended_at_ms, ended_at_ms) > ended_at_ms:
        return runs  # a later run is already recorded
    return replace(
        runs,
        ended_at_ms=ended_at_ms,
        ok=is_good,
        took_ms=report.took_ms,
        detail=detail,
        lines=lines,
        unended_ms=report.unended_ms,
    )


def _newest_ms(now_ms: int, stored_ms: int | None, reported_ms: int) -> int:
    """Returns the later of a stored and a reported time, but never a time in the future."""
    # A stored time in the future means that the clock was set back, so any report replaces that time.
    if stored_ms is None or stored_ms > now_ms:
        stored_ms = 0
    return max(min(reported_ms, now_ms), stored_ms)


def _exit_text(status: int) -> str:
    if status >= 0:
        return f"exit status {status}"
    return f"killed by {signal_text(-status)}"
