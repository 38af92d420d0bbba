"""Configures standard `logging` for Quarterdeck's own packages. Loggers of libraries stay off: they may log secrets."""

import functools
import logging
import sys
from typing import Any, TextIO

lazy from agent.text.masking import mask_message
lazy from agent.text.stack_trace import stack_trace
lazy from discovery.text import clean

PACKAGES = ("agent", "discovery", "tui")

logger = logging.getLogger(__name__)


class MaskingFormatter(logging.Formatter):
    """Formats a record as one masked line, followed by its stack trace if the record has an exception."""

    def format(self, record: logging.LogRecord) -> str:
        clock = f"{self.formatTime(record, '%H:%M:%S')}.{int(record.msecs):03d}"
        message = clean(mask_message(message_of(record)))
        lines = [f"{clock} {record.levelname.lower()} {record.name}: {message}"]
        error = exception_of(record)
        if error is not None:
            lines += stack_trace(error)
        return "\n    ".join(lines)


def message_of(record: logging.LogRecord) -> str:
    """Returns a record's message, or only its format string if the arguments don't match.

    In that case `logging` itself would print the arguments unmasked.
    """
    try:
        return record.getMessage()
    except TypeError, ValueError, KeyError:
        return str(record.msg)


def exception_of(record: logging.LogRecord) -> BaseException | None:
    """Returns the exception that was logged with a record, if any."""
    return record.exc_info[1] if record.exc_info else None


def discard_logs_by_default() -> None:
    """Keeps Python from printing our warnings and errors to stderr while no handler is installed."""
    for name in PACKAGES:
        package_logger = logging.getLogger(name)
        if not package_logger.handlers:
            package_logger.addHandler(logging.NullHandler())


def install_handler(handler: logging.Handler, level: int) -> None:
    """Makes `handler` the only handler of Quarterdeck's loggers, and sets their minimum level to `level`."""
    for name in PACKAGES:
        package_logger = logging.getLogger(name)
        package_logger.handlers = [handler]
        package_logger.propagate = False  # a library may give the root logger a handler that doesn't mask
        package_logger.setLevel(level)
    if level <= logging.DEBUG:
        _log_child_processes()


def enable_verbose_log(stream: TextIO) -> None:
    """Writes all our records, debug lines included, to `stream`."""
    handler = logging.StreamHandler(stream)
    handler.setFormatter(MaskingFormatter())
    install_handler(handler, logging.DEBUG)


def is_verbose() -> bool:
    """Returns True if Quarterdeck's loggers are set to the DEBUG level."""
    return logging.getLogger(PACKAGES[0]).level == logging.DEBUG


@functools.cache  # an audit hook can't be removed, so only one is ever added
def _log_child_processes() -> None:
    """Makes this process log the program name of each child process. Arguments are omitted, as they may hold secrets."""

    def on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "subprocess.Popen":
            logger.debug("starting program %s", arguments[0])

    sys.addaudithook(on_audit_event)
