"""Tests of which logged exceptions become failures, and of what the role `observe` sees of them."""

import asyncio
import logging

import pytest

from agent.node.agent_log import AgentLog
from agent.node.component_failures import REPEAT_S, SERIES_MIN, ComponentFailures
from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.unwatched import UNWATCHED
from agent.system.runtime.event_log import EventLog
from discovery.error_log import log_error
from discovery.errors import Refused


def log_at(times_s: list[float], error: Exception, *, is_stopping: bool = False) -> tuple[str, int]:
    """Logs the error at each time. Returns the text log and the number of `node.defect` events."""
    lines: list[bytes] = []
    events = EventLog("a", 1, "alpha", writer=lines.append)

    async def run() -> None:
        clock = [0.0]
        failures = ComponentFailures(events, lambda: is_stopping)
        logger = logging.Logger("agent.example")
        logger.addHandler(AgentLog(events, failures.report_logged, lambda: clock[-1]))
        for now_s in times_s:
            clock.append(now_s)
            log_error(logger, "example", error)
        await asyncio.sleep(0)
        assert failures.unread() == [], "a logged error never causes the alert `not watched`"

    asyncio.run(run())
    return b"".join(lines).decode(), events.total


@pytest.mark.parametrize(
    ("error", "traces", "defects"),
    [
        (KeyError("x"), 1, 1),
        (OSError(28, "No space left on device"), 1, 0),
        (Refused("role", "no"), 0, 0),
        (ExceptionGroup("both", [ConnectionResetError(), TimeoutError()]), 0, 0),
    ],
)
def test_only_a_bug_is_a_failure(error: Exception, traces: int, defects: int) -> None:
    log, count = log_at([0], error)
    assert (log.count("\n    Traceback"), count) == (traces, defects)


def test_repeated_bug_is_counted_until_the_next_report() -> None:
    log, defects = log_at([0, 1, 2, REPEAT_S, 2 * REPEAT_S], KeyError("x"))
    assert defects == log.count("Traceback") == SERIES_MIN
    assert "repeats=2" in log


def test_bug_during_shutdown_leaves_only_a_stack_trace() -> None:
    log, defects = log_at([0], KeyError("x"), is_stopping=True)
    assert (log.count("Traceback"), defects) == (1, 0)


def test_exception_that_cannot_be_formatted_does_not_reach_the_caller() -> None:
    class Unprintable(OSError):
        def __str__(self) -> str:
            raise ValueError

    assert "can't be formatted" in log_at([0], Unprintable())[0]


@pytest.mark.parametrize(
    ("source", "reason", "observed"),
    [
        ("agent", "KeyError: 'x' (at agent.rpc.lists:7)", "KeyError (at agent.rpc.lists:7)"),
        ("agent", "KeyError (at agent.rpc.lists:7)", "KeyError (at agent.rpc.lists:7)"),
        ("loop", "KeyError: 'x'", "KeyError"),
        ("action", "KeyError: 'x'", "KeyError"),
        ("action", "web: no such program", "web: no such program"),
    ],
)
def test_observer_sees_no_exception_message_in_failures(source: str, reason: str, observed: str) -> None:
    rows = [{"source": source, "reason": reason}]
    assert FAILURES.for_role(rows, "observe")[0]["reason"] == observed
    assert FAILURES.for_role(rows, "operate") == rows


def test_observer_sees_no_exception_message_in_unwatched() -> None:
    row = {"subject": "agent", "reason": "its part jobs keeps failing: KeyError: 'x'"}
    assert UNWATCHED.for_role([row], "observe")[0]["reason"] == "its part jobs keeps failing: KeyError"
