"""Chooses the user who runs Compose for a project.

Whoever can change a project's files decides what its containers may do. Compose therefore runs as that user, and only if
that user could use the engine anyway. This module reads no file's content.
"""

from __future__ import annotations

import grp
import logging
import os
import pwd
import stat
from pathlib import Path

from agent.images.update.plan import ComposeFiles, UpdateError
from agent.process.host_text import host_text
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

_Entries = dict[Path, os.stat_result]


def compose_user(files: ComposeFiles, socket: str) -> int:
    """Returns the uid that controls a project's files. Raises UpdateError if Compose can't safely run for them."""
    entries = _project_entries(files)
    owners = {status.st_uid for status in entries.values()} - {0}
    if len(owners) > 1:
        raise UpdateError("its Compose files and their folders belong to several users")
    uid = next(iter(owners), 0)
    try:
        account = pwd.getpwuid(uid)
    except KeyError:
        raise UpdateError(f"its Compose files belong to uid {uid}, which has no account") from None

    engine = Path(socket).stat()
    if not _may_write(account, engine):
        raise UpdateError(f"its Compose files belong to {host_text(account.pw_name)}, who may not use Docker")
    trusted_groups = {0, engine.st_gid}
    with log_and_ignore(logger, "looking up a user's private group", KeyError):
        trusted_groups.add(grp.getgrnam(account.pw_name).gr_gid)
    for path, status in entries.items():
        # In a sticky folder, others can't replace entries. They could still add `.env` to the project's own folder.
        is_sticky_parent = status.st_mode & stat.S_ISVTX and not path.samefile(files.folder) and path.is_dir()
        is_group_writable = status.st_mode & stat.S_IWGRP and status.st_gid not in trusted_groups
        is_shared = is_group_writable or status.st_mode & stat.S_IWOTH
        if is_shared and not is_sticky_parent and not stat.S_ISLNK(status.st_mode):
            raise UpdateError(f"other users can change {host_text(path)}")
    return uid if os.geteuid() == 0 else os.geteuid()


def _project_entries(files: ComposeFiles) -> _Entries:
    """Returns the status of a project's files, and of each folder and link on the way to them."""
    folder = Path(files.folder)
    if not folder.is_absolute() or not files.config_files:
        raise UpdateError("its labels don't name its Compose files")
    names = [*files.config_files, *files.env_files, "."]
    if os.path.lexists(folder / ".env"):
        names.append(".env")
    entries: _Entries = {}
    for name in names:
        try:
            _add_entries(folder / name, entries)
        except (FileNotFoundError, NotADirectoryError, ValueError):
            raise UpdateError(f"its file {folder / name} is not on this host") from None
        except OSError as error:
            raise UpdateError(f"its file {folder / name} can't be read: {error.strerror}") from None
    return entries


def _add_entries(path: Path, entries: _Entries) -> None:
    path.stat()  # raises for a loop of links
    for entry in (path, *path.parents):
        if entry not in entries:
            entries[entry] = entry.lstat()
            if entry.is_symlink():
                _add_entries(entry.parent / entry.readlink(), entries)


def _may_write(account: pwd.struct_passwd, status: os.stat_result) -> bool:
    if account.pw_uid in (0, status.st_uid):
        return True
    is_member = status.st_gid in os.getgrouplist(account.pw_name, account.pw_gid)
    return bool(status.st_mode & (stat.S_IWGRP if is_member else stat.S_IWOTH))
