"""An event loop for tests of short timeouts on real sockets. Its clock advances only while the loop waits.

A busy machine can suspend a test for a second. On the real clock, that expires a timeout which the test keeps resetting.
"""

import asyncio
import selectors

MAX_WAIT_S = 0.01
TURN_S = 1e-6
"""Time that each turn of the loop takes. Otherwise a timer that misses its deadline by a rounding error repeats forever."""


class IdleSelector(selectors.DefaultSelector):
    """Adds up the waits that ended without I/O, each at its requested length."""

    idle_s = 0.0

    def select(self, timeout=None):
        wait_s = MAX_WAIT_S if timeout is None else min(timeout, MAX_WAIT_S)
        ready = super().select(wait_s)
        self.idle_s += TURN_S
        if not ready:
            self.idle_s += wait_s
        return ready


class IdleClockLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        self._idle_selector = IdleSelector()
        super().__init__(self._idle_selector)

    def time(self):
        return self._idle_selector.idle_s


def run_on_idle_clock(coroutine):
    """Runs the coroutine like `asyncio.run`. Only `loop.time()` differs; `time.monotonic()` stays real."""
    with asyncio.Runner(loop_factory=IdleClockLoop) as runner:
        return runner.run(coroutine)
