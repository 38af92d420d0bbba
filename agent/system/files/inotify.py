"""Watches folders with inotify. Polling hundreds of files would cost more than all other work of an idle agent."""

import asyncio
import contextlib
import ctypes
import functools
import os
import select
import struct
from collections.abc import Callable, Iterable, Iterator

from agent.system.runtime import activity

MODIFIED = 0x02
MOVED_FROM = 0x40
MOVED_TO = 0x80
CREATED = 0x100
DELETED = 0x200
MOVED = 0x800
MASK = MODIFIED | MOVED_FROM | MOVED_TO | CREATED | DELETED | MOVED
"""The events that are watched by default. The kernel always reports the removal of the watched folder."""
ATTRIBUTES = 0x04
"""The event for a change of a file's owner, mode or timestamps."""
ACCESSED = 0x01
CLOSED_UNWRITTEN = 0x10
OPENED = 0x20
WATCH_REMOVED = 0x8000
EVENTS_BYTES = 65_536
_EVENT_HEADER = struct.Struct("iIII")
_OVERFLOW = -1
"""The watch id of the event which reports that the kernel's queue overflowed and events were lost."""


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


class FileWatcher:
    """Watches folders for changes. A change that stays unread ends a node's quiet state, which resumes its polls."""

    def __init__(self, mask: int = MASK) -> None:
        self._fd = -1
        self._mask = mask
        self._folders: dict[int, tuple[str, ...]] = {}
        """The folder names of each watch id. Symlinks can give one folder several names."""

    def __del__(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)

    @contextlib.contextmanager
    def calling(self, on_change: Callable[[], None]) -> Iterator[None]:
        """Has the event loop call `on_change`, which must read the events. Does nothing if no folder is watched yet."""
        if self._fd < 0:
            yield
            return
        loop = asyncio.get_running_loop()
        loop.add_reader(self._fd, on_change)
        try:
            yield
        finally:
            loop.remove_reader(self._fd)

    def watch(self, folders: Iterable[str], name: str = "", mask: int = 0) -> bool:
        """Starts watching folders, without their subfolders.

        Returns False if any watch can't be added, in which case the caller must poll the files. If `name` is given,
        changes are reported under that name, and the paths may also be files. `mask` replaces the default events.
        """
        try:
            libc = _libc()
            if self._fd < 0:
                self._fd = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
                if self._fd < 0:
                    return False
                activity.add_source(self._fd)
            for folder in folders:
                watch_id = libc.inotify_add_watch(self._fd, os.fsencode(folder), mask or self._mask)
                if watch_id < 0:
                    return False
                reported_name = name or folder
                names = self._folders.get(watch_id, ())
                if reported_name not in names:
                    self._folders[watch_id] = (*names, reported_name)
            return True
        except AttributeError, OSError:
            return False

    def has_pending_events(self) -> bool:
        """Returns True if events are queued, without consuming them."""
        poll = select.poll()
        if self._fd >= 0:
            poll.register(self._fd, select.POLLIN)
        return bool(poll.poll(0))

    def has_changed(self) -> bool:
        """Returns True if something changed since the last call."""
        has_events = False
        while self._read():
            has_events = True
        return has_events

    def changed_folders(self) -> set[str] | None:
        """Returns the folders that changed since the last call, or None if events were lost."""
        watch_ids = {watch_id for watch_id, _mask, _entry in self._raw_events()}
        if _OVERFLOW in watch_ids:
            return None
        return {name for watch_id in watch_ids for name in self._folders.get(watch_id, ())}

    def events(self) -> Iterator[tuple[str, int, str]]:
        """Yields (watched name, event mask, name of the folder's entry) for each event since the last call, in order."""
        for watch_id, mask, entry in self._raw_events():
            for name in self._folders.get(watch_id, ()):
                yield name, mask, os.fsdecode(entry.rstrip(b"\0"))

    def _raw_events(self) -> Iterator[tuple[int, int, bytes]]:
        while events := self._read():
            offset = 0
            while offset < len(events):
                watch_id, mask, _, name_bytes = _EVENT_HEADER.unpack_from(events, offset)
                offset += _EVENT_HEADER.size + name_bytes
                yield watch_id, mask, events[offset - name_bytes : offset]

    def _read(self) -> bytes:
        with contextlib.suppress(OSError):
            return os.read(self._fd, EVENTS_BYTES) if self._fd >= 0 else b""
        return b""
