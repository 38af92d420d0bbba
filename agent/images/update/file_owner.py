"""Chooses the user who runs Compose for a project.

Whoever can change a project's files decides what its containers may do. Compose therefore runs only if all those users
can use the engine's socket anyway. Access through sudo doesn't count: sudo asks for a password, and an edit doesn't.
"""

import grp
import logging
import os
import pwd
import stat
from pathlib import Path

from agent.images.update.compose_references import Reference, read_references
from agent.images.update.plan import ComposeFiles, UpdateError
from discovery.error_log import log_and_ignore
from discovery.text import os_text

logger = logging.getLogger(__name__)

type _Entries = dict[Path, os.stat_result]


def compose_user(files: ComposeFiles, socket: str) -> int:
    """Returns the uid for a project's Compose commands: the files' owner, or root if the owner can't read all files.

    Raises UpdateError if a user who may not use Docker can change the files.
    """
    entries = _project_entries(files)
    engine = Path(socket).stat()
    _require_trusted(entries, Path(files.folder), engine)
    owner_uids = {status.st_uid for status in entries.values()} - {0}
    entries |= _verify_references(files, engine)
    if os.geteuid() == 0:
        for uid in sorted(owner_uids):
            if _can_read_all(pwd.getpwuid(uid), entries):
                return uid
    return os.geteuid()


def _verify_references(files: ComposeFiles, engine: os.stat_result) -> _Entries:
    """Raises UpdateError if an untrusted user can change a file that the project refers to. Returns each file's status."""
    folder = Path(files.folder)
    pending = [Reference(folder / name, folder) for name in files.config_files]
    seen = set()
    all_entries: _Entries = {}
    while pending:
        reference = pending.pop()
        if reference in seen or reference.path == Path(os.devnull):
            continue
        seen.add(reference)
        # A missing file may be optional. Whoever can write to the nearest folder could create the file.
        existing = next(filter(os.path.lexists, (reference.path, *reference.path.parents)))
        entries = _entries_of([existing])
        _require_trusted(entries, existing, engine)
        all_entries |= entries
        if reference.base is not None:
            pending += read_references(reference.path, reference.base)
    return all_entries


def _require_trusted(entries: _Entries, target: Path, engine: os.stat_result) -> None:
    """Raises UpdateError if a user without access to the engine can change one of `entries`, or add a file to `target`."""
    for path, status in entries.items():
        _require_trusted_owner(path, status.st_uid, engine)
        # In a sticky folder, others can't replace entries. They could still add one, such as `.env`.
        is_sticky_parent = status.st_mode & stat.S_ISVTX and not path.samefile(target) and path.is_dir()
        if is_sticky_parent or stat.S_ISLNK(status.st_mode):
            continue
        is_group_writable = status.st_mode & stat.S_IWGRP and not _is_trusted_group(status.st_gid, engine)
        if is_group_writable or status.st_mode & stat.S_IWOTH:
            raise UpdateError(f"other users can change {os_text(path)}; run `chmod go-w` on it")


def _require_trusted_owner(path: Path, uid: int, engine: os.stat_result) -> None:
    try:
        account = pwd.getpwuid(uid)
    except KeyError:
        raise UpdateError(f"{os_text(path)} belongs to uid {uid}, which has no account") from None
    if not _has_access(account, engine, os.W_OK):
        name = os_text(account.pw_name)
        raise UpdateError(
            f"{os_text(path)} belongs to {name}, who may not use Docker; add {name} to the group docker, "
            "or make root the owner of the files and their folders"
        )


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
    return bool(members) and all(_has_access(member, engine, os.W_OK) for member in members)


def _can_read_all(account: pwd.struct_passwd, entries: _Entries) -> bool:
    return all(
        _has_access(account, status, os.X_OK if stat.S_ISDIR(status.st_mode) else os.R_OK)
        for status in entries.values()
    )


def _project_entries(files: ComposeFiles) -> _Entries:
    folder = Path(files.folder)
    if not folder.is_absolute() or not files.config_files:
        raise UpdateError("its labels don't name its Compose files")
    names = [*files.config_files, *files.env_files, "."]
    if os.path.lexists(folder / ".env"):
        names.append(".env")
    return _entries_of([folder / name for name in names])


def _entries_of(paths: list[Path]) -> _Entries:
    """Returns the status of files, and of each folder and link on the way to them."""
    entries: _Entries = {}
    for path in paths:
        try:
            _add_entries(path, entries)
        except FileNotFoundError, NotADirectoryError, ValueError:
            raise UpdateError(f"its file {path} is not on this host") from None
        except OSError as error:
            raise UpdateError(f"its file {path} can't be read: {error.strerror}") from None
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
    is_member = status.st_gid in os.getgrouplist(account.pw_name, account.pw_gid)
    return bool(status.st_mode & (group_bit if is_member else access))
