"""Failures of a node's parts: each goes to the node's log, and to its failures, which `qd failures` and the console list."""

from __future__ import annotations

import asyncio
import contextlib
import time
import traceback
from collections import deque
from typing import Any

from agent.core.failure_record import AGENT_SOURCE
from agent.process.event_log import EventLog
from agent.process.tasks import PEER_ERRORS, cause_text
from agent.programs.engine import Engine
from agent.programs.loop import LoopClosed, QueueFull
from agent.programs.reconciler.inputs import LocalFailure

REPEAT_S = 30.0
"""Time in which an error that comes again at the same place is only counted."""
WAITING_MAX = 64


class PartFailures:
    """Exception handler of the event loop, from its creation on. `agent.process.tasks` reports to it."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._engine: Engine | None = None
        self._waiting: deque[LocalFailure] = deque(maxlen=WAITING_MAX)
        """Failures from before the engine ran."""
        self._reported: dict[tuple[str, str | None], tuple[float, int]] = {}
        """By part and place: the time of the last report, and the errors since."""
        asyncio.get_running_loop().set_exception_handler(self._handle)

    def begin(self, engine: Engine) -> None:
        """Has this engine record the failures, also the earlier ones."""
        self._engine = engine
        self._record()

    def _handle(self, loop: asyncio.AbstractEventLoop, details: dict[str, Any]) -> None:
        why, part, pause_s = details.get("exception"), details.get("part"), details.get("pause_s")
        if why is None or (part is None and isinstance(why, PEER_ERRORS)):
            loop.default_exception_handler(details)
            return
        while isinstance(why, BaseExceptionGroup):
            why = why.exceptions[0]
        part, place, now = part or AGENT_SOURCE, _place(why), time.monotonic()
        at, repeats = self._reported.get((part, place), (float("-inf"), 0))
        if pause_s is None and now - at < REPEAT_S:
            self._reported[part, place] = (at, repeats + 1)
            return
        self._reported[part, place] = (now, 0)
        cause, retry_ms = cause_text(why), None if pause_s is None else round(pause_s * 1000)
        self._events.emit(
            "node.defect",
            reason=f"{part}: {cause}",
            part=part,
            place=place,
            retry_ms=retry_ms,
            repeats=repeats or None,
        )
        self._waiting.append(LocalFailure(AGENT_SOURCE, part, cause, retry_ms))
        loop.call_soon(self._record)  # the error may have come from a callback of the engine

    def _record(self) -> None:
        while self._engine is not None and self._waiting:
            with contextlib.suppress(LoopClosed, QueueFull):
                self._engine.publish_nowait(self._waiting.popleft())


def _place(why: BaseException) -> str | None:
    """Returns the innermost module and line of Quarterdeck that an error has passed."""
    frames = traceback.walk_tb(why.__traceback__)
    places = [f"{frame.f_globals.get('__name__')}:{line}" for frame, line in frames]
    return next((place for place in reversed(places) if place.startswith(("agent.", "discovery."))), None)
