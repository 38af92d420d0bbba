"""Overwrites files that have a second name: a hard link, or a bind mount as in a container. All functions block.

Renaming a new file over such a file would leave the old content under the other name. Overwriting isn't atomic, so it
needs a backup, and a marker beside that backup shows that a crash may have left the file incomplete.
"""

import contextlib
import errno
import hashlib
import os
import shutil
import stat
from functools import cached_property
from pathlib import Path

from agent.system.files.file_access import FileAccess, is_guarded, open_folder
from agent.system.files.mounts import read_mounts
from agent.system.files.small_files import write_file


class SharedFiles:
    """Detects files that have a second name, through a hard link or a bind mount. Reads the mount tables only once."""

    def has(self, path: Path, info: os.stat_result) -> bool:
        """Returns True if a file has a hard link or a bind mount. `path` has no symlinks, and `info` is its `lstat`."""
        return stat.S_ISREG(info.st_mode) and (info.st_nlink > 1 or self._is_mounted(path))

    def _is_mounted(self, path: Path) -> bool:
        if path in self._own_mounts:
            return True
        if path.name not in self._roots:
            return False
        top = next(filter(self._own_mounts.__contains__, path.parents), None)
        if top is None:
            return False
        device, root = self._own_mounts[top]
        return (device, root / path.relative_to(top)) in self._roots[path.name]

    @cached_property
    def _own_mounts(self) -> dict[Path, tuple[str, Path]]:
        """The agent's own mounts, as {mount point: (device, mounted path within the file system)}."""
        return {Path(mount.path): (mount.number, Path(mount.root)) for mount in read_mounts()}

    @cached_property
    def _roots(self) -> dict[str, set[tuple[str, Path]]]:
        """The (device, mounted path) of the mounts of all processes, by the name of the mounted file or folder."""
        tables: dict[Path, Path] = {}
        for process in Path("/proc").glob("[0-9]*"):
            namespace = process
            with contextlib.suppress(OSError):  # only root may see the namespaces of other users
                namespace = (process / "ns/mnt").readlink()
            tables.setdefault(namespace, process / "mountinfo")
        roots: dict[str, set[tuple[str, Path]]] = {}
        for table in tables.values():
            for mount in read_mounts(table):
                root = Path(mount.root)
                roots.setdefault(root.name, set()).add((mount.number, root))
        return roots


def may_overwrite(path: Path, info: os.stat_result) -> bool:
    """Returns False if another user could have created this hard link, to trick a root agent into overwriting any file."""
    if info.st_nlink == 1 or is_guarded(path.parent):
        return True
    folder = path.parent.stat()
    return info.st_uid == folder.st_uid != 0 and not folder.st_mode & stat.S_IWOTH  # a user's own file


def marker_of(path: Path, backups: Path) -> Path:
    """Returns the path of the marker file in `backups`, which exists while `path` is being overwritten."""
    return backups / f"overwriting-{hashlib.sha256(os.fsencode(path)).hexdigest()}"


def overwrite(path: Path, info: os.stat_result, source: Path, access: FileAccess, backups: Path) -> None:
    """Overwrites `path` in place with the content of `source`. Raises OSError, also if `info` is of a different file."""
    with open_folder(path.parent) as folder:
        fd = os.open(folder / path.name, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    with os.fdopen(fd, "wb") as file, source.open("rb") as content:
        if not os.path.samestat(info, os.fstat(fd)):
            raise OSError(errno.ESTALE, "another program has just replaced it")
        marker = marker_of(path, backups)
        write_file(marker, b"", durable=True)
        access.apply(fd)
        # Truncating last keeps the file's blocks, so that the old content still fits on a full disk.
        shutil.copyfileobj(content, file, 2**20)
        file.truncate()
        os.fsync(fd)
    marker.unlink()
