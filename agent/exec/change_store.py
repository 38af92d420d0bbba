"""Stores this host's unconfirmed changes on disk, with everything that is needed to undo them.

Each change has a folder that only the agent's user can open. It contains `change.json`, and the backups of the replaced
files: `before`, `before.1` and so on. A backup is restored only if the new file hasn't been modified since the copy.
"""

import base64
import errno
import logging
import os
import secrets
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import msgspec

from agent.exec.manifest import fingerprint_of
from agent.exec.shared_files import SharedFiles, marker_of, may_overwrite, overwrite
from agent.protocol.ops.exec_args import AccessAddress, Witness
from agent.system.clocks.deadline import Deadline
from agent.system.files.file_access import FileAccess, access_of, open_file, open_folder
from agent.system.files.small_files import sync_file_systems, sync_folder, write_file
from agent.system.files.stored_paths import decode_path, encode_path
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)


RECORD = "change.json"
BACKUP = "before"
FSYNC_FILES_MAX = 32
"""Number of files of one copy that are flushed one by one. For more, the file system is flushed."""


class ReplacedFile(msgspec.Struct, frozen=True):
    """Describes a file, folder or symlink that `qd copy` has replaced or created."""

    path: str
    """The file's path with symlinks resolved. `path` and `link_to` are encoded with `encode_path`."""
    fingerprint: str = msgspec.field(name="new_sha256")
    """The result of `fingerprint_of` after the copy."""
    link_to: str | None = None
    """Target of the symlink that the copy replaced, if any."""
    access: dict[str, Any] | None = None
    """Ownership and permissions of the previous file. If `link_to` is None too, no previous file existed."""


class Baseline(msgspec.Struct, frozen=True):
    """The host's units and containers before a change, as `KIND:NAME`."""

    at_ms: int
    running: list[str]
    troubled: list[str]
    unread: list[str]
    """The service managers that didn't respond."""
    listening: dict[str, int | None] = {}
    """The main pid of each running service that listened on a TCP port."""


class Change(msgspec.Struct, frozen=True):
    """A change to this host that is undone unless an operator confirms it."""

    op_id: str
    confirm_id: str
    """Empty if the change needs no confirmation. Its deadline then doesn't apply."""
    op: str
    """`copy` or `run`."""
    what: str
    """The destination of the copy, or the command line."""
    by: str
    fingerprint: str
    at_ms: int
    deadline: Deadline
    undo: list[str] = []
    """The argv that undoes a `run`, or that runs after the files have been restored."""
    file: ReplacedFile | None = None
    more_files: list[ReplacedFile] = []
    in_progress: bool = False
    """True until all files of a copy are in place, and its `--then` command has succeeded."""
    number: int = 0
    """Sequence number on this host, which is independent of the clock."""
    ways_in: tuple[AccessAddress, ...] = ()
    """Addresses of this host that the operator's machine could connect to before the change."""
    witness: Witness | None = None
    """Another node that could connect to this host before the change."""
    services: Baseline | None = None

    @property
    def files(self) -> list[ReplacedFile]:
        return [self.file, *self.more_files] if self.file else []


@dataclass
class ChangeStore:
    """Reads and writes one node's unconfirmed changes. All I/O is blocking."""

    folder: Path

    def load(self) -> list[Change]:
        """Returns the stored changes, oldest first. Deletes incomplete entries, whose changes were never applied."""
        changes = []
        for folder in sorted(self.folder.glob("*")):
            try:
                changes.append(msgspec.json.decode((folder / RECORD).read_bytes(), type=Change))
            except (OSError, msgspec.MsgspecError) as error:
                logger.debug("deleting the incomplete change %s: %s", folder.name, type(error).__name__)
                shutil.rmtree(folder, ignore_errors=True)
        return sorted(changes, key=lambda change: (change.number, change.at_ms))

    def folder_of(self, change: Change) -> Path:
        return self.folder / change.op_id

    def save(self, change: Change) -> None:
        """Stores a change durably. Raises OSError if the write fails."""
        folder = self.folder_of(change)
        folder.mkdir(parents=True, mode=0o700, exist_ok=True)
        self.folder.chmod(0o700)
        write_file(folder / RECORD, msgspec.json.encode(change), durable=True)
        sync_folder(self.folder)

    def delete(self, change: Change) -> None:
        folder = self.folder_of(change)
        with log_and_ignore(logger, "deleting a change's record", OSError):
            # The record goes first, so that a crash can't leave a record without its backup.
            (folder / RECORD).unlink()
            # Without the sync, a power cut could bring back a confirmed change, which would then be undone.
            sync_folder(folder)
        shutil.rmtree(folder, ignore_errors=True)

    def back_up_files(self, change: Change, fingerprints: Mapping[Path, str]) -> Change:
        """Backs up the files that a copy will replace, and stores the change. `fingerprints` identifies their new content.

        Returns the change with its files. Raises OSError if a write fails.
        """
        self.folder_of(change).mkdir(parents=True, mode=0o700, exist_ok=True)
        is_large = len(fingerprints) > FSYNC_FILES_MAX
        files = []
        for index, (path, fingerprint) in enumerate(fingerprints.items()):
            access = access_of(path)
            link_to = encode_path(str(path.readlink())) if path.is_symlink() else None
            if access is not None:
                with open_file(path) as old, _create_private(self._backup(change, index)) as backup:
                    shutil.copyfileobj(old, backup, 2**20)
                    backup.flush()
                    if not is_large:
                        os.fsync(backup.fileno())
            stored_access = None if access is None else _encode_access(access)
            files.append(ReplacedFile(encode_path(str(path)), fingerprint, link_to, stored_access))
        if is_large:
            sync_file_systems([self.folder])
        change = msgspec.structs.replace(change, file=next(iter(files), None), more_files=files[1:])
        self.save(change)
        return change

    def restore_files(self, change: Change) -> list[str]:
        """Restores the state from before a copy. Raises OSError if a write fails, and can then be repeated.

        Returns the paths that it left alone, because they or their directories have changed since the copy.
        """
        for parent in {Path(decode_path(file.path)).parent for file in change.files}:
            with log_and_ignore(logger, "deleting the files of an interrupted rollback", OSError):
                delete_parts(parent, f"undo-{change.op_id}")
        left_alone = []
        shared = SharedFiles()
        for index, file in reversed(list(enumerate(change.files))):
            target = Path(decode_path(file.path))
            try:
                with open_folder(target.parent) as folder:
                    backup = self._backup(change, index)
                    is_restored = _undo_copy(folder / target.name, file, backup, shared)
            except FileNotFoundError, NotADirectoryError:
                is_restored = file.access is None and file.link_to is None
            if not is_restored:
                logger.debug("change %s: a copied file is no longer in place", change.op_id)
                left_alone.append(str(target))
        return left_alone

    def _backup(self, change: Change, index: int) -> Path:
        return self.folder_of(change) / (f"{BACKUP}.{index}" if index else BACKUP)


def delete_parts(folder: Path, label: str) -> None:
    """Deletes the temporary files with this label, which a killed agent has left in a folder."""
    for part in folder.glob(f".qd-{label}-*.part"):
        part.unlink()


def _undo_copy(path: Path, file: ReplacedFile, backup: Path, shared: SharedFiles) -> bool:
    """Restores one path, unless it has changed since the copy. Returns True if it is in its original state."""
    fingerprint = fingerprint_of(path)
    marker = marker_of(Path(decode_path(file.path)), backup.parent)
    is_incomplete = fingerprint is not None and marker.exists()
    if fingerprint != file.fingerprint and not is_incomplete:
        return _is_original(path, fingerprint, file, backup)
    if fingerprint == "folder:":
        try:
            path.rmdir()
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EBUSY):  # other files keep their folder
                raise
    elif not _restore_in_place(file, backup, shared):
        _restore(path, file, backup)
    sync_folder(path.parent)
    marker.unlink(missing_ok=True)
    return True


def _restore_in_place(file: ReplacedFile, backup: Path, shared: SharedFiles) -> bool:
    """Overwrites a file with its backup if it now has a hard link or a bind mount. Returns True if it was restored."""
    path = Path(decode_path(file.path))
    info = path.lstat()
    if file.access is None or not shared.has(path, info) or not may_overwrite(path, info):
        return False
    try:
        overwrite(path, info, backup, _decode_access(file.access), backup.parent)
    except OSError as error:
        # A running or read-only file can only be replaced.
        if error.errno not in (errno.ETXTBSY, errno.EACCES):
            raise
        return False
    return True


def _restore(path: Path, file: ReplacedFile, backup: Path) -> None:
    """Atomically restores the previous file or symlink, or deletes the copy if the path didn't exist before."""
    if file.access is None and file.link_to is None:
        path.unlink()
        return
    new = path.with_name(f".qd-undo-{backup.parent.name}-{secrets.token_hex(4)}.part")
    try:
        if file.access is None:
            new.symlink_to(decode_path(str(file.link_to)))
        else:
            # Until the copy is complete, only the agent's user can read it.
            with backup.open("rb") as old, _create_private(new) as copy:
                shutil.copyfileobj(old, copy, 2**20)
                _decode_access(file.access).apply(copy.fileno())
                copy.flush()
                os.fsync(copy.fileno())
        new.replace(path)
    finally:
        new.unlink(missing_ok=True)


def _is_original(path: Path, fingerprint: str | None, file: ReplacedFile, backup: Path) -> bool:
    """Returns True if the path is in its original state, as when the agent exited just before replacing the file."""
    if file.link_to is not None:
        return path.is_symlink() and encode_path(str(path.readlink())) == file.link_to
    if file.access is None:
        return fingerprint is None
    return fingerprint is not None and fingerprint == fingerprint_of(backup)


def _create_private(path: Path) -> IO[bytes]:
    """Creates a file that only this process's user can open."""
    return open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600))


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
