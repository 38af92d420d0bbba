"""Logs caught exceptions at a level that depends on their type, for callers that must survive any exception."""

import contextlib
import logging
from collections.abc import Iterable, Iterator
from types import TracebackType

import msgspec

from discovery.errors import QuarterdeckError

EXPECTED_ERRORS = (QuarterdeckError, ConnectionError, TimeoutError, msgspec.DecodeError)
"""Errors of normal operation: refusals, disconnects, timeouts and malformed input."""


def level_of(error: BaseException) -> int:
    """Returns DEBUG for an expected error, WARNING for an error of the host such as a full disk, and ERROR for a bug."""
    if isinstance(error, BaseExceptionGroup):
        return max(level_of(inner) for inner in error.exceptions)
    if isinstance(error, EXPECTED_ERRORS):
        return logging.DEBUG
    if isinstance(error, OSError):
        return logging.WARNING
    return logging.ERROR


def log_error(logger: logging.Logger, activity: str, error: BaseException) -> None:
    """Logs that `activity` failed with `error`. In an agent, a bug is also listed by `qd failures`, under `activity`."""
    level = level_of(error)
    if level == logging.DEBUG:
        # Only the type, because the message of an expected error often quotes the request.
        logger.debug("%s failed: %s", activity, type(error).__name__)
    else:
        logger.log(level, "%s failed", activity, exc_info=error, extra={"part": activity})


def log_gathered_errors(logger: logging.Logger, activity: str, results: Iterable[object]) -> None:
    """Logs the exceptions among the results of `asyncio.gather(return_exceptions=True)`, except for cancellations."""
    for result in results:
        if isinstance(result, Exception):
            log_error(logger, activity, result)


@contextlib.contextmanager
def ignore_library_errors(logger: logging.Logger, activity: str) -> Iterator[None]:
    """Suppresses any exception and logs it at debug level. For libraries that raise arbitrary types after a disconnect."""
    try:
        yield
    except Exception as error:
        logger.debug("%s failed: %s", activity, type(error).__name__)


@contextlib.contextmanager
def log_and_continue(logger: logging.Logger, activity: str) -> Iterator[None]:
    """Passes any exception of the block to `log_error`, and continues after the block."""
    try:
        yield
    except Exception as error:
        log_error(logger, activity, error)


class log_and_ignore(contextlib.suppress):
    """Works like `contextlib.suppress`, and logs the type of each ignored error as a debug line."""

    def __init__(self, logger: logging.Logger, activity: str, *error_types: type[BaseException]) -> None:
        super().__init__(*error_types)
        self._logger = logger
        self._activity = activity

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        is_ignored = super().__exit__(error_type, error, traceback)
        if is_ignored:
            self._logger.debug("%s failed: %s", self._activity, type(error).__name__)
        return is_ignored
