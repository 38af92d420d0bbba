"""The virtual clock skips idle time, and only idle time."""

import asyncio
import hashlib
import itertools
import subprocess
import threading
import time

import pytest

from tests.virtual_clock import no_background_processes
from tests.waiting import eventually

DAY_S = 86_400


def test_all_clocks_follow_a_sleep_and_a_loop():
    def readings():
        return time.monotonic(), time.time(), time.time_ns() / 1e9, time.clock_gettime(time.CLOCK_BOOTTIME)

    before = readings()
    time.sleep(DAY_S)
    asyncio.run(asyncio.sleep(DAY_S))
    assert [round(now - then) for now, then in zip(readings(), before, strict=True)] == [2 * DAY_S] * 4


@pytest.mark.parametrize(
    "work",
    [
        lambda: sum(range(2_000_000)),
        lambda: hashlib.pbkdf2_hmac("sha256", b"without the global lock", b"", 100_000),
        lambda: subprocess.run(["sleep", "0.05"], timeout=60),
    ],
    ids=["python", "library", "program"],
)
def test_no_timeout_expires_while_a_thread_works(work):
    assert asyncio.run(asyncio.wait_for(asyncio.to_thread(work), 0.001))


@pytest.mark.slow
def test_no_timeout_expires_while_a_thread_ends():
    async def join_threads():
        for _ in range(200):
            thread = threading.Thread(target=time.sleep, args=(0.001,))
            thread.start()
            await asyncio.wait_for(asyncio.to_thread(thread.join), 1)

    asyncio.run(join_threads())


def test_timeout_expires_while_a_thread_hangs():
    released = threading.Event()

    async def wait():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.to_thread(released.wait), DAY_S)
        released.set()

    asyncio.run(wait())


def test_sleeping_threads_wake_in_the_order_of_their_deadlines():
    woken = []

    def sleep(days):
        time.sleep(days * DAY_S)
        woken.append(days)

    threads = [threading.Thread(target=sleep, args=(days,)) for days in (3, 1, 2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert woken == [1, 2, 3]


def test_timer_fires_in_a_loop_that_is_never_idle():
    async def spin():
        for _ in itertools.count():
            await asyncio.sleep(0)

    with pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(spin(), 1))


def test_process_in_the_background_fails_the_test_even_if_the_failure_is_caught(clock):
    with (
        pytest.raises(AssertionError, match="real_time"),
        no_background_processes(clock),
        pytest.raises(pytest.fail.Exception),
    ):
        subprocess.Popen(["true"])


def test_eventually_returns_the_first_result_or_raises_the_last_error(clock):
    def after(seconds):
        assert clock.elapsed_s > seconds, "too early"

    assert eventually(lambda: after(1)) is None
    with pytest.raises(AssertionError, match="too early"):
        eventually(lambda: after(DAY_S), timeout_s=1)
