"""Computes the disk usage of a folder's entries, like `du`. Runs in a child process that `folder_walks` starts.

Mount points of other file systems are taken from the mount table and never accessed, because that could hang or trigger
an automount.
"""

import contextlib
import heapq
import os
import re
import stat
import time
from collections import Counter, deque
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from agent.host.disks.file_systems import storage_key
from agent.host.disks.walk_request import Sizes, SizesRequest
from agent.protocol.lists.disks import DELETED, FILE, FOLDER, ListedEntry
from agent.system.files.mounts import Mount, read_mounts, visible_mounts
from discovery.text import os_text

BLOCK_BYTES = 512
TURN_ENTRIES = 200
"""Number of entries scanned in one subfolder before switching to the next, so that a timed-out scan covers them all."""
MANY_FILES = 1000
"""The folder with the most files is always listed if it has at least this many, because it may be exhausting the inodes."""
DOMINANT_FRACTION = 0.7
"""Fraction of a folder's size that a subfolder must hold to be named as the main contributor."""
DOMINANT_DEPTH = 4
"""Maximum depth at which such a subfolder is searched for."""
_ESCAPED_BYTE = re.compile(r"\\x([89a-f][0-9a-f])")
_DELETED = " (deleted)"


def read_sizes(request: SizesRequest) -> Sizes:
    """Returns the largest entries of a folder. Sizes are partial if the scan reaches its time limit."""
    deadline = time.monotonic() + request.limit_s
    top = request.path
    try:
        if _ESCAPED_BYTE.search(top) and not os.path.lexists(top):
            # Undo the hex escapes with which `os_text` displays names that aren't UTF-8.
            top = _ESCAPED_BYTE.sub(lambda match: chr(0xDC00 + int(match[1], 16)), top)
        top = os.path.realpath(top, strict=True)
        status = os.lstat(top)
        if not stat.S_ISDIR(status.st_mode):
            return Sizes([_entry(top, BLOCK_BYTES * status.st_blocks, FILE)])
        walk = _Walk(top, request.most)
        deleted = list(_deleted_files(top, walk.numbers, time.monotonic() + request.limit_s / 4))
        walk.run(deadline)
    except OSError as error:
        return Sizes(error=error.strerror or str(error))

    rows = sorted([*walk.entries(), *deleted], key=lambda row: (-(row.size_bytes or 0), row.path))
    shown = _select_rows(rows, request.most)
    rest_bytes = walk.total_bytes - sum(row.size_bytes or 0 for row in shown if row.kind != DELETED)
    rest = walk.count - sum(row.kind != DELETED for row in shown)
    return Sizes(shown, rest, rest_bytes, walk.unreadable, not walk.is_complete)


def _select_rows(largest_first: list[ListedEntry], limit: int) -> list[ListedEntry]:
    """Selects the rows that `qd du` shows: the `limit` largest entries, and at most `limit` extra rows.

    The extra rows are deleted files that are still open, and the folder with the most files.
    """
    max_files = max([MANY_FILES, *(row.files or 0 for row in largest_first)])
    selected = []
    for rank, row in enumerate(largest_first):
        if rank < limit or row.kind == DELETED or row.files == max_files:
            selected.append(row)
    return selected[: 2 * limit]


def _entry(path: str, size: int, kind: str, held_by: str | None = None) -> ListedEntry:
    return ListedEntry(path=os_text(path), size_bytes=size, kind=kind, held_by=held_by)


class _Walk:
    """A time-limited scan of the disk usage below one folder. Hard-linked files count once."""

    def __init__(self, top: str, limit: int) -> None:
        self._top = top
        self._limit = limit
        self._skipped_mounts, self.numbers = _scan_boundaries(top, visible_mounts(read_mounts()))
        self._hard_links = set[tuple[int, int]]()
        self._files: list[tuple[int, str]] = []
        """A heap of the largest files in the top folder."""
        self._sizes = Counter[str]()
        """Bytes per folder down to DOMINANT_DEPTH, excluding subfolders that have their own entry."""
        self._counts = Counter[str]()
        """Recursive number of entries in each top-level subfolder."""
        self._scans = deque[tuple[str, Iterator[None]]]()
        """The unfinished (top-level subfolder, scan) pairs, which run round-robin."""
        self._partial = set[str]()
        self.count = self.total_bytes = self.unreadable = 0
        self.is_complete = False

    def run(self, deadline: float) -> None:
        """Scans until done, or until the monotonic `deadline`. Raises OSError if the top folder can't be read."""
        with os.scandir(self._top) as entries:
            for entry, size, is_folder in self._stat_entries(entries):
                self.count += 1
                self.total_bytes += size
                if is_folder:
                    self._sizes[entry.path] += size
                    self._scans.append((entry.path, self._count_below(entry.path)))
                elif len(self._files) < self._limit:
                    heapq.heappush(self._files, (size, entry.path))
                else:
                    heapq.heappushpop(self._files, (size, entry.path))
                if time.monotonic() >= deadline:
                    return

        while self._scans and time.monotonic() < deadline:
            _, scan = self._scans[0]
            if next(scan, "done") == "done":
                self._scans.popleft()
            else:
                self._scans.rotate(-1)
        self.is_complete = not self._scans

    def _count_below(self, subfolder: str) -> Iterator[None]:
        """Adds up one top-level subfolder, and yields regularly so that other scans can run.

        Yields between folders, so that no file descriptor stays open, except within a huge folder.
        """
        stack = [(subfolder, subfolder, 1)]
        turn_count = 0
        while stack:
            folder, charged_folder, depth = stack.pop()
            try:
                with os.scandir(folder) as entries:
                    for position, (entry, size, is_folder) in enumerate(self._stat_entries(entries), 1):
                        charge_to = entry.path if is_folder and depth < DOMINANT_DEPTH else charged_folder
                        self._sizes[charge_to] += size
                        self.total_bytes += size
                        if is_folder:
                            stack.append((entry.path, charge_to, depth + 1))
                        self._counts[subfolder] += 1
                        turn_count += 1
                        if position % (50 * TURN_ENTRIES) == 0:
                            yield
            except FileNotFoundError:
                pass
            except OSError:
                self.unreadable += 1
                self._partial.add(subfolder)
            turn_count += 1
            if turn_count >= TURN_ENTRIES:
                turn_count = 0
                yield

    def _stat_entries(
        self, entries: Iterator[os.DirEntry[str]]
    ) -> Iterator[tuple[os.DirEntry[str], int, bool]]:
        """Yields (entry, allocated bytes, is a folder) for the entries that are on the scanned file system."""
        for entry in entries:
            if entry.path in self._skipped_mounts:
                continue
            try:
                status = entry.stat(follow_symlinks=False)
            except FileNotFoundError:
                continue
            is_folder = stat.S_ISDIR(status.st_mode)
            inode = (status.st_dev, status.st_ino)
            size = 0 if inode in self._hard_links else BLOCK_BYTES * status.st_blocks
            if status.st_nlink > 1 and not is_folder:
                self._hard_links.add(inode)
            yield entry, size, is_folder

    def entries(self) -> Iterator[ListedEntry]:
        """Yields the largest top-level folders and files, and the folder with the most entries."""
        sizes = self._sizes.copy()
        children = dict[str, list[str]]()
        # Longer paths come first, so a folder's total is complete before it is added to its parent.
        for folder in sorted(sizes, key=len, reverse=True):
            parent = folder.rpartition("/")[0] or "/"
            children.setdefault(parent, []).append(folder)
            sizes[parent] += sizes[folder]

        partial = self._partial | {folder for folder, _ in self._scans}
        largest = heapq.nlargest(self._limit, children.get(self._top, ()), key=sizes.__getitem__)
        for folder in {*largest, *(folder for folder, _ in self._counts.most_common(1))}:
            mostly = folder
            while mostly in children and sizes[folder] > 0:
                largest_child = max(children[mostly], key=sizes.__getitem__)
                if sizes[largest_child] < DOMINANT_FRACTION * sizes[folder]:
                    break
                mostly = largest_child
            inner = os_text(mostly) if mostly != folder else None
            yield replace(
                _entry(folder, sizes[folder], FOLDER),
                files=self._counts[folder],
                mostly=inner,
                partial=folder in partial,
            )
        yield from (_entry(path, size, FILE) for size, path in self._files)


def _mounts_to_enter(top_mount: Mount, mounts: list[Mount]) -> list[Mount]:
    """Returns `top_mount` and the other mounts of its ZFS or btrfs pool, without mounts that show the same data again."""
    entered = [top_mount]
    # `root` is the folder of the file system that a mount exposes. Parents come first, and cover their subfolders.
    for mount in sorted(mounts, key=lambda each: len(each.root)):
        is_in_pool = (
            top_mount.kind in ("zfs", "btrfs")
            and storage_key(mount) == storage_key(top_mount)
            and "@" not in mount.source  # excludes ZFS snapshots
        )
        if not is_in_pool:
            continue
        is_covered = any(
            each.number == mount.number and Path(mount.root).is_relative_to(each.root) for each in entered
        )
        if not is_covered:
            entered.append(mount)
    return entered


def _scan_boundaries(top: str, mounts: list[Mount]) -> tuple[set[str], set[str]]:
    """Returns (mount points to skip, device numbers to include) for a disk usage scan of the folder `top`.

    Like `du -x`, the scan stays on one file system. It also enters other ZFS datasets and btrfs subvolumes of the same
    pool, because they share its space, but never counts the same data twice.
    """
    enclosing = [each for each in mounts if Path(top).is_relative_to(each.path)]
    if not enclosing:
        return {each.path for each in mounts}, set()
    top_mount = max(enclosing, key=lambda each: len(each.path))  # the innermost mount that contains `top`
    entered = _mounts_to_enter(top_mount, mounts)
    return {each.path for each in mounts} - {each.path for each in entered}, {each.number for each in entered}


def _deleted_files(top: str, numbers: set[str], deadline: float) -> Iterator[ListedEntry]:
    """Yields the deleted files below `top` that still use space, because a process has them open."""
    seen = set[tuple[int, int]]()
    for link in _open_files():
        if time.monotonic() >= deadline:
            return
        with contextlib.suppress(OSError):
            path = os.readlink(link)  # noqa: PTH115
            if not path.endswith(_DELETED) or not path.startswith(top.rstrip("/") + "/"):
                continue
            process = link.parent.parent
            fdinfo = (process / "fdinfo" / link.name).read_text("ascii", "replace")
            mount = re.search(r"mnt_id:\s*(\d+)", fdinfo)
            if not mount or not _is_on_devices(mount[1], numbers, process):
                continue
            status = link.stat()
            if status.st_blocks and not status.st_nlink and (status.st_dev, status.st_ino) not in seen:
                seen.add((status.st_dev, status.st_ino))
                name = (process / "comm").read_text("utf-8", "backslashreplace").strip()
                holder = f"{name} (pid {process.name})"
                yield _entry(
                    path.removesuffix(_DELETED), BLOCK_BYTES * status.st_blocks, DELETED, held_by=holder
                )


def _is_on_devices(mount_id: str, numbers: set[str], process: Path) -> bool:
    """Returns True if the mount `mount_id` is on a device whose `major:minor` number is in `numbers`.

    Mount ids differ between namespaces, so the id is looked up in `process`, a /proc/PID folder.
    """
    return any(each.id == mount_id and each.number in numbers for each in read_mounts(process / "mountinfo"))


def _open_files() -> Iterator[Path]:
    for process in Path("/proc").iterdir():
        if process.name.isdigit():
            with contextlib.suppress(OSError):
                yield from list((process / "fd").iterdir())
