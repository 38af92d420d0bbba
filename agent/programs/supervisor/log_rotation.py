"""Rotates the log file of a daemon that goes on writing to it.

The old part is copied to `log.1`, and then removed from the log in one of three ways, by what the file system can do:

- ext4 and XFS cut it off the head of the file. No byte is lost.
- tmpfs, btrfs and ZFS free its blocks. The file keeps its offsets and begins with a hole, which reads as zeros and
takes no space. No byte is lost.
- Others, such as NFS before 4.2, can only empty the whole file. Bytes written between the copy and that moment, some
microseconds, are lost."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import functools
import math
import os
import signal
from bisect import bisect_left
from pathlib import Path
from typing import NamedTuple

from agent.programs.supervisor import safe_files

OLD_FILE_MAX_BYTES = 64 << 20
"""Size limit of `log.1`. When a daemon has written more since the last poll, only the end is kept."""
BLOCK_BYTES = 4096
COLLAPSE_RANGE = 8
"""FALLOC_FL_COLLAPSE_RANGE"""
PUNCH_HOLE = 2 | 1
"""FALLOC_FL_PUNCH_HOLE, which needs FALLOC_FL_KEEP_SIZE"""


class Rotated(NamedTuple):
    """Offsets in the log after its rotation."""

    removed: int
    """Number of bytes by which the data that is left has moved towards the head of the file."""
    data_begin: int
    """Offset of that data: the end of the hole, or 0."""


def rotate(
    path: Path,
    old_files: int,
    old_file_max_bytes: int = OLD_FILE_MAX_BYTES,
    fd: int | None = None,
    read_until: int | None = None,
) -> Rotated:
    """Moves the content of `path` to `path.1`, and renames the older files. Processes go on appending to `path`.

    `fd` is a descriptor of the log, which may have been renamed; this function closes it. Bytes behind the offset
    `read_until` stay in the log, unless it has to be emptied. Where the disk has too little room, older files
    are deleted first, and then only the end is copied. OSError leaves the log unchanged."""
    newest, temporary = _numbered(path, 1), _temporary(path)
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        with (
            os.fdopen(safe_files.open_file(path, os.O_RDWR) if fd is None else fd, "r+b") as source,
            os.fdopen(safe_files.open_new(temporary, os.O_WRONLY), "wb", buffering=0) as target,
        ):
            log, copy = source.fileno(), target.fileno()
            size, begin = os.fstat(log).st_size, data_begin(log)
            last = size if read_until is None else min(read_until, size)
            # A whole file can't be cut off, so at least one byte stays.
            head = max(begin, (last - 1) // BLOCK_BYTES * BLOCK_BYTES)
            kept_bytes = _make_room(path, old_files, min(head - begin, old_file_max_bytes))
            start = head - kept_bytes
            if start > begin:
                target.write(f"… {start - begin:,} earlier bytes were deleted to save space\n".encode())
            is_copied = _copy(log, copy, start, head - start)
            rotated = _remove_head(log, head) if is_copied and head > begin else None
            if rotated is None:
                while _copy(log, copy, head, size - head):
                    head, size = size, os.fstat(log).st_size
                    if head == size:
                        break
                os.ftruncate(log, 0)
                rotated = Rotated(size, 0)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise
    for number in range(old_files, 1, -1):
        with contextlib.suppress(FileNotFoundError):
            _numbered(path, number - 1).replace(_numbered(path, number))
    temporary.replace(newest)
    return rotated


def _make_room(path: Path, old_files: int, size: int) -> int:
    """Deletes older files, the oldest first, until a copy of `size` bytes takes at most half of the free space: the log
    needs the other half to grow again. Returns the size that the copy may have."""
    for number in range(old_files, 0, -1):
        if 2 * size <= _free_bytes(path.parent):
            return size
        _numbered(path, number).unlink(missing_ok=True)
    return int(min(size, _free_bytes(path.parent) / 2))


def _free_bytes(folder: Path) -> float:
    """Returns the bytes that this process can still write; infinity if the file system doesn't tell."""
    disk = os.statvfs(folder)
    return disk.f_frsize * (disk.f_bavail if os.geteuid() else disk.f_bfree) if disk.f_blocks else math.inf


def drop_hole(path: Path, data_max_bytes: int) -> int:
    """Replaces a log that begins with a hole by a copy without it. Returns the number of bytes that this saves.

    Does nothing and returns 0 when there is no hole, when more than `data_max_bytes` follow it, and while a process
    has the log open for writing: that process would go on writing to the old file. OSError."""
    temporary = _temporary(path)
    with os.fdopen(safe_files.open_file(path, os.O_RDONLY), "rb") as source:
        log, info = source.fileno(), os.fstat(source.fileno())
        begin = data_begin(log)
        if begin == 0 or info.st_size - begin > data_max_bytes or _has_writer(log):
            return 0
        try:
            with os.fdopen(safe_files.open_new(temporary, os.O_WRONLY), "wb", buffering=0) as target:
                with contextlib.suppress(PermissionError):
                    os.fchown(target.fileno(), -1, info.st_gid)
                os.fchmod(target.fileno(), info.st_mode & 0o777)
                if not _copy(log, target.fileno(), begin, info.st_size - begin):
                    raise OSError(errno.EAGAIN, "emptied meanwhile", str(path))
            temporary.replace(path)
        except BaseException:
            with contextlib.suppress(OSError):
                temporary.unlink()
            raise
    return begin


def data_begin(fd: int) -> int:
    """Returns the offset behind the hole at the head of an open file; 0 without a hole. Moves the file position.

    Whole blocks of zeros count as a hole too: a file system may free fewer blocks than it was told to, or not know
    its holes."""
    size = os.fstat(fd).st_size
    try:
        begin = os.lseek(fd, 0, os.SEEK_DATA)
    except OSError as error:
        if error.errno == errno.ENXIO:
            return size
        begin = 0

    def has_data(block: int) -> bool:
        data = os.pread(fd, BLOCK_BYTES, block * BLOCK_BYTES)
        return len(data) < BLOCK_BYTES or bool(data.strip(b"\0"))

    first = begin // BLOCK_BYTES
    if has_data(first):
        return begin
    return BLOCK_BYTES * (first + bisect_left(range(first, size // BLOCK_BYTES + 1), True, key=has_data))


def _has_writer(fd: int) -> bool:
    """Returns True while a process has the file open for writing, or when that can't be found out.

    The kernel grants a read lease (F_SETLEASE) only on a file without writers; `fd` has to be open for reading only.
    If somebody opens the file while the lease exists, the kernel sends this process a signal. That is SIGURG here,
    which is ignored: the default, SIGIO, would end the agent."""
    try:
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError:
        return True
    return False


def _copy(source: int, target: int, offset: int, count: int) -> bool:
    """Copies `count` bytes. Returns False when the source ends before."""
    while count > 0:
        sent = os.sendfile(target, source, offset, count)
        if sent == 0:
            return False
        offset, count = offset + sent, count - sent
    return True


def _numbered(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{number}")


def _temporary(path: Path) -> Path:
    return path.with_name(f".{path.name}.copy")


def _remove_head(fd: int, length: int) -> Rotated | None:
    """Removes the first `length` bytes, whole blocks. Returns None when the file system can't do that."""
    if _fallocate(fd, COLLAPSE_RANGE, length):
        return Rotated(length, 0)
    return Rotated(0, length) if _fallocate(fd, PUNCH_HOLE, length) else None


def _fallocate(fd: int, mode: int, length: int) -> bool:
    """Calls fallocate(2) for the first `length` bytes. Returns True on success."""
    return bool(_libc().fallocate(fd, mode, ctypes.c_longlong(0), ctypes.c_longlong(length)) == 0)


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)
