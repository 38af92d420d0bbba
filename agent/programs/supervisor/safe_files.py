"""Opens files in a daemon's folder without following links.

An admin may have given the folder to the daemon's user. That user could put a symbolic link, a pipe or a hard link to
another file there, and so make an agent that runs as root write to it. Therefore a file is opened relative to its
folder (`dir_fd`), and only if it is a regular file with a single name."""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

MODE = 0o600


def open_file(path: Path, flags: int) -> int:
    """Opens a regular file and returns its descriptor. Raises OSError, with ELOOP for a link or special file."""
    with _open_folder(path) as folder:
        return _open(path.name, flags, folder)


def open_or_replace(path: Path, flags: int) -> tuple[int, bool]:
    """Opens or creates a regular file.

    Returns (descriptor, replaced), where `replaced` is True if a link or special file had to be deleted first.
    """
    with _open_folder(path) as folder:
        try:
            return _open(path.name, flags | os.O_CREAT, folder), False
        except OSError as error:
            if error.errno not in (errno.ELOOP, errno.ENXIO):
                raise
        os.unlink(path.name, dir_fd=folder)
        return _open(path.name, flags | os.O_CREAT | os.O_EXCL, folder), True


def open_new(path: Path, flags: int) -> int:
    """Creates a file, replacing any existing one, and returns its descriptor. May raise OSError."""
    with _open_folder(path) as folder:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path.name, dir_fd=folder)
        return _open(path.name, flags | os.O_CREAT | os.O_EXCL, folder)


def size_of(path: Path) -> int:
    """Returns the size of a regular file; 0 for anything else."""
    try:
        info = os.lstat(path)
    except OSError:
        return 0
    return info.st_size if stat.S_ISREG(info.st_mode) else 0


@contextlib.contextmanager
def _open_folder(path: Path) -> Iterator[int]:
    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield folder
    finally:
        os.close(folder)


def _open(name: str, flags: int, folder: int) -> int:
    """Opens a file in a folder. Uses non-blocking mode at first, because opening a named pipe would wait for a peer."""
    fd = os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, MODE, dir_fd=folder)
    try:
        info = os.fstat(fd)
        # A file that was replaced or deleted after it was opened has no links.
        if not stat.S_ISREG(info.st_mode) or info.st_nlink > 1:
            raise OSError(errno.ELOOP, "not a regular file, or it has several hard links", name)
        os.set_blocking(fd, True)
    except BaseException:
        os.close(fd)
        raise
    return fd
