"""Closes a node's components in the reverse order of their creation."""

import inspect
import logging
import sys
from contextlib import AsyncExitStack
from typing import Any, Protocol

from agent.system.runtime.event_log import EventLog, LineWriter
from agent.system.runtime.tasks import cause_text

logger = logging.getLogger(__name__)


class Component(Protocol):
    """An object that must be closed when the node stops. `close` may be a coroutine function."""

    def close(self) -> Any: ...


class ComponentStack(AsyncExitStack):
    """An exit stack that reports a component's failure to close, and still closes the remaining components."""

    def __init__(self) -> None:
        super().__init__()
        self._events: EventLog | None = None

    def add(self, component: Component) -> None:
        """Registers a component to be closed on exit, before all components that were added earlier."""
        self.push_async_callback(self._close, component)

    def add_log(self, events: EventLog, writer: LineWriter) -> None:
        """Registers the log writer to be closed on exit, like any other component.

        While the writer is open, errors from closing components are emitted to `events`. Later errors are printed to
        stderr.
        """
        self.add(writer)
        self._events = events
        self.callback(setattr, self, "_events", None)

    async def _close(self, component: Component) -> None:
        try:
            closing = component.close()
            if inspect.isawaitable(closing):
                await closing
        except Exception as error:
            name = type(component).__name__
            reason = cause_text(error)
            if self._events is not None:
                logger.warning("closing %s failed", name, exc_info=True)
                self._events.emit("node.close_failed", part=name, reason=f"{name}: {reason}")
            else:
                print(f"qd: closing {name}: {reason}", file=sys.stderr)
