"""Debug lines for RPC calls. Parameters, results and error messages are never logged, because they may hold secrets."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Iterator

from discovery.errors import Refused
from discovery.links.flow import StreamEnded
from discovery.member import Addr, addr_text

logger = logging.getLogger(__name__)
_NOT_LOGGED = contextlib.nullcontext()


def log_call(kind: str, method: str, peer: Addr) -> contextlib.AbstractContextManager[None]:
    """Returns a context manager that logs an RPC call's method, outcome and duration when the block ends.

    `kind` is the prefix of the log line, such as `served call`.
    """
    if not logger.isEnabledFor(logging.DEBUG):
        return _NOT_LOGGED
    return _timed(kind, method, peer)


@contextlib.contextmanager
def _timed(kind: str, method: str, peer: Addr) -> Iterator[None]:
    started_s = time.monotonic()
    outcome = "ok"
    try:
        yield
    except BaseException as error:
        outcome = _outcome_of(error)
        raise
    finally:
        duration_ms = (time.monotonic() - started_s) * 1000
        logger.debug("%s %s, peer %s: %s in %.1f ms", kind, method, addr_text(peer), outcome, duration_ms)


def _outcome_of(error: BaseException) -> str:
    if isinstance(error, Refused):
        return f"refused ({error.code})"
    if isinstance(error, asyncio.CancelledError | GeneratorExit):
        return "cancelled"
    if isinstance(error, StreamEnded):
        return "ok"
    return type(error).__name__
