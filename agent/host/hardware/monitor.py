"""Keeps the last verdicts on this host's hardware, and decides when to read it again.

A host without real drives, smartctl, arrays and pools is read only when somebody asks."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

from agent.core.lists.hardware import READ_LIMIT_S, STATES, ListedHardware
from agent.core.lists.listing import Query, Report, Unread
from agent.core.reading import NEVER, Reading, stuck
from agent.host.hardware.readings import Device, Hardware, HardwareRequest, is_left_alone
from agent.host.hardware.signs import has_disks, read_signs, sign_files, traffic_of
from agent.process.event_log import wall_ms
from agent.process.reader import Reader, ReaderFailed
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
STUCK_S = 180.0
FRESH_S = 60.0
"""Age up to which a reading of arrays, pools and sensors is given to somebody who asks."""
ANSWER_S = 3.0
"""Time for which a question without `refresh` waits for a reading."""
TROUBLE = ("failing", "warning")
PLACE = "/sys or a folder of PATH"
Drives = Literal["none", "used", "all"]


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
    ) -> None:
        self._file = file
        self._ignored = tuple(ignored)
        self._machine = machine
        self._on_change = on_change
        self._root = root
        self._hardware = Reading[Hardware | None]("hardware", None)
        self._signs = Reading[list[str]]("arrays and pools", [])
        self._tasks = Tasks("hardware")
        self._lock = asyncio.Lock()
        self._asked: asyncio.Task[None] | None = None
        self._drives_at = NEVER
        self._phrase = ""

    async def close(self) -> None:
        await self._tasks.close()

    async def run(self) -> None:
        """Watches the hardware as long as the node runs."""
        if "*" in self._ignored:
            return
        self._publish()
        await asyncio.sleep(FIRST_S)
        files, has_programs, find_at = list[Path](), False, 0.0
        signs, traffic = list[str](), dict[str, str]()
        while True:
            with self._signs.attempt():
                if time.monotonic() >= find_at:
                    files, has_programs = await call_on_path(PLACE, self._find)
                    find_at = time.monotonic() + FIND_EVERY_S
                signs_before, traffic_before = self._signs.value, traffic
                if files or signs or self._found.waiting:
                    signs, traffic = await call_on_path(PLACE, lambda: self._look(files))  # noqa: B023
                self._signs.succeed(signs)
                busy = [disk for disk, now in traffic.items() if traffic_before.get(disk, now) != now]
                is_due = time.monotonic() - self._drives_at >= DRIVES_EVERY_S
                if busy or (
                    is_due
                    and (has_programs or files or any(each.state in TROUBLE for each in self._found.devices))
                ):
                    await self._read("used", busy)
                elif signs != signs_before:
                    await self._read("none")
            await tick(SIGNS_EVERY_S)

    def _find(self) -> tuple[list[Path], bool]:
        return sign_files(self._root), bool(which("smartctl") or which("zpool") or has_disks(self._root))

    def _look(self, files: list[Path]) -> tuple[list[str], dict[str, str]]:
        return read_signs(files), {
            disk: traffic_of(self._root / "sys/block" / disk) for disk in self._found.waiting
        }

    async def rows(self, query: Query) -> Report[ListedHardware]:
        """Lists the hardware, trouble first. A brief list has only what is known to be failing or to have a warning."""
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
                unread.append(Unread("hardware", "its hardware is still being read; ask again"))
        now_ms, machine = wall_ms(), self._machine()
        rows = [
            ListedHardware(
                **{
                    key: getattr(each, key)
                    for key in ("kind", "name", "state", "reason", "temperature", "model", "serial", "faults")
                },
                age_ms=max(0, now_ms - each.at_ms),
                since_ms=max(0, now_ms - each.since_ms),
                machine=machine,
                ago_ms=self._hardware.ago_ms,
            )
            for each in sorted(self._found.devices, key=lambda each: STATES.index(each.state))
            if not query.brief or each.state in TROUBLE
        ]
        return Report(rows, unread=[*unread, *self._hardware.unread(), *self._signs.unread()])

    def unread(self) -> list[Unread]:
        """Returns what can't be judged. A drive that only sleeps is left out."""
        now_ms, found = wall_ms(), [*self._hardware.unread(), *self._signs.unread()]
        judged = {drive.name for drive in self._found.known if drive.passed is not None}
        for each in self._found.devices:
            if each.state == "unknown" and each.reason and not is_left_alone(each.reason):
                is_lost = each.kind != "drive" or (each.name in judged and not each.reason.startswith("gone"))
                since_ms = max(0, now_ms - each.since_ms)
                found.append(Unread(each.name, each.reason, since_ms, is_absent=not is_lost))
        return found + stuck("arrays and pools", self._signs.tried_at, STUCK_S)

    def names(self) -> list[str]:
        return [each.name for each in self._found.devices]

    def _is_old(self) -> bool:
        return time.monotonic() - self._hardware.tried_at >= FRESH_S

    def trouble_began_ms(self) -> int | None:
        """Returns when the latest of the failing devices was first seen failing."""
        return max((each.since_ms for each in self._found.devices if each.state == "failing"), default=None)

    @property
    def _found(self) -> Hardware:
        if self._hardware.value is None:
            try:
                stored = msgspec.json.decode(self._file.read_bytes(), type=Hardware)
            except (OSError, msgspec.DecodeError):
                stored = Hardware()
            self._hardware.value = replace(
                stored, devices=[d for d in stored.devices if not d.is_among(self._ignored)]
            )
        return self._hardware.value

    async def _read(self, drives: Drives, busy: Sequence[str] = ()) -> None:
        async with self._lock:
            last = self._found
            request = HardwareRequest(drives, last.known, list(busy), self._ignored, os.fspath(self._root))
            try:
                found = await READER.run(request, READ_LIMIT_S)
            except ReaderFailed as why:
                self._hardware.fail(f"its hardware could not be read: {why}")
                self._drives_at = max(self._drives_at, time.monotonic() - DRIVES_EVERY_S + RETRY_S)
                return
            if drives == "none":
                kept = [each for each in last.devices if each.kind == "drive"]
                found = replace(found, devices=[*kept, *found.devices], waiting=last.waiting)
            else:
                self._drives_at = time.monotonic()
            named = {(each.kind, each.name) for each in found.devices}
            late = [
                each
                for each in last.devices
                if each.kind in found.late and (each.kind, each.name) not in named
            ]
            found = replace(
                found, devices=with_since([*found.devices, *late], last.devices, wall_ms()), late=[]
            )
            self._hardware.succeed(found)
            self._publish()
            if _lasting(found) != _lasting(last):
                with contextlib.suppress(OSError):  # the node's state says what is wrong with its disk
                    await asyncio.to_thread(write_file, self._file, msgspec.json.encode(found), durable=True)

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
    return failing, [
        (each.name, each.serial, each.passed, each.counts, each.missed_until_ms) for each in found.known
    ]
