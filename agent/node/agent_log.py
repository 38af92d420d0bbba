"""Connects standard `logging` to the agent's log on stderr, and logged exceptions to `qd failures`."""

import asyncio
import contextlib
import importlib
import logging
import threading
import time
from collections.abc import Callable

from agent.node.component_failures import REPEAT_S
from agent.system.runtime.event_log import EventLog
from agent.system.runtime.log_setup import exception_of, install_handler, is_verbose, message_of
from agent.system.runtime.tasks import PEER_ERRORS
from agent.text.masking import mask_message
from agent.text.stack_trace import location_of, stack_trace
from discovery.error_log import log_error
from discovery.text import clean

logger = logging.getLogger(__name__)


class AgentLog(logging.Handler):
    """A logging handler that writes to the agent's local log. It may be called from any thread.

    Each record becomes a line with an event kind such as `log.error`, and is never sent to other hosts.
    `report_bug(component, error)` is called on the event loop for unexpected exceptions that are logged at the level
    ERROR.
    """

    def __init__(
        self,
        events: EventLog,
        report_bug: Callable[[str, BaseException], None],
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__()
        self._events = events
        self._report_bug = report_bug
        self._now_s = now_s
        self._loop = asyncio.get_running_loop()
        self._last_traces: dict[tuple[int, str, str | None], tuple[float, int]] = {}
        """Maps (level, component, location) to the time of the last stack trace and the number of exceptions since."""

    def install(self, level_name: str) -> None:
        """Makes this handler receive the process's log records and the uncaught exceptions of its threads."""
        # Masking needs this module, and an agent that has run out of file descriptors could not import it.
        importlib.import_module("agent.text.passwords")
        if is_verbose():  # started as `qd -v agent`
            level_name = "debug"
        install_handler(self, logging.getLevelNamesMapping()[level_name.upper()])
        # Without a root handler, Python prints the warnings of libraries: unmasked, and not as JSON.
        logging.getLogger().addHandler(logging.NullHandler())
        threading.excepthook = _log_thread_error

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._handle_record(record)
        except Exception as error:
            # Logging must never break the caller, which may already be handling an error.
            reason = f"the record of line {record.lineno} can't be formatted: {type(error).__name__}"
            self._events.log("log.error", logger=record.name, reason=reason)

    def _handle_record(self, record: logging.LogRecord) -> None:
        error = exception_of(record)
        if error is None:
            self._write(record)
            return
        component = getattr(record, "part", record.name)
        key = (record.levelno, component, location_of(error))
        logged_s, repeats = self._last_traces.get(key, (float("-inf"), 0))
        if self._now_s() - logged_s < REPEAT_S:
            self._last_traces[key] = (logged_s, repeats + 1)
            return
        self._last_traces[key] = (self._now_s(), 0)
        self._write(record, repeats=repeats or None, stack=stack_trace(error))
        is_expected = isinstance(error, (*PEER_ERRORS, asyncio.CancelledError))
        if record.levelno >= logging.ERROR and not is_expected:
            with contextlib.suppress(RuntimeError):  # a thread can outlive the event loop
                self._loop.call_soon_threadsafe(self._report_bug, component, error)

    def _write(self, record: logging.LogRecord, **fields: object) -> None:
        message = clean(mask_message(message_of(record)))
        self._events.log(f"log.{record.levelname.lower()}", logger=record.name, reason=message, **fields)


def _log_thread_error(failure: threading.ExceptHookArgs) -> None:
    if failure.exc_value is not None and not isinstance(failure.exc_value, SystemExit):
        log_error(logger, "thread", failure.exc_value)
