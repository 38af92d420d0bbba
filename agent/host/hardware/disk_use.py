"""Adds kernel I/O errors to the health of drives that are in use, and marks the drives whose loss matters.

Does blocking I/O.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path

from msgspec.structs import replace

from agent.host.disks.fstab import read_fstab
from agent.host.hardware import logged_errors
from agent.host.hardware.block_disks import BlockDisk, DiskUses, block_disks, disk_name
from agent.host.hardware.readings import Device, Drive, Hardware, HardwareRequest, LoggedErrors
from discovery.text import os_text
from discovery.wording import some_names


def apply_disk_use(hardware: Hardware, request: HardwareRequest, now_ms: int) -> Hardware:
    """Returns `hardware` adjusted for what each disk is used for, such as mounts, swap or pools.

    Sets `is_needed` on the drives whose disappearance must be reported. For disks in use, adds the I/O errors from the
    kernel log to their health.
    """
    root = Path(request.root)
    uses = DiskUses(root)
    disks = dict[str, BlockDisk]()
    contents = dict[str, set[str]]()  # the mount points, pools and swap areas on each disk
    for disk in block_disks(root):  # An NVMe drive has one block device per namespace.
        disks.setdefault(disk.name, disk)
        contents.setdefault(disk.name, set()).update(uses.of(disk.folder))
    hardware = replace(hardware, known=_mark_needed_drives(hardware, disks, contents, root))
    if request.drives == "none":
        return hardware

    in_use = [name for name in disks if contents[name]]
    # Keep the disks' earlier errors, except expired ones, for which `with_errors` returns None.
    logged = {
        key: each for key, each in hardware.past.logged.items() if logged_errors.with_errors(each, (), now_ms)
    }
    devices = list(hardware.devices)
    for name, disk in disks.items():
        key = disk.serial or name
        # A failing disk may have been unmounted since the previous reading.
        was_in_use = name in in_use or name in hardware.past.in_use
        new_errors = [each for each in request.errors if was_in_use and disk_name(each.disk) == name]
        errors = logged_errors.with_errors(logged.get(key), new_errors, now_ms)
        if errors is None:
            continue
        logged[key] = errors
        _report_errors(devices, disk, errors, contents[name], now_ms)
    return replace(hardware, devices=devices, past=replace(hardware.past, logged=logged, in_use=in_use))


def _report_errors(
    devices: list[Device], disk: BlockDisk, errors: LoggedErrors, contents: set[str], now_ms: int
) -> None:
    """Applies a disk's I/O errors to its entry in `devices`, and adds the entry if there is none.

    `contents` names the mount points and pools on the disk.
    """
    device = next((each for each in devices if (each.kind, each.name) == ("drive", disk.name)), None)
    if device is None:
        device = Device("drive", disk.name, "unknown", model=disk.model or None, at_ms=now_ms)
        devices.append(device)
    updated = logged_errors.apply_errors(device, errors, now_ms)
    if contents:
        names = os_text(some_names(sorted(contents), 3))
        updated = replace(updated, reason=f"{updated.reason}; it holds {names}")
    devices[devices.index(device)] = updated


def _mark_needed_drives(
    hardware: Hardware, disks: Mapping[str, BlockDisk], contents: Mapping[str, set[str]], root: Path
) -> list[Drive]:
    """Returns the drives, with `is_needed` set if a drive is in use and no other check would report its loss.

    `qd disks` already reports lost fstab mounts, and arrays and pools report lost members. USB disks are never marked,
    because unplugging them is normal.
    """
    fstab_paths = frozenset[str]()
    if hardware.known:
        with contextlib.suppress(OSError):
            fstab_paths = read_fstab(root, set().union(*contents.values())).named
    is_reported = any(each.kind in ("raid", "pool") and each.state == "failing" for each in hardware.devices)

    def is_needed(drive: Drive) -> bool:
        if drive.missed_until_ms or drive.name not in disks:
            return drive.is_needed and not is_reported
        uses = contents[drive.name]
        return bool(uses) and uses.isdisjoint(fstab_paths) and not disks[drive.name].is_usb

    return [replace(drive, is_needed=is_needed(drive)) for drive in hardware.known]
