"""Watches the file systems of this host, and serves its rows of `qd disks`."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from agent.chain.journal.journal import Journal
from agent.host.disk_lines import DiskLines
from agent.host.disks.block_devices import block_state, is_disk_unplugged, zfs_states
from agent.host.disks.disk_states import (
    Disk,
    DiskHistory,
    DiskSample,
    evaluate_disk,
    problem_text,
    shorten_path,
)
from agent.host.disks.file_systems import FileSystem, is_ignored
from agent.host.disks.fstab import FSTAB, FstabMounts, read_fstab
from agent.host.disks.missing_watch import MissingWatch
from agent.host.disks.mount_view import MountView, compare_tables
from agent.host.disks.space import Space, round_up
from agent.host.disks.space_probes import ProbeResult, SpaceProbes, Unknown
from agent.host.disks.thin_pools import active_thin_pools
from agent.host.sysfs import is_own_device
from agent.protocol.lists.disks import OK, ListedDisk
from agent.protocol.lists.listing import Query, Report, UnreadSource
from agent.protocol.reading import Reading, unread_if_stuck
from agent.system.clocks.steady_clock import steady_ms
from agent.system.files.mounts import read_table
from agent.system.files.path_calls import call_on_path
from agent.system.processes.process_id import boot_id
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import tick
from discovery.errors import Refused
from discovery.member import MOUNT_MAX_BYTES
from discovery.text import os_text
from discovery.time_units import HOUR_S

logger = logging.getLogger(__name__)


POLL_INTERVAL_S = 30.0
FRESH_S = 2.0
"""Maximum age of a poll result that a request reuses."""
RESPONSE_WAIT_S = 1.0
"""Time that a request waits for a new poll before it gets the previous result."""
FIRST_WAIT_S = 8.0
"""Time that a request waits for the first poll."""
STORE_EVERY_S = HOUR_S
HISTORY_FACT = "disks"
MOUNTS = "proc/self/mountinfo"
MOUNTS_OF_INIT = "proc/1/mountinfo"
HIDDEN = Unknown(
    "the agent's sandbox or container hides it; mount it elsewhere, or check ProtectHome= and PrivateTmp=",
    is_denied=True,
)


class DiskWatch:
    """Polls this host's file systems, and keeps the state of each, such as ok, full or read-only.

    `machine()` returns the identifier of this machine for the rows of `qd disks`. `on_problem` receives a summary of
    the worst problem whenever that changes, or an empty string on recovery. `root` is the folder that contains /proc,
    /sys, /dev and /etc.
    """

    def __init__(
        self,
        journal: Journal,
        ignored: Sequence[str],
        machine: Callable[[], str],
        on_problem: Callable[[str], None],
        kernel: Callable[[], DiskLines] = DiskLines,
        root: Path = Path("/"),
    ) -> None:
        self._kernel = kernel
        self._root = root
        self._machine = machine
        self._journal = journal
        self._ignored = ignored
        self._full_percent: float | None = None
        self._on_problem = on_problem
        self._histories = journal.get(HISTORY_FACT, {}, dict[str, DiskHistory])
        self._probes = SpaceProbes()
        self._tasks = Tasks("disks")
        self._poll_task: asyncio.Task[None] | None = None
        self._polled_at = self._stored_at = float("-inf")
        self._stored: object = None
        self._table: tuple[bytes, bytes, list[str]] | None = None
        self._mounts = Reading("mounts", MountView())
        self._readings: dict[str, Reading[Disk | None]] = {}
        self._fstab = Reading[FstabMounts | None]("fstab", None)
        self._missing = MissingWatch(journal, root, lambda *names: is_ignored(self._ignored, *names))
        self._problem = ""
        self.disks: list[Disk] = []
        """The results of the last poll, fullest first."""

    async def run(self) -> None:
        """Polls the file systems until cancelled."""
        while True:
            await asyncio.wait([self._start_poll()])
            await tick(POLL_INTERVAL_S)

    async def close(self) -> None:
        await self._tasks.close()
        await self._probes.close()

    def configure(self, ignored: Sequence[str], full_percent: float | None) -> None:
        """Applies the settings `ignore_disks` and `disk_full`."""
        if (ignored, full_percent) == (self._ignored, self._full_percent):
            return
        logger.debug("the disk settings have changed")
        self._ignored = ignored
        self._full_percent = full_percent
        self._table = None
        if self._poll_task is not None:
            self._poll_task = self._tasks.spawn(self._poll_after(self._poll_task))

    async def _poll_after(self, running: asyncio.Task[None]) -> None:
        await asyncio.wait([running])
        await self._poll()

    def fullest(self) -> tuple[int, str] | None:
        """Returns (permille used, mount point) of the fullest local file system, or None if there is none."""
        level = self.disks[0].level if self.disks else None
        if level is None:
            return None
        return round_up(level, 1000), shorten_path(self.disks[0].row.mount, MOUNT_MAX_BYTES)

    def problem_began_ms(self) -> int | None:
        """Returns when the most recent file system problem began, or None if all are healthy."""
        return max((disk.since_ms for disk in self.disks if disk.row.state != OK), default=None)

    async def report(self, query: Query) -> Report[ListedDisk]:
        """Returns this host's rows of `qd disks`, after a new poll if the last one is old.

        A `brief` query uses the last poll, and gets only the file systems with problems or errors. Raises Refused if
        the first poll hasn't finished: an empty list would look like healthy disks, and resolve open alerts.
        """
        is_first = self._polled_at == float("-inf")  # No poll has finished yet.
        if is_first or (not query.brief and time.monotonic() - self._polled_at > FRESH_S):
            await asyncio.wait([self._start_poll()], timeout=FIRST_WAIT_S if is_first else RESPONSE_WAIT_S)
        if self._polled_at == float("-inf"):
            logger.debug("refusing to list the disks: the first poll hasn't finished")
            raise Refused("busy", "the file systems have not responded yet; try again")

        now_ms = steady_ms()
        listed = [disk for disk in self.disks if disk.row.state != OK or disk.row.errors or not query.brief]
        machine = self._machine() if listed else None
        stale_ms = {reading.source: reading.ago_ms for reading in self._readings.values()}
        rows = []
        for disk in listed:
            # In a row, `ago_ms` is the age of a stale measurement (None if fresh), and `since_ms` is how long
            # the state had lasted at that measurement.
            ago_ms = stale_ms.get(disk.row.mount)
            since_ms = max(0, now_ms - disk.since_ms - (ago_ms or 0))
            rows.append(replace(disk.row, since_ms=since_ms, machine=machine, ago_ms=ago_ms))
        return Report(rows, unread=self.unread())

    def unread(self) -> list[UnreadSource]:
        """Returns the gaps in disk monitoring: failed reads, file systems that aren't mounted yet, and a stuck poll."""
        failed_reads = [each for reading in self._readings.values() for each in reading.unread()]
        return (
            self._mounts.unread()
            + self._fstab.unread()
            + failed_reads
            + self._missing.unread()
            + unread_if_stuck("file systems", self._polled_at, 4 * POLL_INTERVAL_S)
        )

    def _start_poll(self) -> asyncio.Task[None]:
        if self._poll_task is None or self._poll_task.done():
            self._poll_task = self._tasks.spawn(self._poll())
        return self._poll_task

    async def _poll(self) -> None:
        """Measures and evaluates all file systems once, detects missing ones, and publishes the results."""
        pools = zfs_states(self._root)
        # A container sees its host's pools in /proc, but can't query them without /dev/zfs.
        if pools and not is_own_device(self._root, "zfs"):
            pools = {}
        self._read_mounts(sorted(pools))
        view = self._mounts.value
        unplugged = [each for each in view.visible if is_disk_unplugged(self._root, each.mounts[0])]
        results = await self._measure(unplugged)

        read_only = {each.path for each, _ in results if view.is_read_only(each)}
        # An unplugged disk stays in the mount table, but counts as absent.
        unplugged_paths = {mount.path for each in unplugged for mount in each.mounts}
        present = set(map(os_text, view.mount_points - unplugged_paths))
        await self._refresh_fstab(read_only, present)

        histories, evaluated = self._evaluate(results, read_only)
        # The mount points that fstab requires; None if fstab hasn't been read.
        required = None if self._fstab.value is None else set(map(os_text, self._fstab.value.always))
        problem_flags = [(each, disk is not None and disk.row.state != OK) for each, disk in evaluated]
        await self._missing.update(problem_flags, present, pools, required)
        self._publish(histories, evaluated)

    async def _measure(self, unplugged: Sequence[FileSystem]) -> list[tuple[FileSystem, ProbeResult]]:
        """Queries the space of the monitored file systems and LVM thin pools, except the `unplugged` ones."""
        mounted = [each for each in self._mounts.value.visible if each not in unplugged]
        thin = [each for each in active_thin_pools(self._root) if self._is_watched(each)]
        probed = await self._probes.probe([*mounted, *thin])
        probed += [(each, HIDDEN) for each in self._mounts.value.hidden]
        return [(each, result) for each, result in probed if self._is_watched(each)]

    async def _refresh_fstab(self, read_only: set[str], present: set[str]) -> None:
        """Rereads /etc/fstab if a mount is read-only or has disappeared, to find out whether that is intended.

        `read_only` has the read-only mount points, and `present` all current ones.
        """
        # fstab only matters for file systems that are read-only or gone. A failed read is retried.
        if read_only or self._missing.has_absent_mount(present) or self._fstab.reason:
            with self._fstab.attempt():  # After a failure, the previous contents apply.
                read = partial(read_fstab, self._root, self._mounts.value.mount_points)
                self._fstab.succeed(await call_on_path(self._root / FSTAB, read))

    def _publish(
        self, histories: dict[str, DiskHistory], evaluated: Sequence[tuple[FileSystem, Disk | None]]
    ) -> None:
        """Stores the results of a poll, and calls `on_problem` if the worst problem has changed."""
        # An absent file system keeps its history, because it may return. Keys end with the mount point.
        absent_suffixes = tuple(f" {mount}" for mount in self._missing.absent_mounts())
        retained = {key: history for key, history in self._histories.items() if key.endswith(absent_suffixes)}
        self._histories = retained | histories

        disks = []
        for file_system, disk in evaluated:
            if disk is not None:
                disks += self._rows_of(file_system, disk)
        disks += self._missing.disks()
        self.disks = sorted(disks, key=lambda disk: 1.0 if disk.level is None else -disk.level)
        self._polled_at = time.monotonic()
        self._store()

        problem = problem_text(disk.row for disk in self.disks)
        if problem != self._problem:
            self._problem = problem
            self._on_problem(problem)

    def _is_watched(self, file_system: FileSystem) -> bool:
        return not is_ignored(self._ignored, file_system.path, file_system.device)

    def _read_mounts(self, pools: list[str]) -> None:
        table = read_table(self._root / MOUNTS)
        init_table = read_table(self._root / MOUNTS_OF_INIT)
        if not table:
            self._mounts.fail(f"/{MOUNTS} can't be read, so new mounts are not shown")
        elif (table, init_table, pools) != self._table:
            logger.debug("the mount table has changed")
            self._table = (table, init_table, pools)
            self._mounts.succeed(compare_tables(table, init_table, self._ignored, pools))
        else:
            self._mounts.succeed(self._mounts.value)

    def _evaluate(
        self, results: Sequence[tuple[FileSystem, ProbeResult]], read_only: set[str]
    ) -> tuple[dict[str, DiskHistory], list[tuple[FileSystem, Disk | None]]]:
        """Evaluates probe results. Returns (histories by device and path, pairs of file system and latest state)."""
        previous_readings = self._readings
        self._readings = {}
        histories = {}
        evaluated = []
        writable = (self._fstab.value or FstabMounts()).writable
        log = self._kernel()
        now_ms = steady_ms()

        for file_system, result in results:
            key = os_text(f"{file_system.device} {file_system.path}")
            history = histories[key] = self._histories.get(key) or DiskHistory()
            reading = previous_readings.get(key)
            if reading is None:
                reading = Reading[Disk | None](os_text(file_system.path), None)
            self._readings[key] = reading
            if not isinstance(result, Unknown):
                space = result if isinstance(result, Space) else None
                problem = result if isinstance(result, str) else ""
                is_wanted = any(mount.path in writable for mount in file_system.mounts)
                block = block_state(self._root, file_system.mounts[0], log)
                sample = DiskSample(
                    file_system, space, problem, file_system.path in read_only, is_wanted, block
                )
                reading.succeed(evaluate_disk(sample, history, boot_id(), now_ms, self._full_percent))
            else:
                _record_unknown(reading, file_system, result)
            evaluated.append((file_system, reading.value))
        return histories, evaluated

    def _rows_of(self, file_system: FileSystem, disk: Disk) -> list[Disk]:
        """Returns the rows of `qd disks` for one file system: normally just one, for its first mount point.

        If another of its mount points was missing and has recently reappeared, that gets a healthy row too, so that its
        alert resolves.
        """
        rows = [disk]
        if disk.row.state == OK:
            for mount in file_system.mounts[1:]:
                path = os_text(mount.path)
                if self._missing.has_recently_returned(path):
                    rows.append(disk._replace(row=replace(disk.row, mount=path)))
        return rows

    def _store(self) -> None:
        """Writes the histories to the journal when a state changes. Usage trends alone are written once an hour."""
        states = [
            (key, history.state, history.short, history.writable_in, history.mounting, history.full_percent)
            for key, history in self._histories.items()
        ]
        if states != self._stored or self._polled_at - self._stored_at >= STORE_EVERY_S:
            self._stored = states
            self._stored_at = self._polled_at
            self._journal.set(HISTORY_FACT, self._histories or None)


def _record_unknown(reading: Reading[Disk | None], file_system: FileSystem, result: Unknown) -> None:
    """Records in `reading` why a file system couldn't be measured. A vanished mount or read-only image is no error."""
    is_never_read = reading.value is None
    may_be_image = file_system.is_image_if_read_only or not (file_system.is_local or file_system.is_share)
    is_image = may_be_image and file_system.mounts[0].is_all_read_only and is_never_read
    if not result.reason or is_image:  # Without a reason, the mount has just disappeared.
        reading.succeed(None)
        return
    is_absent = result.is_absent or (result.is_denied and is_never_read)
    reason = f"{reading.source} was not read: {result.reason}"
    reading.fail(reason, is_absent=is_absent, is_denied=result.is_denied)
