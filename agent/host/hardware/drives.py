"""Finds this host's drives, and queries the SMART data of those that are awake. Does blocking I/O.

`smartctl -n standby` doesn't wake a sleeping disk, except in some USB enclosures. But every query resets the disk's
spin-down timer, so the kernel's I/O counters decide which rotating disks are queried.
"""

import re
import shutil
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from agent.host.hardware import drive_reports as reports
from agent.host.hardware.block_disks import BlockDisk, block_disk, block_disks
from agent.host.hardware.drive_reports import VIRTUAL, ScannedDrive, Unreadable
from agent.host.hardware.indicators import traffic_of
from agent.host.hardware.programs import run_tool
from agent.host.hardware.readings import Device, Drive, Hardware, HardwareRequest
from agent.host.sysfs import are_devices_hidden, read_sysfs
from agent.protocol.noisy_units import matches_any
from agent.system.platform.privileges import is_confined, needs_root
from discovery.time_units import DAY_MS, HOUR_MS

PARALLEL_QUERIES = 16
IDLE_QUERY_INTERVAL_MS = 6 * HOUR_MS
"""Minimum interval between queries of an idle disk. ATA's longest spin-down timer is five and a half hours."""
VANISHED_LISTED_MS = 7 * DAY_MS
"""Time for which a vanished drive stays listed, unless a new drive appears."""
COUNTER_RETENTION_MS = 30 * DAY_MS
"""Time for which a vanished drive's counters are retained after it is no longer listed."""
GONE = "gone: smartctl no longer finds it"
GONE_OR_RENAMED = "gone, or not yet queried under a new name"
NOT_QUERIED = "not queried since it got this name, so that it can sleep"
ASLEEP = "asleep, and not woken"
USB_IDLE = "a USB disk is queried only while in use, so that it can sleep"
NO_SMARTCTL = "smartctl is not on the agent's PATH; install smartmontools"
NO_RIGHTS = "the agent's user can't query the drive (permission denied); run the agent as root"
NOT_FOUND = "smartctl can't detect the device type; set `drive_types` in config.toml"
MEMORY_CARD = "a memory card doesn't report its health, so only errors in the kernel's log count"
_DENIED = re.compile("Permission denied|not permitted", re.IGNORECASE)


class _DriveResult(NamedTuple):
    """The result of querying or skipping one drive."""

    device: Device | None
    """The drive's health; None for a virtual disk."""
    drive: Drive | None = None
    """The new SMART data, if any was read."""
    waits_for: str | None = None
    """The disk's name in /sys/block, if the query is postponed until the disk has I/O."""


def read_drives(request: HardwareRequest, now_ms: int, deadline: float) -> Hardware:
    """Returns the health of all drives. A drive that hasn't responded by the monotonic `deadline` is `unknown`."""
    physical = {disk.name: disk for disk in block_disks(Path(request.root)) if disk.is_real}
    if are_devices_hidden(Path(request.root)) or (physical and is_confined()):
        # A scan would take hidden drives for gone, and idle drives would keep the health that root has last read.
        return Hardware(
            [_denied_drive(disk, request.known, now_ms) for disk in physical.values()], request.known
        )
    try:
        scanned = _apply_drive_types(_scan(), physical.values(), request.drive_types)
    except Unreadable as error:
        return _report_failed_scan(physical, request.known, str(error), now_ms)

    results = _read_in_parallel(scanned, request, now_ms, deadline)
    # Disks that the kernel lists, but smartctl didn't find.
    undetected = sorted(physical.keys() - {each.name for each in scanned})
    results += [
        _DriveResult(_unknown_device(name, NOT_FOUND, now_ms, physical[name].model)) for name in undetected
    ]
    results = list(_preserve_failures(results, request.known))

    # Drives without new SMART data, such as sleeping or vanished ones, retain their earlier records.
    fresh = [result.drive for result in results if result.drive is not None]
    present_names = {*undetected, *(each.label for each in scanned)}
    retained = list(_retain_unread(request.known, fresh, present_names, now_ms))
    # Device names whose earlier record was replaced or dropped, and so must not be shown.
    renamed = {drive.name for drive in request.known} - {drive.name for drive in retained}
    return Hardware(
        devices=[*_present_devices(results, renamed, now_ms), *_vanished_devices(retained, now_ms)],
        known=sorted([*fresh, *retained], key=lambda drive: drive.name),
        waiting=[result.waits_for for result in results if result.waits_for],
    )


def _denied_drive(disk: BlockDisk, known: Sequence[Drive], now_ms: int) -> Device:
    """Returns the health of a drive that the agent may not query: `unknown`, or `failing` if it was failing before."""
    reason = f"its SMART data can't be read; {needs_root()}"
    # An alert identifies its drive by serial number and model, and sysfs truncates the model that smartctl reported.
    model = next((each.model for each in known if each.serial == disk.serial), disk.model or None)
    device = Device(
        "drive", disk.name, "unknown", reason, model=model, serial=disk.serial or None, at_ms=now_ms
    )
    failing = _still_failing(device, known)
    return replace(failing or device, is_denied=True)


def _present_devices(results: Iterable[_DriveResult], renamed: set[str], now_ms: int) -> list[Device]:
    """Returns the health of each physical drive that is attached now.

    `renamed` has the device names, such as `/dev/sda`, that may now belong to another drive. Cached health isn't used
    for these.
    """
    devices = []
    for device, drive, _ in results:
        if device is None:
            continue
        if drive is None and device.serial and device.name in renamed:
            # A skipped drive must not inherit the health of the drive that had its name before the boot.
            device = Device("drive", device.name, "unknown", NOT_QUERIED, at_ms=now_ms)
        devices.append(device)
    return devices


def _report_failed_scan(disk_names: Iterable[str], known: list[Drive], reason: str, now_ms: int) -> Hardware:
    """Returns every drive as `unknown` with the given reason, except that failing drives stay failing."""
    names = set(disk_names)
    if shutil.which("smartctl"):
        names.update(drive.name for drive in known if not drive.missed_until_ms)
    unknown = [_unknown_device(name, reason, now_ms) for name in sorted(names)]
    devices = [_still_failing(device, known) or device for device in unknown]
    return Hardware([*devices, *_vanished_devices(known, now_ms)], known)


def _read_in_parallel(
    scanned: Iterable[ScannedDrive], request: HardwareRequest, now_ms: int, deadline: float
) -> list[_DriveResult]:
    pool = ThreadPoolExecutor(PARALLEL_QUERIES)
    futures: dict[str, Future[_DriveResult]] = {
        each.label: pool.submit(_read_drive, each, request, now_ms)
        for each in scanned
        if not matches_any(each.label, request.ignored)
    }
    done, _ = wait(futures.values(), max(0.0, deadline - time.monotonic()))
    pool.shutdown(wait=False, cancel_futures=True)

    results = []
    for name, future in futures.items():
        if future in done:
            results.append(future.result())
        else:
            results.append(
                _DriveResult(Device("drive", name, "unknown", "no response in time", at_ms=now_ms))
            )
    return results


def _preserve_failures(results: Sequence[_DriveResult], known: Sequence[Drive]) -> Iterator[_DriveResult]:
    """Yields the results, with the previous state restored for failing drives that now report no SMART status."""
    superseded = [
        reports.find_previous(drive, known) for _, drive, _ in results if drive and drive.passed is not None
    ]
    without_status = [drive for drive in known if drive not in superseded]
    for result in results:
        failing = _still_failing(result.device, without_status) if result.device else None
        yield result._replace(device=failing, drive=None) if failing else result


def _retain_unread(
    known: Sequence[Drive], fresh: Sequence[Drive], present_names: set[str], now_ms: int
) -> Iterator[Drive]:
    """Yields the cached SMART records to keep for drives that weren't read this time, such as sleeping ones.

    `known` has the earlier records, and `fresh` the new ones. A drive that has disappeared gets `missed_until_ms`, the
    time until which it stays listed.
    """
    previous_records = [reports.find_previous(drive, known) for drive in fresh]
    fresh_names = {drive.name for drive in fresh}
    for drive in known:
        if drive in previous_records:
            continue
        if drive.name in present_names - fresh_names:
            yield replace(drive, missed_until_ms=0)
            continue
        until_ms = drive.missed_until_ms or now_ms + VANISHED_LISTED_MS
        if None in previous_records:  # A new drive has appeared, presumably as the replacement.
            until_ms = min(until_ms, now_ms)
        # If another drive now has the name, only the serial number identifies this one.
        name = "" if drive.name in fresh_names else drive.name
        if (name or drive.serial) and now_ms < until_ms + COUNTER_RETENTION_MS:
            yield replace(drive, name=name, missed_until_ms=until_ms)


def _vanished_devices(known: Sequence[Drive], now_ms: int) -> Iterator[Device]:
    """Yields the health of each drive that has recently disappeared from the host.

    A drive that was failing stays failing. Any other is `unknown`, because it may have been removed on purpose.
    """
    for drive in known:
        if now_ms < drive.missed_until_ms:
            reason = GONE if drive.name else GONE_OR_RENAMED
            last = reports.evaluate_drive(
                replace(drive, name=drive.name or drive.serial or ""), drive.at_ms, reason
            )
            yield last if last.state == "failing" else replace(last, state="unknown", reason=reason)


def _still_failing(device: Device, known: Sequence[Drive]) -> Device | None:
    """Returns a drive's previous `failing` state if its health is now unknown, and otherwise None.

    This keeps a failing drive that stops responding from appearing to have recovered.
    """
    last = next((drive for drive in known if drive.name == device.name), None)
    if last is None or device.state != "unknown" or device.serial not in (None, last.serial):
        return None
    before = reports.evaluate_drive(last, last.at_ms, f"now: {device.reason}")
    return before if before.state == "failing" else None


def _scan() -> list[ScannedDrive]:
    """Returns the drives from `smartctl --scan`, which opens none of them. Raises Unreadable if smartctl fails."""
    if shutil.which("smartctl") is None:
        raise Unreadable(NO_SMARTCTL)
    return reports.parse_report(run_tool("smartctl", "--scan", "--json").text).devices


def _apply_drive_types(
    scanned: list[ScannedDrive], disks: Iterable[BlockDisk], drive_types: Sequence[str]
) -> list[ScannedDrive]:
    """Returns the scanned drives, with additions and overrides from the `PATTERN=TYPE` entries of `drive_types`."""
    configured = []
    for disk in disks:
        for entry in drive_types:
            pattern, _, drive_type = entry.rpartition("=")
            if matches_any(disk.name, [pattern]) or matches_any(disk.model, [pattern]):
                configured.append(ScannedDrive(disk.name, type=drive_type))
    configured_names = {each.name for each in configured}
    return [*configured, *(each for each in scanned if each.name not in configured_names)]


def _unknown_device(name: str, reason: str, now_ms: int, model: str = "") -> Device:
    return Device(
        "drive",
        name,
        "unknown",
        MEMORY_CARD if "mmcblk" in name else reason,
        model=model or None,
        at_ms=now_ms,
    )


def _read_drive(scanned: ScannedDrive, request: HardwareRequest, now_ms: int) -> _DriveResult:
    """Queries one drive with smartctl, unless the drive is virtual or offline, or a query would keep it awake.

    A sleeping drive is reported with its last known health. For a virtual drive, the result has no device.
    """
    name = scanned.label
    node = Path(scanned.name).name
    # smartctl names an NVMe controller (nvme0), and sysfs its first namespace (nvme0n1).
    block = block_disk(Path(request.root), f"{node}n1" if node.startswith("nvme") else node)
    disk = block.folder
    model = block.model
    # Only behind a RAID controller does the label differ from the path. Such a drive has no I/O counters in sysfs.
    is_behind_controller = name != scanned.name
    if not is_behind_controller and not block.is_real:
        return _DriveResult(None)
    if read_sysfs(disk / "device/state") in ("offline", "dead"):
        return _DriveResult(_unknown_device(name, "the kernel has taken it offline", now_ms, model))
    last = next((drive for drive in request.known if drive.name == name), None)
    traffic = "" if is_behind_controller else traffic_of(disk)

    def last_known_state(remark: str) -> Device:
        if last is None:
            return Device("drive", name, "unknown", remark, model=model or None, at_ms=now_ms)
        return reports.evaluate_drive(last, now_ms, remark)

    skip_reason = _skip_reason(block, last, traffic, request, now_ms)
    if skip_reason is not None:
        # An idle USB disk is queried later, when I/O shows that it is awake.
        waits_for = disk.name if skip_reason == USB_IDLE else None
        return _DriveResult(last_known_state(skip_reason), waits_for=waits_for)

    try:
        report = _run_smartctl(scanned)
    except Unreadable as error:
        return _DriveResult(Device("drive", name, "unknown", str(error), model=model or None, at_ms=now_ms))
    if report.is_asleep:
        return _DriveResult(last_known_state(ASLEEP))
    return _evaluate_report(report, name, model, traffic, request.known, now_ms)


def _evaluate_report(
    report: reports.SmartReport, name: str, model: str, traffic: str, known: Sequence[Drive], now_ms: int
) -> _DriveResult:
    """Derives a drive's health from its smartctl report, and from its earlier record in `known`.

    `model` is the model name from sysfs, as a fallback. `traffic` has the kernel's I/O counters, which are stored to
    detect an idle drive later.
    """
    if VIRTUAL.search(report.model or ""):
        return _DriveResult(None)

    drive = replace(reports.drive_from_report(name, report, now_ms), traffic=traffic)
    # An error message matters only if the report has no usable data.
    if drive.passed is None and not drive.counts and report.error:
        device = Device(
            "drive", name, "unknown", report.error, model=drive.model or model or None, at_ms=now_ms
        )
        if _DENIED.search(report.error):
            device = replace(device, reason=NO_RIGHTS, is_denied=True)
        return _DriveResult(device)
    drive = reports.with_history(drive, reports.find_previous(drive, known))
    return _DriveResult(reports.evaluate_drive(drive, now_ms), drive)


def _skip_reason(
    block: BlockDisk, last: Drive | None, traffic: str, request: HardwareRequest, now_ms: int
) -> str | None:
    """Returns why a rotating disk must not be queried now, so that it can sleep; None if a query is allowed.

    `last` is the result of the previous query. `traffic` has the kernel's current I/O counters: the disk is idle if
    they haven't changed since then. `request.busy` lists the disks that are known to be awake.
    """
    disk = block.folder
    is_rotating = read_sysfs(disk / "queue/rotational") == "1" and not (last and last.is_solid)
    if not is_rotating:
        return None
    if read_sysfs(disk / "device/power/runtime_status") == "suspended":
        return ASLEEP
    if block.is_usb and disk.name not in request.busy:
        return USB_IDLE  # Some enclosures wake the disk despite `-n standby`.

    is_idle = last is not None and last.traffic == traffic and now_ms - last.at_ms < IDLE_QUERY_INTERVAL_MS
    has_errors = any(error.disk == disk.name for error in request.errors)
    if request.drives == "used" and is_idle and not has_errors:
        return "not in use, so it is left to fall asleep"
    return None


def _run_smartctl(scanned: ScannedDrive) -> reports.SmartReport:
    """Returns a drive's SMART report. Raises Unreadable if smartctl produces none."""
    # The scan labels every SATA disk `scsi`. Without `-d`, smartctl detects the real type.
    type_options = () if scanned.type in ("", "scsi", "ata") else ("-d", scanned.type)
    options = ("--json", "-n", "standby", "-i", "-H", "-A", "-l", "error", *type_options)
    return reports.parse_report(run_tool("smartctl", *options, scanned.name).text)
