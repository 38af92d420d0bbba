"""Runs file operations that may hang forever, for example on a network mount whose server is down.

Such a call can't be interrupted. Each therefore has a daemon thread to itself, which neither occupies the event loop's
executor nor delays the process's exit. While a thread hangs, further calls on the same path or network mount fail
immediately, so threads don't pile up. A few threads are reused, because starting one costs more than most calls.
"""

import asyncio
import contextlib
import errno
import functools
import logging
import math
import os
import shutil
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue

from agent.system.files.mounts import Mount, read_mounts
from discovery.error_log import log_and_ignore
from discovery.text import os_text

logger = logging.getLogger(__name__)


PATH_TIMEOUT_S = 5.0
"""Default timeout of a call, and the minimum time after which its path is considered to hang."""
SPARE_THREADS_MAX = 3


class PathHangs(OSError):
    """Raised if an operation on a path times out, or the path is known to hang. `strerror` includes the path."""

    def __init__(self, path: str) -> None:
        super().__init__(errno.ETIMEDOUT, f"{os_text(path)} does not respond; check its mount")

    def __str__(self) -> str:
        return str(self.strerror)


class _Call:
    """The state of a `call_on_path` call whose thread is still running."""

    def __init__(self, path: str, timeout_s: float) -> None:
        self.path = path
        self.hangs_from = time.monotonic() + max(timeout_s, PATH_TIMEOUT_S)
        self.abandoned = False


class _Worker(threading.Thread):
    """A thread that runs the functions in `jobs`, one at a time, until it gets None."""

    def __init__(self) -> None:
        super().__init__(name="path", daemon=True)
        self.jobs = SimpleQueue[Callable[[], None] | None]()

    def run(self) -> None:
        while job := self.jobs.get():
            job()
            del job  # a waiting thread must not keep the last result alive


_calls: dict[threading.Thread, _Call] = {}
_spare_workers: list[_Worker] = []
os.register_at_fork(after_in_child=_spare_workers.clear)


def _take_worker() -> _Worker:
    """Returns a spare thread, or else a new one. Raises OSError if no thread can be started."""
    with contextlib.suppress(IndexError):
        return _spare_workers.pop()
    worker = _Worker()
    try:
        worker.start()
    except RuntimeError as error:
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from error
    return worker


def _release_worker(worker: _Worker) -> None:
    """Keeps a worker thread for reuse if possible. Otherwise tells the thread to exit after its current job."""
    # A timeout kills all children of the thread, which must never include those of an earlier call.
    is_reusable = worker not in _calls and _children_of(worker) == []
    if is_reusable and len(_spare_workers) < SPARE_THREADS_MAX:
        _spare_workers.append(worker)
    else:
        worker.jobs.put(None)


async def call_on_path[T](
    path: str | Path,
    work: Callable[[], T],
    *,
    timeout_s: float = PATH_TIMEOUT_S,
    discard: Callable[[T], object] = lambda result: None,
) -> T:
    """Runs the blocking function `work`, which accesses `path`, in another thread, and returns its result.

    Raises PathHangs after `timeout_s`, or immediately if the path is known to hang. After a timeout or cancellation, the
    processes that `work` started are killed, and a late result is passed to `discard` on the event loop.
    """
    _raise_if_hanging(str(path))
    loop = asyncio.get_running_loop()
    call = _Call(str(path), timeout_s)
    future: asyncio.Future[Callable[[], T]] = loop.create_future()

    def deliver(outcome: Callable[[], T]) -> None:
        if not call.abandoned:
            future.set_result(outcome)
            return
        try:
            discard(outcome())
        except Exception as error:  # only the caller, who has timed out, knows which errors are expected
            logger.debug("an abandoned call ended with %s", type(error).__name__)

    def run() -> None:
        outcome = _capture_outcome(work)
        del _calls[thread]
        with contextlib.suppress(RuntimeError):  # the event loop has ended
            loop.call_soon_threadsafe(deliver, outcome)

    thread = _take_worker()
    _calls[thread] = call
    thread.jobs.put(run)
    try:
        await asyncio.wait([future], timeout=None if math.isinf(timeout_s) else timeout_s)
        if not future.done():
            logger.debug("a file operation timed out after %s s", timeout_s)
            raise PathHangs(call.path)
    except BaseException:
        call.abandoned = True
        if future.done():
            deliver(future.result())
        elif thread in _calls:
            _kill_children(thread)
        raise
    finally:
        _release_worker(thread)
    outcome = future.result()
    return outcome()


def announce_path(path: str | Path) -> None:
    """Records the path that a `call_on_path` thread will access next, so that a timeout can name the path.

    Raises PathHangs if the path is known to hang, or if the caller has stopped waiting. Does nothing in other threads.
    """
    call = _calls.get(threading.current_thread())
    if call is None:
        return
    if call.abandoned:
        raise PathHangs(call.path)
    _raise_if_hanging(str(path))
    call.path = str(path)


def which(program: str, folders: list[str] | None = None, cwd: str = "") -> str | None:
    """Finds a program like `shutil.which`, and calls `announce_path` for each folder searched. Does blocking I/O."""
    if "/" in program:
        folders = [""]
    elif folders is None:
        folders = os.get_exec_path()
    for folder in folders:
        announce_path(os.path.join(cwd, folder or program))  # noqa: PTH118 - Path drops `./`
        executable = shutil.which(os.path.join(cwd or ".", folder, program))  # noqa: PTH118
        if executable:
            return executable
    return None


async def find_program(program: str) -> str | None:
    """Returns the path of a program in the agent's PATH, or None. Raises PathHangs if a folder doesn't respond."""
    return await call_on_path(program, lambda: which(program))


def release_later(release: Callable[[], object]) -> None:
    """Runs the cleanup function `release` in a background thread, because even closing a file can hang on its mount."""
    threading.Thread(target=_capture_outcome, args=(release,), name="path", daemon=True).start()


def detach(descriptors: list[int]) -> None:
    """Redirects file descriptors to /dev/null in parallel, and blocks until that is done.

    Every new child process closes its copies of the descriptors, and would hang if their mount does. They can't simply
    be closed, because their numbers could be reused while a hanging thread still uses them.
    """
    with (
        log_and_ignore(logger, "detaching file descriptors", OSError),
        Path(os.devnull).open("wb") as devnull,
    ):
        threads = [
            threading.Thread(target=os.dup2, args=(devnull.fileno(), fd, False), daemon=True)
            for fd in descriptors
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()


def _capture_outcome[T](work: Callable[[], T]) -> Callable[[], T]:
    """Runs the work. Returns a function that returns its result or raises its error."""
    try:
        result = work()
    except BaseException as caught:
        error = caught  # Python unbinds `caught` at the end of this block

        def fail() -> T:
            raise error

        return fail
    return lambda: result


@functools.lru_cache(1)
def _cached_mounts(second: int) -> dict[Path, Mount]:
    """Returns the mounts by path. `second` is the cache key, so the table is read at most once per second."""
    return {Path(each.path): each for each in read_mounts()}


def _raise_if_hanging(path: str) -> None:
    """Raises PathHangs if another thread hangs on this path, or on the same network mount."""
    now = time.monotonic()
    this_thread = threading.current_thread()
    hanging = [
        call.path
        for thread, call in _calls.copy().items()
        if call.hangs_from <= now and thread != this_thread
    ]
    if not hanging:
        return
    mounts = _cached_mounts(int(now))

    def network_mount_or_path(path: Path) -> Path:
        mount = next((folder for folder in (path, *path.parents[:-1]) if folder in mounts), None)
        return mount if mount is not None and mounts[mount].has_server else path

    if network_mount_or_path(Path(path)) in {network_mount_or_path(Path(each)) for each in hanging}:
        raise PathHangs(path)


def _kill_children(thread: threading.Thread) -> None:
    """Kills a thread's child processes. A child that hangs before exec keeps all of the agent's descriptors open."""
    with log_and_ignore(logger, "killing the children of an abandoned call", OSError):
        for pid in _children_of(thread) or ():
            os.kill(pid, signal.SIGKILL)


def _children_of(thread: threading.Thread) -> list[int] | None:
    """Returns the ids of the processes that a thread has started, or None if they are unknown."""
    try:
        with open(f"/proc/self/task/{thread.native_id}/children", "rb", buffering=0) as file:  # noqa: PTH123
            return [int(pid) for pid in file.read().split()]
    except OSError:
        return None
