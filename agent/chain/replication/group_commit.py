"""A thread that batches database writes: all that arrive during one commit share the next commit and fsync."""

import asyncio
import contextlib
import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from agent.system.files.disk_threads import run_watched
from discovery.errors import Refused

JOBS_PER_COMMIT = 512
CLOSE_TIMEOUT_S = 10.0


class Job(msgspec.Struct):
    """A function to run in the writer thread.

    `loop` and `future` deliver the result to a waiting caller, if there is one. An `exclusive` job runs outside the
    shared transaction.
    """

    work: Callable[[], Any]
    durable: bool = False
    loop: asyncio.AbstractEventLoop | None = None
    future: asyncio.Future[Any] | None = None
    exclusive: bool = False

    def resolve(self, result: Any, error: BaseException | None) -> None:
        """Delivers the result or the error to the caller that waits."""
        future = self.future
        if future is None or self.loop is None:
            return

        def resolve_future() -> None:
            if not future.done():
                if error is None:
                    future.set_result(result)
                else:
                    future.set_exception(error)

        call_on_loop(self.loop, resolve_future)


def call_on_loop(loop: asyncio.AbstractEventLoop, call: Callable[..., None], *args: Any) -> None:
    """Schedules a call on an event loop from another thread. Does nothing if the loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(call, *args)


class GroupCommit:
    """A thread that passes queued writes (jobs) to `commit` in batches, and calls `end` when it shuts down.

    A job that is marked `exclusive` ends its batch, so it is always the last in the list.
    """

    def __init__(self, name: str, commit: Callable[[list[Job]], None], end: Callable[[], None]) -> None:
        self.closed = False
        self._commit = commit
        self._end = end
        self._waiting: queue.SimpleQueue[Job | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._serve, name=name, daemon=True)
        self._thread.start()

    def __len__(self) -> int:
        """Returns the approximate number of queued writes."""
        return self._waiting.qsize()

    def submit(self, job: Job) -> None:
        """Queues a write for the writer thread, without waiting for its result."""
        if not self.closed:
            self._waiting.put(job)

    async def run[T](self, work: Callable[[], T], durable: bool) -> T:
        """Returns the result of `work` after its commit, which is on disk if `durable`.

        Raises Refused `journal_full` after `close`.
        """
        if self.closed:
            raise Refused("journal_full", "the chains are closed")
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        self._waiting.put(Job(work, durable, loop, future))
        return await future

    async def close(self) -> None:
        """Finishes the queued writes and ends the thread."""
        self.closed = True
        self._waiting.put(None)
        await asyncio.to_thread(self._thread.join, CLOSE_TIMEOUT_S)

    def _serve(self) -> None:
        while (job := self._waiting.get()) is not None:
            jobs = [job]
            is_closing = False
            while not jobs[-1].exclusive and len(jobs) < JOBS_PER_COMMIT:
                try:
                    next_job = self._waiting.get_nowait()
                except queue.Empty:
                    break
                if next_job is None:
                    is_closing = True
                    break
                jobs.append(next_job)
            run_watched(partial(self._commit, jobs))
            if is_closing:
                break
        self._end()
