"""Adds to the verdicts on drives what depends on their use: the kernel's errors, and whether their loss matters. Blocks."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path

from msgspec.structs import replace

from agent.host.disks.fstab import read_fstab
from agent.host.hardware import logged_errors
from agent.host.hardware.block_disks import BlockDisk, Uses, block_disks, disk_name
from agent.host.hardware.readings import Device, Drive, Hardware, HardwareRequest
from agent.process.host_text import host_text
from discovery.wording import some_names


def with_use(found: Hardware, request: HardwareRequest, now_ms: int) -> Hardware:
    root = Path(request.root)
    uses, disks, held = Uses(root), dict[str, BlockDisk](), dict[str, set[str]]()
    for disk in block_disks(root):  # an NVMe drive may be several
        disks.setdefault(disk.name, disk)
        held.setdefault(disk.name, set()).update(uses.of(disk.folder))
    found = replace(found, known=_with_need(found, disks, held, root))
    if request.drives == "none":
        return found
    in_use = [name for name in disks if held[name]]
    logged = {
        key: each for key, each in found.past.logged.items() if logged_errors.with_errors(each, (), now_ms)
    }
    devices = list(found.devices)
    for name, disk in disks.items():
        key, counts = disk.serial or name, name in in_use or name in found.past.in_use
        new = [each for each in request.errors if counts and disk_name(each.disk) == name]
        if (errors := logged_errors.with_errors(logged.get(key), new, now_ms)) is None:
            continue
        logged[key] = errors
        if (
            row := next((each for each in devices if (each.kind, each.name) == ("drive", name)), None)
        ) is None:
            devices.append(row := Device("drive", name, "unknown", model=disk.model or None, at_ms=now_ms))
        judged = logged_errors.judged(row, errors, now_ms)
        holds = f"; it holds {host_text(some_names(sorted(held[name]), 3))}" * bool(held[name])
        devices[devices.index(row)] = replace(judged, reason=f"{judged.reason}{holds}")
    return replace(found, devices=devices, past=replace(found.past, logged=logged, in_use=in_use))


def _with_need(
    found: Hardware, disks: Mapping[str, BlockDisk], held: Mapping[str, set[str]], root: Path
) -> list[Drive]:
    """Returns the drives with `is_needed`. `qd disks` reports the loss of what fstab names, an array or pool that of its
    member, and a USB disk is there to be unplugged."""
    named = frozenset[str]()
    if found.known:
        with contextlib.suppress(OSError):
            named = read_fstab(root, set().union(*held.values())).named
    is_reported = any(each.kind in ("raid", "pool") and each.state == "failing" for each in found.devices)

    def is_needed(drive: Drive) -> bool:
        if drive.missed_until_ms or drive.name not in disks:
            return drive.is_needed and not is_reported
        uses = held[drive.name]
        return bool(uses) and uses.isdisjoint(named) and not disks[drive.name].is_usb

    return [replace(drive, is_needed=is_needed(drive)) for drive in found.known]
