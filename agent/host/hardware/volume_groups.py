"""Judges the volume groups of LVM by what the kernel has of them. LVM's own commands would wake the disks. Blocks."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from agent.host.disks.thin_pools import DM_STATUS, group_and_volume
from agent.host.hardware.drive_reports import Unreadable
from agent.host.hardware.programs import output_of
from agent.host.hardware.readings import Device, lost_members
from agent.host.sysfs import entries, read_word
from agent.process.host_text import host_text
from discovery.wording import counted, some_names

_MIRRORED = re.compile(r"_[rm]image_\d+$")
_HEALTH = re.compile(r"^(\S+): \d+ \d+ (?:raid \S+ \d+|mirror .* \d+/\d+ 1) ([AaDSRFU-]+) ", re.MULTILINE)
"""A letter for each member of a mirrored volume. `A` and `a` work, and `-` was taken out."""
_VIRTUAL = re.compile(r"^(?!\S*-missing_\d)(\S+): \d+ \d+ (?:zero|error)\b", re.MULTILINE)
"""A volume that was made without a disk. What LVM puts in the place of a lost disk is not one."""


def read_volume_groups(root: Path) -> Iterator[Device]:
    """Yields each group that has an active volume. A container has no mapped devices of its own."""
    groups: dict[str, dict[str, Path]] = {}
    for folder in entries(root / "sys/block", "dm-*"):
        if read_word(folder / "dm/uuid").startswith("LVM-") and (root / "dev" / folder.name).exists():
            name = read_word(folder / "dm/name")
            groups.setdefault(group_and_volume(name)[0], {})[name] = folder
    # A volume on a lost disk has no device below it. Neither has the empty origin of a sparse one.
    every = {name: at for volumes in groups.values() for name, at in volumes.items()}
    diskless = {name for name, at in every.items() if not _slaves(at) and not name.endswith("_vorigin")}
    status = _status() if diskless or any(map(_MIRRORED.search, every)) else ""
    diskless -= set(_VIRTUAL.findall(status or ""))
    dead = {name: len(re.findall("[^Aa-]", letters)) for name, letters in _HEALTH.findall(status or "")}
    for group, volumes in groups.items():
        gone = {each.name for at in volumes.values() for each in _slaves(at) if not each.exists()}
        bare = diskless & volumes.keys()
        if status is None and not (gone or bare):
            yield Device("pool", group, "unknown", "`dmsetup status` did not respond", model="lvm")
            continue
        hurt = [name for name in volumes if dead.get(name)]
        reasons = [f"it lacks {some_names(sorted(gone)) or 'a disk'}"] * bool(gone or bare)
        reasons += [
            f"{group_and_volume(name)[1]} has lost {counted(dead[name], 'member')}" for name in hurt[:3]
        ]
        lost = max(len(gone), bool(bare), *(dead[name] for name in hurt))
        reason = "; ".join(reasons) or None
        yield Device(
            "pool", group, "failing" if lost else "ok", reason, model="lvm", faults=lost_members(lost)
        )


def _slaves(volume: Path) -> list[Path]:
    """Returns the links to the devices below a volume, also those that lead nowhere."""
    with contextlib.suppress(OSError):
        return list((volume / "slaves").iterdir())
    return []


def _status() -> str | None:
    """Returns the state of each mapped device; None without an answer. Only root may ask."""
    if os.geteuid() != 0:
        return ""
    try:
        output = output_of(*DM_STATUS)
    except Unreadable:
        return None
    return None if output.status else host_text(output.text)
