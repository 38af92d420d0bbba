"""Unconfirmed changes of this host on its disk, with all that is needed to undo them.

Each has a folder that only the agent's user can open: `change.json`, and `before` with the file that was replaced. A file
is put back only if it still is the one that was copied here.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import os
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import msgspec

from agent.core.ops.exec_args import AccessAddress, Witness
from agent.process.host_text import restored_path, stored_path
from agent.process.system.deadline import Deadline
from agent.process.system.file_access import FileAccess, access_of
from agent.process.system.small_files import sync_folder, write_file
from agent.programs.copies.chunks import CHUNK_BYTES

RECORD, BEFORE = "change.json", "before"


class ReplacedFile(msgspec.Struct, frozen=True):
    """A file that a copy has replaced, or made."""

    path: str
    """Its path without links. This and `link_to` are as `stored_path` has them."""
    new_sha256: str
    link_to: str | None = None
    """Destination of the link that was there instead of a file."""
    access: dict[str, Any] | None = None
    """Access to the file that was there. Without `access` and `link_to` there was none."""


class Change(msgspec.Struct, frozen=True):
    """A change of this host that is undone unless somebody confirms it."""

    op_id: str
    confirm_id: str
    op: str
    """`copy` or `run`."""
    what: str
    """The file or the command line."""
    by: str
    fingerprint: str
    at_ms: int
    deadline: Deadline
    undo: list[str] = []
    """The program that undoes a `run`, or that runs after a file was put back."""
    file: ReplacedFile | None = None
    more: bool = False
    """True if further files of the same command followed."""
    number: int = 0
    """Place among the changes of this host, whatever the clocks did. 0 in those that 0.3.0 stored."""
    ways_in: tuple[AccessAddress, ...] = ()
    witness: Witness | None = None


class ChangeStore:
    """The folder with the unconfirmed changes of one node."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def load(self) -> list[Change]:
        """Returns the stored changes, oldest first, and deletes what is incomplete: such a change was never made."""
        found = []
        for folder in sorted(self._folder.glob("*")):
            try:
                found.append(msgspec.json.decode((folder / RECORD).read_bytes(), type=Change))
            except (OSError, msgspec.MsgspecError):
                shutil.rmtree(folder, ignore_errors=True)
        return sorted(found, key=lambda change: (change.number, change.at_ms))

    def place_of(self, change: Change) -> Path:
        return self._folder / change.op_id

    def save(self, change: Change) -> None:
        """Stores a change durably. OSError if the disk can't."""
        folder = self.place_of(change)
        folder.mkdir(parents=True, mode=0o700, exist_ok=True)
        self._folder.chmod(0o700)
        write_file(folder / RECORD, msgspec.json.encode(change), durable=True)
        sync_folder(self._folder)

    def delete(self, change: Change) -> None:
        folder = self.place_of(change)
        with contextlib.suppress(OSError):
            (folder / RECORD).unlink()  # first, so that a crash leaves no half of a change
            sync_folder(folder)  # else a power cut could bring back a confirmed change, which would be undone
        shutil.rmtree(folder, ignore_errors=True)

    def keep_file(self, change: Change, path: Path, new_sha256: str) -> Change:
        """Stores a change with a copy of the file that is about to be replaced. OSError if the disk can't."""
        access = access_of(path)
        link_to = stored_path(str(path.readlink())) if path.is_symlink() else None
        if access is not None:
            folder = self.place_of(change)
            folder.mkdir(parents=True, mode=0o700, exist_ok=True)
            with path.open("rb") as old, _create_private(folder / BEFORE) as kept:
                shutil.copyfileobj(old, kept, 2**20)
                kept.flush()
                os.fsync(kept.fileno())
        file = ReplacedFile(
            stored_path(str(path)), new_sha256, link_to, None if access is None else _packed(access)
        )
        change = msgspec.structs.replace(change, file=file)
        self.save(change)
        return change

    def restore_file(self, change: Change) -> bool:
        """Puts back what was at the path before. Returns False if the file was changed since, and is left as it is. OSError
        if the disk can't."""
        assert change.file is not None
        file, before = change.file, self.place_of(change) / BEFORE
        place = Path(restored_path(file.path))
        with _open_folder(place.parent) as folder:
            if folder is None:
                return False
            path = folder / place.name
            now = None if path.is_symlink() or not path.is_file() else _sha256(path)
            if now != file.new_sha256:
                return _is_as_before(path, now, file, before)
            _put_back(path, file, before)
            os.fsync(int(folder.name))
        return True


@contextlib.contextmanager
def _open_folder(folder: Path) -> Iterator[Path | None]:
    """Opens a directory, and yields a path that leads there whatever others rename meanwhile. Yields None if another
    directory, or none, is at its place."""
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


def _put_back(path: Path, file: ReplacedFile, before: Path) -> None:
    if file.access is None and file.link_to is None:
        path.unlink()
        return
    new = path.with_name(f".{path.name[:200]}.{secrets.token_hex(4)}.part")
    try:
        if file.access is None:
            new.symlink_to(restored_path(str(file.link_to)))
        else:
            _write_with_access(before, new, _unpacked(file.access))
        new.replace(path)
    finally:
        new.unlink(missing_ok=True)


def _is_as_before(path: Path, now: str | None, file: ReplacedFile, before: Path) -> bool:
    """Returns True if the file was never replaced, because the agent ended a moment too early."""
    if file.link_to is not None:
        return path.is_symlink() and stored_path(str(path.readlink())) == file.link_to
    if file.access is None:
        return not path.exists() and not path.is_symlink()
    return now is not None and now == _sha256(before)


def _write_with_access(source: Path, new: Path, access: FileAccess) -> None:
    """Copies a file. Until it is complete only the agent's user can read it."""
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


def _packed(access: FileAccess) -> dict[str, Any]:
    acl = None if access.acl is None else base64.b64encode(access.acl).decode()
    attributes = {
        stored_path(name): base64.b64encode(value).decode() for name, value in access.attributes.items()
    }
    return {**access._asdict(), "acl": acl, "attributes": attributes}


def _unpacked(stored: dict[str, Any]) -> FileAccess:
    acl = None if stored["acl"] is None else base64.b64decode(stored["acl"])
    attributes = {
        restored_path(name): base64.b64decode(value) for name, value in stored["attributes"].items()
    }
    return FileAccess(**{**stored, "acl": acl, "attributes": attributes})
