"""Tests of the number of errors in a log."""

import pytest

from agent.programs.supervisor.error_rate import SAMPLE_LINES, ErrorRate, error_rate
from agent.programs.supervisor.log_line import LogLine

NOW = 10_000_000


def log(*texts: str, every_ms: int = 5_000) -> list[LogLine]:
    """Returns lines of which the last one is as old as the time between two lines."""
    return [LogLine(NOW - every_ms * (len(texts) - at), text) for at, text in enumerate(texts)]


@pytest.mark.parametrize(
    ("lines", "found"),
    [
        ([], ErrorRate(0, None)),
        (log(*["tick"] * 8), ErrorRate(0, None)),
        (log(*["ERROR: db-1 refused"] * 4), ErrorRate(4, None)),
        (log(*["ERROR: db-1 refused"] * 6, "retrying"), ErrorRate(6, "ERROR: db-1 refused")),
        (log(*["ERROR: db-1 refused"] * 30), ErrorRate(12, "ERROR: db-1 refused")),
        (log(*["ERROR: db-1 refused", "INFO: served a page"] * 6), ErrorRate(6, None)),
        (log(*["\x1b[31mERROR\x1b[0m: now"] * 6), ErrorRate(6, "ERROR: now")),
        ([LogLine(None, "ERROR: before the agent")] * 9, ErrorRate(0, None)),
    ],
)
def test_errors_of_the_last_minute_are_counted(lines: list[LogLine], found: ErrorRate) -> None:
    assert error_rate(lines, NOW) == found


def test_errors_of_an_earlier_run_do_not_count() -> None:
    lines = log(*["FATAL: unknown option"] * 6, "ready")
    assert error_rate(lines, NOW).per_min == 6
    assert error_rate(lines, NOW, NOW - 5_000) == ErrorRate(0, None)


def test_log_that_is_too_loud_to_be_read_whole_is_measured_over_a_shorter_time() -> None:
    lines = log(*["ERROR: again"] * (4 * SAMPLE_LINES), every_ms=10)
    assert error_rate(lines, NOW).per_min == pytest.approx(6000, rel=0.01)
