"""The log of one daemon: the file that its output goes to, and the newest lines of that file in memory.

The daemon writes straight to the file, so no line is lost while no agent runs. The last 2,048 lines (1 MiB at most)
are kept in memory. At 10 MiB the file is rotated, and three older files are kept."""

import asyncio
import contextlib
import logging
import os
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import partial
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from agent.programs.supervisor import safe_files
from agent.programs.supervisor.log_line import LogLine, log_line
from agent.programs.supervisor.log_rotation import OLD_FILE_MAX_BYTES, Rotated, data_begin, drop_hole, rotate
from agent.programs.supervisor.log_timestamps import MARKS_MAX, FileId, LogTimestamps, timestamps_path
from agent.system.files.disk_threads import (
    is_waiting,
    run_on_disk,
    write_in_order,
    write_later,
    writes_done,
)
from agent.system.files.small_files import write_file
from agent.text.cause_line import LINES_READ, cause_line
from agent.text.safe_text import elide
from discovery.error_log import log_and_ignore
from discovery.text import clean

logger = logging.getLogger(__name__)

MEMORY_LINES = 2048
MEMORY_BYTES = 1 << 20
LINE_MAX_BYTES = 16 * 1024
READ_MAX_BYTES = 1 << 20
"""Maximum size of one read. If a daemon writes more between polls, the older output isn't loaded into memory."""
RELOAD_BYTES = 256 * 1024
"""Bytes at the end of an existing file that are read into memory when the log is opened."""
ROTATE_BYTES = 10 << 20
OLD_FILES = 3
FOLLOWER_LINES_MAX = 4096


class DaemonLog:
    """Reads and rotates the log of one daemon. `on_follow` is called when a client starts following the log."""

    def __init__(
        self,
        path: Path,
        *,
        on_follow: Callable[[], None] = lambda: None,
        wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
        rotate_bytes: int = ROTATE_BYTES,
    ) -> None:
        self.path = path
        self.rotations = 0
        self.failure = ""
        """The last failure. The caller clears it after reporting it."""
        self._on_follow = on_follow
        self._wall_ms = wall_ms
        self._rotate_bytes = rotate_bytes
        self._lines: deque[LogLine] = deque()
        self._lines_bytes = 0
        self.added = 0
        """Number of lines that were read since this log was opened."""
        self._has_older_lines = False
        """True if the file has lines that are no longer in memory."""
        self._partial_line = b""
        self._skip_line = False
        """True while discarding input up to the next newline, because the line is too long or its start wasn't read."""
        self._offset = 0
        self.file: FileId | None = None
        """Device and inode of the file that is being read."""
        self._data_begin = 0
        """Offset of the first data: a rotation may leave a hole before it."""
        self._timestamps = LogTimestamps()
        self._appended_marks: int | None = None
        """Number of appends to the timestamps file since it was last rewritten, or None if it must be rewritten."""
        self._fd: int | None = None
        """Descriptor of the file that a process writes to. It stays valid when the file is renamed or deleted."""
        self._file_missing = False
        """True once it was reported that the file of `_fd` is no longer at `path`."""
        self._followers: list[_Follower] = []
        self._rotation: asyncio.Future[None] | None = None
        self._file_readers = 0
        self._reload()

    async def open(self) -> int:
        """Opens the log and returns a descriptor for the daemon's output.

        Polling follows this file until `release`, even if it is renamed. May raise OSError.
        """
        if self._data_begin and self._fd is None and self._rotation is None:
            self._rotation = asyncio.ensure_future(self._drop_hole())
            await asyncio.wait([self._rotation])
        file, replaced = await write_in_order(_open_to_append, self.path)
        if replaced:
            self.failure = "its log was a link or not a regular file; a new file replaced it"
        with file:
            self._attach(file.fileno())
            return os.dup(file.fileno())

    async def _drop_hole(self) -> None:
        """Removes the sparse hole that rotation left at the start of the log, before a new process writes to it."""
        try:
            if _file_id(self.path.lstat()) != self.file:
                return
            removed = await run_on_disk(drop_hole, self.path, self._rotate_bytes)
            if removed:
                self.file = _file_id(self.path.lstat())
                self._shift_offsets(Rotated(removed, 0))
                self._appended_marks = None
                self._save_timestamps()
        except OSError as error:
            logger.debug("removing the hole in %s failed: %s", self.path, error)
        finally:
            self._rotation = None

    def adopt(self, pid: int, file: FileId | None) -> None:
        """Attaches to the output of a process that an earlier agent has started. `file` is its log file, if known."""
        for fd in (1, 2):
            path = f"/proc/{pid}/fd/{fd}"
            with log_and_ignore(logger, "attaching to a daemon's output", OSError):
                if _file_id(os.stat(path)) == (file or self.file):  # noqa: PTH116
                    self._attach(path)
                    return

    def release(self) -> None:
        """Stops following the output of the process, which has exited or will be supervised by the next agent process."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None
            if self._file_missing:
                self._file_missing = False
                self._reset(None)

    def _attach(self, fd: int | str) -> None:
        """Opens another descriptor of the file that is open as `fd`, a number or a path in /proc."""
        self.release()
        path = fd if isinstance(fd, str) else f"/proc/self/fd/{fd}"
        self._fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        file = _file_id(os.fstat(self._fd))
        if file != self.file:
            self._reset(file)
            self._reload()

    def _reset(self, file: FileId | None) -> None:
        """Resets the read position and timestamps to the start of `file`."""
        self.file = file
        self._offset = 0
        self._data_begin = 0
        self._partial_line = b""
        self._timestamps = LogTimestamps()
        self._appended_marks = None
        self._skip_line = False

    @property
    def followed(self) -> bool:
        return bool(self._followers)

    def poll(self) -> bool:
        """Reads new output, and rotates the file when it is too big. Returns True when there was new output."""
        if self._rotation is not None:
            return True
        self._check_path()
        size = self._size()
        if size == self._offset:
            return False
        if size < self._offset:
            # Another program truncated the file.
            self._reset(self.file)
            if self._fd is not None:
                self._add(log_line(self._wall_ms(), "… this log was emptied"))

        self._read(size)
        if size - self._data_begin >= self._rotate_bytes and not self._file_readers:
            self._start_rotation()
        return True

    @contextlib.asynccontextmanager
    async def pause_rotation(self) -> AsyncIterator[int]:
        """Suspends rotation while the log files are read. Yields the offset after the last complete line in memory."""
        if self._rotation is not None:
            await asyncio.wait([self._rotation])
        self._file_readers += 1
        try:
            self.poll()
            yield self._offset - len(self._partial_line)
        finally:
            self._file_readers -= 1

    def has_in_memory(self, limit: int) -> bool:
        """Returns True if the last `limit` lines can be served without reading the files."""
        self.poll()
        has_older_lines = self._has_older_lines or self.path.with_name(f"{self.path.name}.1").exists()
        return len(self._lines) >= limit or not has_older_lines

    def unfinished_line(self) -> list[LogLine]:
        """Returns a list with the trailing line that has no newline yet, or an empty list."""
        if not self._partial_line:
            return []
        return [decode_line(self._wall_ms(), self._partial_line)]

    def tail(self, limit: int) -> list[LogLine]:
        """Returns the last `limit` lines, oldest first, including a trailing line that has no newline yet."""
        self.poll()
        lines = [*self._lines, *self.unfinished_line()]
        return lines[-limit:] if limit > 0 else []

    def newer(self, added: int) -> list[LogLine]:
        """Returns the complete lines that are new since the caller last checked, as far as they are still in memory.

        `added` is the value that the line counter `self.added` had at that check.
        """
        count = min(self.added - added, len(self._lines))
        return list(islice(reversed(self._lines), count))[::-1]

    async def follow(self, limit: int = 0) -> AsyncGenerator[LogLine]:
        """Yields the last `limit` complete lines, and then each new line.

        If the reader is too slow, lines are dropped and replaced by a notice with their count."""
        self.poll()
        follower = _Follower()
        if limit > 0:
            for line in list(self._lines)[-limit:]:
                follower.put(line)

        self._followers.append(follower)
        self._on_follow()
        try:
            while True:
                for line in await follower.get(self._wall_ms):
                    yield line
        finally:
            self._followers.remove(follower)

    def cause(self, limit: int = 120) -> str:
        """Returns the recent log line that best explains a failure, with secrets masked, cut to `limit` columns."""
        text = cause_line((each.at_ms, each.line) for each in self.tail(LINES_READ)).strip()
        return elide(text, limit)  # keeps the end, because an error often follows a long path

    async def flush(self) -> None:
        """Waits for any log rotation to finish, and saves the lines' timestamps so that they survive an agent restart."""
        if self._rotation is not None:
            await asyncio.wait([self._rotation])
        self._appended_marks = None
        self._save_timestamps()
        await writes_done()

    def _save_timestamps(self) -> None:
        """Saves the timestamps of new lines right away, so that they survive if the agent is killed.

        There is no fsync, because the log itself isn't synced either.
        """
        if self.file is None or not self._timestamps:
            return
        path = self._timestamps_path
        # A write that still waits is replaced, so the new one must contain its marks.
        if self._appended_marks is None or self._appended_marks >= MARKS_MAX or is_waiting(path):
            self._appended_marks = 0
            write = partial(write_file, path, self._timestamps.dump(self.file), durable=False)
        else:
            self._appended_marks += 1
            write = partial(_append, path, self._timestamps.dump_new())
        write_later(path, write, self._on_timestamps_error)

    def _on_timestamps_error(self, error: OSError) -> None:
        self._appended_marks = None

    @property
    def _timestamps_path(self) -> Path:
        return timestamps_path(self.path)

    def _size(self) -> int:
        return safe_files.size_of(self.path) if self._fd is None else os.fstat(self._fd).st_size

    def _check_path(self) -> None:
        """Reports a problem, only once, if the log file was renamed or deleted while the daemon is writing to it.

        The file is still read and rotated. The next start of the daemon creates a new one.
        """
        if self._fd is None or self._file_missing:
            return
        try:
            file = _file_id(self.path.lstat())
        except OSError:
            file = None

        if file != self.file:
            self._file_missing = True
            change = "moved" if os.fstat(self._fd).st_nlink else "deleted"
            self.failure = (
                f"its log was {change}: new output is still shown, and the next start creates the file again"
            )
            self._add(
                log_line(self._wall_ms(), f"… the file of this log was {change}; new output is still shown")
            )

    def _reload(self) -> None:
        """Reads the end of an existing file into memory."""
        try:
            with os.fdopen(self._open_to_read(), "rb") as file:
                stat = os.fstat(file.fileno())
                self._data_begin = data_begin(file.fileno())
        except OSError:
            return

        self.file = _file_id(stat)
        with (
            contextlib.suppress(OSError),
            os.fdopen(safe_files.open_file(self._timestamps_path, os.O_RDONLY), "rb") as timestamps,
        ):
            self._timestamps.load(timestamps.read(), self.file, stat.st_size)

        self._offset = max(self._data_begin, stat.st_size - RELOAD_BYTES)
        self._skip_line = self._offset > 0
        self._has_older_lines = self._has_older_lines or self._offset > self._data_begin
        self._read(stat.st_size, is_new=False)

    def _open_to_read(self) -> int:
        return safe_files.open_file(self.path, os.O_RDONLY) if self._fd is None else os.dup(self._fd)

    def _read(self, size: int, *, is_new: bool = True) -> None:
        """Reads the log file from the current position up to the offset `size`, and adds its lines to memory.

        With `is_new`, the lines are stamped with the current time. Otherwise their saved timestamps are used.
        """
        at_ms = self._wall_ms() if is_new else None
        if size - self._offset > READ_MAX_BYTES:
            skipped = size - READ_MAX_BYTES - self._offset
            self._offset += skipped
            self._has_older_lines = True
            self._partial_line = b""
            self._skip_line = True
            self._add(log_line(at_ms, f"… {skipped:,} bytes not shown; they are in the file"))

        try:
            with os.fdopen(self._open_to_read(), "rb") as file:
                file.seek(self._offset)
                data = file.read(size - self._offset)
        except OSError as error:
            logger.debug("reading %s failed: %s", self.path, type(error).__name__)
            return

        line_end = self._offset
        self._offset += len(data)
        if at_ms is not None:
            self._timestamps.add(line_end, self._offset, at_ms)
            self._save_timestamps()

        *raw_lines, rest = data.split(b"\n")
        for raw_line in raw_lines:
            line_end += len(raw_line) + 1
            at_ms = at_ms if is_new else self._timestamps.time_of(line_end)
            line = self._partial_line + raw_line
            self._partial_line = b""
            if self._skip_line:
                self._skip_line = False
            else:
                self._add(decode_line(at_ms, line))

        if self._skip_line:
            return
        self._partial_line += rest
        if len(self._partial_line) > LINE_MAX_BYTES:
            self._add(decode_line(at_ms, self._partial_line))
            self._partial_line = b""
            self._skip_line = True

    def _add(self, line: LogLine) -> None:
        self._lines.append(line)
        self.added += 1
        self._lines_bytes += len(line.line)
        while len(self._lines) > MEMORY_LINES or (self._lines_bytes > MEMORY_BYTES and len(self._lines) > 1):
            self._lines_bytes -= len(self._lines.popleft().line)
            self._has_older_lines = True
        for follower in self._followers:
            follower.put(line)

    def _start_rotation(self) -> None:
        """Rotates the file in a thread. Removes the timestamps file, whose offsets are wrong from then on."""
        write_later(self._timestamps_path, self._timestamps_path.unlink)
        self._appended_marks = None
        fd = None if self._fd is None else os.dup(self._fd)
        self._rotation = asyncio.ensure_future(self._rotate(fd))

    async def _rotate(self, fd: int | None) -> None:
        try:
            await writes_done()
            rotated = await run_on_disk(rotate, self.path, OLD_FILES, OLD_FILE_MAX_BYTES, fd, self._offset)
            await write_in_order(self._save_old_timestamps, rotated)
            self._shift_offsets(rotated)
            self.rotations += 1
        except OSError as error:
            self.failure = f"log not rotated: {error.strerror}"
        finally:
            self._rotation = None
            self._save_timestamps()

    def _save_old_timestamps(self, rotated: Rotated) -> None:
        """Rotates the timestamps files along with the logs, and writes the timestamps of the new `log.1`."""
        paths = [self.path.with_name(f"{self.path.name}.{number}") for number in range(1, OLD_FILES + 1)]
        with log_and_ignore(logger, "rotating log timestamps", OSError):
            for older, newer in reversed(list(zip(paths[1:], paths, strict=False))):
                with contextlib.suppress(FileNotFoundError):
                    timestamps_path(newer).replace(timestamps_path(older))
            info = paths[0].stat()
            times = self._timestamps.head(rotated.removed or rotated.data_begin, info.st_size)
            write_file(timestamps_path(paths[0]), times.dump(_file_id(info)), durable=False)

    def _shift_offsets(self, rotated: Rotated) -> None:
        """Adjusts the read position and timestamps after the start of the file was removed."""
        self._timestamps.cut(rotated.removed)
        self._offset = max(0, self._offset - rotated.removed)
        self._data_begin = rotated.data_begin


def _open_to_append(path: Path) -> tuple[BinaryIO, bool]:
    """Opens a log for appending. Returns (file, True if a link or special file had to be replaced).

    Unlike a bare descriptor, the file object closes itself if the caller has been cancelled.
    """
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    fd, replaced = safe_files.open_or_replace(path, os.O_WRONLY | os.O_APPEND)
    return os.fdopen(fd, "wb", buffering=0), replaced


def _append(path: Path, data: bytes) -> None:
    with os.fdopen(safe_files.open_file(path, os.O_WRONLY | os.O_APPEND), "wb") as file:
        file.write(data)


class _Follower:
    """A queue of lines for one reader. Drops the oldest lines when it is full."""

    def __init__(self) -> None:
        self._lines: deque[LogLine] = deque()
        self._dropped = 0
        self._has_lines: asyncio.Future[None] | None = None

    def put(self, line: LogLine) -> None:
        if len(self._lines) >= FOLLOWER_LINES_MAX:
            self._lines.popleft()
            self._dropped += 1
        self._lines.append(line)
        if self._has_lines is not None and not self._has_lines.done():
            self._has_lines.set_result(None)

    async def get(self, wall_ms: Callable[[], int]) -> list[LogLine]:
        """Waits for lines, and returns all of them."""
        while not self._lines:
            self._has_lines = asyncio.get_running_loop().create_future()
            await self._has_lines
        lines = list(self._lines)
        dropped = self._dropped
        self._lines.clear()
        self._dropped = 0
        if dropped:
            lines.insert(0, log_line(wall_ms(), f"… {dropped:,} lines not shown: this reader was too slow"))
        return lines


def _file_id(info: os.stat_result) -> FileId:
    return info.st_dev, info.st_ino


def decode_line(at_ms: int | None, line: bytes) -> LogLine:
    """Decodes a line of the log file, escaping control characters, masking secrets and truncating it to 16 KiB."""
    text = line[:LINE_MAX_BYTES].removesuffix(b"\r").decode(errors="backslashreplace")
    return log_line(at_ms, clean(text, escape=True), is_truncated=len(line) > LINE_MAX_BYTES)
