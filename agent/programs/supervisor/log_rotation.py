"""Rotates a daemon's log file while the daemon keeps writing to it.

The old part is copied to `log.1`, and then removed from the log in one of three ways, by what the file system can do:

- ext4 and XFS cut it off the head of the file. No byte is lost.
- tmpfs, btrfs and ZFS free its blocks. The file keeps its offsets and begins with a hole, which reads as zeros and
takes no space. No byte is lost.
- Others, such as NFS before 4.2, can only empty the whole file. Bytes written between the copy and that moment, some
microseconds, are lost."""

import contextlib
import ctypes
import errno
import fcntl
import functools
import logging
import math
import os
import signal
from bisect import bisect_left
from pathlib import Path
from typing import NamedTuple

from agent.programs.supervisor import safe_files
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

OLD_FILE_MAX_BYTES = 64 << 20
"""Size limit of `log.1`. When a daemon has written more since the last poll, only the end is kept."""
BLOCK_BYTES = 4096
COLLAPSE_RANGE = 8
"""The fallocate(2) mode FALLOC_FL_COLLAPSE_RANGE, which cuts a range out of a file."""
PUNCH_HOLE = 2 | 1
"""The fallocate(2) mode FALLOC_FL_PUNCH_HOLE, with the FALLOC_FL_KEEP_SIZE that it requires."""


class Rotated(NamedTuple):
    """The result of a log rotation: how many bytes were cut from the file, and where its data now starts."""

    removed: int
    """Number of bytes cut from the start of the file. All remaining offsets decrease by this amount."""
    data_begin: int
    """Offset at which the remaining data starts: the end of the sparse hole, or 0 if there is none."""


def rotate(
    path: Path,
    old_files: int,
    old_file_max_bytes: int = OLD_FILE_MAX_BYTES,
    fd: int | None = None,
    read_until: int | None = None,
) -> Rotated:
    """Moves the content of `path` to `path.1` and renumbers older files, while processes keep appending to `path`.

    `fd` is a descriptor of the log, which may have been renamed; this function closes it. Bytes after the offset
    `read_until` stay in the log, unless it has to be truncated. If disk space is short, older files are deleted first,
    and then only the end is copied. An OSError leaves the log unchanged.
    """
    newest = _numbered(path, 1)
    temporary = _temporary(path)
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        with (
            os.fdopen(safe_files.open_file(path, os.O_RDWR) if fd is None else fd, "r+b") as source,
            os.fdopen(safe_files.open_new(temporary, os.O_WRONLY), "wb", buffering=0) as target,
        ):
            log = source.fileno()
            copy = target.fileno()
            size = os.fstat(log).st_size
            begin = data_begin(log)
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
                # Fall back to truncating. Catch up with the writer first, to lose as little as possible.
                while _copy(log, copy, head, size - head):
                    head = size
                    size = os.fstat(log).st_size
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
    """Deletes the oldest rotated files to make room for a copy of `size` bytes. Returns how many bytes may be copied.

    The copy may use half of the free space, because the log needs the other half to grow again.
    """
    for number in range(old_files, 0, -1):
        if 2 * size <= _free_bytes(path.parent):
            return size
        _numbered(path, number).unlink(missing_ok=True)
    return int(min(size, _free_bytes(path.parent) / 2))


def _free_bytes(folder: Path) -> float:
    """Returns the bytes available to this process, or infinity if the file system reports no size."""
    disk = os.statvfs(folder)
    if not disk.f_blocks:
        return math.inf
    free_blocks = disk.f_bfree if os.geteuid() == 0 else disk.f_bavail  # Root may use the reserved blocks.
    return disk.f_frsize * free_blocks


def drop_hole(path: Path, data_max_bytes: int) -> int:
    """Replaces a log that starts with a sparse hole by a copy without the hole, and returns the hole's size.

    Does nothing and returns 0 if there is no hole, if more than `data_max_bytes` follow it, or if a process has the log
    open for writing and so would keep writing to the old file. May raise OSError.
    """
    temporary = _temporary(path)
    with os.fdopen(safe_files.open_file(path, os.O_RDONLY), "rb") as source:
        log = source.fileno()
        info = os.fstat(source.fileno())
        begin = data_begin(log)
        if begin == 0 or info.st_size - begin > data_max_bytes or _has_writer(log):
            return 0
        try:
            with os.fdopen(safe_files.open_new(temporary, os.O_WRONLY), "wb", buffering=0) as target:
                with log_and_ignore(logger, "preserving a log's group", PermissionError):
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
    """Returns the offset after the sparse hole at the start of a file, or 0 if there is none. Moves the file position.

    Whole blocks of zeros also count as a hole, because a file system may free fewer blocks than requested, or may not
    report holes.
    """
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
    empty_blocks = bisect_left(range(first, size // BLOCK_BYTES + 1), True, key=has_data)
    return BLOCK_BYTES * (first + empty_blocks)


def _has_writer(fd: int) -> bool:
    """Returns True while a process has the file open for writing, or when that can't be found out.

    The kernel grants a read lease (F_SETLEASE) only on a file without writers; `fd` has to be open for reading only.
    If a process opens the file while the lease exists, the kernel sends this process a signal. That is SIGURG here,
    which is ignored: the default, SIGIO, would end the agent."""
    try:
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError:
        return True
    return False


def _copy(source: int, target: int, offset: int, count: int) -> bool:
    """Copies `count` bytes from `offset`. Returns False if the source ends early."""
    while count > 0:
        sent = os.sendfile(target, source, offset, count)
        if sent == 0:
            return False
        offset = offset + sent
        count = count - sent
    return True


def _numbered(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{number}")


def _temporary(path: Path) -> Path:
    return path.with_name(f".{path.name}.copy")


def _remove_head(fd: int, length: int) -> Rotated | None:
    """Removes the first `length` bytes (whole blocks) from a file. Returns None if the file system can't do that."""
    if _fallocate(fd, COLLAPSE_RANGE, length):
        return Rotated(length, 0)
    return Rotated(0, length) if _fallocate(fd, PUNCH_HOLE, length) else None


def _fallocate(fd: int, mode: int, length: int) -> bool:
    """Calls fallocate(2) for the first `length` bytes. Returns True on success."""
    return bool(_libc().fallocate(fd, mode, ctypes.c_longlong(0), ctypes.c_longlong(length)) == 0)


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)
