"""Calls on paths that may never answer, such as those on a network disk whose server is gone.

Such a call can't be interrupted. So it gets a thread of its own, which is none of the event loop's executor and which the
end of the process doesn't wait for. While a thread hangs, other calls on its path or its network mount fail at once, so
threads don't pile up.
"""

from __future__ import annotations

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
from typing import TypeVar

from agent.process.host_text import host_text
from agent.process.system.mounts import Mount, read_mounts

logger = logging.getLogger(__name__)

T = TypeVar("T")

ANSWER_LIMIT_S = 5.0
"""Time after which a path counts as hanging, unless the call may take longer."""


class PathHangs(OSError):
    """Raised for a path that doesn't answer. `strerror` names the path."""

    def __init__(self, path: str) -> None:
        super().__init__(errno.ETIMEDOUT, f"{host_text(path)} does not respond; check its mount")

    def __str__(self) -> str:
        return str(self.strerror)


class _Call:
    """One call, from the start of its thread to its return."""

    def __init__(self, path: str, limit_s: float) -> None:
        self.path = path
        self.hangs_from = time.monotonic() + max(limit_s, ANSWER_LIMIT_S)
        self.abandoned = False


_calls: dict[threading.Thread, _Call] = {}


async def call_on_path(
    path: str | Path,
    work: Callable[[], T],
    *,
    limit_s: float = ANSWER_LIMIT_S,
    discard: Callable[[T], object] = lambda result: None,
) -> T:
    """Returns the result of blocking `work` on a path. PathHangs after `limit_s`, or at once if the path is known to hang.

    If nobody waits for the result any more, the processes that `work` started are killed, and `discard` gets the result
    when it comes, in the event loop."""
    _refuse_hanging(str(path))
    loop = asyncio.get_running_loop()
    call = _Call(str(path), limit_s)
    answer: asyncio.Future[Callable[[], T]] = loop.create_future()

    def deliver(outcome: Callable[[], T]) -> None:
        if not call.abandoned:
            answer.set_result(outcome)
            return
        try:
            discard(outcome())
        except Exception as error:  # only the caller, who has timed out, knows which errors are expected
            logger.debug("an abandoned call ended with %s", type(error).__name__)

    def run() -> None:
        outcome = _outcome_of(work)
        del _calls[thread]
        with contextlib.suppress(RuntimeError):  # the event loop has ended
            loop.call_soon_threadsafe(deliver, outcome)

    thread = threading.Thread(target=run, name="path", daemon=True)
    _calls[thread] = call
    try:
        thread.start()
    except RuntimeError as error:
        del _calls[thread]
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from error
    try:
        await asyncio.wait([answer], timeout=None if math.isinf(limit_s) else limit_s)
        if not answer.done():
            raise PathHangs(call.path)
    except BaseException:
        call.abandoned = True
        if answer.done():
            deliver(answer.result())
        elif thread in _calls:
            _kill_children(thread)
        raise
    return answer.result()()


def announce_path(path: str | Path) -> None:
    """Names the path that the work of `call_on_path` touches next. PathHangs if that path is known to hang, or if nobody
    waits for this work any more. Does nothing in other threads."""
    if (call := _calls.get(threading.current_thread())) is None:
        return
    if call.abandoned:
        raise PathHangs(call.path)
    _refuse_hanging(str(path))
    call.path = str(path)


def which(program: str, folders: list[str] | None = None, cwd: str = "") -> str | None:
    """Returns the path of a program as `shutil.which` does, and visits each folder of PATH. Blocks."""
    for folder in [""] if "/" in program else os.get_exec_path() if folders is None else folders:
        announce_path(os.path.join(cwd, folder or program))  # noqa: PTH118 - Path drops `./`
        if found := shutil.which(os.path.join(cwd or ".", folder, program)):  # noqa: PTH118
            return found
    return None


async def find_program(program: str) -> str | None:
    """Returns the path of a program in the agent's PATH, or None. PathHangs."""
    return await call_on_path(program, lambda: which(program))


def release_later(release: Callable[[], object]) -> None:
    """Closes files without waiting for that, because closing a file asks its mount, too."""
    threading.Thread(target=_outcome_of, args=(release,), name="path", daemon=True).start()


def detach(descriptors: list[int]) -> None:
    """Points these descriptors at /dev/null, all at once, and blocks until their mounts have answered. A
    program that is started closes its copy of each, and would hang on their mount, too. Closing them instead would give
    their numbers to other files while a thread that hangs still uses them."""
    with contextlib.suppress(OSError), Path(os.devnull).open("wb") as empty:
        threads = [
            threading.Thread(target=os.dup2, args=(empty.fileno(), fd, False), daemon=True)
            for fd in descriptors
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()


def _outcome_of(work: Callable[[], T]) -> Callable[[], T]:
    """Runs the work. Returns a function that returns its result or raises its error."""
    try:
        result = work()
    except BaseException as why:
        error = why

        def fail() -> T:
            raise error

        return fail
    return lambda: result


@functools.lru_cache(1)
def _mounts_in_second(second: int) -> dict[Path, Mount]:
    """Returns the mounts by their paths. Work that visits each mount would else read the whole table for each."""
    return {Path(each.path): each for each in read_mounts()}


def _refuse_hanging(path: str) -> None:
    """PathHangs if another thread hangs on this path, or on the same network mount."""
    now, me = time.monotonic(), threading.current_thread()
    hanging = [call.path for thread, call in _calls.copy().items() if call.hangs_from <= now and thread != me]
    if not hanging:
        return
    mounts = _mounts_in_second(int(now))

    def place_of(path: Path) -> Path:
        mount = next((place for place in (path, *path.parents[:-1]) if place in mounts), None)
        return mount if mount is not None and mounts[mount].has_server else path

    if place_of(Path(path)) in {place_of(Path(each)) for each in hanging}:
        raise PathHangs(path)


def _kill_children(thread: threading.Thread) -> None:
    """Kills the processes that a thread has started. One that hangs before its exec holds all descriptors of the agent."""
    with contextlib.suppress(OSError):
        for pid in Path(f"/proc/self/task/{thread.native_id}/children").read_bytes().split():
            os.kill(int(pid), signal.SIGKILL)
