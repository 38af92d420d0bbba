"""Access to a file: owner, group, mode, access control list, SELinux label and the user's own attributes.

A file that is replaced as a whole is a new one for the system. With this it keeps who may read and write it.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import struct
from pathlib import Path
from typing import NamedTuple

from agent.process.linux import IS_LINUX

ACL = "system.posix_acl_access"
LABEL = "security.selinux"
SELINUX = Path("/sys/fs/selinux/enforce")
"""Exists where SELinux is on. Elsewhere labels have no meaning, and may be left on the disk."""
USER_PREFIX = "user."
_NO_ATTRIBUTE = frozenset({errno.ENODATA, errno.ENOTSUP, errno.EOPNOTSUPP})
_ACL_HEAD, _ACL_ENTRY = struct.Struct("<I"), struct.Struct("<HHI")
"""Format of an access control list as an attribute: a version, then entries of kind, permissions and id."""
_OWNER, _GROUP, _MASK, _OTHERS = 0x01, 0x04, 0x10, 0x20


class FileAccess(NamedTuple):
    """Access to one file. `mode` has the permissions and the bits above them."""

    uid: int
    gid: int
    mode: int
    acl: bytes | None
    attributes: dict[str, bytes]
    """The SELinux label and attributes of the user, by name."""

    def with_mode(self, mode: int) -> FileAccess:
        """Returns the access after a chmod."""
        return self._replace(mode=mode, acl=None if self.acl is None else _acl_with_mode(self.acl, mode))

    def apply(self, fd: int) -> None:
        """Gives an open file this access. PermissionError if this process may not do that.

        The file has to be closed to others before. It is at no moment open to more people than in the end.
        """
        now = os.fstat(fd)
        if (now.st_uid, now.st_gid) != (self.uid, self.gid):
            os.fchown(fd, self.uid, self.gid)
        for name, value in self.attributes.items():
            if _attribute(fd, name) != value and (name != LABEL or SELINUX.exists()):
                os.setxattr(fd, name, value)
        if self.acl is not None:
            os.setxattr(fd, ACL, self.acl)
        else:
            try:
                os.removexattr(fd, ACL)  # inherited from the directory
            except OSError as error:
                if error.errno not in _NO_ATTRIBUTE:
                    raise
        os.fchmod(fd, self.mode)


def access_of(name: str | os.PathLike[str], folder: int | None = None) -> FileAccess | None:
    """Returns the access to a file; None if there is none, or something that is no regular file. `folder` is the directory's
    descriptor if `name` is relative to one."""
    try:
        fd = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=folder)
    except FileNotFoundError:
        return None
    try:
        found = os.fstat(fd)
        if not stat.S_ISREG(found.st_mode):
            return None
        path = f"/proc/self/fd/{fd}"
        names = []
        with contextlib.suppress(OSError):
            names = [name for name in os.listxattr(path) if name == LABEL or name.startswith(USER_PREFIX)]
        attributes = {name: value for name in names if (value := _attribute(path, name)) is not None}
        return FileAccess(
            found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode), _attribute(path, ACL), attributes
        )
    finally:
        os.close(fd)


LINKS_MAX = 40
"""Number of symbolic links that Linux follows for one path."""


def resolve_guarded(path: Path) -> tuple[Path, str | None]:
    """Returns the file that is to be replaced for a path, and the destination of the link that is there.

    That is the file that the link points to, if only root and the user of this process can write in the directories of both.
    Elsewhere somebody else could have made the link, so that the path itself is returned. OSError for a loop of links, or if
    a directory doesn't exist.
    """
    place, link_to = path, None
    for _ in range(LINKS_MAX):
        folder = place.parent.resolve(strict=True)
        if not (folder / place.name).is_symlink():
            return (folder / place.name if link_to is not None and is_guarded(folder) else path), link_to
        destination = (folder / place.name).readlink()
        link_to = link_to or str(destination)
        if not is_guarded(folder):
            return path, link_to
        place = folder / destination
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))


def move_into_place(new: Path, target: Path) -> None:
    """Gives a complete file the name and the access of the one that it replaces. It stays as it is where there is none, or
    where this process may not do that."""
    if not IS_LINUX:  # owner and attributes are read by calls that only Linux has
        with contextlib.suppress(FileNotFoundError):
            new.chmod(stat.S_IMODE(target.stat().st_mode))
    elif (access := access_of(target)) is not None:
        fd = os.open(new, os.O_RDONLY | os.O_CLOEXEC)
        try:
            with contextlib.suppress(PermissionError):
                access.apply(fd)
        finally:
            os.close(fd)
    new.replace(target)


def is_guarded(folder: Path) -> bool:
    """Returns True if only root and the user of this process can change what is in a directory, or put another one in its
    place. `folder` has no links in it."""
    trusted = (0, os.geteuid())
    found = folder.stat()
    if found.st_uid not in trusted or found.st_mode & 0o022:
        return False
    above = [parent.stat() for parent in folder.parents]
    return all(
        each.st_uid in trusted and (not each.st_mode & 0o022 or each.st_mode & stat.S_ISVTX) for each in above
    )


def _attribute(file: str | int, name: str) -> bytes | None:
    try:
        return os.getxattr(file, name)
    except OSError as error:
        if error.errno in _NO_ATTRIBUTE or error.errno in (errno.EACCES, errno.EPERM):
            return None
        raise


def _acl_with_mode(acl: bytes, mode: int) -> bytes:
    """Returns the list as chmod changes it: the permissions of the group are those of the mask, if there is one."""
    entries = list(_ACL_ENTRY.iter_unpack(acl[_ACL_HEAD.size :]))
    group = _MASK if any(kind == _MASK for kind, _, _ in entries) else _GROUP
    given = {_OWNER: mode >> 6 & 7, group: mode >> 3 & 7, _OTHERS: mode & 7}
    changed = (_ACL_ENTRY.pack(kind, given.get(kind, may), who) for kind, may, who in entries)
    return acl[: _ACL_HEAD.size] + b"".join(changed)
