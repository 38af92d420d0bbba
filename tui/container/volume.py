"""Prepares the container's volume, as root.

The volume and its `code` belong to root, so the agent can't replace either. Only `home` belongs to the agent's user, and
root never opens anything in that folder.
"""

import ctypes
import fcntl
import hashlib
import os
import shutil
import stat
from pathlib import Path

from agent.system.platform.container_paths import CODE, HOME
from discovery.errors import LocalError
from tui.container.account import PRIVATE_ID

STAMP = "stamp"
"""File that identifies the image from which the code was copied. It is written last."""
SYSTEM_ENTRIES = (".", "@", "#", "lost+found")
"""Prefixes of the names that file systems and NAS products create in an empty folder, such as `@eaDir`."""


class Volume:
    """An open handle to the container's data volume, which holds the agent's code and home folder."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._code = path / CODE.name
        self._home = path / HOME.name
        self._descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)

    def try_lock(self, *, across_exec: bool) -> bool:
        """Locks the volume, or returns False if it is in use. The lock ends at exit, and at exec unless `across_exec`."""
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        os.set_inheritable(self._descriptor, across_exec)
        return True

    def prepare(self, image_code: Path, new_uid: int) -> None:
        """Restricts access to the volume, updates its code, and creates the home folder for `new_uid` if there is none."""
        self._check_usable()
        self._restrict_access()
        self._install_code(image_code)
        if not os.path.lexists(self._home):
            self._home.mkdir(mode=0o700)
        home = self._home.lstat()
        # A separate step, so that the next start completes an interrupted one.
        if stat.S_ISDIR(home.st_mode) and home.st_uid == 0 and not any(self._home.iterdir()):
            os.chown(self._home, new_uid, PRIVATE_ID)

    def agent_uid(self) -> int:
        """Returns the uid that owns the home folder. The agent always runs as that user, so its files never need a chown."""
        home = self._home.lstat()
        if not stat.S_ISDIR(home.st_mode) or home.st_uid == 0:
            raise LocalError(
                f"volume: `{HOME.name}` is not a folder of the agent's user; copy the volume with `cp -a`, which keeps "
                "owners, or use an empty one"
            )
        return home.st_uid

    def _check_usable(self) -> None:
        if os.statvfs(self._path).f_flag & os.ST_NOEXEC:
            raise LocalError("volume: its file system is mounted noexec; use a folder on another one")
        if self._path.stat().st_gid == PRIVATE_ID:
            return
        # The folder is new, or a copy. Changing the owner of one that has other data would lock its users out.
        names = {path.name for path in self._path.iterdir() if not path.name.startswith(SYSTEM_ENTRIES)}
        if (self._code / STAMP).exists():
            names -= {CODE.name, HOME.name}
        if names:
            raise LocalError(f"volume: contains other files, such as {min(names)!r}; use an empty folder")

    def _restrict_access(self) -> None:
        # Nothing is written unless needed, so that the agent can start and report a read-only disk.
        status = self._path.stat()
        if (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) != (0, PRIVATE_ID, 0o750):
            os.chown(self._path, 0, PRIVATE_ID)
            self._path.chmod(0o750)

    def _install_code(self, image_code: Path) -> None:
        stamp = _stamp_of(image_code)
        stamp_file = self._code / STAMP
        if os.path.lexists(self._code):
            code = self._code.lstat()
            if not stat.S_ISDIR(code.st_mode) or code.st_uid != 0:
                raise LocalError(f"volume: `{CODE.name}` is not a folder of root; delete it, and start again")
            if stamp_file.exists() and stamp_file.read_bytes() == stamp:
                return
            stamp_file.unlink(missing_ok=True)
            shutil.rmtree(self._code)

        # `shutil.copytree` would continue on a full disk, and report an error for each file.
        self._code.mkdir()
        for source in sorted(image_code.rglob("*")):
            target = self._code / source.relative_to(image_code)
            if source.is_dir():
                target.mkdir()
            else:
                shutil.copy2(source, target)
        # After a power cut, a stamp must not exist without the files.
        ctypes.CDLL(None).syncfs(self._descriptor)
        stamp_file.write_bytes(stamp)


def _stamp_of(folder: Path) -> bytes:
    """Returns a hash of the names and contents of all files in a folder."""
    digest = hashlib.sha256()
    for path in sorted(folder.rglob("*")):
        if path.is_file():
            digest.update(bytes(path.relative_to(folder)) + b"\0" + path.read_bytes())
    return digest.hexdigest().encode()
