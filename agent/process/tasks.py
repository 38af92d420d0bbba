"""Background work of the agent's parts, and what happens when it fails: the error is reported under the name of its part,
the work is started again after a growing pause, and nothing else is disturbed.

Reports go to the exception handler of the event loop, as those of timers and forgotten tasks do. In an agent that
handler is `agent.node.component_failures.ComponentFailures`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from functools import partial
from typing import Any, ParamSpec

from agent.process.event_log import without_controls
from agent.process.masking import mask_message
from discovery.backoff import Backoff
from discovery.errors import QuarterdeckError

P = ParamSpec("P")

RESTART_BACKOFF_S = Backoff(1.0, 300.0)
HEALTHY_S = 900.0
"""Time without a failure after which the pause is the shortest again. It is longer than the round of any part."""
CAUSE_MAX = 500
PEER_ERRORS = (QuarterdeckError, ConnectionError, TimeoutError)
"""Errors of an exchange with a node that is gone or says no. They are no failure of this node."""


def cause_text(why: BaseException) -> str:
    """Returns an error as one short, masked line that can be stored and sent, whatever its message holds."""
    message = without_controls(" ".join(mask_message(str(why)).split()))
    text = f"{type(why).__name__}: {message}".removesuffix(": ")
    return text if len(text) <= CAUSE_MAX else text[: CAUSE_MAX - 1] + "…"


def report_failure(part: str, why: BaseException, pause_s: float | None = None) -> None:
    """Reports an error of a part. `pause_s`: the time until the work is started again, if it is."""
    details = {"message": f"{part} failed", "exception": why, "part": part, "pause_s": pause_s}
    asyncio.get_running_loop().call_exception_handler(details)


@contextlib.contextmanager
def report_errors(part: str) -> Iterator[None]:
    """Reports an error of the block as a failure of this part, and goes on behind the block."""
    try:
        yield
    except Exception as error:
        report_failure(part, error)


def next_pause_s(last_pause_s: float, ran_s: float) -> float:
    """Returns the pause after a failure: twice the last one, or the first if there was none for long."""
    if ran_s >= HEALTHY_S:
        return RESTART_BACKOFF_S.initial
    return RESTART_BACKOFF_S.next_delay(last_pause_s)


async def run_with_restarts(part: str, work: Callable[[], Awaitable[object]]) -> None:
    """Runs `work()` until it returns. After each error it is reported and called again."""

    async def attempt() -> None:
        await work()

    me, pause_s = asyncio.current_task(), 0.0
    while True:
        began = time.monotonic()
        try:
            # A task of its own, because a TaskGroup that failed leaves its task marked as cancelled before Python 3.13.
            return await asyncio.create_task(attempt(), name=part)
        except (Exception, asyncio.CancelledError) as error:
            if me is not None and me.cancelling():
                raise
            pause_s = next_pause_s(pause_s, time.monotonic() - began)
            report_failure(part, error, pause_s)
        await asyncio.sleep(pause_s)


class Tasks:
    """The background work of one part; `part` is its name for people. Tasks are referenced while they run, and cancelled
    by `close`. `expected`: errors with which a task of `spawn` may end unreported."""

    def __init__(self, part: str, expected: tuple[type[BaseException], ...] = ()) -> None:
        self._part = part
        self._expected = expected
        self._running: set[asyncio.Task[Any]] = set()
        self._others: dict[str, Tasks] = {}
        self._closed = False

    def __len__(self) -> int:
        return len(self._running)

    def of(self, part: str) -> Tasks:
        """Returns the tasks of another part, which are closed with these."""
        return self._others.setdefault(part, Tasks(part))

    def spawn(self, work: Coroutine[Any, Any, Any], name: str | None = None) -> asyncio.Task[Any]:
        """Starts work that is done once, also if it fails."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._running.add(task)
        task.add_done_callback(self._ended)
        return task

    def keep_running(self, work: Callable[[], Awaitable[object]]) -> asyncio.Task[None]:
        """Starts `work()`, and again after each error, until it returns."""
        return self.spawn(run_with_restarts(self._part, work), self._part)

    async def begin(self, work: Callable[[], Awaitable[object]]) -> None:
        """Waits for the first try of a part's start. If that fails, it is repeated in the background."""
        with report_errors(self._part):
            await work()
            return
        self.keep_running(work)

    def guard(self, callback: Callable[P, object]) -> Callable[P, None]:
        """Returns the callback without its errors: they are reported, and that call is lost."""

        def guarded(*args: P.args, **kwargs: P.kwargs) -> None:
            with report_errors(self._part):
                callback(*args, **kwargs)

        return guarded

    def retrying(self, callback: Callable[P, object]) -> Callable[P, None]:
        """Returns the callback without its errors: they are reported, and the latest call is repeated until one succeeds.
        This suits the start of a part, and news that replaces all earlier news."""
        failed: Callable[[], object] | None = None
        repeating: asyncio.Task[None] | None = None

        async def repeat(pause_s: float) -> None:
            while True:
                await asyncio.sleep(pause_s)
                if failed is None:
                    return
                try:
                    failed()
                    return
                except Exception as error:
                    pause_s = next_pause_s(pause_s, 0.0)
                    report_failure(self._part, error, pause_s)

        def guarded(*args: P.args, **kwargs: P.kwargs) -> None:
            nonlocal failed, repeating
            failed = None
            try:
                callback(*args, **kwargs)
            except Exception as error:
                failed = partial(callback, *args, **kwargs)
                if self._closed or (repeating is not None and not repeating.done()):
                    report_failure(self._part, error)
                else:
                    report_failure(self._part, error, RESTART_BACKOFF_S.initial)
                    repeating = self.spawn(repeat(RESTART_BACKOFF_S.initial), self._part)

        return guarded

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        why = None if task.cancelled() else task.exception()
        if why is not None and not self._closed and not isinstance(why, self._expected):
            report_failure(self._part, why)

    async def close(self) -> None:
        """Cancels the running tasks and waits for their end; reports no more failures of tasks."""
        await asyncio.gather(*self._cancel(), return_exceptions=True)

    def _cancel(self) -> list[asyncio.Task[Any]]:
        self._closed = True
        for task in self._running:
            task.cancel()
        return [*self._running, *(task for other in self._others.values() for task in other._cancel())]
