"""Evaluates LVM volume groups from sysfs and the device mapper. LVM's own commands would wake the disks.

Does blocking I/O.
"""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from agent.host.disks.thin_pools import DM_STATUS, group_and_volume
from agent.host.hardware.drive_reports import Unreadable
from agent.host.hardware.programs import run_tool
from agent.host.hardware.readings import Device, lost_members
from agent.host.sysfs import is_own_device, read_sysfs, sorted_glob
from agent.system.platform.privileges import needs_root
from discovery.wording import counted, some_names

_MIRRORED = re.compile(r"_[rm]image_\d+$")
_HEALTH = re.compile(r"^(\S+): \d+ \d+ (?:raid \S+ \d+|mirror .* \d+/\d+ 1) ([AaDSRFU-]+) ", re.MULTILINE)
"""Matches a mirrored volume's name and one health letter per member: `A` or `a` if working, `-` if removed."""
_VIRTUAL = re.compile(r"^(?!\S*-missing_\d)(\S+): \d+ \d+ (?:zero|error)\b", re.MULTILINE)
"""Matches a volume that has no disk by design. Excludes LVM's placeholders for lost disks."""


def read_volume_groups(root: Path) -> Iterator[Device]:
    """Yields the health of each volume group with an active volume. Yields nothing in a container."""
    groups = _active_volumes(root)
    all_volumes = {name: path for volumes in groups.values() for name, path in volumes.items()}
    diskless = {name for name, path in all_volumes.items() if _is_diskless(name, path)}

    # `dmsetup` is needed only for the health of mirrors, and to recognise volumes that have no disk by design.
    needs_dmsetup = bool(diskless) or any(map(_MIRRORED.search, all_volumes))
    if needs_dmsetup and os.geteuid() != 0:
        yield from (_evaluate_without_dmsetup(group, volumes) for group, volumes in groups.items())
        return
    status = _status() if needs_dmsetup else ""
    has_dmsetup_failed = status is None
    diskless -= set(_VIRTUAL.findall(status or ""))
    dead_members = _count_dead_members(status or "")

    for group, volumes in groups.items():
        unplugged = _unplugged_disks(volumes)
        lacks_disk = bool(unplugged or diskless & volumes.keys())
        if has_dmsetup_failed and not lacks_disk:
            yield Device("pool", group, "unknown", "`dmsetup status` did not respond", model="lvm")
        else:
            degraded = {name: dead_members[name] for name in volumes if dead_members.get(name)}
            yield _evaluate_group(group, unplugged, degraded, lacks_disk=lacks_disk)


def _evaluate_without_dmsetup(group: str, volumes: dict[str, Path]) -> Device:
    """Returns the health of a volume group as far as sysfs shows it, for an agent that isn't root."""
    unplugged = _unplugged_disks(volumes)
    has_placeholder = any("-missing_" in name for name in volumes)
    device = _evaluate_group(group, unplugged, {}, lacks_disk=bool(unplugged) or has_placeholder)
    if not any(_MIRRORED.search(name) or _is_diskless(name, path) for name, path in volumes.items()):
        return device
    if device.state == "ok":
        device = replace(device, state="unknown", reason=f"its volumes can't be queried; {needs_root()}")
    return replace(device, is_denied=True)


def _count_dead_members(status: str) -> dict[str, int]:
    """Returns the number of failed disks of each mirrored volume, from the output of `dmsetup status`."""
    # Each disk has one letter: `A` or `a` if working, `-` if removed, and any other if failed.
    return {name: len(re.findall("[^Aa-]", letters)) for name, letters in _HEALTH.findall(status)}


def _unplugged_disks(volumes: dict[str, Path]) -> set[str]:
    """Returns the names of the unplugged disks below these LVM volumes, which leave dangling symlinks in sysfs."""
    unplugged = set[str]()
    for path in volumes.values():
        unplugged.update(link.name for link in _slaves(path) if not link.exists())
    return unplugged


def _active_volumes(root: Path) -> dict[str, dict[str, Path]]:
    """Returns the sysfs folder of each active LVM volume, by volume group and device mapper name."""
    groups: dict[str, dict[str, Path]] = {}
    for folder in sorted_glob(root / "sys/block", "dm-*"):
        if read_sysfs(folder / "dm/uuid").startswith("LVM-") and is_own_device(root, folder.name):
            name = read_sysfs(folder / "dm/name")
            groups.setdefault(group_and_volume(name)[0], {})[name] = folder
    return groups


def _is_diskless(name: str, folder: Path) -> bool:
    """Returns True if a volume has no underlying device, as after the loss of its disk."""
    # The empty origin of a sparse volume never has a device.
    return not _slaves(folder) and not name.endswith("_vorigin")


def _evaluate_group(group: str, unplugged: set[str], degraded: dict[str, int], *, lacks_disk: bool) -> Device:
    """Returns the health of a volume group. `degraded` has the number of failed members of each degraded mirror."""
    reasons = []
    if lacks_disk:
        reasons.append(f"it lacks {some_names(sorted(unplugged)) or 'a disk'}")
    for name in list(degraded)[:3]:
        _, volume = group_and_volume(name)
        reasons.append(f"{volume} has lost {counted(degraded[name], 'member')}")
    lost = max(len(unplugged), int(lacks_disk), *degraded.values())
    reason = "; ".join(reasons) or None
    return Device("pool", group, "failing" if lost else "ok", reason, model="lvm", faults=lost_members(lost))


def _slaves(volume: Path) -> list[Path]:
    """Returns the sysfs symlinks to a volume's underlying devices, including dangling ones."""
    with contextlib.suppress(OSError):
        return list((volume / "slaves").iterdir())
    return []


def _status() -> str | None:
    """Returns the output of `dmsetup status`, or None if the command fails."""
    try:
        output = run_tool(*DM_STATUS)
    except Unreadable:
        return None
    return None if output.status else output.text.decode(errors="backslashreplace")
