"""Watches the file systems of this host, and serves its rows of `qd disks`."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec.structs import replace

from agent.chain.journal.journal import Journal
from agent.core.lists.disks import OK, ListedDisk
from agent.core.lists.listing import Query, Report, Unread
from agent.core.reading import Reading, stuck
from agent.host.disks.disk_states import Disk, DiskMemory, Look, judge, shortened, trouble_text
from agent.host.disks.file_systems import FileSystem, file_systems, takes_no_writes
from agent.host.disks.space import Space, rounded_up
from agent.host.disks.space_probes import SpaceProbes, Unknown
from agent.process.event_log import wall_ms
from agent.process.host_text import host_text
from agent.process.process_id import boot_id
from agent.process.system.mounts import MOUNTS, Mount, parse_mounts, read_table, wanted_writable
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
MOUNTS_OF_INIT, FSTAB = Path("/proc/1/mountinfo"), Path("/etc/fstab")
ZFS_DEVICE, ZFS_POOLS = Path("/dev/zfs"), Path("/proc/spl/kstat/zfs")


class DiskWatch:
    """`machine()` is that field of the rows. `on_trouble` gets a few words about the worst file system when they change;
    none when all are well."""

    def __init__(
        self,
        journal: Journal,
        ignored: Sequence[str],
        machine: Callable[[], str],
        on_trouble: Callable[[str], None],
    ) -> None:
        self._machine = machine
        self._journal = journal
        self._ignored = ignored
        self._on_trouble = on_trouble
        self._memory = journal.get(MEMORY_FACT, {}, dict[str, DiskMemory])
        self._probes = SpaceProbes()
        self._tasks = Tasks("disks")
        self._looking: asyncio.Task[None] | None = None
        self._looked_at = self._stored_at = float("-inf")
        self._stored: object = None
        self._table: tuple[bytes, list[str]] | None = None
        self._mounts = Reading[list[FileSystem]]("mounts", [])
        self._readings: dict[str, Reading[Disk | None]] = {}
        self._wanted_writable = set[str]()
        self._trouble = ""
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

    def fullest(self) -> tuple[int, str] | None:
        """Returns the permille in use of the fullest local file system, and its folder."""
        if not self.disks or (level := self.disks[0].level) is None:
            return None
        return rounded_up(level, 1000), shortened(self.disks[0].row.mount, MOUNT_MAX_BYTES)

    def trouble_began_ms(self) -> int | None:
        """Returns when the latest trouble of a file system began; None if all are well."""
        return max((each.since_ms for each in self.disks if each.row.state != OK), default=None)

    async def report(self, query: Query) -> Report[ListedDisk]:
        """Returns the rows of this host. `brief`: only those that aren't `ok`, as of the last look. Raises Refused
        before the first look has ended: no rows would end alerts."""
        is_first = self._looked_at == float("-inf")
        if is_first or (not query.brief and time.monotonic() - self._looked_at > FRESH_S):
            await asyncio.wait([self._look_soon()], timeout=FIRST_WAIT_S if is_first else ANSWER_WAIT_S)
        if self._looked_at == float("-inf"):
            raise Refused("busy", "the file systems have not answered yet; try again")
        now_ms = wall_ms()
        listed = [each for each in self.disks if each.row.state != OK or not query.brief]
        machine = self._machine() if listed else None
        old = {reading.source: reading.ago_ms for reading in self._readings.values()}
        rows = []
        for each in listed:
            ago_ms = old.get(each.row.mount)
            since_ms = max(0, now_ms - each.since_ms - (ago_ms or 0))
            rows.append(replace(each.row, since_ms=since_ms, machine=machine, ago_ms=ago_ms))
        return Report(rows, unread=self.unread())

    def unread(self) -> list[Unread]:
        found = [each for reading in self._readings.values() for each in reading.unread()]
        return self._mounts.unread() + found + stuck("file systems", self._looked_at, 4 * LOOK_EVERY_S)

    def _look_soon(self) -> asyncio.Task[None]:
        if self._looking is None or self._looking.done():
            self._looking = self._tasks.spawn(self._look())
        return self._looking

    async def _look(self) -> None:
        table, pools = read_table(MOUNTS), _zfs_pools()
        if not table:
            self._mounts.fail(f"{MOUNTS} can't be read, so new mounts are not shown")
        elif (table, pools) != self._table:
            self._table = table, pools
            self._mounts.succeed(file_systems(parse_mounts(table), self._ignored, pools))
        else:
            self._mounts.succeed(self._mounts.value)
        mounted = self._mounts.value
        answers = await self._probes.ask(mounted)
        if read_only := _read_only(mounted):
            with contextlib.suppress(OSError):  # then the last known lines count
                self._wanted_writable = wanted_writable(await call_on_path(FSTAB, FSTAB.read_bytes))
        known, before, now_ms = self._memory, self._readings, wall_ms()
        self._memory, self._readings = {}, {}
        for each, answer in zip(mounted, answers, strict=True):
            key = host_text(f"{each.device} {each.path}")
            memory = self._memory[key] = known.get(key) or DiskMemory()
            reading = self._readings[key] = before.get(key) or Reading(host_text(each.path), None)
            if not isinstance(answer, Unknown):
                space, problem = (answer, "") if isinstance(answer, Space) else (None, answer)
                is_wanted = any(mount.path in self._wanted_writable for mount in each.mounts)
                look = Look(each, space, problem, each.path in read_only, is_wanted)
                reading.succeed(judge(look, memory, boot_id(), now_ms))
            elif answer.why:
                reading.fail(f"{reading.source} was not read: {answer.why}")
            else:  # it has just gone, or is closed to this agent
                reading.succeed(None)
        disks = (reading.value for reading in self._readings.values() if reading.value is not None)
        self.disks = sorted(disks, key=lambda disk: 1.0 if disk.level is None else -disk.level)
        self._looked_at = time.monotonic()
        self._store()
        if (trouble := trouble_text(disk.row for disk in self.disks)) != self._trouble:
            self._trouble = trouble
            self._on_trouble(trouble)

    def _store(self) -> None:
        """Stores the memory when a state has changed. The trends can wait."""
        states = [(key, each.state, each.short, each.writable_in) for key, each in self._memory.items()]
        if states != self._stored or self._looked_at - self._stored_at >= STORE_EVERY_S:
            self._stored, self._stored_at = states, self._looked_at
            self._journal.set(MEMORY_FACT, self._memory or None)


def _zfs_pools() -> list[str]:
    """Returns the names of the pools; none in a container, which sees those of its host and can't ask them."""
    with contextlib.suppress(OSError):
        if ZFS_DEVICE.exists():
            return sorted(each.name for each in ZFS_POOLS.iterdir() if each.is_dir())
    return []


def _read_only(mounted: Sequence[FileSystem]) -> set[str]:
    """Returns the folders of the file systems that take no writes."""
    suspects = [each for each in mounted if takes_no_writes(each, ())]
    found = {each.path for each in suspects if all(mount.is_all_read_only for mount in each.mounts)}
    if len(found) < len(suspects) and (table := read_table(MOUNTS_OF_INIT)):
        of_init: dict[str, list[Mount]] = {}
        for mount in parse_mounts(table):
            of_init.setdefault(mount.number, []).append(mount)
        for each in suspects:
            if takes_no_writes(each, [seen for own in each.mounts for seen in of_init.pop(own.number, ())]):
                found.add(each.path)
    return found
