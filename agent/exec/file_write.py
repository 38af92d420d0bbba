"""Copies a signed file to this host atomically: the complete file appears at its path, or nothing changes.

During the transfer the file is unnamed (O_TMPFILE), so even a crash leaves nothing behind. On file systems without that
feature, it has a temporary name next to its target.

A symlink at the target path is followed only if no users but root and the agent's may write to the directories of the
link and of its target. Otherwise the link itself is replaced, because another user could redirect a root agent to any
file.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import pwd
import secrets
import stat
import threading
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

from agent.core.ops.exec_args import NEW_FILE_MODE, CopyArgs
from agent.process.system.file_access import access_of, resolve_guarded
from agent.process.system.file_flags import is_immutable
from agent.process.system.full_disk import DISK_FULL_ERRNOS
from agent.process.system.path_calls import PathHangs, announce_path, call_on_path, detach
from agent.programs.copies.blob_fetch import BlobSource, WantedBlob, fetch
from agent.programs.copies.partial_file import PartialFile
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.text import os_text

logger = logging.getLogger(__name__)


DISK_FULL = "its disk is full"
WRITE_TIMEOUT_S = 60.0
"""Base timeout for each write operation. Large files get more time, because one operation flushes the whole file."""
MIN_WRITE_BYTES_PER_S = 2**20


def real_path(path: Path) -> Path:
    """Resolves the symlinks in a path's directories, but not in its last component. Blocks."""
    return path.parent.resolve() / path.name


def is_open_to_all(path: Path) -> bool:
    """Returns True if every user of the host can read this file: its own mode and those of its folders allow that."""
    file = path.resolve()
    return bool(file.stat().st_mode & stat.S_IROTH) and all(
        folder.stat().st_mode & stat.S_IXOTH for folder in file.parents
    )


class _TargetPart(PartialFile):
    """The partly received file of a `qd copy`.

    Its disk may hang, so `close` only marks the file as closing. `FileWrite.close` closes the descriptor later.
    """

    # The file exists already. With O_CREAT, SELinux would log a denied attempt to create a file in /proc.
    OPEN_FLAGS = os.O_RDWR | os.O_CLOEXEC

    call: Callable[[Callable[[], None]], Awaitable[None]]

    async def in_thread(self, work: Callable[[], None]) -> None:
        await self.call(work)

    def close(self) -> None:
        self._closing = True

    @property
    def handle(self) -> int | None:
        return self._handle

    def release(self) -> None:
        super().close()


class FileWrite:
    """One atomic write of a copied file. The constructor and `close` block.

    The constructor validates and prepares the target path. It raises Refused with the code `no_directory`,
    `is_directory`, `not_a_file`, `forbidden`, `no_user`, `disk_full` or `disk`. `before_replace` is called with the
    path, in a thread, just before the new file is moved there.
    """

    def __init__(self, args: CopyArgs, before_replace: Callable[[Path], None] = lambda path: None) -> None:
        self._args = args
        self._before_replace = before_replace
        self.requested_path = Path(args.path)
        """The path that the operator requested, before following a symlink."""
        self.created = False
        """True if no regular file existed at the path."""
        self.open_to_all = True
        """False if some users of the host can't read the new file."""
        self.replaced = False
        """True once the new file is in place, or is being put there."""
        self._parts: list[_TargetPart] = []
        self._is_receiving = False
        self._move_lock = threading.Lock()
        """Prevents `close` from closing the descriptors while a thread is moving the file into place."""
        self._owner = self._find_owner()
        self._path = self.requested_path
        with self._os_errors_as_refusals():
            if args.name is not None and self.requested_path.is_dir():
                self.requested_path /= args.name
            self._path, self.link_to = resolve_guarded(self.requested_path)
            self.real_path = real_path(self._path)
            self._folder_fd = os.open(self._path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._temporary_name = ""
        self._file_fd = -1
        try:
            with self._os_errors_as_refusals():
                self._check_target()
                self._file_fd = self._create_file()
        except BaseException:
            self.close()
            raise

    @property
    def path(self) -> Path:
        """The path that is actually written. If the requested path is a followed symlink, this is its target."""
        return self._path

    @property
    def link_kept(self) -> bool:
        """True if the requested path is a symlink that is followed instead of replaced."""
        return self.link_to is not None and self._path != self.requested_path

    async def receive(self, source: BlobSource, progress: Callable[[int], None]) -> None:
        """Downloads the file from `source`, and moves it to its destination.

        `progress` is called with the number of bytes that have been received and verified so far.
        """
        args = self._args
        blob = WantedBlob(args.hash, args.size, args.list)
        self._is_receiving = True
        try:
            part = await fetch(blob, [source], self._open_part, progress=progress)
            await self._run_disk_call(part.finish)
        except Refused as error:
            if error.code != "disk_full":
                raise self._refusal(error.code, error.sentence) from error
            raise self._refusal(error.code, DISK_FULL) from error
        self._is_receiving = False
        try:
            await call_on_path(self.requested_path, self._move_into_place, timeout_s=self._timeout_s)
        except OSError as error:
            raise Refused("disk", str(error.strerror)) from error

    @property
    def _timeout_s(self) -> float:
        return WRITE_TIMEOUT_S + self._args.size / MIN_WRITE_BYTES_PER_S

    def _open_part(self, hashes: bytes) -> PartialFile:
        part = _TargetPart(Path(f"/proc/self/fd/{self._file_fd}"), self._args.hash, self._args.size, hashes)
        part.call = self._run_disk_call
        self._parts.append(part)
        return part

    async def _run_disk_call(self, work: Callable[[], None]) -> None:
        try:
            await call_on_path(self.requested_path, work, timeout_s=self._timeout_s)
        except OSError as error:
            raise Refused("disk", "its disk does not respond; check its mount") from error

    def close(self) -> None:
        """Closes all descriptors, and deletes the file if it wasn't moved into place."""
        if self._is_receiving:
            detach([self._file_fd, *(part.handle for part in self._parts if part.handle is not None)])
        for part in self._parts:
            part.release()
        with self._move_lock:
            self._close_descriptors()

    def _close_descriptors(self) -> None:
        if self._temporary_name:
            with log_and_ignore(logger, "deleting an unfinished copy", OSError):
                os.unlink(self._temporary_name, dir_fd=self._folder_fd)
            self._temporary_name = ""
        for fd in (self._file_fd, self._folder_fd):
            if fd >= 0:
                os.close(fd)
        self._file_fd = self._folder_fd = -1

    def _find_owner(self) -> tuple[int, int] | None:
        """Returns (uid, gid) of the requested owner, or None if no owner was requested."""
        owner = self._args.owner
        if owner is None:
            return None
        try:
            user = pwd.getpwuid(int(owner)) if owner.isdigit() else pwd.getpwnam(owner)
        except (KeyError, OverflowError):
            raise self._refusal("no_user", f"this host has no user {owner}") from None
        if os.geteuid() not in (0, user.pw_uid):
            raise self._refusal("forbidden", f"only an agent that runs as root can make {owner} its owner")
        return user.pw_uid, user.pw_gid

    def _check_target(self) -> None:
        """Raises Refused if the target is neither a file nor a symlink, or if its disk lacks the space."""
        with contextlib.suppress(FileNotFoundError):
            existing = os.stat(self._path.name, dir_fd=self._folder_fd, follow_symlinks=False)
            if stat.S_ISDIR(existing.st_mode):
                raise self._refusal("is_directory", "a directory has that name")
            if not (stat.S_ISREG(existing.st_mode) or stat.S_ISLNK(existing.st_mode)):
                raise self._refusal("not_a_file", "a device, pipe or socket has that name")
        disk = os.fstatvfs(self._folder_fd)
        # Only root may use the reserved blocks.
        free = (disk.f_bfree if os.geteuid() == 0 else disk.f_bavail) * disk.f_frsize
        if free < self._args.size:
            raise self._refusal(
                "disk_full", f"{free} bytes are free there, and the file has {self._args.size}"
            )

    def _create_file(self) -> int:
        """Creates the file, without a name where the file system supports that."""
        flags = os.O_RDWR | os.O_CLOEXEC
        try:
            return os.open(".", flags | os.O_TMPFILE, 0o600, dir_fd=self._folder_fd)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.ENOENT, errno.EINVAL):
                raise
            logger.debug(
                "O_TMPFILE is unsupported (errno %s), so the copy gets a temporary name", error.errno
            )
        name = self._new_temporary_name()
        fd = os.open(name, flags | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600, dir_fd=self._folder_fd)
        self._temporary_name = name
        return fd

    def _new_temporary_name(self) -> str:
        return f".{self._path.name[:200]}.{secrets.token_hex(4)}.part"

    def _set_access(self) -> None:
        """Sets ownership and permissions. With `args.keep`, unspecified values come from the replaced file."""
        args = self._args
        access = access_of(self._path.name, self._folder_fd)
        self.created = access is None
        if access is None or not args.keep:
            if self._owner is not None:
                os.fchown(self._file_fd, *self._owner)
            os.fchmod(self._file_fd, NEW_FILE_MODE if args.mode is None else args.mode)
            return
        if args.mode is not None:
            access = access.with_mode(args.mode)
        if self._owner is not None:
            access = access._replace(uid=self._owner[0])
        try:
            access.apply(self._file_fd)
        except PermissionError as error:
            user = pwd.getpwuid(os.geteuid()).pw_name
            raise self._refusal(
                "forbidden", f"its agent runs as {user}, which can't keep the file's owner, group or label"
            ) from error

    def _move_into_place(self) -> None:
        """Sets the file's permissions, and atomically renames it to the target path."""
        with self._move_lock, self._os_errors_as_refusals():
            announce_path(self.requested_path)
            self._rename()

    def _rename(self) -> None:
        self._set_access()
        os.fsync(self._file_fd)
        folder = self._folder_fd
        if not self._temporary_name:
            name = self._new_temporary_name()
            os.link(f"/proc/self/fd/{self._file_fd}", name, dst_dir_fd=folder, follow_symlinks=True)
            self._temporary_name = name
        self._before_replace(real_path(self._path))
        self.replaced = True  # first, so that a rename that hangs can still be undone
        try:
            announce_path(self.requested_path)
            os.replace(self._temporary_name, self._path.name, src_dir_fd=folder, dst_dir_fd=folder)
        except OSError:
            self.replaced = False
            raise
        self._temporary_name = ""
        os.fsync(folder)
        with log_and_ignore(logger, "checking who can read a copied file", OSError):
            self.open_to_all = is_open_to_all(self._path)

    @contextlib.contextmanager
    def _os_errors_as_refusals(self) -> Iterator[None]:
        """Converts OSError to Refused with an explanation. PathHangs is passed through."""
        try:
            yield
        except PathHangs:
            raise
        except (FileNotFoundError, NotADirectoryError) as error:
            folder = self.requested_path.parent
            if folder.is_dir():  # The missing directory is that of a symlink's target.
                folder = self.requested_path.resolve().parent
            raise self._refusal("no_directory", f"there is no directory {folder}; create it first") from error
        except PermissionError as error:
            locked = next(filter(is_immutable, (self._path, self._path.parent)), None)
            if locked:
                raise self._refusal(
                    "forbidden", f"{locked} is immutable there; `chattr -i {locked}` allows changes"
                ) from error
            user = pwd.getpwuid(os.geteuid()).pw_name
            raise self._refusal(
                "forbidden", f"its agent runs as {user}, which may not write there"
            ) from error
        except OSError as error:
            if error.errno in DISK_FULL_ERRNOS:
                raise self._refusal("disk_full", DISK_FULL) from error
            raise self._refusal("disk", str(error.strerror)) from error

    def _refusal(self, code: str, reason: str) -> Refused:
        logger.debug("copy refused: %s", code)
        return Refused(code, os_text(f"{self.requested_path}: {reason}"))
