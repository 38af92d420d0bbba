"""Writes the files of a copy. No file is replaced until all have arrived, and each is then replaced atomically,
unless it is shared (see `shared_files`).

The first files of a copy stay open and unnamed (O_TMPFILE) until they are moved. Further files, and those on file
systems without that feature, have a temporary name near their destination. A note lists these folders, so that the
next agent process can clean them up.
"""

import contextlib
import errno
import hashlib
import logging
import os
import stat
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from agent.exec.change_store import FSYNC_FILES_MAX, delete_parts
from agent.exec.copy_plan import (
    CopyPlan,
    Place,
    all_may_enter,
    is_open_to_all,
    os_errors_as_refusals,
    refusal,
)
from agent.exec.shared_files import overwrite
from agent.protocol.api.commands import CopiedFile
from agent.system.files.file_access import access_of, open_folder, open_folder_fd, read_access
from agent.system.files.path_calls import announce_path, call_on_path, detach
from agent.system.files.small_files import sync_file_systems, sync_folder, write_file
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

CLEAN_UP_TIMEOUT_S = 60.0
WRITE_FLAGS = os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC


@dataclass(slots=True)
class _Part:
    """A temporary file that hasn't been moved to its destination yet."""

    place: Place
    name: str
    """The temporary name in the staging folder."""
    is_named: bool = False
    fd: int | None = None
    identity: tuple[int, int] | None = None
    """The inode and owner at creation, which detect a file that another user has put in its place."""


class FileWrite:
    """Writes the files of one copy. Call `write` with all content, then `prepare` and `install`, and always `close`.

    All methods do blocking I/O, and raise Refused as `plan_copy` does. `mode` overrides the mode of each file. `note` is
    the file that lists the staging folders, and its name must be unique.
    """

    def __init__(self, plan: CopyPlan, mode: int | None, note: Path) -> None:
        self._note = note
        self._plan = plan
        self._mode = mode
        self._parts = {
            place.path: _Part(place, f".qd-{note.name}-{index}.part")
            for index, place in enumerate(plan.places)
            if place.entry.kind != "folder"
        }
        self._files = [part for part in self._parts.values() if part.place.entry.kind == "file"]
        self._is_large = len(self._files) > FSYNC_FILES_MAX
        self._current = 0
        """Index of the file that the next bytes belong to."""
        self._written = 0
        self._hasher = hashlib.sha256()
        self._is_receiving = True
        self._lock = threading.Lock()
        """Keeps `close` waiting for a call that its caller has abandoned."""
        self.installed: list[CopiedFile] = []

    def write(self, data: bytes) -> None:
        """Stores the next bytes of the files, and verifies each file that they complete."""
        view = memoryview(data)
        with self._lock:
            self._write_note()
            while self._current < len(self._files):
                part = self._files[self._current]
                entry = part.place.entry
                piece = view[: entry.size - self._written]
                view = view[len(piece) :]
                with self._open(part) as fd, open(fd, "ab", closefd=False) as file:
                    file.write(piece)
                self._hasher.update(piece)
                self._written += len(piece)
                if self._written < entry.size:
                    return
                if self._hasher.hexdigest() != entry.content:
                    reason = "the source has changed during the copy; copy it again"
                    raise refusal("corrupt", part.place.requested, reason)
                self._current += 1
                self._written = 0
                self._hasher = hashlib.sha256()

    def prepare(self) -> None:
        """Sets the permissions of the complete files, and flushes them to the disk."""
        with self._lock:
            self._is_receiving = False
            if self._current < len(self._files):
                raise refusal("corrupt", self._plan.root, "the copy is incomplete; copy it again")
            for part in self._files:
                with self._open(part) as fd:
                    self._set_access(part.place, fd)
                    info = os.fstat(fd)
                    part.identity = (info.st_ino, info.st_uid)
                    if not self._is_large:
                        os.fsync(fd)
            if self._is_large:
                with os_errors_as_refusals(self._plan.root):
                    sync_file_systems({part.place.staging_folder for part in self._files})

    def install(self, backups: Path) -> None:
        """Creates the folders, and moves each file to its destination.

        The folder `backups` must exist if a file is overwritten in place, because it has a hard link or a bind mount.
        """
        may_enter = cache(all_may_enter)
        with self._lock:
            for place in self._plan.places:
                with os_errors_as_refusals(place.requested):
                    announce_path(place.requested)
                    if place.in_place:
                        self._overwrite(self._parts[place.path], backups)
                    elif place.entry.kind != "folder":
                        self._move(self._parts[place.path])
                    elif place.needs_write:
                        self._create_folder(place)
                    file = place.describe()
                    self.installed.append(file)
                    file["open_to_all"] = is_open_to_all(place.path, may_enter)
            with os_errors_as_refusals(self._plan.root):
                for folder in {place.path.parent for place in self._plan.places if place.needs_write}:
                    sync_folder(folder)

    def close(self) -> None:
        """Closes all descriptors, and deletes the files that weren't moved into place."""
        if self._is_receiving:
            detach([part.fd for part in self._files if part.fd is not None])
        with self._lock:
            for part in self._parts.values():
                if part.fd is not None:
                    os.close(part.fd)
                if part.is_named:
                    with log_and_ignore(logger, "deleting an unfinished copy", OSError):
                        (part.place.staging_folder / part.name).unlink()
            with log_and_ignore(logger, "deleting the note of a copy", OSError):
                self._note.unlink(missing_ok=True)

    def _write_note(self) -> None:
        if not self._note.exists():
            with log_and_ignore(logger, "noting the folders of a copy", OSError):
                folders = {os.fsencode(part.place.staging_folder) for part in self._parts.values()}
                self._note.parent.mkdir(mode=0o700, exist_ok=True)
                write_file(self._note, b"\0".join(folders), durable=False)

    @contextlib.contextmanager
    def _open(self, part: _Part) -> Iterator[int]:
        """Yields a descriptor of the temporary file, which is created at the first call."""
        requested = part.place.requested
        with os_errors_as_refusals(requested):
            announce_path(requested)
            fd = part.fd
            if fd is None:
                with open_folder_fd(part.place.staging_folder) as folder:
                    fd = self._open_in(folder, part)
            try:
                info = os.fstat(fd)
                part.identity = part.identity or (info.st_ino, info.st_uid)
                if part.fd is None and part.identity != (info.st_ino, info.st_uid):
                    raise refusal("disk", requested, "another program has replaced its temporary file")
                yield fd
            finally:
                if part.fd is None:
                    os.close(fd)

    def _open_in(self, folder: int, part: _Part) -> int:
        if part.is_named:
            return os.open(part.name, WRITE_FLAGS | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)
        stays_open = self._current < FSYNC_FILES_MAX
        if stays_open:
            try:
                part.fd = os.open(".", WRITE_FLAGS | os.O_TMPFILE, 0o600, dir_fd=folder)
                return part.fd
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.ENOENT, errno.EINVAL):
                    raise
                logger.debug("O_TMPFILE is unsupported (errno %s)", error.errno)
        fd = os.open(part.name, WRITE_FLAGS | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)
        part.is_named = True
        part.fd = fd if stays_open else None
        return fd

    def _set_access(self, place: Place, fd: int) -> None:
        """Sets ownership and permissions. Unspecified values come from the replaced file, or else from the source."""
        owner = self._plan.owner
        access = access_of(place.path)
        if access is None:
            if owner is not None:
                os.fchown(fd, *owner)
            os.fchmod(fd, place.entry.mode if self._mode is None else self._mode)
            return
        if self._mode is not None:
            access = access.with_mode(self._mode)
        if owner is not None:
            access = access._replace(uid=owner[0])
        try:
            access.apply(fd)
        except PermissionError as error:
            reason = "its agent doesn't run as root, and can't keep the file's owner, group or label"
            raise refusal("forbidden", place.requested, reason) from error

    def _overwrite(self, part: _Part, backups: Path) -> None:
        place = part.place
        assert place.old is not None
        with self._open(part) as fd:
            overwrite(place.path, place.old, Path(f"/proc/self/fd/{fd}"), read_access(fd), backups)

    def _move(self, part: _Part) -> None:
        place = part.place
        with open_folder_fd(place.staging_folder) as staging, open_folder_fd(place.path.parent) as folder:
            if place.entry.kind == "link":
                os.symlink(place.entry.content, part.name, dir_fd=staging)
            elif not part.is_named:
                # Only with a directory descriptor does Python call linkat, which can follow the link in /proc.
                os.link(f"/proc/self/fd/{part.fd}", part.name, dst_dir_fd=staging)
            part.is_named = True
            os.replace(part.name, place.path.name, src_dir_fd=staging, dst_dir_fd=folder)
            part.is_named = False
        if part.fd is not None:  # a program can't start while it is open for writing
            os.close(part.fd)
            part.fd = None

    def _create_folder(self, place: Place) -> None:
        with open_folder(place.path.parent) as parent:
            (parent / place.path.name).mkdir(mode=0o700, exist_ok=True)
        with open_folder(place.path) as folder:
            inherited = folder.stat().st_mode & stat.S_ISGID
            if self._plan.owner is not None:
                os.chown(folder, *self._plan.owner)
            folder.chmod(place.entry.mode | stat.S_IRWXU | inherited)


async def delete_leftovers(note: Path) -> None:
    """Deletes the temporary files of a copy whose agent was killed."""

    def delete() -> None:
        for folder in filter(None, note.read_bytes().split(b"\0")):
            announce_path(os.fsdecode(folder))
            delete_parts(Path(os.fsdecode(folder)), note.name)
        note.unlink()

    with log_and_ignore(logger, "deleting an unfinished copy", OSError):
        await call_on_path(note, delete, timeout_s=CLEAN_UP_TIMEOUT_S)
