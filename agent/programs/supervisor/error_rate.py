"""Computes the error rate in a daemon's log. Pure.

The rate is computed on demand from the newest lines only, so even a busy log costs little.
"""

from collections.abc import Sequence
from typing import NamedTuple

from agent.programs.supervisor.log_line import LogLine
from agent.text.log_levels import level_of
from agent.text.masking import Masked, Source, mask
from agent.text.textfiles import strip_colours

WINDOW_MS = 60_000
SAMPLE_LINES = 200
"""Number of newest lines to sample. The sample of a busier log covers less than a minute."""
SPAN_MIN_MS = 1_000
FAILING_ERRORS_MIN = 5
"""Minimum number of errors per minute for a program to count as failing."""
TEXT_MAX = 160


class ErrorRate(NamedTuple):
    per_min: int
    last_error: Masked | None
    """The newest error line if errors are frequent and outnumber the other log levels, or else None."""


def error_rate(lines: Sequence[LogLine], now_ms: int, began_ms: int = 0) -> ErrorRate:
    """Returns the errors per minute in the newest of `lines`, which are sorted by time.

    Lines from before `began_ms`, the start of the daemon's current run, are ignored.
    """
    errors = others = 0
    last_error = ""
    oldest_ms = now_ms - WINDOW_MS
    for line in reversed(lines[-SAMPLE_LINES:]):
        if line.at_ms is None or line.at_ms < max(began_ms, now_ms - WINDOW_MS):
            break
        text = strip_colours(line.line).strip()
        level = level_of(text)
        if level == "error":
            errors += 1
            last_error = last_error or text
        elif level:
            others += 1
    else:
        # Every sampled line is inside the window, so a full sample covers only part of the minute.
        if len(lines) >= SAMPLE_LINES:
            oldest_ms = lines[-SAMPLE_LINES].at_ms or oldest_ms
    per_min = round(errors * WINDOW_MS / max(SPAN_MIN_MS, now_ms - oldest_ms))
    is_failing = per_min >= FAILING_ERRORS_MIN and errors > others
    return ErrorRate(per_min, mask(Source.QUOTED_LOG, last_error, max_chars=TEXT_MAX) if is_failing else None)
