"""Detects a disk that has run out of space, inodes or quota."""

import errno
import os
import tempfile
from pathlib import Path
from typing import NamedTuple

from agent.system.files.disk_reserve import FREE_MIN_BYTES

DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
TEST_BYTES = 64 * 1024
"""Size of the test write that detects an exceeded quota, which statvfs doesn't report."""


class FullDisk(NamedTuple):
    """A folder on a full disk, and that disk's mount point."""

    folder: Path
    mount: Path


def is_full(folder: Path, *, test_write: bool = True) -> bool:
    """Returns True if a folder's disk has no space or inodes left for unprivileged users.

    The threshold is 8 MiB or 1 % of the disk, whichever is smaller. Returns False if statvfs fails. Only `test_write`
    detects an exceeded quota, but that write can block.
    """
    try:
        disk = os.statvfs(folder)
    except OSError:
        return False
    if disk.f_flag & os.ST_RDONLY or not disk.f_blocks:
        return False
    free_bytes = disk.f_bavail * disk.f_frsize
    total_bytes = disk.f_blocks * disk.f_frsize
    if free_bytes < min(FREE_MIN_BYTES, total_bytes // 100):
        return True
    if disk.f_files and not disk.f_ffree:
        return True
    return test_write and write_error(folder) in DISK_FULL_ERRNOS


def write_error(folder: Path, *, flush: bool = False) -> int | None:
    """Writes a temporary file in a folder, and returns the errno, or None on success. `flush` adds an fsync."""
    try:
        with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
            file.write(os.urandom(TEST_BYTES))
            if flush:
                os.fsync(file.fileno())
    except OSError as error:
        return error.errno
    return None


def open_lock(path: Path) -> int:
    """Opens or creates a file for `flock`. Opens it for writing, as NFS requires, unless the disk is read-only."""
    try:
        return os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        if error.errno != errno.EROFS or not path.exists():
            raise
        return os.open(path, os.O_RDONLY)


def nearest_folder(path: Path) -> Path:
    """Returns the path if it is a folder, or else the nearest folder above it."""
    candidates = (path, *path.parents)
    return next((candidate for candidate in candidates if os.path.isdir(candidate)), Path("/"))  # noqa: PTH112 - never raises


def mount_of(folder: Path) -> Path:
    """Returns the mount point of the file system that contains an existing folder."""
    return next(candidate for candidate in (folder, *folder.parents) if os.path.ismount(candidate))
