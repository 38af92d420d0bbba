"""The console's event loop, which keeps its turns short so that keys don't wait for the network.

asyncio reads every ready socket in one turn, and a key needs several turns to reach the screen. When 50 meshes send their
metrics at once, each of those turns would decode thousands of rows.
"""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any


class RoundRobinSelector(selectors.DefaultSelector):
    """Reports one ready file at a time, in rotation. The others are still ready at the next call."""

    _last_fd = -1

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = {key.fd: (key, events) for key, events in super().select(timeout)}
        if not ready:
            return []
        later_fds = [fd for fd in ready if fd > self._last_fd]
        self._last_fd = min(later_fds or ready)
        return [ready[self._last_fd]]


def run_console(main: Coroutine[Any, Any, int]) -> int:
    """Runs `main` as `asyncio.run` does, and returns its exit status."""
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(RoundRobinSelector())) as runner:
        return runner.run(main)
