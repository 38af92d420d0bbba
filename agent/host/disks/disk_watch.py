"""Watches the file systems of this host, and serves its rows of `qd disks`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from agent.chain.journal.journal import Journal
from agent.core.lists.disks import OK, ListedDisk
from agent.core.lists.listing import Query, Report, UnreadSource
from agent.core.reading import Reading, unread_if_stuck
from agent.host.disk_lines import DiskLines
from agent.host.disks.block_devices import block_state, has_lost_its_disk, zfs_states
from agent.host.disks.disk_states import Disk, DiskMemory, Look, judge, problem_text, shortened
from agent.host.disks.file_systems import FileSystem, file_systems, is_ignored, takes_no_writes
from agent.host.disks.fstab import FSTAB, Wanted, read_fstab
from agent.host.disks.missing_watch import MissingWatch
from agent.host.disks.space import Space, rounded_up
from agent.host.disks.space_probes import Answer, SpaceProbes, Unknown
from agent.host.disks.thin_pools import active_thin_pools
from agent.process.event_log import wall_ms
from agent.process.host_text import host_text
from agent.process.process_id import boot_id
from agent.process.system.mounts import Mount, parse_mounts, read_table, visible_mounts
from agent.process.system.path_calls import call_on_path
from agent.process.tasks import Tasks
from agent.process.ticker import tick
from discovery.errors import Refused
from discovery.member import MOUNT_MAX_BYTES

LOOK_EVERY_S = 30.0
FRESH_S = 2.0
"""Age of a look that is returned again."""
ANSWER_WAIT_S, FIRST_WAIT_S = 1.0, 8.0
"""Time for a new look when somebody asks. After that the last one is returned, if there is one."""
STORE_EVERY_S = 3600.0
MEMORY_FACT = "disks"
MOUNTS, MOUNTS_OF_INIT = "proc/self/mountinfo", "proc/1/mountinfo"


class DiskWatch:
    """`machine()` is that field of the rows. `on_problem` gets a few words about the worst file system when they change;
    none when all are well. `root`: the folder with /proc, /sys, /dev and /etc."""

    def __init__(
        self,
        journal: Journal,
        ignored: Sequence[str],
        machine: Callable[[], str],
        on_problem: Callable[[str], None],
        kernel: Callable[[], DiskLines] = DiskLines,
        root: Path = Path("/"),
    ) -> None:
        self._kernel, self._root = kernel, root
        self._machine = machine
        self._journal = journal
        self._ignored = ignored
        self._full_percent: float | None = None
        self._on_problem = on_problem
        self._memory = journal.get(MEMORY_FACT, {}, dict[str, DiskMemory])
        self._probes = SpaceProbes()
        self._tasks = Tasks("disks")
        self._looking: asyncio.Task[None] | None = None
        self._looked_at = self._stored_at = float("-inf")
        self._stored: object = None
        self._table: tuple[bytes, list[str]] | None = None
        self._folders = set[str]()
        """All folders at which something is mounted."""
        self._mounts = Reading[list[FileSystem]]("mounts", [])
        self._readings: dict[str, Reading[Disk | None]] = {}
        self._fstab = Reading[Wanted | None]("fstab", None)
        self._missing = MissingWatch(journal, root, lambda *names: is_ignored(self._ignored, *names))
        self._problem = ""
        self.disks: list[Disk] = []
        """The verdicts of the last look, the fullest first."""

    async def run(self) -> None:
        """Looks as long as the node runs."""
        while True:
            await asyncio.wait([self._look_soon()])
            await tick(LOOK_EVERY_S)

    async def close(self) -> None:
        await self._tasks.close()
        await self._probes.close()

    def configure(self, ignored: Sequence[str], full_percent: float | None) -> None:
        """Applies the settings `ignore_disks` and `disk_full`."""
        if (ignored, full_percent) == (self._ignored, self._full_percent):
            return
        self._ignored = ignored
        self._full_percent = full_percent
        self._table = None
        if self._looking is not None:
            self._looking = self._tasks.spawn(self._look_after(self._looking))

    async def _look_after(self, running: asyncio.Task[None]) -> None:
        await asyncio.wait([running])
        await self._look()

    def fullest(self) -> tuple[int, str] | None:
        """Returns the permille in use of the fullest local file system, and its folder."""
        if not self.disks or (level := self.disks[0].level) is None:
            return None
        return rounded_up(level, 1000), shortened(self.disks[0].row.mount, MOUNT_MAX_BYTES)

    def problem_began_ms(self) -> int | None:
        """Returns when the latest problem of a file system began; None if all are well."""
        return max((each.since_ms for each in self.disks if each.row.state != OK), default=None)

    async def report(self, query: Query) -> Report[ListedDisk]:
        """Returns the rows of this host. `brief`: only those that aren't `ok` or have errors, as of the last look. Raises
        Refused before the first look has ended: no rows would end alerts."""
        is_first = self._looked_at == float("-inf")
        if is_first or (not query.brief and time.monotonic() - self._looked_at > FRESH_S):
            await asyncio.wait([self._look_soon()], timeout=FIRST_WAIT_S if is_first else ANSWER_WAIT_S)
        if self._looked_at == float("-inf"):
            raise Refused("busy", "the file systems have not responded yet; try again")
        now_ms = wall_ms()
        listed = [each for each in self.disks if each.row.state != OK or each.row.errors or not query.brief]
        machine = self._machine() if listed else None
        old = {reading.source: reading.ago_ms for reading in self._readings.values()}
        rows = []
        for each in listed:
            ago_ms = old.get(each.row.mount)
            since_ms = max(0, now_ms - each.since_ms - (ago_ms or 0))
            rows.append(replace(each.row, since_ms=since_ms, machine=machine, ago_ms=ago_ms))
        return Report(rows, unread=self.unread())

    def unread(self) -> list[UnreadSource]:
        found = [each for reading in self._readings.values() for each in reading.unread()]
        return (
            self._mounts.unread()
            + self._fstab.unread()
            + found
            + self._missing.unread()
            + unread_if_stuck("file systems", self._looked_at, 4 * LOOK_EVERY_S)
        )

    def _look_soon(self) -> asyncio.Task[None]:
        if self._looking is None or self._looking.done():
            self._looking = self._tasks.spawn(self._look())
        return self._looking

    async def _look(self) -> None:
        pools = zfs_states(self._root) if (self._root / "dev/zfs").exists() else {}  # a guest can't ask them
        self._read_mounts(sorted(pools))
        unplugged = [each for each in self._mounts.value if has_lost_its_disk(self._root, each.mounts[0])]
        mounted = [each for each in self._mounts.value if each not in unplugged]
        thin = [each for each in active_thin_pools(self._root) if self._is_watched(each)]
        answers = [each for each in await self._probes.ask([*mounted, *thin]) if self._is_watched(each[0])]
        read_only = _read_only([each for each, _ in answers], self._root)
        there = {
            host_text(each) for each in self._folders - {m.path for each in unplugged for m in each.mounts}
        }
        if read_only or self._missing.lacks(there) or self._fstab.reason:
            with self._fstab.attempt():  # after a failure the last known lines count
                read = partial(read_fstab, self._root, self._folders)
                self._fstab.succeed(await call_on_path(self._root / FSTAB, read))
        memories, judged = self._judge(answers, read_only)
        wanted = None if self._fstab.value is None else set(map(host_text, self._fstab.value.always))
        found = [(each, disk is not None and disk.row.state != OK) for each, disk in judged]
        await self._missing.update(found, there, pools, wanted)
        awaited = tuple(f" {mount}" for mount in self._missing.awaited())
        self._memory = {key: each for key, each in self._memory.items() if key.endswith(awaited)} | memories
        disks = [row for each, disk in judged if disk is not None for row in self._rows_of(each, disk)]
        self.disks = sorted(
            [*disks, *self._missing.disks()], key=lambda disk: 1.0 if disk.level is None else -disk.level
        )
        self._looked_at = time.monotonic()
        self._store()
        if (problem := problem_text(disk.row for disk in self.disks)) != self._problem:
            self._problem = problem
            self._on_problem(problem)

    def _is_watched(self, file_system: FileSystem) -> bool:
        return not is_ignored(self._ignored, file_system.path, file_system.device)

    def _read_mounts(self, pools: list[str]) -> None:
        if not (table := read_table(self._root / MOUNTS)):
            self._mounts.fail(f"/{MOUNTS} can't be read, so new mounts are not shown")
        elif (table, pools) != self._table:
            self._table, mounts = (table, pools), parse_mounts(table)
            self._folders = {each.path for each in visible_mounts(mounts)}
            self._mounts.succeed(file_systems(mounts, self._ignored, pools))
        else:
            self._mounts.succeed(self._mounts.value)

    def _judge(
        self, answers: Sequence[tuple[FileSystem, Answer]], read_only: set[str]
    ) -> tuple[dict[str, DiskMemory], list[tuple[FileSystem, Disk | None]]]:
        """Returns the memories of these file systems, and the last verdict on each."""
        before, self._readings, memories, judged = self._readings, {}, {}, []
        writable, log, now_ms = (self._fstab.value or Wanted()).writable, self._kernel(), wall_ms()
        for each, answer in answers:
            key = host_text(f"{each.device} {each.path}")
            memory = memories[key] = self._memory.get(key) or DiskMemory()
            reading = self._readings[key] = before.get(key) or Reading(host_text(each.path), None)
            if not isinstance(answer, Unknown):
                space, problem = (answer, "") if isinstance(answer, Space) else (None, answer)
                is_wanted = any(mount.path in writable for mount in each.mounts)
                block = block_state(self._root, each.mounts[0], log)
                look = Look(each, space, problem, each.path in read_only, is_wanted, block)
                reading.succeed(judge(look, memory, boot_id(), now_ms, self._full_percent))
            elif answer.why:
                reading.fail(f"{reading.source} was not read: {answer.why}", is_absent=answer.is_absent)
            else:  # it has just gone, or is closed to this agent
                reading.succeed(None)
            judged.append((each, reading.value))
        return memories, judged

    def _rows_of(self, file_system: FileSystem, disk: Disk) -> list[Disk]:
        """Returns its row. A further folder of it that was missing has one for a while, as evidence for its alert's end."""
        folders = (host_text(each.path) for each in file_system.mounts[1:] if disk.row.state == OK)
        back = [disk._replace(row=replace(disk.row, mount=at)) for at in folders if self._missing.is_back(at)]
        return [disk, *back]

    def _store(self) -> None:
        """Stores the memory when a state has changed. The trends can wait."""
        states = [
            (key, e.state, e.short, e.writable_in, e.mounting, e.full_percent)
            for key, e in self._memory.items()
        ]
        if states != self._stored or self._looked_at - self._stored_at >= STORE_EVERY_S:
            self._stored, self._stored_at = states, self._looked_at
            self._journal.set(MEMORY_FACT, self._memory or None)


def _read_only(mounted: Sequence[FileSystem], root: Path) -> set[str]:
    """Returns the folders of the file systems that take no writes."""
    suspects = [each for each in mounted if takes_no_writes(each, ())]
    found = {each.path for each in suspects if all(mount.is_all_read_only for mount in each.mounts)}
    if len(found) < len(suspects) and (table := read_table(root / MOUNTS_OF_INIT)):
        of_init: dict[str, list[Mount]] = {}
        for mount in parse_mounts(table):
            of_init.setdefault(mount.number, []).append(mount)
        for each in suspects:
            if takes_no_writes(each, [seen for own in each.mounts for seen in of_init.pop(own.number, ())]):
                found.add(each.path)
    return found
