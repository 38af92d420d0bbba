"""Reads and applies a file's owner, group, mode, access control list (ACL), SELinux label and user attributes.

Replacing a file atomically creates a new inode, so this metadata must be copied to preserve who can access the file.
"""

import contextlib
import errno
import logging
import os
import stat
import struct
from collections.abc import Iterator
from io import BufferedReader
from pathlib import Path
from typing import NamedTuple

from agent.system.linux import IS_LINUX
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

ACL = "system.posix_acl_access"
LABEL = "security.selinux"
SELINUX = Path("/sys/fs/selinux/enforce")
"""A file that exists only if SELinux is enabled. Without SELinux, leftover labels have no effect."""
USER_PREFIX = "user."
_NO_ATTRIBUTE = frozenset({errno.ENODATA, errno.ENOTSUP, errno.EOPNOTSUPP})
_ACL_VERSION = 2
_NO_ID = 0xFFFFFFFF
_ACL_HEAD = struct.Struct("<I")
_ACL_ENTRY = struct.Struct("<HHI")
"""An ACL attribute consists of a version, followed by entries of (kind, permissions, user or group id)."""
_OWNER = 0x01
_USER = 0x02
_GROUP = 0x04
_MASK = 0x10
_OTHERS = 0x20
_WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH


class FileAccess(NamedTuple):
    """The ownership and permissions of a file. `mode` includes the setuid, setgid and sticky bits."""

    uid: int
    gid: int
    mode: int
    acl: bytes | None
    attributes: dict[str, bytes]
    """The SELinux label and the `user.*` extended attributes, by name."""

    def with_mode(self, mode: int) -> FileAccess:
        """Returns a copy with a new mode, and with the ACL adjusted as chmod would."""
        return self._replace(mode=mode, acl=None if self.acl is None else _acl_with_mode(self.acl, mode))

    def apply(self, fd: int) -> None:
        """Applies the ownership and permissions to an open file. Raises PermissionError if that is not allowed.

        The file must start out private. No intermediate step then grants more access than the final state.
        """
        info = os.fstat(fd)
        if (info.st_uid, info.st_gid) != (self.uid, self.gid):
            os.fchown(fd, self.uid, self.gid)
        for name, value in self.attributes.items():
            if _read_attribute(fd, name) != value and (name != LABEL or SELINUX.exists()):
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
    """Reads a file's ownership and permissions. Returns None if the file is missing or not a regular file.

    If the directory descriptor `folder` is given, `name` is relative to it.
    """
    try:
        fd = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=folder)
    except FileNotFoundError:
        return None
    try:
        return read_access(fd) if stat.S_ISREG(os.fstat(fd).st_mode) else None
    finally:
        os.close(fd)


def read_access(fd: int) -> FileAccess:
    """Reads the ownership and permissions of an open file."""
    info = os.fstat(fd)
    path = f"/proc/self/fd/{fd}"
    names = []
    with log_and_ignore(logger, "listing extended attributes", OSError):
        names = [name for name in os.listxattr(path) if name == LABEL or name.startswith(USER_PREFIX)]
    attributes = {}
    for attribute_name in names:
        value = _read_attribute(path, attribute_name)
        if value is not None:
            attributes[attribute_name] = value
    return FileAccess(
        info.st_uid, info.st_gid, stat.S_IMODE(info.st_mode), _read_attribute(path, ACL), attributes
    )


LINKS_MAX = 40
"""Number of symbolic links that Linux follows for one path."""


def resolve_guarded(path: Path) -> tuple[Path, str | None]:
    """Resolves `path` through trusted symlinks. Returns (the file to replace, the link's target or None).

    Links are followed only if no user but root and this process's user can write to the directories involved. Otherwise
    another user could have planted a link, so the file to replace is `path` itself. Raises OSError for a symlink loop
    or a missing directory.
    """
    current = path
    link_to = None
    for _ in range(LINKS_MAX):
        folder = current.parent.resolve(strict=True)
        current = folder / current.name
        if not current.is_symlink():
            if link_to is not None and is_guarded(folder):
                return current, link_to
            return path, link_to

        destination = current.readlink()
        link_to = link_to or str(destination)
        if not is_guarded(folder):
            logger.debug("not following a symlink in a folder that other users can change")
            return path, link_to
        current = folder / destination
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))


@contextlib.contextmanager
def open_folder(folder: Path) -> Iterator[Path]:
    """Like `open_folder_fd`, but yields a path to the directory that concurrent renames can't redirect."""
    with open_folder_fd(folder) as fd:
        yield Path(f"/proc/self/fd/{fd}")


@contextlib.contextmanager
def open_folder_fd(folder: Path) -> Iterator[int]:
    """Yields a descriptor of a directory. Raises FileNotFoundError if a part of `folder` has become a symlink."""
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        if os.readlink(f"/proc/self/fd/{fd}") != str(folder):  # noqa: PTH115 - Path is too slow for each file
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(folder))
        yield fd
    finally:
        os.close(fd)


def open_file(path: Path) -> BufferedReader:
    """Opens a file for reading. If it was just replaced by a symlink or a pipe, doesn't follow the link or block."""
    return open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK))


def allow_reading(path: Path, uid: int) -> None:
    """Lets one other user read a private file, through an ACL. Follows no symlink. Raises OSError."""
    entries = [
        (_OWNER, os.R_OK | os.W_OK, _NO_ID),
        (_USER, os.R_OK, uid),
        (_GROUP, 0, _NO_ID),
        (_MASK, os.R_OK, _NO_ID),
        (_OTHERS, 0, _NO_ID),
    ]
    acl = _ACL_HEAD.pack(_ACL_VERSION) + b"".join(_ACL_ENTRY.pack(*entry) for entry in entries)
    os.setxattr(path, ACL, acl, follow_symlinks=False)


def move_into_place(new: Path, target: Path) -> None:
    """Renames `new` over `target`, after copying the target's ownership and permissions where possible."""
    if not IS_LINUX:  # owner and attributes are read by calls that only Linux has
        with contextlib.suppress(FileNotFoundError):
            new.chmod(stat.S_IMODE(target.stat().st_mode))
    elif (access := access_of(target)) is not None:
        fd = os.open(new, os.O_RDONLY | os.O_CLOEXEC)
        try:
            with log_and_ignore(logger, "copying a file's permissions", PermissionError):
                access.apply(fd)
        finally:
            os.close(fd)
    new.replace(target)


def is_guarded(folder: Path) -> bool:
    """Returns True if only root and this process's user can modify or replace a directory.

    `folder` must be a path without symlinks.
    """
    trusted = (0, os.geteuid())
    info = folder.stat()
    if info.st_uid not in trusted or info.st_mode & _WRITABLE_BY_OTHERS:
        return False

    ancestors = [parent.stat() for parent in folder.parents]
    for ancestor in ancestors:
        if ancestor.st_uid not in trusted:
            return False
        # In a sticky directory such as /tmp, users can't rename each other's entries.
        is_sticky = ancestor.st_mode & stat.S_ISVTX
        if ancestor.st_mode & _WRITABLE_BY_OTHERS and not is_sticky:
            return False
    return True


def _read_attribute(file: str | int, name: str) -> bytes | None:
    try:
        return os.getxattr(file, name)
    except OSError as error:
        if error.errno in _NO_ATTRIBUTE or error.errno in (errno.EACCES, errno.EPERM):
            return None
        raise


def _acl_with_mode(acl: bytes, mode: int) -> bytes:
    """Returns the ACL as chmod would change it. The group bits go to the mask entry, if the ACL has one."""
    entries = list(_ACL_ENTRY.iter_unpack(acl[_ACL_HEAD.size :]))
    group = _MASK if any(kind == _MASK for kind, _, _ in entries) else _GROUP
    new_permissions = {_OWNER: mode >> 6 & 7, group: mode >> 3 & 7, _OTHERS: mode & 7}
    changed = (
        _ACL_ENTRY.pack(kind, new_permissions.get(kind, permissions), entry_id)
        for kind, permissions, entry_id in entries
    )
    return acl[: _ACL_HEAD.size] + b"".join(changed)
