"""Waits for file descriptors outside the event loop."""

import select
from collections.abc import Iterable


def wait_readable(fds: Iterable[int], timeout_s: float | None = None) -> list[int]:
    """Blocks until some descriptors have data or are at end of file, and returns them. Returns [] after a timeout.

    Use this instead of `select.select`, which raises ValueError for descriptors from 1024 on.
    """
    poll = select.poll()
    for fd in fds:
        poll.register(fd, select.POLLIN)
    timeout_ms = None if timeout_s is None else max(0.0, timeout_s) * 1000
    return [fd for fd, _ in poll.poll(timeout_ms)]
