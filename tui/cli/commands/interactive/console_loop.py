"""The console's event loop, which keeps each iteration short so that network traffic doesn't delay key presses.

asyncio reads every ready socket in one iteration, and a key press needs several iterations to reach the screen. When 50
meshes send their metrics at once, each of those iterations would decode thousands of rows.
"""

import asyncio
import selectors
import time
from collections.abc import Coroutine
from typing import Any

MAX_BACKLOG_S = 1.0
"""Duration of a read backlog after which every iteration reads all ready sockets.

Without this limit, healthy meshes would time out on a busy machine.
"""


class RoundRobinSelector(selectors.DefaultSelector):
    """A selector that returns one ready descriptor per call, in rotation, to keep loop iterations short.

    The other descriptors stay ready for later calls. If a backlog lasts over MAX_BACKLOG_S, all are returned at once.
    """

    _last_fd = -1
    _backlog_since: float | None = None

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = {key.fd: (key, events) for key, events in super().select(timeout)}
        if len(ready) <= 1:
            self._backlog_since = None
            return list(ready.values())
        if self._backlog_since is None:
            self._backlog_since = time.monotonic()
        if time.monotonic() - self._backlog_since > MAX_BACKLOG_S:
            return list(ready.values())
        later_fds = [fd for fd in ready if fd > self._last_fd]
        self._last_fd = min(later_fds or ready)
        return [ready[self._last_fd]]


def run_console(main: Coroutine[Any, Any, int]) -> int:
    """Runs `main` as `asyncio.run` does, and returns its exit status."""
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(RoundRobinSelector())) as runner:
        return runner.run(main)
