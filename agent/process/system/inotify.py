"""File watcher that uses inotify: checking some hundred files costs an idle agent more than everything else that it does."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import select
import struct
from collections.abc import Iterable

MODIFIED, MOVED_FROM, MOVED_TO, CREATED, DELETED, MOVED = 0x02, 0x40, 0x80, 0x100, 0x200, 0x800
MASK = MODIFIED | MOVED_FROM | MOVED_TO | CREATED | DELETED | MOVED
"""Events to watch. The kernel always reports that a folder itself is gone."""
ATTRIBUTES = 0x04
"""Event for another owner, mode or time of a file."""
EVENTS_BYTES = 65_536
_HEAD = struct.Struct("iIII")
_OVERFLOW = -1
"""Number that stands for all folders: the kernel has dropped events."""


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


class FileWatcher:
    """Watches folders for changes. It only answers when asked, so it never wakes the process."""

    def __init__(self, mask: int = MASK) -> None:
        self._fd = -1
        self._mask = mask
        self._folders: dict[int, tuple[str, ...]] = {}
        """Names of each watch; links give a folder several."""

    def __del__(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)

    def watch(self, folders: Iterable[str], name: str = "") -> bool:
        """Watches these folders from now on, but not the folders in them. Returns False if the kernel can't watch all of
        them: then the caller has to check the files. With `name`, their changes are reported as those of that folder;
        they may be files then."""
        try:
            libc = _libc()
            if self._fd < 0:
                self._fd = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
            if self._fd < 0:
                return False
            for folder in folders:
                number = libc.inotify_add_watch(self._fd, os.fsencode(folder), self._mask)
                if number < 0:
                    return False
                if (named := name or folder) not in (names := self._folders.get(number, ())):
                    self._folders[number] = (*names, named)
            return True
        except (AttributeError, OSError):
            return False

    def has_news(self) -> bool:
        """Returns True if a change waits to be read."""
        poll = select.poll()
        if self._fd >= 0:
            poll.register(self._fd, select.POLLIN)
        return bool(poll.poll(0))

    def has_changed(self) -> bool:
        """Returns True if something changed since the last call."""
        found = False
        while self._read():
            found = True
        return found

    def changed_folders(self) -> set[str] | None:
        """Returns the folders in which something changed since the last call, or None if that may be any."""
        numbers = set[int]()
        while events := self._read():
            at = 0
            while at < len(events):
                number, _, _, name_bytes = _HEAD.unpack_from(events, at)
                numbers.add(number)
                at += _HEAD.size + name_bytes
        return None if _OVERFLOW in numbers else {name for n in numbers for name in self._folders.get(n, ())}

    def _read(self) -> bytes:
        with contextlib.suppress(OSError):
            return os.read(self._fd, EVENTS_BYTES) if self._fd >= 0 else b""
        return b""
