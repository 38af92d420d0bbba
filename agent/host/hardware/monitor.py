"""Caches the health of this host's hardware, and schedules new readings.

A host without physical drives, smartctl, arrays or pools is read only on request.
"""

import asyncio
import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from agent.host.disk_lines import DiskError, DiskLines
from agent.host.hardware.indicators import (
    DISK,
    disk_nodes,
    find_state_files,
    has_disks,
    mounted_devices,
    read_state_files,
    traffic_of,
)
from agent.host.hardware.readings import Device, Hardware, HardwareRequest, is_sleep_reason
from agent.protocol.lists.hardware import HARDWARE_TIMEOUT_S, STATES, ListedHardware
from agent.protocol.lists.listing import Query, Report, UnreadSource
from agent.protocol.reading import NEVER, Reading, unread_if_stuck
from agent.system.clocks.steady_clock import CLOCK, steady_ms
from agent.system.files.disk_threads import run_on_disk
from agent.system.files.path_calls import call_on_path, which
from agent.system.files.small_files import write_file
from agent.system.processes.process_id import boot_id
from agent.system.processes.reader import Reader, ReaderFailed
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import tick
from discovery.error_log import log_and_ignore
from discovery.time_units import DAY_MS

logger = logging.getLogger(__name__)


READER = Reader("agent.host.hardware.read_host:read_host", HardwareRequest, Hardware, is_heavy=False)
FIRST_S = 3.0
POLL_INTERVAL_S = 30.0
FIND_EVERY_S = 300.0
"""Interval of the search for new arrays, pools and programs."""
DRIVES_EVERY_S = 1800.0
RETRY_S = 300.0
FAILING_EVERY_S = 60.0
"""Interval between readings while a ZFS pool is failing, because the pool's state doesn't show further failed members."""
STUCK_S = 180.0
FRESH_S = 60.0
"""Maximum age of a reading of arrays, pools and sensors that a request reuses."""
RESPONSE_WAIT_S = 3.0
"""Time that a request without `refresh` waits for a reading."""
UNHEALTHY_STATES = ("failing", "warning")
PATH_DESCRIPTION = "/sys or a folder of PATH"
_ROW_FIELDS = (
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
type Drives = Literal["none", "used", "all"]


class _Indicators(NamedTuple):
    """Values that are cheap to poll. A change in any of them triggers a full hardware reading."""

    states: Sequence[str] = ()
    disks: Sequence[str] = ()
    traffic: Mapping[str, str] = {}
    """I/O counters of the disks that may only be queried while active, by disk name."""


class HardwareMonitor:
    """Monitors this host's drives, arrays, pools and sensors, and serves the rows of `qd hardware`.

    `file` persists states and counters across restarts. `ignored` has name patterns of devices to skip. `machine()`
    returns the identifier of this machine for the rows. `on_change` receives a summary of the failing devices, or an
    empty string on recovery.
    """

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
        self._drive_types = tuple(drive_types)
        self._kernel = kernel
        self._file = file
        self._ignored = tuple(ignored)
        self._machine = machine
        self._on_change = on_change
        self._root = root
        self._hardware = Reading[Hardware | None]("hardware", None)
        self._indicators = Reading[None]("arrays and pools", None)
        self._tasks = Tasks("hardware")
        self._lock = asyncio.Lock()
        self._requested_reading: asyncio.Task[None] | None = None
        self._drives_read_at = NEVER
        self._started_ms = steady_ms()
        self._summary = ""
        self._is_enabled = asyncio.Event()
        if "*" not in self._ignored:
            self._is_enabled.set()

    def set_ignored(self, ignored: Sequence[str]) -> None:
        """Applies the setting `ignore_hardware`. Devices that are no longer ignored appear with the next reading."""
        if tuple(ignored) == self._ignored:
            return
        self._ignored = tuple(ignored)
        if "*" in self._ignored:
            logger.debug("all hardware is ignored, pausing the monitor")
            self._is_enabled.clear()
            self._indicators = Reading[None](self._indicators.source, None)  # a paused poll isn't stuck
            self._hardware.succeed(self._latest)
        else:
            self._is_enabled.set()
        self._drives_read_at = NEVER
        self._requested_reading = None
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
        files = list[Path]()
        has_disks_or_tools = False
        find_at = 0.0
        last = _Indicators()
        while True:
            await self._is_enabled.wait()
            with self._indicators.attempt():
                if time.monotonic() >= find_at:
                    files, has_disks_or_tools = await call_on_path(PATH_DESCRIPTION, self._discover)
                    find_at = time.monotonic() + FIND_EVERY_S
                has_problem = any(device.state in UNHEALTHY_STATES for device in self._latest.devices)
                is_watched = has_disks_or_tools or bool(files) or has_problem

                previous = last
                if is_watched:
                    last = await call_on_path(PATH_DESCRIPTION, partial(self._read_indicators, files))
                else:
                    last = _Indicators()
                self._indicators.succeed(None)
                await self._read_if_needed(previous, last, is_watched=is_watched)
            await tick(POLL_INTERVAL_S)

    async def _read_if_needed(self, previous: _Indicators, current: _Indicators, *, is_watched: bool) -> None:
        """Reads the hardware if an indicator has changed or a periodic reading is due."""
        busy = [
            disk
            for disk, traffic in current.traffic.items()
            if previous.traffic.get(disk, traffic) != traffic
        ]
        is_due = is_watched and time.monotonic() - self._drives_read_at >= DRIVES_EVERY_S
        if busy or is_due or current.disks != previous.disks or self._has_new_io_errors():
            await self._read(drives="used", busy=busy)
        elif current.states != previous.states or self._is_failing_pool_due():
            await self._read(drives="none")

    def _discover(self) -> tuple[list[Path], bool]:
        """Returns (state files of arrays and pools, True if the host has disks, smartctl or zpool). Does blocking I/O."""
        return find_state_files(self._root), bool(
            which("smartctl") or which("zpool") or has_disks(self._root)
        )

    def _read_indicators(self, files: list[Path]) -> _Indicators:
        root = self._root
        hardware = self._latest
        # Unmounting a drive clears its `is_needed`, so mount changes must trigger a reading.
        is_needed = any(drive.is_needed for drive in hardware.known)
        states = [*read_state_files(files), *(mounted_devices(root) if is_needed else ())]
        return _Indicators(
            states,
            disk_nodes(root),
            {disk: traffic_of(root / "sys/block" / disk) for disk in hardware.waiting},
        )

    def _new_errors(self) -> list[DiskError]:
        log_id, number = self._latest.log_read
        lines = self._kernel()
        return lines.errors_after(number if log_id == _log_id(lines) else -1)

    def _has_new_io_errors(self) -> bool:
        """Returns True if the hardware should be polled now, because the kernel has logged new disk I/O errors.

        Errors on a disk that is already known to be failing trigger a poll at most every RETRY_S seconds.
        """
        failing = tuple(each.name for each in self._latest.devices if each.state == "failing")
        errors = [each for each in self._new_errors() if DISK.fullmatch(each.disk)]
        is_due = time.monotonic() - self._hardware.tried_at >= RETRY_S
        is_new = not self._hardware.reason and any(
            not f"/dev/{error.disk}".startswith(failing) for error in errors
        )
        return is_new or (is_due and bool(errors))

    def _is_failing_pool_due(self) -> bool:
        is_failing = any(each.model == "zfs" and each.state == "failing" for each in self._latest.devices)
        return is_failing and time.monotonic() - self._hardware.tried_at >= FAILING_EVERY_S

    async def rows(self, query: Query) -> Report[ListedHardware]:
        """Returns the rows of `qd hardware`, worst first. A `brief` query gets only cached failures and warnings."""
        unread = []
        if not query.brief and "*" not in self._ignored:
            reading = self._reading_for(query)
            await asyncio.wait([reading], timeout=HARDWARE_TIMEOUT_S if query.refresh else RESPONSE_WAIT_S)
            if not reading.done() and (query.refresh or self._hardware.tried_at == NEVER):
                unread.append(UnreadSource("hardware", "its hardware is still being read; try again"))
        now_ms = steady_ms()
        machine = self._machine()
        rows = [
            ListedHardware(
                **{key: getattr(device, key) for key in _ROW_FIELDS},
                age_ms=max(0, now_ms - device.at_ms),
                since_ms=max(0, now_ms - device.since_ms),
                machine=machine,
                ago_ms=self._hardware.ago_ms,
            )
            for device in sorted(self._latest.devices, key=lambda device: STATES.index(device.state))
            if not query.brief or device.state in UNHEALTHY_STATES
        ]
        return Report(rows, unread=[*unread, *self._hardware.unread(), *self._indicators.unread()])

    def _reading_for(self, query: Query) -> asyncio.Task[None]:
        """Returns the hardware polling task that a `qd hardware` request should wait for.

        Reuses a running or recently finished task, unless `query.refresh` is set.
        """
        if query.refresh:
            return self._tasks.spawn(self._read(drives="all"))
        if self._requested_reading is None or (self._requested_reading.done() and self._is_old()):
            is_due = time.monotonic() - self._drives_read_at >= DRIVES_EVERY_S
            self._requested_reading = self._tasks.spawn(self._read(drives="used" if is_due else "none"))
        return self._requested_reading

    def unread(self) -> list[UnreadSource]:
        """Returns the gaps in hardware monitoring: failed or stuck polls, and unreadable devices.

        Drives that were skipped so that they can sleep aren't included.
        """
        now_ms = steady_ms()
        gaps = [*self._hardware.unread(), *self._indicators.unread()]
        # A drive is expected to respond if it has reported a SMART status before or, if it is gone, was in use.
        expected_drives = {
            drive.name or drive.serial
            for drive in self._latest.known
            if (drive.is_needed if drive.missed_until_ms else drive.passed is not None)
        }
        for device in self._latest.devices:
            if device.is_denied:
                gaps.append(UnreadSource.denied(device.name, device.reason or ""))
            elif device.state == "unknown" and device.reason and not is_sleep_reason(device.reason):
                is_lost = device.kind != "drive" or device.name in expected_drives
                since_ms = max(0, now_ms - device.since_ms)
                gaps.append(UnreadSource(device.name, device.reason, since_ms, is_absent=not is_lost))
        return gaps + unread_if_stuck("arrays and pools", self._indicators.tried_at, STUCK_S)

    def names(self) -> list[str]:
        return [device.name for device in self._latest.devices]

    def read_names(self) -> list[str]:
        """Returns the names of the drives and pools whose health has been read since the agent started."""
        fresh = (device for device in self._latest.devices if device.at_ms >= self._started_ms)
        readable = (device for device in fresh if device.state != "unknown" and not device.is_denied)
        return [device.name for device in readable if device.kind in ("drive", "pool")]

    def _is_old(self) -> bool:
        return time.monotonic() - self._hardware.tried_at >= FRESH_S

    def problem_began_ms(self) -> int | None:
        """Returns when the most recent device failure was first detected, or None if no device is failing."""
        return max(
            (device.since_ms for device in self._latest.devices if device.state == "failing"), default=None
        )

    @property
    def _latest(self) -> Hardware:
        """The latest reading, which is loaded from the state file on first use."""
        if self._hardware.value is None:
            try:
                stored = msgspec.json.decode(self._file.read_bytes(), type=Hardware)
            except (OSError, msgspec.DecodeError) as error:
                logger.debug(
                    "no usable hardware state (%s), starting with an empty one", type(error).__name__
                )
                stored = Hardware()
            self._hardware.value = self._without_ignored(stored)
        return self._hardware.value

    async def _read(self, drives: Drives, busy: Sequence[str] = ()) -> None:
        """Reads the hardware's health in a child process, and publishes and stores the result.

        Arrays, pools and sensors are always read. `drives` selects the SMART queries: `all`, `none`, or `used` to skip
        idle rotating disks. `busy` names disks that have just had I/O, and so are awake.
        """
        async with self._lock:
            last = self._latest
            errors = [] if drives == "none" else self._new_errors()
            root = os.fspath(self._root)
            errors = [replace(each, at_ms=CLOCK.from_system(each.at_ms)) for each in errors]
            request = HardwareRequest(
                drives, last.known, list(busy), self._ignored, root, last.past, errors, self._drive_types
            )
            request = replace(request, clock_error_ms=CLOCK.error_ms())
            logger.debug("reading the hardware (drives: %s, new I/O errors: %s)", drives, len(errors))
            try:
                hardware = await READER.run(request, HARDWARE_TIMEOUT_S)
            except ReaderFailed as error:
                logger.debug("reading the hardware failed, so the previous states remain")
                self._hardware.fail(f"its hardware could not be read: {error}")
                # Backdate the last reading, so that the drives are due again no sooner than in RETRY_S.
                self._drives_read_at = max(self._drives_read_at, time.monotonic() - DRIVES_EVERY_S + RETRY_S)
                return

            if drives == "none":
                # No drive was queried, so all drives keep their previous state.
                previous_drives = [each for each in last.devices if each.kind == "drive"]
                hardware = replace(
                    hardware, devices=[*previous_drives, *hardware.devices], waiting=last.waiting
                )
            elif request.ignored == self._ignored:  # If the setting changed meanwhile, the drives stay due.
                self._drives_read_at = time.monotonic()
            # Devices whose reading timed out keep their previous state.
            reported = {(each.kind, each.name) for each in hardware.devices}
            timed_out = [
                each
                for each in last.devices
                if each.kind in hardware.late and (each.kind, each.name) not in reported
            ]
            # Store the position in the kernel log, so that no I/O error is counted twice.
            log_id = _log_id(self._kernel())
            log_read = (log_id, max(each.number for each in errors)) if errors else last.log_read
            devices = with_repairs([*hardware.devices, *timed_out], last.devices, steady_ms())
            devices = with_since(devices, last.devices, steady_ms())
            hardware = self._without_ignored(replace(hardware, devices=devices, late=[], log_read=log_read))

            self._hardware.succeed(hardware)
            self._publish()
            if _persistent_fields(hardware) != _persistent_fields(last):
                # The node's own status already reports an unwritable disk.
                with log_and_ignore(logger, "saving the hardware state", OSError):
                    await run_on_disk(write_file, self._file, msgspec.json.encode(hardware), durable=True)

    def _publish(self) -> None:
        names = [each.name for each in self._latest.devices if each.state == "failing"]
        if not names:
            summary = ""
        elif len(names) == 1:
            summary = f"{names[0]} is failing"
        else:
            summary = f"{names[0]} and {len(names) - 1} more are failing"
        if summary != self._summary:
            logger.debug("%s devices are failing", len(names))
            self._summary = summary
            self._on_change(summary)


def _log_id(lines: DiskLines) -> str:
    """Returns an id that changes whenever kernel messages are numbered differently: after a reboot, or from the journal."""
    return f"{boot_id()} journal" if lines.is_from_journal else boot_id()


def with_repairs(devices: Sequence[Device], before: Sequence[Device], now_ms: int) -> list[Device]:
    """Returns the devices, with a repaired pool shown as `ok` for a day even if the agent can't read it in full.

    Such a pool is normally `unknown`, which would never resolve the fault's alert.
    """
    had_fault = set[tuple[str, str]]()
    for device in before:
        is_just_repaired = device.state == "ok" and now_ms - device.since_ms < DAY_MS
        if device.kind == "pool" and device.is_denied and (device.state == "failing" or is_just_repaired):
            had_fault.add((device.kind, device.name))

    def is_repaired(device: Device) -> bool:
        return device.is_denied and device.state == "unknown" and (device.kind, device.name) in had_fault

    return [replace(device, state="ok") if is_repaired(device) else device for device in devices]


def with_since(devices: Sequence[Device], before: Sequence[Device], now_ms: int) -> list[Device]:
    """Returns the devices with `since_ms` set: carried over from `before` if the state is unchanged, or else `now_ms`."""

    def key(device: Device) -> tuple[str | None, ...]:
        return device.kind, device.serial or device.name, device.state

    since = {key(each): each.since_ms for each in before}
    return [replace(each, since_ms=since.get(key(each), now_ms)) for each in devices]


def _persistent_fields(hardware: Hardware) -> object:
    """Returns the parts of `hardware` that must survive a restart. The state file is saved only if they change."""
    failing = [(each.kind, each.name) for each in hardware.devices if each.state == "failing"]
    drives = [
        (drive.name, drive.serial, drive.passed, drive.counts, drive.missed_until_ms, drive.is_needed)
        for drive in hardware.known
    ]
    return failing, drives, hardware.past
