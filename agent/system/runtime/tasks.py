"""Runs the background tasks of the agent's components, and isolates their failures.

An error is reported under the component's name, and the work is restarted with exponential backoff. Reports go to the
event loop's exception handler, like errors in timers and unawaited tasks. In an agent, that handler is
`agent.node.component_failures.ComponentFailures`.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from functools import partial
from typing import Any

from agent.text.masking import mask_message
from discovery.backoff import Backoff
from discovery.errors import QuarterdeckError
from discovery.text import clean

RESTART_BACKOFF_S = Backoff(1.0, 300.0)
HEALTHY_S = 900.0
"""Time without a failure after which the backoff is reset. It exceeds the polling interval of every component."""
CAUSE_MAX = 500
PEER_ERRORS = (QuarterdeckError, ConnectionError, TimeoutError)
"""Errors raised when a peer is unreachable or refuses a request. They aren't failures of this node."""


def cause_text(error: BaseException) -> str:
    """Formats an exception as one short line with secrets masked, which is safe to store and send."""
    message = clean(" ".join(mask_message(str(error)).split()))
    text = f"{type(error).__name__}: {message}".removesuffix(": ")
    return text if len(text) <= CAUSE_MAX else text[: CAUSE_MAX - 1] + "…"


def report_failure(component: str, error: BaseException, pause_s: float | None = None) -> None:
    """Reports a component's error to the event loop's exception handler. `pause_s` is the restart delay, if any."""
    details = {"message": f"{component} failed", "exception": error, "part": component, "pause_s": pause_s}
    asyncio.get_running_loop().call_exception_handler(details)


@contextlib.contextmanager
def report_errors(component: str) -> Iterator[None]:
    """Reports any exception in the block as a failure of the component, and continues after the block."""
    try:
        yield
    except Exception as error:
        report_failure(component, error)


def next_pause_s(last_pause_s: float, ran_s: float) -> float:
    """Returns the next restart delay for work that failed after running for `ran_s`."""
    if ran_s >= HEALTHY_S:
        return RESTART_BACKOFF_S.initial
    return RESTART_BACKOFF_S.next_delay(last_pause_s)


async def run_with_restarts(component: str, work: Callable[[], Awaitable[object]]) -> None:
    """Runs `work()` until it returns normally. Each error is reported, and followed by a restart with backoff."""
    supervisor = asyncio.current_task()
    pause_s = 0.0
    while True:
        started_at = time.monotonic()
        try:
            await work()
            return
        except (Exception, asyncio.CancelledError) as error:
            if supervisor is not None and supervisor.cancelling():
                raise
            pause_s = next_pause_s(pause_s, time.monotonic() - started_at)
            report_failure(component, error, pause_s)
        await asyncio.sleep(pause_s)


class Tasks:
    """Owns the background tasks of one component, and cancels them in `close`.

    `component` is the name shown in failure reports. A task from `spawn` may raise the `expected` errors without being
    reported.
    """

    def __init__(self, component: str, expected: tuple[type[BaseException], ...] = ()) -> None:
        self._component = component
        self._expected = expected
        self._running: set[asyncio.Task[Any]] = set()
        self._children: dict[str, Tasks] = {}
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._running)

    def of(self, component: str) -> Tasks:
        """Returns a child group of tasks for another component. Closing this group also closes the child."""
        return self._children.setdefault(component, Tasks(component))

    def spawn(self, work: Coroutine[Any, Any, Any], name: str | None = None) -> asyncio.Task[Any]:
        """Starts a one-off task. If the task fails, it is reported but not restarted."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._running.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def keep_running(self, work: Callable[[], Awaitable[object]]) -> asyncio.Task[None]:
        """Starts a task that runs `work()`, and restarts it after each error until it returns normally."""
        return self.spawn(run_with_restarts(self._component, work), self._component)

    async def begin(self, work: Callable[[], Awaitable[object]]) -> None:
        """Awaits one attempt of a component's startup work. If the attempt fails, retries in the background."""
        with report_errors(self._component):
            await work()
            return
        self.keep_running(work)

    def guard[**P](self, callback: Callable[P, object]) -> Callable[P, None]:
        """Wraps a callback so that its errors are reported instead of raised. A failed call is not retried."""

        def guarded(*args: P.args, **kwargs: P.kwargs) -> None:
            with report_errors(self._component):
                callback(*args, **kwargs)

        return guarded

    def retrying[**P](self, callback: Callable[P, object]) -> Callable[P, None]:
        """Wraps a callback so that its errors are reported, and the latest call is retried until it succeeds.

        Use this for a component's startup, and for updates that supersede all earlier updates.
        """
        failed_call: Callable[[], object] | None = None
        retry_task: asyncio.Task[None] | None = None

        async def retry(pause_s: float) -> None:
            while True:
                await asyncio.sleep(pause_s)
                if failed_call is None:
                    return
                try:
                    failed_call()
                    return
                except Exception as error:
                    pause_s = next_pause_s(pause_s, 0.0)
                    report_failure(self._component, error, pause_s)

        def guarded(*args: P.args, **kwargs: P.kwargs) -> None:
            nonlocal failed_call, retry_task
            failed_call = None
            try:
                callback(*args, **kwargs)
            except Exception as error:
                failed_call = partial(callback, *args, **kwargs)
                if self._is_closed or (retry_task is not None and not retry_task.done()):
                    report_failure(self._component, error)
                else:
                    report_failure(self._component, error, RESTART_BACKOFF_S.initial)
                    retry_task = self.spawn(retry(RESTART_BACKOFF_S.initial), self._component)

        return guarded

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not self._is_closed and not isinstance(error, self._expected):
            report_failure(self._component, error)

    async def close(self) -> None:
        """Cancels all tasks and waits for them to finish. Their errors are no longer reported."""
        await asyncio.gather(*self._cancel(), return_exceptions=True)

    def _cancel(self) -> list[asyncio.Task[Any]]:
        self._is_closed = True
        for task in self._running:
            task.cancel()
        return [*self._running, *(task for child in self._children.values() for task in child._cancel())]
