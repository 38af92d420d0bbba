"""Atomic copy of a signed file to this host: the complete file appears at its path, or nothing does.

During the transfer the file has no name where the file system allows that, so even a crash leaves nothing behind.
Elsewhere it has a temporary name beside its target.

A symbolic link at the target path stays, and the file that it points to is replaced, where only root and the agent's user
may write in the directories of both. Elsewhere the link itself is replaced. Otherwise anybody who may write in that
directory could direct a root agent to any file.
"""

from __future__ import annotations

import contextlib
import errno
import os
import pwd
import secrets
import stat
import threading
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

from agent.core.ops.exec_args import NEW_FILE_MODE, CopyArgs
from agent.process.host_text import host_text
from agent.process.system.file_access import access_of, resolve_guarded
from agent.process.system.file_flags import is_immutable
from agent.process.system.full_disk import DISK_FULL_ERRNOS
from agent.process.system.path_calls import PathHangs, announce_path, call_on_path, detach
from agent.programs.copies.blob_fetch import BlobSource, WantedBlob, fetch
from agent.programs.copies.partial_file import PartialFile
from discovery.errors import Refused

DISK_FULL = "its disk is full"
WRITE_LIMIT_S = 60.0
"""Time for one step of writing. A large file gets more, because one step flushes all of it."""
SLOW_BYTES_A_S = 2**20


def real_path(path: Path) -> Path:
    """Returns a path without links in its directories. Blocks."""
    return path.parent.resolve() / path.name


def is_open_to_all(path: Path) -> bool:
    """Returns True if every user of the host can read this file: its own mode and those of its folders allow that."""
    file = path.resolve()
    return bool(file.stat().st_mode & stat.S_IROTH) and all(
        folder.stat().st_mode & stat.S_IXOTH for folder in file.parents
    )


class _TargetPart(PartialFile):
    """The file that is being written, on a disk that may hang. `FileWrite.close` releases it."""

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
    """Checks and prepares the target path. `before_replace` gets the path, in a thread, right before a file there is
    replaced. Refused `no_directory`, `is_directory`, `not_a_file`, `forbidden`, `no_user`,
    `disk_full` or `disk`. Creating and closing it block."""

    def __init__(self, args: CopyArgs, before_replace: Callable[[Path], None] = lambda path: None) -> None:
        self._args = args
        self._before_replace = before_replace
        self.asked = Path(args.path)
        """Path of the file, before a link is followed."""
        self.created = False
        """True if the file is new, and has the mode of new files."""
        self.open_to_all = True
        """False if some users of the host can't read the new file."""
        self.replaced = False
        """True once the new file is in place, or is being put there."""
        self._parts: list[_TargetPart] = []
        self._receiving = False
        self._moving = threading.Lock()
        """Keeps the descriptors open for a thread that still uses them."""
        self._owner = self._find_owner()
        self._path = self.asked
        with self._system_errors():
            if args.name is not None and self.asked.is_dir():
                self.asked /= args.name
            self._path, self.link_to = resolve_guarded(self.asked)
            self.real_path = real_path(self._path)
            self._folder = os.open(self._path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._temporary, self._file = "", -1
        try:
            with self._system_errors():
                self._check_target()
                self._file = self._create_file()
        except BaseException:
            self.close()
            raise

    @property
    def path(self) -> Path:
        """Path of the file that is replaced, after a link was followed."""
        return self._path

    @property
    def link_kept(self) -> bool:
        """True if there is a link at the path, and it stays."""
        return self.link_to is not None and self._path != self.asked

    async def receive(self, source: BlobSource, progress: Callable[[int], None]) -> None:
        """Fetches the file and moves it into place. `progress(bytes)` is called with the verified size."""
        args = self._args
        want = WantedBlob(args.hash, args.size, args.list)
        self._receiving = True
        try:
            part = await fetch(want, [source], self._open_part, progress=progress)
            await self._call(part.finish)
        except Refused as error:
            if error.code != "disk_full":
                raise self._refusal(error.code, error.sentence) from error
            raise self._refusal(error.code, DISK_FULL) from error
        self._receiving = False
        try:
            await call_on_path(self.asked, self._move_into_place, limit_s=self._timeout_s)
        except OSError as error:
            raise Refused("disk", str(error.strerror)) from error

    @property
    def _timeout_s(self) -> float:
        return WRITE_LIMIT_S + self._args.size / SLOW_BYTES_A_S

    def _open_part(self, hashes: bytes) -> PartialFile:
        part = _TargetPart(Path(f"/proc/self/fd/{self._file}"), self._args.hash, self._args.size, hashes)
        part.call = self._call
        self._parts.append(part)
        return part

    async def _call(self, work: Callable[[], None]) -> None:
        try:
            await call_on_path(self.asked, work, limit_s=self._timeout_s)
        except OSError as error:
            raise Refused("disk", "its disk does not respond; check its mount") from error

    def close(self) -> None:
        """Deletes an unfinished file."""
        if self._receiving:
            detach([self._file, *(part.handle for part in self._parts if part.handle is not None)])
        for part in self._parts:
            part.release()
        with self._moving:
            self._close()

    def _close(self) -> None:
        if self._temporary:
            with contextlib.suppress(OSError):
                os.unlink(self._temporary, dir_fd=self._folder)
            self._temporary = ""
        for fd in (self._file, self._folder):
            if fd >= 0:
                os.close(fd)
        self._file = self._folder = -1

    def _find_owner(self) -> tuple[int, int] | None:
        """User and group ids for the file; None to keep those of the agent."""
        owner = self._args.owner
        if owner is None:
            return None
        try:
            found = pwd.getpwuid(int(owner)) if owner.isdigit() else pwd.getpwnam(owner)
        except (KeyError, OverflowError):
            raise self._refusal("no_user", f"this host has no user {owner}") from None
        if found.pw_uid != os.geteuid() != 0:
            raise self._refusal("forbidden", f"only an agent that runs as root can make {owner} its owner")
        return found.pw_uid, found.pw_gid

    def _check_target(self) -> None:
        """Refused if the target can't be written, as far as this is known before the transfer."""
        with contextlib.suppress(FileNotFoundError):
            existing = os.stat(self._path.name, dir_fd=self._folder, follow_symlinks=False)
            if stat.S_ISDIR(existing.st_mode):
                raise self._refusal("is_directory", "a directory has that name")
            if not (stat.S_ISREG(existing.st_mode) or stat.S_ISLNK(existing.st_mode)):
                raise self._refusal("not_a_file", "a device, pipe or socket has that name")
        disk = os.fstatvfs(self._folder)
        free = (disk.f_bfree if os.geteuid() == 0 else disk.f_bavail) * disk.f_frsize
        if free < self._args.size:
            raise self._refusal(
                "disk_full", f"{free} bytes are free there, and the file has {self._args.size}"
            )

    def _create_file(self) -> int:
        """Creates the file, without a name where the file system supports that."""
        flags = os.O_RDWR | os.O_CLOEXEC
        try:
            return os.open(".", flags | os.O_TMPFILE, 0o600, dir_fd=self._folder)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.ENOENT, errno.EINVAL):
                raise
        name = self._free_name()
        fd = os.open(name, flags | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600, dir_fd=self._folder)
        self._temporary = name
        return fd

    def _free_name(self) -> str:
        return f".{self._path.name[:200]}.{secrets.token_hex(4)}.part"

    def _set_access(self) -> None:
        """Sets owner, mode and the like: those of the file that is replaced, where the operator names none."""
        args = self._args
        access = access_of(self._path.name, self._folder)
        self.created = access is None
        if access is None or not args.keep:
            if self._owner is not None:
                os.fchown(self._file, *self._owner)
            os.fchmod(self._file, NEW_FILE_MODE if args.mode is None else args.mode)
            return
        if args.mode is not None:
            access = access.with_mode(args.mode)
        if self._owner is not None:
            access = access._replace(uid=self._owner[0])
        try:
            access.apply(self._file)
        except PermissionError as error:
            user = pwd.getpwuid(os.geteuid()).pw_name
            raise self._refusal(
                "forbidden", f"its agent runs as {user}, which can't keep the file's owner, group or label"
            ) from error

    def _move_into_place(self) -> None:
        """Sets the access to the file, then gives it its name atomically."""
        with self._moving, self._system_errors():
            announce_path(self.asked)
            self._rename()

    def _rename(self) -> None:
        self._set_access()
        os.fsync(self._file)
        folder = self._folder
        if not self._temporary:
            name = self._free_name()
            os.link(f"/proc/self/fd/{self._file}", name, dst_dir_fd=folder, follow_symlinks=True)
            self._temporary = name
        self._before_replace(real_path(self._path))
        self.replaced = True  # first, so that a rename that hangs can still be undone
        try:
            announce_path(self.asked)
            os.replace(self._temporary, self._path.name, src_dir_fd=folder, dst_dir_fd=folder)
        except OSError:
            self.replaced = False
            raise
        self._temporary = ""
        os.fsync(folder)
        with contextlib.suppress(OSError):
            self.open_to_all = is_open_to_all(self._path)

    @contextlib.contextmanager
    def _system_errors(self) -> Iterator[None]:
        """Converts errors of the system to refusals."""
        try:
            yield
        except PathHangs:
            raise
        except (FileNotFoundError, NotADirectoryError) as error:
            folder = self.asked.parent
            if folder.is_dir():  # a link leads to another one
                folder = self.asked.resolve().parent
            raise self._refusal("no_directory", f"there is no directory {folder}; create it first") from error
        except PermissionError as error:
            if locked := next(filter(is_immutable, (self._path, self._path.parent)), None):
                raise self._refusal(
                    "forbidden", f"{locked} is immutable there; `chattr -i {locked}` allows changes"
                ) from error
            user = pwd.getpwuid(os.geteuid()).pw_name
            raise self._refusal(
                "forbidden", f"its agent runs as {user}, which may not write there"
            ) from error
        except OSError as error:
            full = error.errno in DISK_FULL_ERRNOS
            raise self._refusal(
                "disk_full" if full else "disk", DISK_FULL if full else str(error.strerror)
            ) from error

    def _refusal(self, code: str, reason: str) -> Refused:
        return Refused(code, host_text(f"{self.asked}: {reason}"))
