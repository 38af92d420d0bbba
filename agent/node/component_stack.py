"""Closing of a node's parts, the last opened first."""

from __future__ import annotations

import inspect
import logging
import sys
from contextlib import AsyncExitStack
from typing import Any, Protocol

from agent.process.event_log import EventLog, LineWriter
from agent.process.tasks import cause_text

logger = logging.getLogger(__name__)


class Component(Protocol):
    """Part of a node that has to be closed; `close` may be a coroutine function."""

    def close(self) -> Any: ...


class ComponentStack(AsyncExitStack):
    """Exit stack that reports the error of a part that fails to close, and goes on with the others."""

    def __init__(self) -> None:
        super().__init__()
        self._events: EventLog | None = None

    def add(self, part: Component) -> None:
        """Closes this part when the stack ends, before the parts added earlier."""
        self.push_async_callback(self._close, part)

    def add_log(self, events: EventLog, writer: LineWriter) -> None:
        """Closes the writer like any part. Until then errors are events of this log; after that they go to stderr."""
        self.add(writer)
        self._events = events
        self.callback(setattr, self, "_events", None)

    async def _close(self, part: Component) -> None:
        try:
            closing = part.close()
            if inspect.isawaitable(closing):
                await closing
        except Exception as error:
            name = type(part).__name__
            reason = cause_text(error)
            if self._events is not None:
                logger.warning("closing %s failed", name, exc_info=True)
                self._events.emit("node.close_failed", part=name, reason=f"{name}: {reason}")
            else:
                print(f"qd: closing {name}: {reason}", file=sys.stderr)
