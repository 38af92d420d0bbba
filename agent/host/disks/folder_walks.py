"""Serves this host's rows of `qd du`. Each folder is added up by a short-lived process at idle priority."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from msgspec.structs import replace

from agent.host.disks.disk_watch import DiskWatch
from agent.host.disks.walk_request import Sizes, SizesRequest
from agent.protocol.lists.disks import (
    DU,
    DU_TIMEOUT_S,
    ENTRIES,
    ENTRIES_MAX,
    FILLING,
    FULL,
    HANGING,
    ListedEntry,
)
from agent.protocol.lists.listing import Query, Report
from agent.protocol.ops.message import role_suffices
from agent.protocol.rights import require_max_role
from agent.system.processes.reader import Reader, ReaderFailed
from agent.system.runtime.tasks import Tasks
from agent.text.quantities import size_text
from discovery.errors import Refused
from discovery.wording import counted

logger = logging.getLogger(__name__)


READER = Reader("agent.host.disks.folder_sizes:read_sizes", SizesRequest, Sizes)
STARTUP_TIMEOUT_S = 6
"""Time allowed for the child process to start and respond, in addition to the scan itself."""
WALKS_MAX = 4
CACHE_MAX_AGE_S = 120.0
"""Maximum age of the cached scan that an alert uses."""
CACHE_WAIT_S = 2.5
"""Time that an alert's request waits for a running scan."""
NO_FOLDER = "no_folder"


class FolderWalks:
    """Runs disk usage scans for `qd du`. Full file systems are scanned in advance, because alerts can't wait for a scan."""

    def __init__(self, disks: DiskWatch, name: str, max_role: str) -> None:
        self._disks = disks
        self._name = name
        self._max_role = max_role
        self._running = 0
        self._tasks = Tasks("disks")
        self._background_walks: dict[str, tuple[float, asyncio.Task[Sizes]]] = {}
        """The (start time, task) of the latest scan of each full file system, by mount point."""
        self._cache: dict[str, Sizes] = {}
        self._background_lock = asyncio.Lock()

    async def close(self) -> None:
        await self._tasks.close()

    def prepare_alerts(self) -> None:
        """Starts a background `du` scan of each newly full local disk, so that its alert can name large folders.

        Has no timer of its own: it is called whenever this host's list of disks is requested.
        """
        rows = (each.row for each in self._disks.disks if each.row.mount.startswith("/"))
        full = {row.mount for row in rows if row.state == FULL and not row.share}
        # Forget the finished scans, and their results, of file systems that are no longer full.
        self._background_walks = {
            path: (began_at, task)
            for path, (began_at, task) in self._background_walks.items()
            if path in full or not task.done()
        }
        self._cache = {path: sizes for path, sizes in self._cache.items() if path in self._background_walks}
        # The host's `max_role` setting may forbid `qd du`.
        if role_suffices(self._max_role, DU.role):
            for path in full - self._background_walks.keys():
                self._start_background_walk(path)

    async def report(self, query: Query) -> Report[ListedEntry]:
        """Returns the largest files and folders in `query.path`, for `qd du`.

        A `brief` query fills in a notification, and needn't come from an operator. It is answered from a background scan,
        and only for the mount point of a full or filling disk. Raises Refused if the request isn't allowed, the path can't
        be read, or too many scans are running.
        """
        path = query.path
        if not path:
            return Report([])
        require_max_role(self._name, self._max_role, DU.role)
        self._check_path(path)
        if query.brief:
            if not any(
                each.row.mount == path and each.row.state in (FULL, FILLING) for each in self._disks.disks
            ):
                return Report([])
            sizes = await self._cached_sizes(path)
        else:
            sizes = await self._new_sizes(path, query.limit or ENTRIES)
        if sizes.error:
            raise Refused(NO_FOLDER, f"{path}: {sizes.error}; `qd disks` lists its file systems")
        return Report([replace(row, folder=path) for row in sizes.entries], _notes(sizes))

    def _check_path(self, path: str) -> None:
        if not path.startswith("/") or "\0" in path:
            raise Refused(NO_FOLDER, f"{path!r}: not an absolute path; start it with /")
        enclosing = [each.row for each in self._disks.disks if Path(path).is_relative_to(each.row.mount)]
        disk = max(enclosing, key=lambda row: len(row.mount), default=None)
        if disk is not None and disk.state == HANGING:
            logger.debug("refusing a scan: %s hangs", disk.mount)
            raise Refused(NO_FOLDER, f"{disk.mount}: {disk.reason}; check its mount")

    async def _new_sizes(self, path: str, limit: int) -> Sizes:
        if self._running >= WALKS_MAX:
            logger.debug("refusing a scan: %s are running", self._running)
            raise Refused(
                "busy", f"{WALKS_MAX} other folders are being scanned; try again in {DU_TIMEOUT_S} s"
            )
        self._running += 1
        try:
            return await _walk(path, limit)
        finally:
            self._running -= 1

    async def _cached_sizes(self, path: str) -> Sizes:
        began_at, walk = self._background_walks.get(path) or self._start_background_walk(path)
        if walk.done() and time.monotonic() - began_at > CACHE_MAX_AGE_S:
            _, walk = self._start_background_walk(path)
        await asyncio.wait([walk], timeout=CACHE_WAIT_S)
        return self._cache.get(path, Sizes())

    def _start_background_walk(self, path: str) -> tuple[float, asyncio.Task[Sizes]]:
        async def walk() -> Sizes:
            async with self._background_lock:
                self._cache[path] = await _walk(path, ENTRIES)
            return self._cache[path]

        logger.debug("starting a background scan of disk usage")
        self._background_walks[path] = time.monotonic(), self._tasks.spawn(walk())
        return self._background_walks[path]


async def with_containers(
    report: Report[ListedEntry], container_at: Callable[[str], Awaitable[str | None]]
) -> Report[ListedEntry]:
    """Returns the report with each entry's container name added, because container engines name their folders by id."""
    rows = [replace(row, container=await container_at(row.mostly or row.path)) for row in report.rows]
    return report._replace(rows=rows)


async def _walk(path: str, limit: int) -> Sizes:
    try:
        return await READER.run(
            SizesRequest(path, min(limit, ENTRIES_MAX), DU_TIMEOUT_S), DU_TIMEOUT_S + STARTUP_TIMEOUT_S
        )
    except ReaderFailed as error:
        logger.debug("the scan of disk usage failed: %s", type(error).__name__)
        return Sizes(error=str(error))


def _notes(sizes: Sizes) -> list[str]:
    notes = []
    if sizes.stopped_early:
        notes.append(f"stopped early, after {DU_TIMEOUT_S} s: sizes with > are larger; specify a subfolder")
    if sizes.unreadable:
        notes.append(f"{counted(sizes.unreadable, 'folder')} could not be read: sizes with > are larger")
    if sizes.rest:
        notes.append(f"and {sizes.rest:,} smaller, {size_text(sizes.rest_bytes)} in total")
    return notes
