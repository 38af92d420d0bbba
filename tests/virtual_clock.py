"""The clock of all tests of logic and of the console. It jumps to the next timer when nothing else can happen, so that an
hour takes milliseconds, and a busy machine expires no timeout.

`time.monotonic`, `time.time`, `time.sleep` and every asyncio loop follow this clock, in all threads. Sockets and threads
are real: the clock stands still while a socket is ready, another thread runs, or `subprocess.run` waits. The clock can't
tell when a process in the background has finished its work, so tests that start one have the mark `real_time`.
"""

import asyncio
import contextlib
import functools
import math
import os
import selectors
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

UPTIME_S = 1200.0
"""The monotonic clock at the start of a test."""
TURN_S = 1e-6
"""Duration of each turn of a loop. Without it, a timer that is early by a rounding error would repeat forever."""
BUSY_TURNS = 200
BUSY_TURN_S = 1e-3
"""Duration of each turn after `BUSY_TURNS` without a pause, so that timers also fire in a loop that is never idle."""
POLL_S = 0.001
"""Real time for which a thread waits before it checks again whether the other threads are idle."""
NEEDS_REAL_TIME = "this test starts a process in the background, so it needs the mark `real_time`"

_real_sleep = time.sleep
_real_time = time.time
_real_open_socket = socket.socket.__init__
_RealSelector = selectors.DefaultSelector
_current: VirtualClock | None = None


class VirtualClock:
    def __init__(self, wall_s: float) -> None:
        self.elapsed_s = 0.0
        self._start_wall_s = wall_s
        self._suspended_s = 0.0
        self._busy_turns = 0
        self._deadlines: dict[int, float] = {}
        """The value of `elapsed_s` that each waiting thread waits for. Each change replaces the dictionary."""
        self._lock = threading.RLock()
        self.blocked_threads: set[int] = set()
        """The threads that wait for a program."""

    def monotonic(self) -> float:
        return UPTIME_S + self.elapsed_s

    def boottime(self) -> float:
        return self.monotonic() + self._suspended_s

    def time(self) -> float:
        return self._start_wall_s + self.elapsed_s + self._suspended_s

    def time_ns(self) -> int:
        return round(self._start_wall_s * 1000) * 10**6 + round((self.elapsed_s + self._suspended_s) * 1e9)

    def advance(self, seconds: float) -> None:
        """Lets time pass in which nothing runs, as in a stopped process."""
        self.elapsed_s += seconds

    def suspend(self, seconds: float) -> None:
        """Lets time pass that the monotonic clock doesn't count, as on a machine that is asleep."""
        self._suspended_s += seconds

    def step(self, seconds: float) -> None:
        """Sets the wall clock forward or back."""
        self._start_wall_s += seconds

    def count_turn(self) -> None:
        """Advances the clock for a turn of a loop that had work to do."""
        self._busy_turns += 1
        self.elapsed_s += BUSY_TURN_S if self._busy_turns > BUSY_TURNS else TURN_S

    def sleep(self, seconds: float) -> None:
        self.wait(seconds, _real_sleep)

    def wait(self, timeout_s: float, poll: Callable[[float], Any]) -> Any:
        """Returns the first true result of `poll(real timeout)`, or None once `timeout_s` has passed on this clock."""
        thread = threading.get_ident()
        deadline = self.elapsed_s + max(timeout_s, TURN_S)
        with self._lock:
            self._deadlines = {**self._deadlines, thread: deadline}
        try:
            # A thread that outlives its test must not wait for a clock that has stopped.
            while self.elapsed_s < deadline and _current is self:
                deadlines = self._deadlines
                is_next = deadline <= min(deadlines.values())
                can_jump = is_next and _other_threads_are_idle() and not self.blocked_threads
                if result := poll(0 if can_jump else POLL_S):
                    return result
                with self._lock:
                    # A thread that has begun or ended a wait since the check may have work, or an earlier deadline.
                    if can_jump and self._deadlines is deadlines:
                        self.elapsed_s = max(self.elapsed_s, deadline)
                        self._busy_turns = 0
            return None
        finally:
            with self._lock:
                self._deadlines = {other: at for other, at in self._deadlines.items() if other != thread}


def _other_threads_are_idle() -> bool:
    """Returns True if all other threads sleep in the kernel. A thread that waits for Python's global lock sleeps too, but
    wakes when this thread reads a file. So the states are read twice, with the number of times that each thread ran."""
    if threading.active_count() == 1:
        return True
    counts = _switches_if_all_sleep()
    return counts is not None and counts == _switches_if_all_sleep()


def _switches_if_all_sleep() -> dict[str, bytes] | None:
    """Returns the counts of context switches of each other thread, or None if one of them has work to do. The kernel's list
    is used, because `threading` drops a thread before that thread has woken those that join it."""
    own = str(threading.get_native_id())
    counts = {}
    for task in os.listdir("/proc/self/task"):  # noqa: PTH208 (pathlib would double the time of each jump)
        if task == own:
            continue
        try:
            with open(f"/proc/self/task/{task}/status", "rb", buffering=0) as file:  # noqa: PTH123
                status = file.read(8192)
        except FileNotFoundError, ProcessLookupError:
            return None
        if b"\nState:\tS" not in status:
            return None
        counts[task] = status.partition(b"\nvoluntary_ctxt_switches")[2]
    return counts


class _Selector(_RealSelector):
    """The selector of all asyncio loops."""

    def select(self, timeout: float | None = None) -> list[Any]:
        clock = _current
        if clock is None or timeout is None:
            return super().select(timeout)
        ready = super().select(0)
        if ready or timeout <= 0:
            clock.count_turn()
            return ready
        return clock.wait(timeout, super().select) or []


def _open_without_delay(sock: socket.socket, *args: Any, **options: Any) -> None:
    """Opens a socket that sends at once. TCP would otherwise hold a second small write for 40 ms of real time."""
    _real_open_socket(sock, *args, **options)
    with contextlib.suppress(OSError):  # not a TCP socket
        socket.SocketType.setsockopt(sock, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


class InlineLoop(asyncio.SelectorEventLoop):
    """Runs blocking calls without threads, so that the order of all steps is the same in every run."""

    def run_in_executor(self, executor: Any, function: Callable[..., Any], *args: Any) -> asyncio.Future:
        future = self.create_future()
        try:
            future.set_result(function(*args))
        except Exception as error:
            future.set_exception(error)
        return future


def _following(real: Callable[..., Any], virtual: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function that calls the method `virtual` while a virtual clock is in use, and otherwise `real`."""

    def call(*args: Any) -> Any:
        return real(*args) if _current is None else virtual(_current, *args)

    return staticmethod(call)  # like a built-in function, this doesn't become a method inside a class


@functools.cache
def install() -> None:
    """Replaces the functions of `time`. They keep the real time outside `virtual_clock`. Call this before importing code
    that stores one of them, as in `clock=time.monotonic`."""
    real_gettime = time.clock_gettime
    by_id = {time.CLOCK_MONOTONIC: VirtualClock.monotonic, time.CLOCK_BOOTTIME: VirtualClock.boottime}

    def gettime(clock: VirtualClock, clock_id: int) -> float:
        return by_id[clock_id](clock) if clock_id in by_id else real_gettime(clock_id)

    real_gettime_ns = time.clock_gettime_ns

    def gettime_ns(clock: VirtualClock, clock_id: int) -> int:
        return round(by_id[clock_id](clock) * 1e9) if clock_id in by_id else real_gettime_ns(clock_id)

    time.clock_gettime = _following(real_gettime, gettime)
    time.clock_gettime_ns = _following(real_gettime_ns, gettime_ns)
    for name in ("monotonic", "time", "time_ns", "sleep"):
        setattr(time, name, _following(getattr(time, name), getattr(VirtualClock, name)))
    selectors.DefaultSelector = _Selector


@contextlib.contextmanager
def virtual_clock(wall_s: float | None = None) -> Iterator[VirtualClock]:
    """Starts a new clock for the block. Its wall clock begins at `wall_s`, by default at the real time, which files and
    certificates have."""
    global _current
    install()
    from agent.system.runtime import ticker  # after `install`

    outer = _current
    _current = VirtualClock(math.ceil(_real_time()) if wall_s is None else wall_s)
    try:
        with pytest.MonkeyPatch.context() as patches:
            patches.setattr(socket.socket, "__init__", _open_without_delay)
            patches.setattr(ticker, "_BEGAN", 0.0)
            patches.setattr(ticker, "_is_idle", False)
            patches.setattr(ticker, "_is_quiet", False)
            yield _current
    finally:
        _current = outer
        if outer is None and threading.active_count() > 1:
            _end_spare_threads()


def _end_spare_threads() -> None:
    """Ends the threads that the product keeps for reuse. Each would slow down every jump of all later tests."""
    from agent.system.files import disk_threads, path_calls  # after `install`

    disk_threads._pool.cache_clear()  # The threads of an unreferenced pool finish their work and end.
    while path_calls._spare_workers:
        path_calls._spare_workers.pop().jobs.put(None)


@contextlib.contextmanager
def no_background_processes(clock: VirtualClock) -> Iterator[None]:
    """Stops the clock during each `subprocess.run`, and fails the test if the block starts a process in another way."""
    from tests.fleet.fork_server import ForkServer  # after `install`

    real_run = subprocess.run
    refused = []

    def run(*args: Any, **options: Any) -> subprocess.CompletedProcess:
        clock.blocked_threads.add(threading.get_ident())
        try:
            return real_run(*args, **options)
        finally:
            clock.blocked_threads.discard(threading.get_ident())

    def only_in_run(start: Callable[..., Any]) -> Callable[..., Any]:
        def guarded(*args: Any, **options: Any) -> Any:
            if threading.get_ident() not in clock.blocked_threads:
                refused.append(start)
                pytest.fail(NEEDS_REAL_TIME)
            return start(*args, **options)

        return guarded

    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(subprocess, "run", run)
        patches.setattr(subprocess, "time", SimpleNamespace(sleep=_real_sleep))
        for owner, name in (
            (subprocess.Popen, "_execute_child"),
            (ForkServer, "start"),
            (os, "fork"),
            (os, "forkpty"),
            (os, "posix_spawn"),
        ):
            patches.setattr(owner, name, only_in_run(getattr(owner, name)))
        yield
    assert not refused, NEEDS_REAL_TIME  # a thread or a task may have hidden the failure


def freeze(seconds: float) -> None:
    """Advances the current virtual clock."""
    assert _current is not None, "this test runs in real time"
    _current.advance(seconds)
