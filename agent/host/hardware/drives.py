"""Finds the drives of this host, and asks those that are awake. Blocks.

`smartctl -n standby` leaves a sleeping disk alone, but not in every USB enclosure. And each question sets back the timer
after which a disk falls asleep. So the kernel's count of traffic decides which disks with a motor are asked."""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from agent.core.noisy_units import matches_any
from agent.host.hardware import drive_reports as reports
from agent.host.hardware.block_disks import BlockDisk, block_disk, block_disks
from agent.host.hardware.drive_reports import VIRTUAL, Found, Unreadable
from agent.host.hardware.programs import output_of
from agent.host.hardware.readings import DAY_MS, Device, Drive, Hardware, HardwareRequest
from agent.host.hardware.signs import traffic_of
from agent.host.sysfs import read_word

AT_ONCE = 16
LEFT_ALONE_MS = 6 * 3_600_000
"""Time for which a disk without traffic isn't asked. The longest timer of ATA is five and a half hours."""
MISSED_MS, REMEMBERED_MS = 7 * DAY_MS, 30 * DAY_MS
"""Time for which a drive that has gone keeps its row, unless a new one comes; and for which its counts outlast that."""
GONE = "gone: smartctl no longer finds it"
GONE_OR_RENAMED = "gone, or not yet queried under a new name"
NOT_ASKED = "not queried since it got this name, so that it can sleep"
NO_SMARTCTL = "smartctl is not on the agent's PATH; install smartmontools"
NO_RIGHTS = "the agent's user can't query the drive (permission denied); run the agent as root"
NOT_FOUND = "smartctl can't detect the device type; set `drive_types` in config.toml"
MEMORY_CARD = "a memory card doesn't report its health, so only errors in the kernel's log count"
_DENIED = re.compile("Permission denied|not permitted", re.IGNORECASE)


class _Answer(NamedTuple):
    """One drive: its row, unless it is virtual; its new figures; the disk whose traffic is awaited."""

    device: Device | None
    drive: Drive | None = None
    waits_for: str | None = None


def read_drives(request: HardwareRequest, now_ms: int, until: float) -> Hardware:
    """Returns the drives. Those that haven't answered at the monotonic time `until` are unknown."""
    real = {each.name: each for each in block_disks(Path(request.root)) if each.is_real}
    try:
        found = _with_types(_scan(), real.values(), request.drive_types)
    except Unreadable as error:
        names = {
            *real,
            *(
                drive.name
                for drive in request.known
                if shutil.which("smartctl") and not drive.missed_until_ms
            ),
        }
        unknown = [_unaskable(name, str(error), now_ms) for name in sorted(names)]
        devices = [_still_failing(each, request.known) or each for each in unknown]
        return Hardware([*devices, *_gone(request.known, now_ms)], request.known)
    pool = ThreadPoolExecutor(AT_ONCE)
    asked: dict[str, Future[_Answer]] = {
        each.label: pool.submit(_read_drive, each, request, now_ms)
        for each in found
        if not matches_any(each.label, request.ignored)
    }
    done, _ = wait(asked.values(), max(0.0, until - time.monotonic()))
    pool.shutdown(wait=False, cancel_futures=True)
    answers = [
        future.result()
        if future in done
        else _Answer(Device("drive", name, "unknown", "no response in time", at_ms=now_ms))
        for name, future in asked.items()
    ]
    skipped = sorted(real.keys() - {each.name for each in found})
    answers += [_Answer(_unaskable(name, NOT_FOUND, now_ms, real[name].model)) for name in skipped]
    judged = [
        reports.earlier_of(a.drive, request.known) for a in answers if a.drive and a.drive.passed is not None
    ]
    unjudged = [drive for drive in request.known if drive not in judged]
    answers = [
        answer._replace(device=failing, drive=None)
        if answer.device and (failing := _still_failing(answer.device, unjudged))
        else answer
        for answer in answers
    ]
    new = [answer.drive for answer in answers if answer.drive is not None]
    kept = list(_not_read(request.known, new, {*skipped, *(each.label for each in found)}, now_ms))
    renamed = {drive.name for drive in request.known} - {drive.name for drive in kept}
    devices = [
        # A drive that wasn't asked must not get the verdict on the one that had its name before the boot.
        Device("drive", device.name, "unknown", NOT_ASKED, at_ms=now_ms)
        if drive is None and device.serial and device.name in renamed
        else device
        for device, drive, _ in answers
        if device is not None
    ]
    return Hardware(
        [*devices, *_gone(kept, now_ms)],
        sorted([*new, *kept], key=lambda drive: drive.name),
        [answer.waits_for for answer in answers if answer.waits_for],
    )


def _not_read(known: Sequence[Drive], read: Sequence[Drive], found: set[str], now_ms: int) -> Iterator[Drive]:
    """Yields the known drives that gave no figures this time. `found`: the names in the scan."""
    earlier, taken = [reports.earlier_of(drive, known) for drive in read], {drive.name for drive in read}
    for drive in known:
        if drive in earlier:
            continue
        if drive.name in found - taken:
            yield replace(drive, missed_until_ms=0)
            continue
        until_ms = drive.missed_until_ms or now_ms + MISSED_MS
        if None in earlier:  # a new drive has come in its place
            until_ms = min(until_ms, now_ms)
        name = "" if drive.name in taken else drive.name  # its serial number finds it again
        if (name or drive.serial) and now_ms < until_ms + REMEMBERED_MS:
            yield replace(drive, name=name, missed_until_ms=until_ms)


def _gone(known: Sequence[Drive], now_ms: int) -> Iterator[Device]:
    """Yields the drives that are missed. One that was failing stays so; a sound one may have been pulled."""
    for drive in known:
        if now_ms < drive.missed_until_ms:
            why = GONE if drive.name else GONE_OR_RENAMED
            last = reports.device_of(replace(drive, name=drive.name or drive.serial or ""), drive.at_ms, why)
            yield last if last.state == "failing" else replace(last, state="unknown", reason=why)


def _still_failing(device: Device, known: Sequence[Drive]) -> Device | None:
    """Returns the last verdict on a drive that was failing and gives none now: that is no recovery."""
    last = next((drive for drive in known if drive.name == device.name), None)
    if last is None or device.state != "unknown" or device.serial not in (None, last.serial):
        return None
    before = reports.device_of(last, last.at_ms, f"now: {device.reason}")
    return before if before.state == "failing" else None


def _scan() -> list[Found]:
    """Returns the drives that smartctl finds. Unlike `--scan-open`, this touches none. Raises Unreadable."""
    if shutil.which("smartctl") is None:
        raise Unreadable(NO_SMARTCTL)
    return reports.parse_report(output_of("smartctl", "--scan", "--json").text).devices


def _with_types(found: list[Found], disks: Iterable[BlockDisk], drive_types: Sequence[str]) -> list[Found]:
    """Returns the drives of the scan, and those for which the setting has a type."""
    given = [
        Found(disk.name, type=kind)
        for disk in disks
        for pattern, _, kind in (each.rpartition("=") for each in drive_types)
        if matches_any(disk.name, [pattern]) or matches_any(disk.model, [pattern])
    ]
    return [*given, *(each for each in found if each.name not in {own.name for own in given})]


def _unaskable(name: str, why: str, now_ms: int, model: str = "") -> Device:
    return Device(
        "drive", name, "unknown", MEMORY_CARD if "mmcblk" in name else why, model=model or None, at_ms=now_ms
    )


def _read_drive(found: Found, request: HardwareRequest, now_ms: int) -> _Answer:
    name, node = found.label, Path(found.name).name
    block = block_disk(Path(request.root), f"{node}n1" if node.startswith("nvme") else node)
    disk, model = block.folder, block.model
    if name == found.name and not block.is_real:
        return _Answer(None)
    if read_word(disk / "device/state") in ("offline", "dead"):
        return _Answer(_unaskable(name, "the kernel has taken it offline", now_ms, model))
    last = next((drive for drive in request.known if drive.name == name), None)
    traffic = traffic_of(disk) if name == found.name else ""

    def unasked(remark: str) -> Device:
        if last is None:
            return Device("drive", name, "unknown", remark, model=model or None, at_ms=now_ms)
        return reports.device_of(last, now_ms, remark)

    if read_word(disk / "queue/rotational") == "1" and not (last and last.is_solid):
        if read_word(disk / "device/power/runtime_status") == "suspended":
            return _Answer(unasked("asleep, and not woken"))
        if block.is_usb and disk.name not in request.busy:
            return _Answer(
                unasked("a USB disk is queried only while in use, so that it can sleep"), waits_for=disk.name
            )
        if (
            request.drives == "used"
            and last
            and last.traffic == traffic
            and not any(each.disk == disk.name for each in request.errors)
            and now_ms - last.at_ms < LEFT_ALONE_MS
        ):
            return _Answer(unasked("not in use, so it is left to fall asleep"))
    # The scan calls each SATA disk `scsi`; without a type smartctl finds out itself.
    kind = () if found.type in ("", "scsi", "ata") else ("-d", found.type)
    try:
        words = ("--json", "-n", "standby", "-i", "-H", "-A", "-l", "error", *kind, found.name)
        report = reports.parse_report(output_of("smartctl", *words).text)
    except Unreadable as error:
        return _Answer(Device("drive", name, "unknown", str(error), model=model or None, at_ms=now_ms))
    if report.is_asleep:
        return _Answer(unasked("asleep, and not woken"))
    if VIRTUAL.search(report.model or ""):
        return _Answer(None)
    drive = replace(reports.drive_of(name, report, now_ms), traffic=traffic)
    if drive.passed is None and not drive.counts and report.error:
        why_not = NO_RIGHTS if _DENIED.search(report.error) else report.error
        return _Answer(
            Device("drive", name, "unknown", why_not, model=drive.model or model or None, at_ms=now_ms)
        )
    drive = reports.with_past(drive, reports.earlier_of(drive, request.known))
    return _Answer(reports.device_of(drive, now_ms), drive)
