"""Detects file changes in folder trees. After the first scan, only the folders that inotify reports are rescanned."""

import contextlib
import functools
import grp
import logging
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
from agent.host.changes.files import FileState, compare_folder, is_tracked
from agent.system.clocks.host_time import host_time_ms
from agent.system.files.inotify import ATTRIBUTES, MASK, FileWatcher
from agent.system.files.mounts import read_mounts
from agent.system.files.path_calls import announce_path
from agent.system.files.stored_paths import decode_path, encode_path
from discovery.text import os_text

logger = logging.getLogger(__name__)


FOLDERS_MAX = 5_000
DEPTH_MAX = 20
"""Maximum folder depth below a root. The time to resolve a path grows with the square of its depth."""
ENTRIES_MAX = 10_000
"""Maximum number of entries in a folder whose files are tracked, because each change causes a stat of every entry."""
LINKED_DEPTH = 2
"""Maximum folder depth that is watched below a symlink to a folder."""
UNWATCHED_EVERY_S = 60.0
"""Interval of full rescans when inotify can't watch every folder."""
SKIPPED = frozenset((".git", ".hg", ".svn", ".bzr"))

type Folders = dict[str, bytes]
"""MessagePack-encoded file states, by folder. Paths and names are in the form that `encode_path` returns.

The states stay encoded because thousands of objects would increase the memory of an idle agent.
"""

_decoder = msgspec.msgpack.Decoder(dict[str, FileState])
_STORED_NS = range(-(2**63), 2**64)
"""Range of MessagePack integers. Timestamps on tmpfs, XFS and Btrfs can exceed it."""
LINKS_MAX = 40
"""Maximum number of symlinks to follow in one path, as in the kernel."""
UNFOLLOWED_FOLDERS = (
    *("/bin", "/sbin", "/lib", "/lib64", "/usr/bin", "/usr/sbin", "/usr/lib", "/usr/lib64", "/usr/libexec"),
    *("/usr/share", "/usr/include", "/usr/src", "/nix", "/gnu", "/snap"),
    *("/proc", "/sys", "/dev", "/run", "/var/log", "/var/cache", "/var/spool"),
)
"""Symlinks into these folders aren't followed: their files change constantly, or with a package that is reported anyway."""


class Listing(NamedTuple):
    """The result of scanning one folder: its files, their change times, and its subfolders."""

    files: dict[str, FileState]
    changed_ms: dict[str, int]
    folders: list[str]
    folder_changed_ms: int
    exists: bool = True
    linked_files: tuple[str, ...] = ()
    """Targets of this folder's symlinks. A change to a target is reported as a change to its symlink."""
    is_too_large: bool = False
    """True if the folder has more than ENTRIES_MAX entries, so its files were skipped."""
    is_private: bool = False
    """True if the agent may not list the folder."""

    def estimate_files_at(self, since_ms: int) -> dict[str, FileState]:
        """Estimates a folder's file states at `since_ms` from timestamps, as a baseline for the first scan.

        A file that changed after `since_ms` is left out, and so appears as new, if the folder changed after that time too.
        Otherwise no file was added, so the file gets a different mtime and appears as modified.
        """
        states = {}
        for name, state in self.files.items():
            if self.changed_ms[name] < since_ms:
                states[name] = state
            elif self.folder_changed_ms < since_ms:
                states[name] = replace(state, mtime_ns=0)
        return states


class FolderTree:
    """Watches the files below some root folders. The caller stores the file states, so they don't stay in memory."""

    def __init__(self, roots: Iterable[str]) -> None:
        self._roots = list(dict.fromkeys(os.path.realpath(_announce(root)) for root in roots))
        self._watcher = FileWatcher(MASK | ATTRIBUTES)
        self._is_watched = True
        self._listed_at = float("-inf")
        self._missing: list[str] = []
        """Roots that don't exist yet."""
        self._skip_reasons: dict[str, str] = {}
        """The reason why a folder is only partly tracked, by folder."""
        self.private_folders = frozenset[str]()
        """The folders that the agent may not list."""

    def limit_warnings(self) -> list[str]:
        """Returns a warning for each exceeded limit on folder size, depth or count, with one affected folder as an
        example.
        """
        example_folders = {
            reason: folder for folder, reason in sorted(self._skip_reasons.copy().items(), reverse=True)
        }
        return [f"{os_text(folder)}: {reason}" for reason, folder in example_folders.items()]

    @property
    def missing_roots(self) -> list[str]:
        return self._missing

    def may_have_changed(self) -> bool:
        """Returns True if a rescan may be needed: inotify has pending events, or doesn't watch every folder."""
        return not self._is_watched or self._watcher.has_pending_events()

    def changed_folders(self) -> set[str] | None:
        """Returns the folders to rescan, or None if all of them need a rescan."""
        changed = self._watcher.changed_folders()
        if not self._is_watched and time.monotonic() - self._listed_at >= UNWATCHED_EVERY_S:
            return None
        if changed is None:
            return None
        new_roots = {root for root in self._missing if os.access(f"{_announce(root)}/.", os.R_OK)}
        return changed | new_roots

    def update(
        self, snapshots: Folders, changed: set[str] | None, since_ms: int | None, seen_ms: int
    ) -> Iterator[Change]:
        """Rescans the `changed` folders (all if None), yields their file changes, and updates `snapshots` in place.

        Each folder is listed and compared with its snapshot. New and vanished subfolders are queued and handled in the
        same way.

        `since_ms` is set for the very first scan, which reports only files changed after that time. `seen_ms` is the
        time of the previous scan: older files in a newly symlinked folder aren't reported.
        """
        stored_folders = list(map(decode_path, snapshots))
        queue = deque(
            sorted(changed if changed is not None else {*self._roots, *stored_folders}, reverse=True)
        )
        stored_subfolders = _group_by_parent(stored_folders)
        if changed is None:
            self._listed_at = time.monotonic()
            # A full scan renews all inotify watches. Any watch that fails below clears this flag.
            self._is_watched = True

        seen = set[str]()
        private = set[str]()
        shares = self._shares()
        links = LinkResolver(self._roots, shares)
        while queue:
            folder = queue.pop()
            key = encode_path(folder)
            if folder in seen:
                continue
            is_surplus = key not in snapshots and len(snapshots) >= FOLDERS_MAX
            reason = self._skip_reason(folder, is_surplus=is_surplus)
            if reason:
                snapshots.pop(key, None)
                self._skip_reasons[folder.rpartition("/")[0]] = reason
                continue

            seen.add(folder)
            self._skip_reasons.pop(folder, None)
            location = _resolve_folder(folder, links)
            if location is None:
                snapshots.pop(key, None)
                continue
            real_path, link_depth = location

            announce_path(folder)  # names the folder in the error if this thread hangs
            is_watched = self._watcher.watch([folder])  # before it is listed, so that nothing is missed
            listing = _list_folder(folder, real_path, shares, links, link_depth)
            is_watched = self._watcher.watch(listing.linked_files, folder) and is_watched
            if changed is not None:
                # Visit subfolders that have disappeared, to report their files as removed.
                queue += sorted(stored_subfolders.get(folder, set()).difference(listing.folders))
            if listing.is_private:  # Its files are unknown, not removed.
                snapshots.pop(key, None)
                private.add(folder)
                continue
            if not listing.exists:
                yield from _compare(folder, snapshots.pop(key, b""), listing)
                continue

            self._is_watched = self._is_watched and is_watched
            _queue_new_subfolders(queue, listing, snapshots, is_behind_link=link_depth is not None)

            # A new symlink exposes files that existed before, which must not all be reported as new.
            is_newly_linked = link_depth is not None and key not in snapshots
            baseline_ms = seen_ms if since_ms is None and is_newly_linked else since_ms
            yield from self._update_snapshot(snapshots, folder, listing, baseline_ms)

        self._finish_scan(snapshots)
        self._update_private_folders(seen, private)

    def _update_private_folders(self, scanned: set[str], private: set[str]) -> None:
        """Updates the set of folders that the agent may not list. Entries in or directly below `scanned` are replaced."""
        unchanged = {
            each for each in self.private_folders if scanned.isdisjoint((each, each.rpartition("/")[0]))
        }
        # A folder inside another private folder may not even exist.
        self.private_folders = frozenset(unchanged.union(filter(os.path.lexists, private)))

    def _finish_scan(self, snapshots: Folders) -> None:
        """Drops the warnings about folders that are no longer tracked, and records which roots don't exist."""
        self._skip_reasons = {
            folder: reason
            for folder, reason in self._skip_reasons.items()
            if encode_path(folder) in snapshots
        }
        self._missing = [root for root in self._roots if encode_path(root) not in snapshots]

    def _update_snapshot(
        self, snapshots: Folders, folder: str, listing: Listing, baseline_ms: int | None
    ) -> Iterator[Change]:
        """Stores a folder's new snapshot, and yields the changes since the old one, or since `baseline_ms` if set."""
        key = encode_path(folder)
        if listing.is_too_large:
            logger.debug("skipping the files of a folder with over %s entries", ENTRIES_MAX)
            self._skip_reasons[folder] = (
                f"it has over {ENTRIES_MAX:,} entries, so changes to its files aren't tracked"
            )
            snapshots.setdefault(key, b"")
            return

        if baseline_ms is None:
            before = snapshots.get(key, b"")
        else:
            before = _encode(listing.estimate_files_at(baseline_ms))
        snapshots[key] = _encode(listing.files)
        if before != snapshots[key]:
            yield from _compare(folder, before, listing)

    def _skip_reason(self, folder: str, *, is_surplus: bool) -> str:
        if is_surplus:
            return f"changes in some subfolders aren't tracked, because {FOLDERS_MAX:,} others are watched"
        depths = (folder[len(root) :].count("/") for root in self._roots if is_inside(folder, (root,)))
        if all(depth > DEPTH_MAX for depth in depths):
            return f"changes in its subfolders aren't tracked, because they are over {DEPTH_MAX} levels deep"
        return ""

    def outside(self, paths: Iterable[str]) -> dict[str, str]:
        """Returns the real path of each absolute path that leads neither into a watched folder nor to a network mount."""
        links = LinkResolver(self._roots, self._shares())
        resolved = {path: links.resolve(path) for path in paths if path.startswith("/") and "\0" not in path}
        return {
            path: real
            for path, real in resolved.items()
            if real and real != "/" and not is_inside(real, self._roots)
        }

    def _shares(self) -> set[str]:
        """Returns the network and FUSE mount points to skip, because a hung mount would block the whole scan.

        A mount that contains a watched root is not skipped.
        """
        served = {mount.path for mount in read_mounts() if mount.has_server}
        return {path for path in served if not any(is_inside(root, (path,)) for root in self._roots)}


def _group_by_parent(folders: Iterable[str]) -> dict[str, set[str]]:
    subfolders: dict[str, set[str]] = {}
    for folder in folders:
        subfolders.setdefault(folder.rpartition("/")[0], set()).add(folder)
    return subfolders


def _announce(folder: str) -> str:
    """Records `folder` as the path to report if this thread hangs, and returns it unchanged."""
    announce_path(folder)
    return folder


def _encode(files: dict[str, FileState]) -> bytes:
    return msgspec.msgpack.encode({encode_path(name): state for name, state in files.items()})


def _decode(encoded: bytes) -> dict[str, FileState]:
    return {decode_path(name): state for name, state in _decoder.decode(encoded).items()}


def _compare(folder: str, before: bytes, listing: Listing) -> Iterator[Change]:
    old_files = _decode(before) if before else {}
    return compare_folder(
        folder, old_files, listing.files, listing.changed_ms, listing.folder_changed_ms, owner_name
    )


def _resolve_folder(folder: str, links: LinkResolver) -> tuple[str, int | None] | None:
    """Returns a folder's (real path, depth below a symlink), or None if that symlink must not be followed.

    The depth is None if the path has no symlink.
    """
    real_path = links.resolve(folder)
    link_depth = None if real_path == folder else links.depth_below_link(folder)
    if real_path is None or (link_depth is not None and links.target(folder) is None):
        return None
    return real_path, link_depth


def _queue_new_subfolders(
    queue: deque[str], listing: Listing, snapshots: Folders, *, is_behind_link: bool
) -> None:
    """Adds the subfolders that have no snapshot yet to the scan queue, which is consumed from the right."""
    new_subfolders = [each for each in listing.folders if encode_path(each) not in snapshots]
    # Folders behind symlinks come last, so that they can't use up FOLDERS_MAX before the others.
    if is_behind_link:
        queue.extendleft(reversed(new_subfolders))
    else:
        queue.extend(new_subfolders)


def _entry_names(folder: str) -> tuple[list[str], bool]:
    """Returns (entry names, True if there are over ENTRIES_MAX). With that many, only subfolders are listed."""
    names = os.listdir(folder)  # noqa: PTH208 - each entry of scandir would keep its status
    is_too_large = len(names) > ENTRIES_MAX
    if is_too_large:
        with os.scandir(folder) as entries:
            names = [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)][:FOLDERS_MAX]
    return names, is_too_large


def _stat_target(target: str) -> os.stat_result | None:
    """Returns the status of a symlink's target, or None if the target is missing or inaccessible."""
    try:
        return os.stat(target)  # noqa: PTH116
    except OSError:
        return None


def _list_folder(
    folder: str, real_path: str, shares: Container[str], links: LinkResolver, link_depth: int | None
) -> Listing:
    """Lists one folder's files with their metadata, and the subfolders to scan next.

    `real_path` is the folder with symlinks resolved. `shares` has the network mount points to skip. `link_depth` is the
    folder's depth below a symlink, or None if its path has no symlink.
    """
    files: dict[str, FileState] = {}
    file_times_ms: dict[str, int] = {}
    folders = []
    link_targets = []
    try:
        # The dot also tests the permission to enter the folder.
        changed_ms = _folder_changed_ms(os.stat(f"{folder}/."))  # noqa: PTH116
        names, is_too_large = _entry_names(folder)
    except OSError as error:
        is_private = isinstance(error, PermissionError)
        return Listing({}, {}, [], time.time_ns() // 1_000_000, exists=False, is_private=is_private)

    for name in sorted(names):
        path = os.path.join(folder, name)  # noqa: PTH118
        if f"{real_path}/{name}" in shares or name in SKIPPED:
            continue
        with contextlib.suppress(OSError):  # The entry may vanish during the scan.
            status = os.lstat(path)
            if stat.S_ISDIR(status.st_mode):
                if link_depth != LINKED_DEPTH:  # the depth limit below a symlink
                    folders.append(path)
                continue
            if not is_tracked(name):
                continue

            changed_ns = status.st_ctime_ns
            target = links.target(path) if stat.S_ISLNK(status.st_mode) else None
            target_status = None if target is None else _stat_target(target)
            if target is not None and target_status is not None:
                if stat.S_ISREG(target_status.st_mode):
                    # Changes to the target file are reported under the symlink's name.
                    status = target_status
                    changed_ns = max(changed_ns, target_status.st_ctime_ns)
                    if os.access(target, os.R_OK):  # inotify needs read permission.
                        link_targets.append(target)
                elif stat.S_ISDIR(target_status.st_mode) and link_depth is None:
                    folders.append(path)  # Only the first folder symlink in a path is followed.
            files[name] = file_state(status, changed_ns)
            # Convert from nanoseconds. The folder's time replaces an invalid timestamp.
            file_times_ms[name] = host_time_ms(changed_ns, 10**9) or changed_ms
    return Listing(
        files, file_times_ms, folders, changed_ms, linked_files=tuple(link_targets), is_too_large=is_too_large
    )


def file_state(status: os.stat_result, changed_ns: int) -> FileState:
    """Converts a stat result to a FileState. Timestamps too large for MessagePack are reduced modulo 2**64."""
    mtime_ns = status.st_mtime_ns
    if mtime_ns not in _STORED_NS:
        mtime_ns %= 2**64
    if changed_ns not in _STORED_NS:
        changed_ns %= 2**64
    return FileState(mtime_ns, status.st_size, status.st_mode, status.st_uid, status.st_gid, changed_ns)


def _folder_changed_ms(status: os.stat_result) -> int:
    """Returns when an entry was last added to or removed from a folder.

    That is normally the mtime. Programs can set the mtime to anything, so the ctime is used if the mtime isn't positive
    or is later than the ctime.
    """
    at_ns = status.st_mtime_ns if 0 < status.st_mtime_ns <= status.st_ctime_ns else status.st_ctime_ns
    return host_time_ms(at_ns, 10**9) or time.time_ns() // 1_000_000


@functools.lru_cache(maxsize=64)
def owner_name(uid: int, gid: int) -> str:
    """Returns `user:group`. A user or group without a name is shown by its numeric id."""
    user = str(uid)
    group = str(gid)
    with contextlib.suppress(KeyError):
        user = pwd.getpwuid(uid).pw_name
    with contextlib.suppress(KeyError):
        group = grp.getgrgid(gid).gr_name
    return os_text(f"{user}:{group}")


def is_inside(path: str, folders: Collection[str]) -> bool:
    """Returns True if a path is one of these folders, or below one."""
    return f"{path}/".startswith(tuple(f"{folder.rstrip('/')}/" for folder in folders))


class LinkResolver:
    """Resolves symlinks in watched folders, such as links from /etc to a checkout in /srv.

    Never accesses the mount points in `shares`, because they can hang.
    """

    def __init__(self, roots: Collection[str], shares: Collection[str]) -> None:
        self._roots = roots
        self._shares = shares

    def resolve(self, path: str) -> str | None:
        """Returns `path` with symlinks resolved, or None if it leads into a network mount or a symlink loop."""
        resolved = ""
        remaining = path.split("/")[::-1]
        link_count = 0
        while remaining and link_count <= LINKS_MAX:
            name = remaining.pop()
            if name in ("", "."):
                continue
            if name == "..":
                resolved = resolved.rpartition("/")[0]
                continue
            step = f"{resolved}/{name}"
            if step in self._shares:
                return None
            try:
                target = os.readlink(step)  # noqa: PTH115 - for each link in /etc
            except OSError:  # not a symlink
                resolved = step
                continue
            link_count += 1
            if target.startswith("/"):
                resolved = ""
            remaining += target.split("/")[::-1]
        return None if remaining else resolved or "/"

    def target(self, link: str) -> str | None:
        """Returns a symlink's target if changes to the target should be reported under the link's name, or else None.

        Targets inside a watched root are excluded, because they are reported under their own name.
        """
        resolved = self.resolve(link)
        if resolved is None or is_inside(resolved, (*self._roots, *UNFOLLOWED_FOLDERS)):
            return None
        return None if any(is_inside(root, (resolved,)) for root in self._roots) else resolved

    def depth_below_link(self, folder: str) -> int | None:
        """Returns a folder's depth below a symlink: 0 for the symlink itself, None if the path has no symlink."""
        path = PurePosixPath(folder)
        for levels_up, ancestor in enumerate((path, *path.parents)):
            if self.resolve(str(ancestor)) == str(ancestor):
                return levels_up - 1 if levels_up else None
        return None
