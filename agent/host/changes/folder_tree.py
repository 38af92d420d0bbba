"""Changes of files in whole folder trees. Only folders that the kernel reports are listed again."""

from __future__ import annotations

import contextlib
import functools
import grp
import os
import pwd
import stat
import time
from collections.abc import Container, Iterable, Iterator
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agent.host.changes.change import Change
from agent.host.changes.files import FileState, compare_folder, is_listed
from agent.process.host_text import host_text, restored_path, stored_path
from agent.process.host_time import host_time_ms
from agent.process.system.inotify import ATTRIBUTES, MASK, FileWatcher
from agent.process.system.mounts import read_mounts
from agent.process.system.path_calls import visit

FOLDERS_MAX = 5_000
UNWATCHED_EVERY_S = 60.0
"""Interval at which all folders are listed where the kernel can't watch them."""
SKIPPED = frozenset((".git", ".hg", ".svn", ".bzr"))

Folders = dict[str, bytes]
"""States of the files in each folder, encoded: thousands of objects would stay in the memory of an idle agent. Folders
and files are named as `stored_path` has them."""

_decoder = msgspec.msgpack.Decoder(dict[str, FileState])
_STORED_NS = range(-(2**63), 2**64)
"""Numbers that MessagePack has. tmpfs, XFS and Btrfs take times beyond them."""


class Listing(NamedTuple):
    """Files of a folder, with the time in milliseconds at which each changed, and the folders in it."""

    files: dict[str, FileState]
    changed_ms: dict[str, int]
    folders: list[str]
    folder_changed_ms: int
    exists: bool = True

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

    def update(self, known: Folders, changed: set[str] | None, since_ms: int | None) -> Iterator[Change]:
        """Yields what changed in these folders, or in all, and updates `known`. With `since_ms` nothing is known yet, and
        only what changed after that time is a change."""
        waiting = sorted(
            changed if changed is not None else {*self._roots, *map(restored_path, known)}, reverse=True
        )
        if changed is None:
            self._listed_at, self._is_watched = time.monotonic(), True
        seen, shares = set[str](), self._shares()
        while waiting:
            folder = waiting.pop()
            key = stored_path(folder)
            if folder in seen or (key not in known and len(known) >= FOLDERS_MAX):
                continue
            seen.add(folder)
            if any(f"{folder}/".startswith(f"{share}/") for share in shares):
                known.pop(key, None)
                continue
            visit(folder)
            watched = self._watcher.watch([folder])  # before it is listed, so that nothing is missed
            listing = _list_folder(folder, shares)
            if changed is not None:
                waiting += [each for each in _folders_in(folder, known) if each not in listing.folders]
            if not listing.exists:
                yield from _compare(folder, known.pop(key, b""), listing)
                continue
            self._is_watched = self._is_watched and watched
            waiting += [each for each in listing.folders if stored_path(each) not in known]
            before = known.get(key, b"") if since_ms is None else _encode(listing.known_before(since_ms))
            known[key] = _encode(listing.files)
            if before != known[key]:
                yield from _compare(folder, before, listing)
        self._missing = [root for root in self._roots if stored_path(root) not in known]

    def _shares(self) -> set[str]:
        """Returns the network and FUSE mounts below the roots. They are left out, because one that hangs would hold up all
        other changes."""
        inside = tuple(f"{root}/" for root in self._roots)
        return {mount.path for mount in read_mounts() if mount.has_server and mount.path.startswith(inside)}


def _visited(folder: str) -> str:
    visit(folder)
    return folder


def _folders_in(folder: str, known: Iterable[str]) -> Iterator[str]:
    """Yields the known folders that are directly in a folder."""
    inside = f"{folder}/"
    return (
        each
        for each in map(restored_path, known)
        if each.startswith(inside) and "/" not in each[len(inside) :]
    )


def _encode(files: dict[str, FileState]) -> bytes:
    return msgspec.msgpack.encode({stored_path(name): state for name, state in files.items()})


def _decode(encoded: bytes) -> dict[str, FileState]:
    return {restored_path(name): state for name, state in _decoder.decode(encoded).items()}


def _compare(folder: str, before: bytes, listing: Listing) -> Iterator[Change]:
    known = _decode(before) if before else {}
    return compare_folder(
        folder, known, listing.files, listing.changed_ms, listing.folder_changed_ms, owner_name
    )


def _list_folder(folder: str, left_out: Container[str]) -> Listing:
    """Returns the content of a folder, without the paths `left_out`. It doesn't exist if it can't be read."""
    files: dict[str, FileState] = {}
    changed: dict[str, int] = {}
    folders = []
    try:
        changed_ms = _folder_changed_ms(os.stat(folder))  # noqa: PTH116
        entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
    except OSError:
        return Listing({}, {}, [], time.time_ns() // 1_000_000, exists=False)
    for entry in entries:
        if entry.path in left_out:
            continue
        with contextlib.suppress(OSError):
            status = entry.stat(follow_symlinks=False)
            if stat.S_ISDIR(status.st_mode):
                if entry.name not in SKIPPED:
                    folders.append(entry.path)
            elif is_listed(entry.name):
                mtime_ns = (
                    status.st_mtime_ns if status.st_mtime_ns in _STORED_NS else status.st_mtime_ns % 2**64
                )
                files[entry.name] = FileState(
                    mtime_ns, status.st_size, status.st_mode, status.st_uid, status.st_gid
                )
                changed[entry.name] = host_time_ms(status.st_ctime_ns, 10**9) or changed_ms
    return Listing(files, changed, folders, changed_ms)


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
