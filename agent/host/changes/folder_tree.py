"""Changes of files in whole folder trees. Only folders that the kernel reports are listed again."""

from __future__ import annotations

import contextlib
import functools
import grp
import os
import pwd
import stat
import time
from collections import deque
from collections.abc import Collection, Container, Iterable, Iterator
from pathlib import PurePosixPath
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agent.host.changes.change import Change
from agent.host.changes.files import FileState, compare_folder, is_listed
from agent.process.host_text import host_text, restored_path, stored_path
from agent.process.host_time import host_time_ms
from agent.process.system.inotify import ATTRIBUTES, MASK, FileWatcher
from agent.process.system.mounts import read_mounts
from agent.process.system.path_calls import announce_path

FOLDERS_MAX = 5_000
DEPTH_MAX = 20
"""Levels of folders that are watched below a root. The time for a path grows with the square of its depth."""
ENTRIES_MAX = 10_000
"""Entries of a folder up to which its files are watched. Each change there has all of them looked at."""
LINKED_DEPTH = 2
"""Levels of folders that are watched below a link to a folder."""
UNWATCHED_EVERY_S = 60.0
"""Interval at which all folders are listed where the kernel can't watch them."""
SKIPPED = frozenset((".git", ".hg", ".svn", ".bzr"))

Folders = dict[str, bytes]
"""States of the files in each folder, encoded: thousands of objects would stay in the memory of an idle agent. Folders
and files are named as `stored_path` has them."""

_decoder = msgspec.msgpack.Decoder(dict[str, FileState])
_STORED_NS = range(-(2**63), 2**64)
"""Numbers that MessagePack has. tmpfs, XFS and Btrfs take times beyond them."""
LINKS_MAX = 40
"""Links on one way, as in the kernel."""
NOT_SETTINGS = (
    *("/bin", "/sbin", "/lib", "/lib64", "/usr/bin", "/usr/sbin", "/usr/lib", "/usr/lib64", "/usr/libexec"),
    *("/usr/share", "/usr/include", "/usr/src", "/nix", "/gnu", "/snap"),
    *("/proc", "/sys", "/dev", "/run", "/var/log", "/var/cache", "/var/spool"),
)
"""Folders whose files change with a package, which is listed, or all the time."""


class Listing(NamedTuple):
    """Files of a folder, with the time in milliseconds at which each changed, and the folders in it."""

    files: dict[str, FileState]
    changed_ms: dict[str, int]
    folders: list[str]
    folder_changed_ms: int
    exists: bool = True
    linked_files: tuple[str, ...] = ()
    """Files elsewhere whose state stands for a link in this folder."""
    is_too_large: bool = False
    """True if its files were left out."""

    def known_before(self, since_ms: int) -> dict[str, FileState]:
        """Returns the files as they may have been at an earlier time. One that changed later counts as new if its folder
        changed, too."""
        return {
            name: state if self.changed_ms[name] < since_ms else replace(state, mtime_ns=0)
            for name, state in self.files.items()
            if self.changed_ms[name] < since_ms or self.folder_changed_ms < since_ms
        }


class FolderTree:
    """Files below some folders. The caller keeps their states, so that nothing of it stays in memory."""

    def __init__(self, roots: Iterable[str]) -> None:
        self._roots = list(dict.fromkeys(os.path.realpath(_visited(root)) for root in roots))
        self._watcher = FileWatcher(MASK | ATTRIBUTES)
        self._is_watched = True
        self._listed_at = float("-inf")
        self._missing: list[str] = []
        """Roots that don't exist yet."""
        self._cut: dict[str, str] = {}
        """Folders of which something is left out, with the reason."""

    def left_out(self) -> list[str]:
        """Returns a sentence for each limit that the folders exceed, with one of these folders."""
        first = {why: folder for folder, why in sorted(self._cut.copy().items(), reverse=True)}
        return [f"{host_text(folder)}: {why}" for why, folder in first.items()]

    @property
    def missing_roots(self) -> list[str]:
        return self._missing

    def has_news(self) -> bool:
        """Returns False if the kernel watches all folders, and has seen no change."""
        return not self._is_watched or self._watcher.has_news()

    def changed_folders(self) -> set[str] | None:
        """Returns the folders to list again; None for all."""
        found = self._watcher.changed_folders()
        if not self._is_watched and time.monotonic() - self._listed_at >= UNWATCHED_EVERY_S:
            return None
        return (
            None
            if found is None
            else found | {root for root in self._missing if os.path.isdir(_visited(root))}  # noqa: PTH112
        )

    def update(
        self, known: Folders, changed: set[str] | None, since_ms: int | None, seen_ms: int
    ) -> Iterator[Change]:
        """Yields what changed in these folders, or in all, and updates `known`. With `since_ms` nothing is known yet, and
        only what changed after that time is a change. `seen_ms`: the time of the last look; the older files of a newly
        linked folder are no change."""
        all_known = list(map(restored_path, known))
        waiting = deque(sorted(changed if changed is not None else {*self._roots, *all_known}, reverse=True))
        known_inside: dict[str, set[str]] = {}
        for folder in all_known:
            known_inside.setdefault(folder.rpartition("/")[0], set()).add(folder)
        if changed is None:
            self._listed_at, self._is_watched = time.monotonic(), True
        seen, shares = set[str](), self._shares()
        links = Links(self._roots, shares)
        while waiting:
            folder = waiting.pop()
            key = stored_path(folder)
            if folder in seen:
                continue
            if why := self._why_left_out(folder, is_surplus=key not in known and len(known) >= FOLDERS_MAX):
                known.pop(key, None)
                self._cut[folder.rpartition("/")[0]] = why
                continue
            seen.add(folder)
            self._cut.pop(folder, None)
            real = links.resolve(folder)
            depth = None if real == folder else links.depth_behind(folder)
            if real is None or (depth is not None and links.target(folder) is None):
                known.pop(key, None)
                continue
            announce_path(folder)
            watched = self._watcher.watch([folder])  # before it is listed, so that nothing is missed
            listing = _list_folder(folder, real, shares, links, depth)
            watched = self._watcher.watch(listing.linked_files, folder) and watched
            if changed is not None:
                waiting += sorted(known_inside.get(folder, set()).difference(listing.folders))
            if not listing.exists:
                yield from _compare(folder, known.pop(key, b""), listing)
                continue
            self._is_watched = self._is_watched and watched
            inner = [each for each in listing.folders if stored_path(each) not in known]
            # Folders behind links come last, so that they can't crowd out the others.
            if depth is None:
                waiting.extend(inner)
            else:
                waiting.extendleft(reversed(inner))
            if listing.is_too_large:
                self._cut[folder] = (
                    f"it has over {ENTRIES_MAX:,} entries, so changes to its files aren't tracked"
                )
                known.setdefault(key, b"")
                continue
            new_ms = seen_ms if since_ms is None and depth is not None and key not in known else since_ms
            before = known.get(key, b"") if new_ms is None else _encode(listing.known_before(new_ms))
            known[key] = _encode(listing.files)
            if before != known[key]:
                yield from _compare(folder, before, listing)
        self._cut = {folder: why for folder, why in self._cut.items() if stored_path(folder) in known}
        self._missing = [root for root in self._roots if stored_path(root) not in known]

    def _why_left_out(self, folder: str, *, is_surplus: bool) -> str:
        if is_surplus:
            return f"changes in some subfolders aren't tracked, because {FOLDERS_MAX:,} others are watched"
        if all(
            folder[len(root) :].count("/") > DEPTH_MAX for root in self._roots if is_inside(folder, (root,))
        ):
            return f"changes in its subfolders aren't tracked, because they are over {DEPTH_MAX} levels deep"
        return ""

    def _shares(self) -> set[str]:
        """Returns the network and FUSE mounts, except those that hold a root. They are left out, because one that hangs
        would hold up all other changes."""
        served = {mount.path for mount in read_mounts() if mount.has_server}
        return {path for path in served if not any(is_inside(root, (path,)) for root in self._roots)}


def _visited(folder: str) -> str:
    announce_path(folder)
    return folder


def _encode(files: dict[str, FileState]) -> bytes:
    return msgspec.msgpack.encode({stored_path(name): state for name, state in files.items()})


def _decode(encoded: bytes) -> dict[str, FileState]:
    return {restored_path(name): state for name, state in _decoder.decode(encoded).items()}


def _compare(folder: str, before: bytes, listing: Listing) -> Iterator[Change]:
    known = _decode(before) if before else {}
    return compare_folder(
        folder, known, listing.files, listing.changed_ms, listing.folder_changed_ms, owner_name
    )


def _list_folder(folder: str, real: str, shares: Container[str], links: Links, depth: int | None) -> Listing:
    """Returns the content of a folder, whose path without links is `real`, and which is `depth` levels below a link. It
    doesn't exist if it can't be read."""
    files: dict[str, FileState] = {}
    changed: dict[str, int] = {}
    folders, linked = [], []
    try:
        changed_ms = _folder_changed_ms(os.stat(folder))  # noqa: PTH116
        names = os.listdir(folder)  # noqa: PTH208 - each entry of scandir would keep its status
        if is_too_large := len(names) > ENTRIES_MAX:
            with os.scandir(folder) as entries:
                names = [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)][:FOLDERS_MAX]
    except OSError:
        return Listing({}, {}, [], time.time_ns() // 1_000_000, exists=False)
    for name in sorted(names):
        path = os.path.join(folder, name)  # noqa: PTH118
        if f"{real}/{name}" in shares or name in SKIPPED:
            continue
        with contextlib.suppress(OSError):
            status = os.lstat(path)
            if stat.S_ISDIR(status.st_mode):
                folders += [path] if depth != LINKED_DEPTH else []
                continue
            if not is_listed(name):
                continue
            changed_ns = status.st_ctime_ns
            if stat.S_ISLNK(status.st_mode) and (target := links.target(path)) is not None:
                with contextlib.suppress(OSError):
                    behind = os.stat(target)  # noqa: PTH116
                    if stat.S_ISREG(behind.st_mode):
                        status, changed_ns = behind, max(changed_ns, behind.st_ctime_ns)
                        linked += [target] if os.access(target, os.R_OK) else []
                    elif stat.S_ISDIR(behind.st_mode) and depth is None:
                        folders.append(path)
            mtime_ns, ctime_ns = (
                at if at in _STORED_NS else at % 2**64 for at in (status.st_mtime_ns, changed_ns)
            )
            files[name] = FileState(
                mtime_ns, status.st_size, status.st_mode, status.st_uid, status.st_gid, ctime_ns
            )
            changed[name] = host_time_ms(changed_ns, 10**9) or changed_ms
    return Listing(files, changed, folders, changed_ms, linked_files=tuple(linked), is_too_large=is_too_large)


def _folder_changed_ms(status: os.stat_result) -> int:
    """Returns when a file last came into a folder or left it. Programs can set the mtime to anything, but not the ctime."""
    at_ns = status.st_mtime_ns if 0 < status.st_mtime_ns <= status.st_ctime_ns else status.st_ctime_ns
    return host_time_ms(at_ns, 10**9) or time.time_ns() // 1_000_000


@functools.lru_cache(maxsize=64)
def owner_name(uid: int, gid: int) -> str:
    """Returns `user:group`, with numbers for those without a name."""
    user, group = str(uid), str(gid)
    with contextlib.suppress(KeyError):
        user = pwd.getpwuid(uid).pw_name
    with contextlib.suppress(KeyError):
        group = grp.getgrgid(gid).gr_name
    return host_text(f"{user}:{group}")


def is_inside(path: str, folders: Collection[str]) -> bool:
    """Returns True if a path is one of these folders, or below one."""
    return f"{path}/".startswith(tuple(f"{folder.rstrip('/')}/" for folder in folders))


class Links:
    """Resolves links in a watched folder, such as settings that are kept in a checkout below /srv.

    It never touches `shares`, the mounts that can hang."""

    def __init__(self, roots: Collection[str], shares: Collection[str]) -> None:
        self._roots = roots
        self._shares = shares

    def resolve(self, path: str) -> str | None:
        """Returns a path without links; None if the way leads into a share, or in a circle."""
        found, left, links = "", path.split("/")[::-1], 0
        while left and links <= LINKS_MAX:
            name = left.pop()
            if name in ("", ".", ".."):
                found = found.rpartition("/")[0] if name == ".." else found
                continue
            if (step := f"{found}/{name}") in self._shares:
                return None
            try:
                target = os.readlink(step)  # noqa: PTH115 - for each link in /etc
            except OSError:
                found = step
                continue
            found, links = "" if target.startswith("/") else found, links + 1
            left += target.split("/")[::-1]
        return None if left else found or "/"

    def target(self, link: str) -> str | None:
        """Returns what a link leads to, if changes there count as the link's. Files in a root have their own name."""
        found = self.resolve(link)
        if found is None or is_inside(found, (*self._roots, *NOT_SETTINGS)):
            return None
        return None if any(is_inside(root, (found,)) for root in self._roots) else found

    def depth_behind(self, folder: str) -> int | None:
        """Returns how far a folder is below a link: 0 for the link itself, None if no link leads to it."""
        path = PurePosixPath(folder)
        direct = (at for at, each in enumerate((path, *path.parents)) if self.resolve(str(each)) == str(each))
        return None if (first := next(direct, 0)) == 0 else first - 1
