"""Collects the kernel's notifications about this host, so that one system call shows whether anything has happened.

The owner of each descriptor still reads it. An agent stays awake for a while after any activity (`agent.node.idle_mode`).
"""

import functools
import os
import select

from agent.system.runtime import ticker

_is_noted = False


@functools.cache
def _sources() -> select.epoll:
    return select.epoll()


os.register_at_fork(after_in_child=_sources.cache_clear)


def add_source(fd: int) -> None:
    """Counts new data on `fd` as activity, until the descriptor is closed. Any thread may call this."""
    _sources().register(fd, select.EPOLLIN | select.EPOLLET)


def note() -> None:
    """Ends the node's quiet state at once. Call this on the event loop, for activity that no unread source shows."""
    global _is_noted
    _is_noted = True
    ticker.set_quiet(False)


def has_occurred() -> bool:
    """Returns True if there has been activity since the last call."""
    global _is_noted
    was_noted = _is_noted
    _is_noted = False
    return bool(_sources().poll(0)) or was_noted
