"""Keeps the last verdicts on this host's hardware, and decides when to read it again.

A host without real drives, smartctl, arrays and pools is read only when somebody asks."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from agent.core.lists.hardware import READ_LIMIT_S, STATES, ListedHardware
from agent.core.lists.listing import Query, Report, UnreadSource
from agent.core.reading import NEVER, Reading, unread_if_stuck
from agent.host.disk_lines import DiskError, DiskLines
from agent.host.hardware.readings import Device, Hardware, HardwareRequest, is_left_alone
from agent.host.hardware.signs import (
    DISK,
    disk_nodes,
    has_disks,
    mounted_devices,
    read_signs,
    sign_files,
    traffic_of,
)
from agent.process.event_log import wall_ms
from agent.process.process_id import boot_id
from agent.process.reader import Reader, ReaderFailed
from agent.process.system.disk_threads import run_on_disk
from agent.process.system.path_calls import call_on_path, which
from agent.process.system.small_files import write_file
from agent.process.tasks import Tasks
from agent.process.ticker import tick

READER = Reader("agent.host.hardware.read_host:read_host", HardwareRequest, Hardware, is_heavy=False)
FIRST_S = 3.0
SIGNS_EVERY_S = 30.0
FIND_EVERY_S = 300.0
"""Interval of the search for new arrays, pools and programs."""
DRIVES_EVERY_S = 1800.0
RETRY_S = 300.0
FAILING_EVERY_S = 60.0
"""Interval of the readings while a pool is failing, because ZFS gives no sign of a further member that fails."""
STUCK_S = 180.0
FRESH_S = 60.0
"""Age up to which a reading of arrays, pools and sensors is given to somebody who asks."""
ANSWER_S = 3.0
"""Time for which a question without `refresh` waits for a reading."""
UNHEALTHY_STATES = ("failing", "warning")
PLACE = "/sys or a folder of PATH"
_SHOWN = (
    "kind",
    "name",
    "state",
    "reason",
    "temperature",
    "model",
    "serial",
    "faults",
    "lapse",
    "first_name",
    "read_only_at",
)
Drives = Literal["none", "used", "all"]


class _Signs(NamedTuple):
    """Values that are cheap to read. A change starts the reader of hardware."""

    states: Sequence[str] = ()
    disks: Sequence[str] = ()
    traffic: Mapping[str, str] = {}
    """Of the disks that can only be asked right after they had some."""


class HardwareMonitor:
    """Hardware of one host. `file` keeps verdicts and counts over a restart. `on_change` gets a phrase about what is
    failing, or an empty one. `ignored`: patterns of names that are left out. `machine()` is that field of the rows."""

    def __init__(
        self,
        file: Path,
        ignored: Sequence[str],
        machine: Callable[[], str],
        on_change: Callable[[str], None],
        root: Path = Path("/"),
        drive_types: Sequence[str] = (),
        kernel: Callable[[], DiskLines] = DiskLines,
    ) -> None:
        self._drive_types, self._kernel = tuple(drive_types), kernel
        self._file = file
        self._ignored = tuple(ignored)
        self._machine = machine
        self._on_change = on_change
        self._root = root
        self._hardware = Reading[Hardware | None]("hardware", None)
        self._signs = Reading[None]("arrays and pools", None)
        self._tasks = Tasks("hardware")
        self._lock = asyncio.Lock()
        self._asked: asyncio.Task[None] | None = None
        self._drives_at = NEVER
        self._phrase = ""
        self._is_enabled = asyncio.Event()
        if "*" not in self._ignored:
            self._is_enabled.set()

    def set_ignored(self, ignored: Sequence[str]) -> None:
        """Applies the setting `ignore_hardware`. Devices that are no longer ignored appear with the next reading."""
        if tuple(ignored) == self._ignored:
            return
        self._ignored = tuple(ignored)
        if "*" in self._ignored:
            self._is_enabled.clear()
            self._signs = Reading[None](self._signs.source, None)  # a paused poll isn't stuck
            self._hardware.succeed(self._found)
        else:
            self._is_enabled.set()
        self._drives_at = NEVER
        self._asked = None
        if self._hardware.value is not None:
            self._hardware.value = self._without_ignored(self._hardware.value)
            self._publish()

    def _without_ignored(self, hardware: Hardware) -> Hardware:
        devices = [device for device in hardware.devices if not device.is_among(self._ignored)]
        return replace(hardware, devices=devices)

    async def close(self) -> None:
        await self._tasks.close()

    async def run(self) -> None:
        """Watches the hardware as long as the node runs."""
        await self._is_enabled.wait()
        self._publish()
        await asyncio.sleep(FIRST_S)
        files, has_programs, find_at = list[Path](), False, 0.0
        last = _Signs()
        while True:
            await self._is_enabled.wait()
            with self._signs.attempt():
                if time.monotonic() >= find_at:
                    files, has_programs = await call_on_path(PLACE, self._find)
                    find_at = time.monotonic() + FIND_EVERY_S
                is_watched = (
                    has_programs
                    or bool(files)
                    or any(e.state in UNHEALTHY_STATES for e in self._found.devices)
                )
                before, last = (
                    last,
                    await call_on_path(PLACE, partial(self._look, files)) if is_watched else _Signs(),
                )
                self._signs.succeed(None)
                busy = [disk for disk, now in last.traffic.items() if before.traffic.get(disk, now) != now]
                is_due = is_watched and time.monotonic() - self._drives_at >= DRIVES_EVERY_S
                if busy or is_due or last.disks != before.disks or self._has_news_in_log():
                    await self._read("used", busy)
                elif last.states != before.states or self._is_due_as_failing():
                    await self._read("none")
            await tick(SIGNS_EVERY_S)

    def _find(self) -> tuple[list[Path], bool]:
        return sign_files(self._root), bool(which("smartctl") or which("zpool") or has_disks(self._root))

    def _look(self, files: list[Path]) -> _Signs:
        root, found = self._root, self._found
        is_needed = any(drive.is_needed for drive in found.known)  # no longer, once it is unmounted
        states = [*read_signs(files), *(mounted_devices(root) if is_needed else ())]
        return _Signs(
            states, disk_nodes(root), {disk: traffic_of(root / "sys/block" / disk) for disk in found.waiting}
        )

    def _new_errors(self) -> list[DiskError]:
        boot, number = self._found.log_read
        return self._kernel().errors_after(number if boot == boot_id() else -1)

    def _has_news_in_log(self) -> bool:
        """Returns True if a disk has given errors. Those of one that is failing already wait a while."""
        failing = tuple(each.name for each in self._found.devices if each.state == "failing")
        errors = [each for each in self._new_errors() if DISK.fullmatch(each.disk)]
        is_due = time.monotonic() - self._hardware.tried_at >= RETRY_S
        is_new = not self._hardware.reason and any(not f"/dev/{e.disk}".startswith(failing) for e in errors)
        return is_new or (is_due and bool(errors))

    def _is_due_as_failing(self) -> bool:
        is_failing = any(each.model == "zfs" and each.state == "failing" for each in self._found.devices)
        return is_failing and time.monotonic() - self._hardware.tried_at >= FAILING_EVERY_S

    async def rows(self, query: Query) -> Report[ListedHardware]:
        """Lists the hardware, worst first. A brief list has only what is known to be failing or to have a warning."""
        unread = []
        if not query.brief and "*" not in self._ignored:
            if query.refresh:
                reading = self._tasks.spawn(self._read("all"))
            elif self._asked is not None and not (self._asked.done() and self._is_old()):
                reading = self._asked
            else:
                is_due = time.monotonic() - self._drives_at >= DRIVES_EVERY_S
                reading = self._asked = self._tasks.spawn(self._read("used" if is_due else "none"))
            await asyncio.wait([reading], timeout=READ_LIMIT_S if query.refresh else ANSWER_S)
            if not reading.done() and (query.refresh or self._hardware.tried_at == NEVER):
                unread.append(UnreadSource("hardware", "its hardware is still being read; try again"))
        now_ms, machine = wall_ms(), self._machine()
        rows = [
            ListedHardware(
                **{key: getattr(each, key) for key in _SHOWN},
                age_ms=max(0, now_ms - each.at_ms),
                since_ms=max(0, now_ms - each.since_ms),
                machine=machine,
                ago_ms=self._hardware.ago_ms,
            )
            for each in sorted(self._found.devices, key=lambda each: STATES.index(each.state))
            if not query.brief or each.state in UNHEALTHY_STATES
        ]
        return Report(rows, unread=[*unread, *self._hardware.unread(), *self._signs.unread()])

    def unread(self) -> list[UnreadSource]:
        """Returns what can't be judged. A drive that only sleeps is left out."""
        now_ms, found = wall_ms(), [*self._hardware.unread(), *self._signs.unread()]
        lost = {
            drive.name or drive.serial
            for drive in self._found.known
            if (drive.is_needed if drive.missed_until_ms else drive.passed is not None)
        }
        for each in self._found.devices:
            if each.state == "unknown" and each.reason and not is_left_alone(each.reason):
                is_lost = each.kind != "drive" or each.name in lost
                since_ms = max(0, now_ms - each.since_ms)
                found.append(UnreadSource(each.name, each.reason, since_ms, is_absent=not is_lost))
        return found + unread_if_stuck("arrays and pools", self._signs.tried_at, STUCK_S)

    def names(self) -> list[str]:
        return [each.name for each in self._found.devices]

    def _is_old(self) -> bool:
        return time.monotonic() - self._hardware.tried_at >= FRESH_S

    def problem_began_ms(self) -> int | None:
        """Returns when the latest of the failing devices was first seen failing."""
        return max((each.since_ms for each in self._found.devices if each.state == "failing"), default=None)

    @property
    def _found(self) -> Hardware:
        if self._hardware.value is None:
            try:
                stored = msgspec.json.decode(self._file.read_bytes(), type=Hardware)
            except (OSError, msgspec.DecodeError):
                stored = Hardware()
            self._hardware.value = self._without_ignored(stored)
        return self._hardware.value

    async def _read(self, drives: Drives, busy: Sequence[str] = ()) -> None:
        async with self._lock:
            last = self._found
            errors = [] if drives == "none" else self._new_errors()
            root = os.fspath(self._root)
            request = HardwareRequest(
                drives, last.known, list(busy), self._ignored, root, last.past, errors, self._drive_types
            )
            try:
                found = await READER.run(request, READ_LIMIT_S)
            except ReaderFailed as error:
                self._hardware.fail(f"its hardware could not be read: {error}")
                self._drives_at = max(self._drives_at, time.monotonic() - DRIVES_EVERY_S + RETRY_S)
                return
            if drives == "none":
                kept = [each for each in last.devices if each.kind == "drive"]
                found = replace(found, devices=[*kept, *found.devices], waiting=last.waiting)
            elif request.ignored == self._ignored:  # otherwise another reading is due
                self._drives_at = time.monotonic()
            named = {(each.kind, each.name) for each in found.devices}
            late = [
                each
                for each in last.devices
                if each.kind in found.late and (each.kind, each.name) not in named
            ]
            log_read = (boot_id(), max(each.number for each in errors)) if errors else last.log_read
            devices = with_since([*found.devices, *late], last.devices, wall_ms())
            found = self._without_ignored(replace(found, devices=devices, late=[], log_read=log_read))
            self._hardware.succeed(found)
            self._publish()
            if _lasting(found) != _lasting(last):
                with contextlib.suppress(OSError):  # the node's state says what is wrong with its disk
                    await run_on_disk(write_file, self._file, msgspec.json.encode(found), durable=True)

    def _publish(self) -> None:
        names = [each.name for each in self._found.devices if each.state == "failing"]
        phrase = (
            f"{names[0]} and {len(names) - 1} more are failing"
            if names[1:]
            else f"{names[0]} is failing"
            if names
            else ""
        )
        if phrase != self._phrase:
            self._phrase = phrase
            self._on_change(phrase)


def with_since(devices: Sequence[Device], before: Sequence[Device], now_ms: int) -> list[Device]:
    """Returns the devices with the time at which each came into its state."""

    def key(device: Device) -> tuple[str | None, ...]:
        return device.kind, device.serial or device.name, device.state

    since = {key(each): each.since_ms for each in before}
    return [replace(each, since_ms=since.get(key(each), now_ms)) for each in devices]


def _lasting(found: Hardware) -> object:
    """Returns the part of a reading that is worth a write to the disk."""
    failing = [(each.kind, each.name) for each in found.devices if each.state == "failing"]
    drives = [(e.name, e.serial, e.passed, e.counts, e.missed_until_ms, e.is_needed) for e in found.known]
    return failing, drives, found.past
