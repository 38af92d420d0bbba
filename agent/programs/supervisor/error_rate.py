"""Counts the errors in the log of a daemon. Only when somebody asks, and only in the newest lines: a quiet program costs
nothing, and a loud one little. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from agent.process.masking import Masked, Source, mask
from agent.process.system.log_levels import level_of
from agent.process.system.textfiles import strip_colours
from agent.programs.supervisor.log_line import LogLine

WINDOW_MS = 60_000
SAMPLE_LINES = 200
"""Number of newest lines that are read. A log that is louder is measured over less than a minute."""
SPAN_MIN_MS = 1_000
FAILING_ERRORS_MIN = 5
"""Errors a minute from which a program can count as failing."""
TEXT_MAX = 160


class ErrorRate(NamedTuple):
    per_min: int
    last_error: Masked | None
    """The newest error if the program logs more errors than anything else; None for a program that works."""


def error_rate(lines: Sequence[LogLine], now_ms: int, began_ms: int = 0) -> ErrorRate:
    """Returns the errors a minute in the newest lines, which are sorted by time. Those from before `began_ms`, when the
    present run of the daemon began, don't count."""
    errors = others = 0
    last = ""
    oldest_ms = now_ms - WINDOW_MS
    for line in reversed(lines[-SAMPLE_LINES:]):
        if line.at_ms is None or line.at_ms < max(began_ms, now_ms - WINDOW_MS):
            break
        level = level_of(text := strip_colours(line.line).strip())
        if level == "error":
            errors += 1
            last = last or text
        elif level:
            others += 1
    else:
        if len(lines) >= SAMPLE_LINES:
            oldest_ms = lines[-SAMPLE_LINES].at_ms or oldest_ms
    per_min = round(errors * WINDOW_MS / max(SPAN_MIN_MS, now_ms - oldest_ms))
    fails = per_min >= FAILING_ERRORS_MIN and errors > others
    return ErrorRate(per_min, mask(Source.QUOTED_LOG, last, max_chars=TEXT_MAX) if fails else None)
