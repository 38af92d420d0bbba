"""The functions with which tests wait for a condition."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

DEFAULT_WAIT_S = 120.0
"""Default timeout. Long, because only a failing test reaches it, and a busy machine is slow."""
PAUSE_FACTOR = 4
"""A pause lasts at least this many times as long as the check before it, to leave processor time to the code under test."""

Description = str | Callable[[], str]


def wait_until(
    condition: Callable[[], Any],
    what: Description = "the condition",
    timeout_s: float = DEFAULT_WAIT_S,
    step_s: float = 0.02,
    pause_factor: float = PAUSE_FACTOR,
) -> Any:
    """Polls `condition` and returns its first true value. An exception from the condition ends the wait.

    Raises AssertionError after `timeout_s`, with the text `what`. If `what` is a function, it is called only then."""
    deadline = time.monotonic() + timeout_s
    while True:
        began = time.monotonic()
        value = condition()
        if value:
            return value
        if time.monotonic() > deadline:
            raise _timeout_error(what, timeout_s)
        check_s = time.monotonic() - began
        time.sleep(max(step_s, pause_factor * check_s))


def eventually[T](assertion: Callable[[], T], timeout_s: float = DEFAULT_WAIT_S) -> T:
    """Repeats a function until it raises no AssertionError, and returns its result. Raises the last error after
    `timeout_s`. Use this for state that spreads between processes, where waiting for one fact doesn't imply the next.

        @eventually
        def _():
            assert [row["state"] for row in rows()] == ["alive", "dead"]
    """
    errors: list[AssertionError] = []

    def passes() -> list[T]:
        try:
            return [assertion()]
        except AssertionError as error:
            errors[:] = [error]
            return []

    try:
        return wait_until(passes, timeout_s=timeout_s)[0]
    except AssertionError:
        raise errors[0] from None


async def async_wait_until(
    condition: Callable[[], Any],
    what: Description = "the condition",
    timeout_s: float = 60.0,
    step_s: float = 0.002,
) -> Any:
    """Polls like `wait_until`, by the clock of the event loop. The condition may be a coroutine function."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while True:
        began = loop.time()
        began_cpu = time.thread_time()
        value = condition()
        # The virtual clock stands still during the check, so the pauses are the same in every run.
        check_s = min(time.thread_time() - began_cpu, loop.time() - began)
        if inspect.iscoroutine(value):
            value = await value
        if value:
            return value
        if loop.time() >= deadline:
            raise _timeout_error(what, timeout_s)
        await asyncio.sleep(max(step_s, PAUSE_FACTOR * check_s))


def _timeout_error(what: Description, timeout_s: float) -> AssertionError:
    description = what() if callable(what) else what
    return AssertionError(f"timed out after {timeout_s:g} s waiting for: {description}")
