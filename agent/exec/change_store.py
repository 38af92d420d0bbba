"""Stores this host's unconfirmed changes on disk, with everything that is needed to undo them.

Each change has a folder that only the agent's user can open. It contains `change.json`, and a backup of the replaced
file named `before`. The backup is restored only if the new file hasn't been modified since the copy.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import logging
import os
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import msgspec

from agent.core.ops.exec_args import AccessAddress, Witness
from agent.process.system.deadline import Deadline
from agent.process.system.file_access import FileAccess, access_of
from agent.process.system.small_files import sync_folder, write_file
from agent.process.system.stored_paths import decode_path, encode_path
from agent.programs.copies.chunks import CHUNK_BYTES
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)


RECORD = "change.json"
BACKUP = "before"


class ReplacedFile(msgspec.Struct, frozen=True):
    """Describes a file that `qd copy` has replaced or created."""

    path: str
    """The file's path with symlinks resolved. `path` and `link_to` are encoded with `encode_path`."""
    new_sha256: str
    link_to: str | None = None
    """Target of the symlink that the copy replaced, if any."""
    access: dict[str, Any] | None = None
    """Ownership and permissions of the previous file. If `link_to` is None too, no previous file existed."""


class Change(msgspec.Struct, frozen=True):
    """A change to this host that is undone unless an operator confirms it."""

    op_id: str
    confirm_id: str
    op: str
    """`copy` or `run`."""
    what: str
    """The copied file's path, or the command line."""
    by: str
    fingerprint: str
    at_ms: int
    deadline: Deadline
    undo: list[str] = []
    """The argv that undoes a `run`, or that runs after a file has been restored."""
    file: ReplacedFile | None = None
    more: bool = False
    """True if further files of the same command followed."""
    number: int = 0
    """Sequence number on this host, which is independent of the clock."""
    ways_in: tuple[AccessAddress, ...] = ()
    """Addresses of this host that the operator's machine could connect to before the change."""
    witness: Witness | None = None
    """Another node that could connect to this host before the change."""


class ChangeStore:
    """Reads and writes one node's unconfirmed changes. All I/O is blocking."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def load(self) -> list[Change]:
        """Returns the stored changes, oldest first. Deletes incomplete entries, whose changes were never applied."""
        changes = []
        for folder in sorted(self._folder.glob("*")):
            try:
                changes.append(msgspec.json.decode((folder / RECORD).read_bytes(), type=Change))
            except (OSError, msgspec.MsgspecError) as error:
                logger.debug("deleting the incomplete change %s: %s", folder.name, type(error).__name__)
                shutil.rmtree(folder, ignore_errors=True)
        return sorted(changes, key=lambda change: (change.number, change.at_ms))

    def folder_of(self, change: Change) -> Path:
        return self._folder / change.op_id

    def save(self, change: Change) -> None:
        """Stores a change durably. Raises OSError if the write fails."""
        folder = self.folder_of(change)
        folder.mkdir(parents=True, mode=0o700, exist_ok=True)
        self._folder.chmod(0o700)
        write_file(folder / RECORD, msgspec.json.encode(change), durable=True)
        sync_folder(self._folder)

    def delete(self, change: Change) -> None:
        folder = self.folder_of(change)
        with log_and_ignore(logger, "deleting a change's record", OSError):
            # The record goes first, so that a crash can't leave a record without its backup.
            (folder / RECORD).unlink()
            # Without the sync, a power cut could bring back a confirmed change, which would then be undone.
            sync_folder(folder)
        shutil.rmtree(folder, ignore_errors=True)

    def back_up_file(self, change: Change, path: Path, new_sha256: str) -> Change:
        """Backs up the file that is about to be replaced, and stores the change.

        Returns the change with `file` set. Raises OSError if the write fails.
        """
        access = access_of(path)
        link_to = encode_path(str(path.readlink())) if path.is_symlink() else None
        if access is not None:
            folder = self.folder_of(change)
            folder.mkdir(parents=True, mode=0o700, exist_ok=True)
            with path.open("rb") as old, _create_private(folder / BACKUP) as backup:
                shutil.copyfileobj(old, backup, 2**20)
                backup.flush()
                os.fsync(backup.fileno())

        stored_access = None if access is None else _encode_access(access)
        file = ReplacedFile(encode_path(str(path)), new_sha256, link_to, stored_access)
        change = msgspec.structs.replace(change, file=file)
        self.save(change)
        return change

    def restore_file(self, change: Change) -> bool:
        """Restores the state of a path from before a copy. Raises OSError if the write fails.

        Returns False, without touching the file, if the file or its directory has changed since the copy.
        """
        assert change.file is not None
        file = change.file
        backup = self.folder_of(change) / BACKUP
        target = Path(decode_path(file.path))
        with _open_folder(target.parent) as folder:
            if folder is None:
                return False
            path = folder / target.name
            is_regular_file = not path.is_symlink() and path.is_file()
            current_sha256 = _sha256(path) if is_regular_file else None
            if current_sha256 != file.new_sha256:
                logger.debug("change %s: the copied file is no longer in place", change.op_id)
                return _is_original(path, current_sha256, file, backup)
            _restore(path, file, backup)
            # `folder` is /proc/self/fd/N, so its name is the directory's descriptor.
            os.fsync(int(folder.name))
        return True


@contextlib.contextmanager
def _open_folder(folder: Path) -> Iterator[Path | None]:
    """Opens a directory, and yields a path to it that concurrent renames can't redirect.

    Yields None if the directory is missing, or if its path now resolves to another directory.
    """
    try:
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except (FileNotFoundError, NotADirectoryError):
        yield None
        return
    try:
        opened = Path(f"/proc/self/fd/{fd}")
        yield opened if opened.readlink() == folder else None
    finally:
        os.close(fd)


def _restore(path: Path, file: ReplacedFile, backup: Path) -> None:
    """Atomically restores the previous file or symlink, or deletes the copy if the path didn't exist before."""
    if file.access is None and file.link_to is None:
        path.unlink()
        return
    new = path.with_name(f".{path.name[:200]}.{secrets.token_hex(4)}.part")
    try:
        if file.access is None:
            new.symlink_to(decode_path(str(file.link_to)))
        else:
            _write_with_access(backup, new, _decode_access(file.access))
        new.replace(path)
    finally:
        new.unlink(missing_ok=True)


def _is_original(path: Path, current_sha256: str | None, file: ReplacedFile, backup: Path) -> bool:
    """Returns True if the path is in its original state, as when the agent exited just before replacing the file."""
    if file.link_to is not None:
        return path.is_symlink() and encode_path(str(path.readlink())) == file.link_to
    if file.access is None:
        return not path.exists() and not path.is_symlink()
    return current_sha256 is not None and current_sha256 == _sha256(backup)


def _write_with_access(source: Path, new: Path, access: FileAccess) -> None:
    """Copies a file and applies `access`. Until the copy is complete, only the agent's user can read it."""
    with source.open("rb") as old, _create_private(new) as file:
        shutil.copyfileobj(old, file, 2**20)
        access.apply(file.fileno())
        file.flush()
        os.fsync(file.fileno())


def _create_private(path: Path) -> IO[bytes]:
    """Creates a file that only this process's user can open."""
    return open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600))


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        hasher = hashlib.sha256()
        while chunk := file.read(CHUNK_BYTES):
            hasher.update(chunk)
        return hasher.hexdigest()


def _encode_access(access: FileAccess) -> dict[str, Any]:
    acl = None if access.acl is None else base64.b64encode(access.acl).decode()
    attributes = {
        encode_path(name): base64.b64encode(value).decode() for name, value in access.attributes.items()
    }
    return {**access._asdict(), "acl": acl, "attributes": attributes}


def _decode_access(stored: dict[str, Any]) -> FileAccess:
    acl = None if stored["acl"] is None else base64.b64decode(stored["acl"])
    attributes = {decode_path(name): base64.b64decode(value) for name, value in stored["attributes"].items()}
    return FileAccess(**{**stored, "acl": acl, "attributes": attributes})
