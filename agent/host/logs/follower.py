"""Reads the lines that are added to a log, without losing any in a rotation. Does blocking I/O.

logrotate renames a file or copies and truncates it, and may compress the result, all between two polls. Like Vector and
Filebeat, a follower therefore recognises a file by its first bytes, under whichever name they appear.
"""

import contextlib
import logging
import os
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass
from math import inf
from pathlib import Path

from msgspec.structs import replace

from agent.host.log_query import LogQuery
from agent.host.logs.file_set import Entry, Source, entries_of, sources_of
from agent.host.logs.log_file import FileLine, LogFile
from agent.host.logs.log_folder import generations
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

HEAD_BYTES = 1024
REMEMBERED_MAX = 16
CONTINUATION_MS = 5000
"""Time after a line within which a line without a time continues it."""

type Stamp = tuple[int, int, int]
"""A file's inode, size and modification time."""


@dataclass
class _Progress:
    """The read offset in a log file, which is recognised by its first bytes (`head`) even after a rotation."""

    head: bytes
    offset: int
    inode: int
    is_rotated: bool = False
    """True once the data has left the log's current name. The same bytes under that name are then new lines."""

    def starts_like(self, head: bytes) -> bool:
        return bool(head) and (head.startswith(self.head) or self.head.startswith(head))


class Follower:
    """Follows one log from its current end, like `tail -F`. `backlog` lists the files that hold the earlier lines."""

    def __init__(self, log: Path, query: LogQuery) -> None:
        self._log = log
        self._query = query
        self._progress: deque[_Progress] = deque(maxlen=REMEMBERED_MAX)
        self._current: _Progress | None = None
        self._open: deque[LogFile] = deque()
        """The files that have had the log's name. A writer continues in the old one until it is told to reopen."""
        files = generations(log)
        self._finished = {_stamp(status) for status in files.values()}
        self.backlog = sources_of(log)
        self._old_ms = max((source.modified_ms for source in self.backlog if source.path != log), default=0)
        """A rotated file that hasn't changed since this time is in the backlog, even if it gets compressed later."""
        for index, source in list(enumerate(self.backlog))[-2:]:
            with log_and_ignore(logger, "opening a log to follow it", OSError):
                self.backlog[index] = source._replace(end=self._skip_to_end(source.path))

    def _skip_to_end(self, path: Path) -> float:
        file = LogFile(path)
        if file.is_compressed:
            file.close()
            return inf
        self._open.append(file)
        end = file.finished_size() if file.ends_in_mid_line() else file.size
        if head := file.first_bytes(HEAD_BYTES):
            self._current = _Progress(head, end, file.status.st_ino, is_rotated=path != self._log)
            self._progress.append(self._current)
        if end < file.size:
            self._finished.discard(_stamp(file.status))
        return end

    def close(self) -> None:
        while self._open:
            self._open.pop().close()

    def new_entries(self) -> Generator[Entry]:
        """Yields the lines that were added since the last call."""
        files = generations(self._log)
        current = files.pop(self._log, None)
        current_inode = current and current.st_ino
        if current is not None and all(file.status.st_ino != current_inode for file in self._open):
            with log_and_ignore(logger, "opening a new log", OSError):
                self._open.append(LogFile(self._log))
        stamps = set(map(_stamp, files.values()))
        for file in self._open:
            file.refresh()
            stamps.add(_stamp(file.status))
        self._finished &= stamps

        with contextlib.ExitStack() as stack:
            rotated = [file for file in self._open if file.status.st_ino != current_inode]
            for file in rotated:
                if not file.status.st_nlink or len(self._open) > REMEMBERED_MAX:
                    self._open.remove(file)
                    stack.callback(file.close)
            for path, status in files.items():
                if _stamp(status) not in self._finished and status.st_mtime_ns // 1_000_000 > self._old_ms:
                    with log_and_ignore(logger, "opening a rotated log", OSError):
                        rotated.append(stack.enter_context(contextlib.closing(LogFile(path))))
            for file in sorted(rotated, key=lambda file: file.status.st_mtime_ns):
                yield from self._read(file, is_current=False)
        for file in self._open:
            if file.status.st_ino == current_inode:
                yield from self._read(file, is_current=True)

    def _read(self, file: LogFile, *, is_current: bool) -> Generator[Entry]:
        if _stamp(file.status) in self._finished:
            return
        # A file that is still being compressed looks damaged, and is read at a later poll.
        with log_and_ignore(logger, "following a log", OSError):
            progress = self._progress_of(file, is_current=is_current)
            end = file.finished_size() if is_current and not file.is_compressed else file.size
            if progress is not None and end > progress.offset:
                lines = file.lines(progress.offset, end, self._query, is_line_start=True)
                yield from entries_of(
                    _dated(lines, file.modified_ms), file, Source(file.path, self._log, 0, file.modified_ms)
                )
                progress.offset = end
            if end == file.size:
                self._finished.add(_stamp(file.status))

    def _progress_of(self, file: LogFile, *, is_current: bool) -> _Progress | None:
        """Returns the read offset of a file, even if the file was read under another name. Returns None if it is empty."""
        head = file.first_bytes(HEAD_BYTES)
        inode = file.status.st_ino
        if is_current and (last := self._current) is not None:
            last.is_rotated |= not (
                last.inode == inode and last.starts_like(head) and file.size >= last.offset
            )
        if not head:
            return None

        # While `copytruncate` is at work, the same data is in the copy and still under the current name.
        matches = [
            each for each in self._progress if each.starts_like(head) and not (is_current and each.is_rotated)
        ]
        if not matches:
            matches.append(_Progress(head, 0, inode))
            self._progress.append(matches[0])
        progress = max(reversed(matches), key=lambda each: each.inode == inode)
        progress.head = max(progress.head, head, key=len)
        if is_current:
            progress.inode = inode
            self._current = progress
        return progress


def _dated(lines: Iterable[FileLine], modified_ms: int) -> Iterator[FileLine]:
    """Yields the lines, and dates those before the first timestamp at `modified_ms`, so that they don't sort as old."""
    is_leading = True
    for line in lines:
        is_leading = is_leading and not line.has_own_time
        is_stale = is_leading and line.at_ms is not None and modified_ms - line.at_ms > CONTINUATION_MS
        yield replace(line, at_ms=modified_ms) if is_stale else line


def _stamp(status: os.stat_result) -> Stamp:
    return status.st_ino, status.st_size, status.st_mtime_ns
