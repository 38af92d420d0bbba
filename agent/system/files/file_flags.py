"""Reads and sets the flags of a file that `lsattr` shows; see ioctl_iflags(2)."""

import contextlib
import fcntl
import logging
import os
import struct
from collections.abc import Iterator
from pathlib import Path

logger = logging.getLogger(__name__)

_GET_FLAGS = 0x80086601
_SET_FLAGS = 0x40086602
_FLAGS = struct.Struct("i")
_UNCHANGEABLE = 0x10 | 0x20
"""The flags FS_IMMUTABLE_FL and FS_APPEND_FL."""
_NO_ACCESS_TIME = 0x80
"""The flag FS_NOATIME_FL."""


def is_immutable(path: Path) -> bool:
    """Returns True if a file or directory has `chattr +i` or `+a`, which stops even root from replacing it."""
    try:
        with _open_for_flags(path) as fd:
            return bool(_get_flags(fd) & _UNCHANGEABLE)
    except OSError:  # a missing file, or a file system without such flags
        return False


def disable_access_times(folder: Path) -> None:
    """Sets `chattr +A` on a folder and its content, as far as the file system allows. New files inherit the flag.

    Otherwise the first read after each write stores an access time. That waits for the journal of the file system, and so
    for the disk, even if the file is in the page cache."""
    try:
        with _open_for_flags(folder.resolve()) as fd:
            flags = _get_flags(fd)
            if flags & _NO_ACCESS_TIME:
                return
            # The folder comes last, so that the next start continues after an interruption.
            _disable_access_times_below(folder)
            _set_flags(fd, flags | _NO_ACCESS_TIME)
    except OSError as error:
        logger.debug("%s keeps its access times: %s", folder, error.strerror)


def _disable_access_times_below(folder: Path) -> None:
    for parent, folders, files in os.walk(folder):
        for name in (*folders, *files):
            path = Path(parent, name)
            if not (path.is_file() or path.is_dir()):
                continue  # opening a device or a pipe can have side effects
            with contextlib.suppress(OSError), _open_for_flags(path) as fd:
                _set_flags(fd, _get_flags(fd) | _NO_ACCESS_TIME)


@contextlib.contextmanager
def _open_for_flags(path: Path) -> Iterator[int]:
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        yield fd
    finally:
        os.close(fd)


def _get_flags(fd: int) -> int:
    flags: int = _FLAGS.unpack(fcntl.ioctl(fd, _GET_FLAGS, bytes(_FLAGS.size)))[0]
    return flags


def _set_flags(fd: int, flags: int) -> None:
    fcntl.ioctl(fd, _SET_FLAGS, _FLAGS.pack(flags))
