"""Turns the agent's unexpected exceptions into a stack trace in the local log, an event and a row of `qd failures`."""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from agent.programs.engine import Engine
from agent.programs.loop import LoopClosed, QueueFull
from agent.programs.reconciler.inputs import LocalFailure
from agent.protocol.failure_record import AGENT_SOURCE
from agent.protocol.lists.listing import UnreadSource
from agent.system.runtime.event_log import EventLog
from agent.system.runtime.tasks import PEER_ERRORS, cause_text
from agent.text.exception_summary import with_location
from agent.text.stack_trace import location_of, stack_trace

REPEAT_S = 30.0
"""Time after a logged error during which errors from the same component and source line are only counted."""
SERIES_MIN = 3
"""Number of consecutive failures after which `qd unwatched` lists a component."""
RECOVERED_AFTER_S = 150.0
"""Time without a failure after which a component counts as recovered."""
PENDING_MAX = 64

logger = logging.getLogger(__name__)


class _Series(NamedTuple):
    """Consecutive failures of one component. The series ends unless the component fails again by `until_s`."""

    since_s: float
    until_s: float
    failures: int
    cause: str


class ComponentFailures:
    """Reports unexpected exceptions of background tasks and callbacks, and those that `AgentLog` passes on.

    The constructor installs the instance as the event loop's exception handler.
    """

    def __init__(self, events: EventLog, is_stopping: Callable[[], bool]) -> None:
        self._events = events
        self._is_stopping = is_stopping
        self._engine: Engine | None = None
        self._pending: deque[LocalFailure] = deque(maxlen=PENDING_MAX)
        """Failures that the engine has not recorded yet."""
        self._last_reports: dict[tuple[str, str | None], tuple[float, int]] = {}
        """Maps (component, location) to the time of the last report and the number of errors since."""
        self._series: dict[str, _Series] = {}
        self._loop = asyncio.get_running_loop()
        self._loop.set_exception_handler(self._handle)

    def begin(self, engine: Engine) -> None:
        """Starts recording failures in the engine, including those that occurred before this call."""
        self._engine = engine
        self._record_pending()

    def unread(self) -> list[UnreadSource]:
        """Returns one entry that names the agent's repeatedly failing components; empty if there are none.

        The entry appears in `qd unwatched`, which lists what the agent currently can't monitor.
        """
        now = time.monotonic()
        failing = {
            component: series
            for component, series in self._series.items()
            if series.failures >= SERIES_MIN and now < series.until_s
        }
        if not failing:
            return []
        reason = "; ".join(
            f"its part {component} keeps failing: {series.cause}" for component, series in failing.items()
        )
        since_s = min(series.since_s for series in failing.values())
        return [UnreadSource(AGENT_SOURCE, reason, round((now - since_s) * 1000))]

    def report_logged(self, component: str, error: BaseException) -> None:
        """Reports an already logged exception as an event, and as a row of `qd failures`.

        The exception never counts toward the alert `not watched`. That alert means that monitoring has stopped, which a
        single failed request doesn't cause.
        """
        if not self._is_stopping():  # during shutdown, requests run into closed components
            self._report(component, _first_leaf(error), pause_s=None, repeats=0)

    def _handle(self, loop: asyncio.AbstractEventLoop, details: dict[str, Any]) -> None:
        error = details.get("exception")
        if error is None:
            logger.warning("event loop: %s", details.get("message"))
            return
        if details.get("part") is None and isinstance(error, PEER_ERRORS):
            logger.debug("a task that is no longer awaited ended with %s", type(error).__name__)
            return
        error = _first_leaf(error)
        component = details.get("part") or AGENT_SOURCE
        pause_s = details.get("pause_s")
        now = time.monotonic()
        self._extend_series(component, error, pause_s or 0.0, now)

        key = (component, location_of(error))
        reported_s, repeats = self._last_reports.get(key, (float("-inf"), 0))
        # Restarts need no rate limit, because their pause grows.
        if pause_s is None and now - reported_s < REPEAT_S:
            self._last_reports[key] = (reported_s, repeats + 1)
            return
        self._last_reports[key] = (now, 0)
        self._events.log("log.error", logger=__name__, reason=f"{component} failed", stack=stack_trace(error))
        self._report(component, error, pause_s, repeats)

    def _extend_series(self, component: str, error: BaseException, pause_s: float, now: float) -> None:
        until_s = now + pause_s + RECOVERED_AFTER_S
        last = self._series.get(component)
        if last is not None and now < last.until_s:
            self._series[component] = _Series(last.since_s, until_s, last.failures + 1, cause_text(error))
        else:
            self._series[component] = _Series(now, until_s, 1, cause_text(error))

    def _report(self, component: str, error: BaseException, pause_s: float | None, repeats: int) -> None:
        cause = cause_text(error)
        location = location_of(error)
        retry_ms = None if pause_s is None else round(pause_s * 1000)
        self._events.emit(
            "node.defect",
            reason=f"{component}: {cause}",
            part=component,
            place=location,
            retry_ms=retry_ms,
            repeats=repeats or None,
        )
        self._pending.append(LocalFailure(AGENT_SOURCE, component, with_location(cause, location), retry_ms))
        self._loop.call_soon(self._record_pending)  # the error may have come from a callback of the engine

    def _record_pending(self) -> None:
        while self._engine is not None and self._pending:
            with contextlib.suppress(LoopClosed, QueueFull):  # the failure is already in the log
                self._engine.publish_nowait(self._pending.popleft())


def _first_leaf(error: BaseException) -> BaseException:
    """Returns the first exception inside an exception group, or the error itself if it is no group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
