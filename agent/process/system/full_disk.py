"""Full disks: without free space, without free inodes, or with a quota that is used up."""

from __future__ import annotations

import errno
import os
import tempfile
from pathlib import Path
from typing import NamedTuple

from agent.process.system.disk_reserve import FREE_MIN_BYTES

DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
TEST_BYTES = 64 * 1024
"""A quota shows only when something is written: the figures of the disk don't contain it."""


class FullDisk(NamedTuple):
    """A folder without room, and the folder at which its disk is mounted."""

    folder: Path
    mount: Path


def is_full(folder: Path, *, test_write: bool = True) -> bool:
    """Returns True if ordinary users have no room left on the disk of a folder: less than 8 MiB, or than a hundredth of a
    small disk. A disk that can't be asked has room. Only `test_write` finds a used-up quota, but it can wait for
    the disk."""
    try:
        disk = os.statvfs(folder)
    except OSError:
        return False
    if disk.f_flag & os.ST_RDONLY or not disk.f_blocks:
        return False
    if disk.f_bavail * disk.f_frsize < min(FREE_MIN_BYTES, disk.f_blocks * disk.f_frsize // 100):
        return True
    if disk.f_files and not disk.f_ffree:
        return True
    return test_write and write_error(folder) in DISK_FULL_ERRNOS


def write_error(folder: Path, *, flush: bool = False) -> int | None:
    """Returns the error number of a test write in a folder, or None. `flush`: waits until the disk has the bytes."""
    try:
        with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
            file.write(os.urandom(TEST_BYTES))
            if flush:
                os.fsync(file.fileno())
    except OSError as error:
        return error.errno
    return None


def open_lock(path: Path) -> int:
    """Opens or creates a file for `flock`, also on a read-only disk. Elsewhere it is opened for writing, as NFS needs."""
    try:
        return os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        if error.errno != errno.EROFS or not path.exists():
            raise
        return os.open(path, os.O_RDONLY)


def nearest_folder(path: Path) -> Path:
    """Returns the path if it is a folder, or else the nearest folder above it."""
    places = (path, *path.parents)
    return next((place for place in places if os.path.isdir(place)), Path("/"))  # noqa: PTH112 - never raises


def mount_of(folder: Path) -> Path:
    """Returns the folder at which the disk of an existing folder is mounted."""
    return next(place for place in (folder, *folder.parents) if os.path.ismount(place))
