"""Serves this host's rows of `qd du`. Each folder is added up by a short-lived process at idle priority."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from msgspec.structs import replace

from agent.core.lists.disks import DU, ENTRIES, ENTRIES_MAX, FULL, HANGING, WALK_LIMIT_S, ListedEntry
from agent.core.lists.listing import Query, Report
from agent.core.ops.message import role_suffices
from agent.core.quantities import size_text
from agent.core.rights import require_max_role
from agent.host.disks.disk_watch import DiskWatch
from agent.host.disks.walk_request import Sizes, SizesRequest
from agent.process.reader import Reader, ReaderFailed
from agent.process.tasks import Tasks
from discovery.errors import Refused
from discovery.wording import counted

READER = Reader("agent.host.disks.folder_sizes:read_sizes", SizesRequest, Sizes)
START_S = 6
"""Time for the process to start and to answer, on top of its walk."""
WALKS_MAX = 4
KEPT_S, KEPT_WAIT_S = 120.0, 2.5
"""Age after which the walk for an alert is repeated, and the time that an alert waits for it."""
NO_FOLDER = "no_folder"


class FolderWalks:
    """The walks of one node. Those of full file systems begin before their alert fires, which can't wait for them."""

    def __init__(self, disks: DiskWatch, name: str, max_role: str) -> None:
        self._disks = disks
        self._name, self._max_role = name, max_role
        self._running = 0
        self._tasks = Tasks("disks")
        self._kept: dict[str, tuple[float, asyncio.Task[Sizes]]] = {}
        """The last walk of each full file system, with its beginning."""
        self._known: dict[str, Sizes] = {}
        self._turn = asyncio.Lock()

    async def close(self) -> None:
        await self._tasks.close()

    def prepare_alerts(self) -> None:
        """Begins the walk of each local file system that has become full. Called only when somebody asks about them."""
        rows = (each.row for each in self._disks.disks if each.row.mount.startswith("/"))
        full = {row.mount for row in rows if row.state == FULL and not row.share}
        self._kept = {path: walk for path, walk in self._kept.items() if path in full or not walk[1].done()}
        self._known = {path: sizes for path, sizes in self._known.items() if path in self._kept}
        if role_suffices(self._max_role, DU.role):
            for path in full - self._kept.keys():
                self._begin(path)

    async def report(self, query: Query) -> Report[ListedEntry]:
        """Returns the largest entries of `query.path`; with `brief` at once, as far as they are known. Raises Refused."""
        if not (path := query.path):
            return Report([])
        require_max_role(self._name, self._max_role, DU.role)
        self._check(path)
        sizes = await (
            self._kept_sizes(path) if query.brief else self._new_sizes(path, query.limit or ENTRIES)
        )
        if sizes.error:
            raise Refused(NO_FOLDER, f"{path}: {sizes.error}; `qd disks` lists its file systems")
        return Report([replace(row, folder=path) for row in sizes.entries], _notes(sizes))

    def _check(self, path: str) -> None:
        if not path.startswith("/") or "\0" in path:
            raise Refused(NO_FOLDER, f"{path!r}: not an absolute path; start it with /")
        above = [each.row for each in self._disks.disks if Path(path).is_relative_to(each.row.mount)]
        if above and (disk := max(above, key=lambda row: len(row.mount))).state == HANGING:
            raise Refused(NO_FOLDER, f"{disk.mount}: {disk.reason}; check its mount")

    async def _new_sizes(self, path: str, most: int) -> Sizes:
        if self._running >= WALKS_MAX:
            raise Refused(
                "busy", f"{WALKS_MAX} other folders are being scanned; try again in {WALK_LIMIT_S} s"
            )
        self._running += 1
        try:
            return await _walk(path, most)
        finally:
            self._running -= 1

    async def _kept_sizes(self, path: str) -> Sizes:
        began_at, walk = self._kept.get(path) or self._begin(path)
        if walk.done() and time.monotonic() - began_at > KEPT_S:
            _, walk = self._begin(path)
        await asyncio.wait([walk], timeout=KEPT_WAIT_S)
        return self._known.get(path, Sizes())

    def _begin(self, path: str) -> tuple[float, asyncio.Task[Sizes]]:
        async def walk() -> Sizes:
            async with self._turn:
                self._known[path] = await _walk(path, ENTRIES)
            return self._known[path]

        self._kept[path] = time.monotonic(), self._tasks.spawn(walk())
        return self._kept[path]


async def with_containers(
    report: Report[ListedEntry], container_at: Callable[[str], Awaitable[str | None]]
) -> Report[ListedEntry]:
    """Names the container that owns each entry, because engines name their folders by id."""
    rows = [replace(row, container=await container_at(row.mostly or row.path)) for row in report.rows]
    return report._replace(rows=rows)


async def _walk(path: str, most: int) -> Sizes:
    try:
        return await READER.run(
            SizesRequest(path, min(most, ENTRIES_MAX), WALK_LIMIT_S), WALK_LIMIT_S + START_S
        )
    except ReaderFailed as error:
        return Sizes(error=str(error))


def _notes(sizes: Sizes) -> list[str]:
    notes = []
    if sizes.stopped_early:
        notes.append(f"stopped early, after {WALK_LIMIT_S} s: sizes with > are larger; specify a subfolder")
    if sizes.unreadable:
        notes.append(f"{counted(sizes.unreadable, 'folder')} could not be read: sizes with > are larger")
    if sizes.rest:
        notes.append(f"and {sizes.rest:,} smaller, {size_text(sizes.rest_bytes)} in total")
    return notes
