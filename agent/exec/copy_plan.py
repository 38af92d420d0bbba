"""Decides where each entry of a copy goes on this host, and compares it with what is there. All functions block.

A symlink on the host is followed only if no users but root and the agent's may write to the directories of the link and
of its target, because another user could redirect a root agent to any file. Otherwise see `_replace_link`.
"""

import contextlib
import errno
import logging
import os
import pwd
import stat
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from agent.exec.manifest import DIFF_FILE_BYTES, Entry, fingerprint_of
from agent.exec.shared_files import SharedFiles, may_overwrite
from agent.protocol.api.commands import CopiedFile
from agent.protocol.ops.exec_args import CopyArgs
from agent.system.files.file_access import is_guarded, open_file, open_folder, resolve_guarded
from agent.system.files.file_flags import is_immutable
from agent.system.files.full_disk import DISK_FULL_ERRNOS
from agent.system.files.path_calls import PathHangs
from discovery.errors import Refused
from discovery.text import os_text

logger = logging.getLogger(__name__)

DIFF_TOTAL_BYTES = 2**23
"""Maximum total size of the existing files that a comparison returns for the diff."""


@dataclass(slots=True)
class Place:
    """The destination on this host of one copied file, folder or symlink."""

    entry: Entry
    requested: Path
    path: Path
    """The path that is written. Its directories have no symlinks."""
    staging_folder: Path
    """The nearest directory above `path` that exists before the copy."""
    old: os.stat_result | None = None
    link_to: str | None = None
    """The target of the symlink at `requested`, if there is one."""
    link_kept: bool = False
    in_place: bool = False
    """True if the existing file is overwritten instead of replaced, because it has a second name."""

    @property
    def needs_write(self) -> bool:
        return self.entry.kind != "folder" or self.old is None

    @property
    def replaces_file(self) -> bool:
        return self.old is not None and stat.S_ISREG(self.old.st_mode)

    def describe(self) -> CopiedFile:
        return {
            "name": self.entry.name,
            "path": os_text(self.requested),
            "created": not self.replaces_file if self.entry.kind == "file" else self.old is None,
            "link_to": self.link_to and os_text(self.link_to),
            "link_kept": self.link_kept,
        }


@dataclass(frozen=True)
class CopyPlan:
    root: Path
    """The path that the names of the entries are relative to."""
    places: list[Place]
    owner: tuple[int, int] | None
    """The uid and gid of the requested owner."""


def plan_copy(args: CopyArgs, entries: Sequence[Entry]) -> CopyPlan:
    """Determines where each entry of a copy goes on this host, without changing anything.

    Raises Refused with the code `no_directory`, `is_directory`, `not_a_file`, `not_a_directory`, `forbidden`, `no_user`,
    `conflict`, `disk_full` or `disk`.
    """
    root = Path(args.path)
    with os_errors_as_refusals(root):
        if args.name is not None and root.is_dir():
            root /= args.name
    owner = None if args.owner is None else _find_owner(root, args.owner)

    top = root if entries[0].name else root.parent
    folders: dict[Path, tuple[Path, Path]] = {}
    """(resolved path, nearest existing directory) by requested path."""
    with os_errors_as_refusals(root / entries[0].name):
        resolved_top = top.resolve(strict=True)
        folders[top] = (resolved_top, resolved_top)
    places = []
    shared = SharedFiles()
    for entry in entries:
        requested = root / entry.name
        if requested.parent not in folders:
            raise refusal("malformed", requested, "its folder is not part of the copy")
        folder, staging_folder = folders[requested.parent]
        place = Place(entry, requested, folder / requested.name, staging_folder)
        if folder == staging_folder:
            with os_errors_as_refusals(requested):
                _inspect(place, shared)
                if args.mode is None:
                    _require_private(place)
        if entry.kind == "folder":
            folders[requested] = (place.path, place.staging_folder if place.old is None else place.path)
        places.append(place)
    _require_writable([place for place in places if place.needs_write])
    return CopyPlan(root, places, owner)


def _find_owner(root: Path, owner: str) -> tuple[int, int]:
    try:
        user = pwd.getpwuid(int(owner)) if owner.isdigit() else pwd.getpwnam(owner)
    except KeyError, OverflowError:
        raise refusal("no_user", root, f"this host has no user {owner}") from None
    if os.geteuid() not in (0, user.pw_uid):
        raise refusal("forbidden", root, f"only an agent that runs as root can make {owner} its owner")
    return user.pw_uid, user.pw_gid


def _inspect(place: Place, shared: SharedFiles) -> None:
    """Records in `place` what already exists at the destination. Raises Refused if the copy can't replace it."""
    kind = place.entry.kind
    if kind != "link" and place.path.is_symlink():
        target, place.link_to = resolve_guarded(place.path)
        place.link_kept = target != place.path
        if place.link_kept:
            place.path = target
            place.staging_folder = target.parent
        elif kind == "file" and place.path.is_file():
            _replace_link(place)
    try:
        place.old = place.path.lstat()
    except FileNotFoundError:
        return
    mode = place.old.st_mode
    if kind == "folder" and stat.S_ISLNK(mode):
        reason = f"other users could have made this link; if it is right, copy to {place.link_to}"
        raise refusal("not_a_directory", place.requested, reason)
    if kind == "folder" and not stat.S_ISDIR(mode):
        raise refusal("not_a_directory", place.requested, "a file has that name")
    if kind != "folder" and stat.S_ISDIR(mode):
        raise refusal("is_directory", place.requested, "a directory has that name")
    if not (stat.S_ISREG(mode) or stat.S_ISLNK(mode) or stat.S_ISDIR(mode)):
        raise refusal("not_a_file", place.requested, "a device, pipe or socket has that name")
    place.in_place = kind == "file" and shared.has(place.path, place.old)
    if place.in_place and not may_overwrite(place.path, place.old):
        reason = (
            "other users could have made this hard link; copy to another of its names, or delete it first"
        )
        raise refusal("forbidden", place.requested, reason)


def _replace_link(place: Place) -> None:
    """Prepares to replace an untrusted symlink with a file, which gets no more permissions than the link's target.

    Raises Refused if only the admin can have made the link, because programs would continue to read its target.
    """
    if is_guarded(place.path.parent):
        reason = f"it links into a folder that other users can change; copy to {place.path.resolve()}"
        raise refusal("forbidden", place.requested, reason)
    mode = place.entry.mode & (place.path.stat().st_mode | stat.S_IRWXU)
    place.entry = replace(place.entry, mode=mode)


def _require_private(place: Place) -> None:
    """Raises Refused if a private key would inherit world-readable permissions from the file that it replaces."""
    if place.entry.is_private_key and place.replaces_file and is_open_to_all(place.path):
        reason = "everyone can read this file, and the source is a private key; choose its mode with --mode"
        raise refusal("forbidden", place.requested, reason)


def all_may_enter(folder: Path) -> bool:
    return all(each.stat().st_mode & stat.S_IXOTH for each in (folder, *folder.parents))


def is_open_to_all(path: Path, may_enter: Callable[[Path], bool] = all_may_enter) -> bool:
    return bool(path.lstat().st_mode & stat.S_IROTH) and may_enter(path.parent)


def _require_writable(places: Sequence[Place]) -> None:
    """Raises Refused if two entries are the same file on this host, or if a disk is read-only or lacks the space."""
    by_path: dict[Path, Place] = {}
    by_inode: dict[tuple[int, int], Place] = {}
    by_folder: dict[Path, list[Place]] = {}
    for place in places:
        other = by_path.setdefault(place.path, place)
        if place.in_place and place.old:
            linked = by_inode.setdefault((place.old.st_dev, place.old.st_ino), place)
            if linked.entry.content != place.entry.content:
                other = linked
        if other is not place:
            reason = f"a link makes it the same file as {other.requested}; copy only one of them"
            raise refusal("conflict", place.requested, reason)
        by_folder.setdefault(place.staging_folder, []).append(place)

    needed = Counter[int]()
    for folder, inside in by_folder.items():
        requested = inside[0].requested
        with os_errors_as_refusals(requested):
            disk = os.statvfs(folder)
            if not os.access(folder, os.W_OK, effective_ids=True):
                code = errno.EROFS if disk.f_flag & os.ST_RDONLY else errno.EACCES
                raise OSError(code, os.strerror(code))
            device = folder.stat().st_dev
        needed[device] += sum(place.entry.size for place in inside)
        # Only root may use the reserved blocks.
        free = (disk.f_bfree if os.geteuid() == 0 else disk.f_bavail) * disk.f_frsize
        if free < needed[device]:
            reason = f"{free} bytes are free there, and the copy needs {needed[device]}"
            raise refusal("disk_full", requested, reason)


def compare(plan: CopyPlan) -> list[CopiedFile]:
    """Describes how each entry differs from what this host has."""
    files = []
    budget = DIFF_TOTAL_BYTES
    for place in plan.places:
        file = place.describe()
        files.append(file)
        if place.old is None:
            continue
        with os_errors_as_refusals(place.requested), open_folder(place.path.parent) as folder:
            path = folder / place.path.name
            has_other_size = place.replaces_file and place.old.st_size != place.entry.size
            file["is_same"] = not has_other_size and fingerprint_of(path) == place.entry.fingerprint
            if not place.replaces_file:
                file["new_mode"] = place.entry.mode
                continue
            file["old_mode"] = stat.S_IMODE(place.old.st_mode)
            if plan.owner and plan.owner[0] != place.old.st_uid:
                file["old_owner"] = _user_name(place.old.st_uid)
            if not file["is_same"] and place.old.st_size <= min(budget, DIFF_FILE_BYTES):
                with open_file(path) as old:
                    file["old"] = old.read(DIFF_FILE_BYTES)
                budget -= place.old.st_size
    return files


def _user_name(uid: int) -> str:
    try:
        return os_text(pwd.getpwuid(uid).pw_name)
    except KeyError:
        return str(uid)


@contextlib.contextmanager
def os_errors_as_refusals(path: Path) -> Iterator[None]:
    """Converts an OSError of the work on `path` to Refused with an explanation. PathHangs is passed through."""
    try:
        yield
    except PathHangs:
        raise
    except (FileNotFoundError, NotADirectoryError) as error:
        folder = path.parent
        if folder.is_dir():  # The missing directory is that of a symlink's target.
            folder = path.resolve().parent
        raise refusal("no_directory", path, f"there is no directory {folder}; create it first") from error
    except PermissionError as error:
        locked = next(filter(is_immutable, (path, path.parent)), None)
        reason = f"its agent runs as {_user_name(os.geteuid())}, which may not write there"
        if locked:
            reason = f"{locked} is immutable there; `chattr -i {locked}` allows changes"
        raise refusal("forbidden", path, reason) from error
    except OSError as error:
        if error.errno in DISK_FULL_ERRNOS:
            raise refusal("disk_full", path, "its disk is full") from error
        if error.errno == errno.ETXTBSY:
            reason = "this program is running, and is mounted or hard-linked elsewhere; stop it first"
            raise refusal("busy", path, reason) from error
        raise refusal("disk", path, str(error.strerror)) from error


def refusal(code: str, path: Path, reason: str) -> Refused:
    logger.debug("copy refused: %s", code)
    return Refused(code, os_text(f"{path}: {reason}"))
