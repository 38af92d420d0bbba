"""Writes small files atomically: a reader sees either the old or the new content, even after a crash."""

import contextlib
import fcntl
import os
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
lazy import ctypes

MODE = 0o600
TEMPORARY_SUFFIX = ".tmp"


@contextlib.contextmanager
def _folder_fd(path: Path) -> Iterator[int]:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield fd
    finally:
        os.close(fd)


def write_file(path: Path, data: bytes, *, durable: bool, shared: bool = False) -> None:
    """Atomically replaces a file with a new one of mode 0600, without following a symlink. Raises OSError.

    With `durable`, the file and its folder are synced to disk. With `shared`, several processes can write the file
    concurrently, and a write by root preserves the owner. A new file then belongs to the folder's owner.
    """
    pid_suffix = f".{os.getpid()}" if shared else ""
    temporary = f".{path.name}{pid_suffix}{TEMPORARY_SUFFIX}"
    with _folder_fd(path.parent) as folder:
        try:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(temporary, dir_fd=folder)  # left by a killed process, or somebody else's link
            fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, MODE, dir_fd=folder)
            with os.fdopen(fd, "wb") as file:
                file.write(data)
                file.flush()
                if shared and os.geteuid() == 0:
                    _keep_owner(fd, path.name, folder)
                if durable:
                    os.fsync(fd)
            os.replace(temporary, path.name, src_dir_fd=folder, dst_dir_fd=folder)
            if durable:
                os.fsync(folder)
        except BaseException as error:
            with contextlib.suppress(OSError):
                os.unlink(temporary, dir_fd=folder)
            if isinstance(error, OSError) and error.filename == temporary:
                error.filename = str(path)
            raise


def _keep_owner(fd: int, name: str, folder: int) -> None:
    """Sets the owner of the open file `fd` to that of the existing file `name`, or else to that of the folder."""
    model = os.fstat(folder)
    with contextlib.suppress(FileNotFoundError):
        old = os.stat(name, dir_fd=folder, follow_symlinks=False)
        if stat.S_ISREG(old.st_mode):
            os.fchown(fd, old.st_uid, old.st_gid)
            return
    if model.st_uid != 0:
        os.fchown(fd, model.st_uid, model.st_gid)


def make_folder(path: Path) -> None:
    """Creates a folder and its missing parents with mode 0700. When run as root, gives each the owner of its parent."""
    if path.is_dir():
        return
    make_folder(path.parent)
    with _folder_fd(path.parent) as parent, contextlib.suppress(FileExistsError):
        os.mkdir(path.name, 0o700, dir_fd=parent)
        owner = os.fstat(parent)
        if os.geteuid() == 0 and owner.st_uid != 0:
            os.chown(path.name, owner.st_uid, owner.st_gid, dir_fd=parent, follow_symlinks=False)


def sync_folder(folder: Path) -> None:
    """Calls fsync on a folder, so that its new and renamed entries survive a power failure."""
    with _folder_fd(folder) as fd:
        os.fsync(fd)


def sync_file_systems(folders: Iterable[Path]) -> None:
    """Flushes the file systems of these folders, which is much faster than an fsync for each of many files."""
    libc = ctypes.CDLL(None, use_errno=True)
    for folder in {folder.stat().st_dev: folder for folder in folders}.values():
        with _folder_fd(folder) as fd:
            if libc.syncfs(fd):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextlib.contextmanager
def locked_folder(path: Path) -> Iterator[None]:
    """Holds an exclusive lock on a folder, for processes that read, change and write one of its files. Raises OSError."""
    with _folder_fd(path) as fd:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
