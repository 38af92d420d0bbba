"""Chooses the user who runs Compose for a project.

Whoever can change a project's files decides what its containers may do. Compose therefore runs only if all those users
could use the engine anyway, directly or through sudo. This module reads no file's content.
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

_SUDO_GROUPS = ("sudo", "wheel")
_Entries = dict[Path, os.stat_result]


def compose_user(files: ComposeFiles, socket: str) -> int:
    """Returns the uid for a project's Compose commands: the files' owner, or root if the owner would need sudo.

    Raises UpdateError if a user who may not use Docker can change the files.
    """
    entries = _project_entries(files)
    engine = Path(socket).stat()
    uids = {status.st_uid for status in entries.values()} - {0}
    owners = [_trusted_owner(uid, engine) for uid in sorted(uids)]
    for path, status in entries.items():
        # In a sticky folder, others can't replace entries. They could still add `.env` to the project's own folder.
        is_sticky_parent = status.st_mode & stat.S_ISVTX and not path.samefile(files.folder) and path.is_dir()
        if is_sticky_parent or stat.S_ISLNK(status.st_mode):
            continue
        is_group_writable = status.st_mode & stat.S_IWGRP and not _is_trusted_group(status.st_gid, engine)
        if is_group_writable or status.st_mode & stat.S_IWOTH:
            raise UpdateError(f"other users can change {host_text(path)}")

    if os.geteuid() == 0:
        for owner in owners:
            if not _needs_sudo(owner, entries, engine):
                return owner.pw_uid
    return os.geteuid()


def _trusted_owner(uid: int, engine: os.stat_result) -> pwd.struct_passwd:
    try:
        account = pwd.getpwuid(uid)
    except KeyError:
        raise UpdateError(f"its Compose files belong to uid {uid}, which has no account") from None
    if not _may_use_engine(account, engine):
        raise UpdateError(f"its Compose files belong to {host_text(account.pw_name)}, who may not use Docker")
    return account


def _is_trusted_group(gid: int, engine: os.stat_result) -> bool:
    """Returns True if all members of a group may use the engine."""
    if gid in (0, engine.st_gid):
        return True
    try:
        group = grp.getgrgid(gid)
        members = [pwd.getpwnam(name) for name in group.gr_mem]
    except KeyError:
        return False
    members += [account for account in pwd.getpwall() if account.pw_gid == gid]
    # A directory service may list no accounts, so a group without known members isn't necessarily empty.
    with log_and_ignore(logger, "looking up the user of a private group", KeyError):
        members.append(pwd.getpwnam(group.gr_name))
    return bool(members) and all(_may_use_engine(member, engine) for member in members)


def _may_use_engine(account: pwd.struct_passwd, engine: os.stat_result) -> bool:
    # `sudo -l` can't decide this: with `targetpw`, it lists every command for users who don't know root's password.
    for name in _SUDO_GROUPS:
        with log_and_ignore(logger, "looking up a group of administrators", KeyError):
            if _is_member(account, grp.getgrnam(name).gr_gid):
                return True
    return _has_access(account, engine, os.W_OK)


def _needs_sudo(account: pwd.struct_passwd, entries: _Entries, engine: os.stat_result) -> bool:
    can_read_files = all(
        _has_access(account, status, os.X_OK if stat.S_ISDIR(status.st_mode) else os.R_OK)
        for status in entries.values()
    )
    return not (can_read_files and _has_access(account, engine, os.W_OK))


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


def _has_access(account: pwd.struct_passwd, status: os.stat_result, access: int) -> bool:
    """Returns True if a file's owner and mode grant `os.R_OK`, `os.W_OK` or `os.X_OK` to a user."""
    if account.pw_uid in (0, status.st_uid):
        return True
    group_bit = access << 3
    return bool(status.st_mode & (group_bit if _is_member(account, status.st_gid) else access))


def _is_member(account: pwd.struct_passwd, gid: int) -> bool:
    return gid in os.getgrouplist(account.pw_name, account.pw_gid)
