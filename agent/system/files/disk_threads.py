"""Runs work on the agent's own files outside the event loop.

Any write, even an `unlink`, can wait for a busy disk for many seconds. On the event loop that wait would stop gossip, and
the other nodes would declare this one dead. In asyncio's default executor it would hold the threads that name lookups and
logins need. So the disk has threads of its own:

| function | use it for |
| --- | --- |
| `write_in_order` | a short write whose caller needs the result |
| `write_later` | a short write that isn't awaited, such as a cache |
| `run_on_disk` | reads, and long work that needs no order, such as hashing a file |

The first two share one thread, so their writes happen in the order of the calls. For paths that a user named, which may
never respond, see `path_calls`.
"""

import asyncio
import functools
import logging
import threading
import time
from collections.abc import Callable, Hashable
from concurrent.futures import Executor
lazy from concurrent.futures import ThreadPoolExecutor

from discovery.errors import Refused

logger = logging.getLogger(__name__)


UNORDERED_THREADS = 4
STALLED_AFTER_S = 30.0
"""Duration of one write after which the disk counts as stalled."""

_waiting: dict[Hashable, Callable[[], None]] = {}
"""The work of `write_later` that hasn't started, by key."""
_waiting_lock = threading.Lock()
_started_s: dict[int, float] = {}
"""Start time of each write in progress, by thread id."""


def write_in_order[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
    """Queues `work` after all earlier writes, and returns a future. Cancelling the future doesn't stop the work."""
    return asyncio.shield(_queue(functools.partial(work, *args, **kwargs)))


def write_later(
    key: Hashable, work: Callable[[], object], on_error: Callable[[OSError], object] | None = None
) -> None:
    """Queues `work` after all earlier writes, without waiting. Outside an event loop, runs it immediately.

    `work` replaces any queued work with the same `key`, usually the path, which bounds the queue while the disk is
    stalled. It runs in another thread, so give it a copy of the data. An OSError is logged, and passed to `on_error` on
    the event loop.
    """
    loop = running_loop()

    def run() -> None:
        try:
            work()
        except OSError as error:
            logger.debug("a write in the background failed: %s", error)
            if on_error is None:
                return
            if loop is None:
                on_error(error)
            elif not loop.is_closed():
                loop.call_soon_threadsafe(on_error, error)
        except Exception:
            logger.exception("a write in the background failed")

    if loop is None:
        run()
        return
    with _waiting_lock:
        is_queued = key in _waiting
        _waiting[key] = run
    if not is_queued:
        _queue(functools.partial(_run_waiting, key))


def is_waiting(key: Hashable) -> bool:
    """Returns True if `write_later` has queued work under this key that hasn't started yet."""
    return key in _waiting


def run_on_disk[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
    """Runs `work` in the disk thread pool, independently of the write queue, and returns a future."""
    call = functools.partial(work, *args, **kwargs)
    return asyncio.get_running_loop().run_in_executor(_pool("disk", UNORDERED_THREADS), call)


async def writes_done() -> None:
    """Waits until all writes that have been queued so far have finished."""
    await write_in_order(lambda: None)


def block_until_writes_done() -> None:
    """Blocks until the queued writes have finished. Use this only before gossip starts or after it has stopped."""
    _writer().submit(lambda: None).result()


def is_stalled() -> bool:
    """Returns True while a write has been waiting for the disk for STALLED_AFTER_S."""
    now_s = time.monotonic()
    return any(now_s - started_s >= STALLED_AFTER_S for started_s in _started_s.copy().values())


def refuse_if_stalled(code: str = "busy") -> None:
    """Raises Refused if the disk is stalled.

    Call this before a write that a peer will retry. Blocked requests would otherwise fill this node's memory, and crowd
    out other requests on the connection.
    """
    if is_stalled():
        logger.debug("refused a write for another node: the disk is stalled")
        raise Refused(code, "the disk of this node doesn't respond")


def run_watched[T](work: Callable[[], T]) -> T:
    """Runs a write in the calling thread while `is_stalled` monitors its duration. For stores with their own thread."""
    thread = threading.get_ident()
    _started_s[thread] = time.monotonic()
    try:
        return work()
    finally:
        del _started_s[thread]


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Returns the event loop that runs in this thread, or None if there is none."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


@functools.cache
def _pool(name: str, threads: int) -> Executor:
    return ThreadPoolExecutor(threads, name)


def _writer() -> Executor:
    return _pool("disk-writer", 1)


def _queue[T](work: Callable[[], T]) -> asyncio.Future[T]:
    return asyncio.get_running_loop().run_in_executor(_writer(), run_watched, work)


def _run_waiting(key: Hashable) -> None:
    with _waiting_lock:
        work = _waiting.pop(key)
    work()
