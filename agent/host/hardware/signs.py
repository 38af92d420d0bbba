"""Cheap signs that an array or a pool has changed, so that an idle agent seldom starts the reader. Blocks."""

from __future__ import annotations

import re
from pathlib import Path

from agent.host.disks.block_devices import ZFS_POOLS
from agent.host.sysfs import entries, read_word

MDSTAT, BTRFS = "proc/mdstat", "sys/fs/btrfs"
DISK = re.compile(r"(?:[shv]d|xvd)[a-z]+|mmcblk\d+|(?P<nvme>nvme\d+)n\d+")
_ARRAY_STATE = re.compile(r"^md.*|\[[U_]+\]", re.MULTILINE)


def has_disks(root: Path) -> bool:
    """Returns True if this host has a disk of a kind that may know its health, or volumes of LVM."""
    prefixes = ("sd", "hd", "nvme", "mmcblk", "dm-")
    disks = [each for each in entries(root / "sys/block", "*") if each.name.startswith(prefixes)]
    return any((root / "dev" / disk.name).exists() for disk in disks)


def disk_nodes(root: Path) -> list[str]:
    """Returns the disks of /sys/block."""
    return [each.name for each in entries(root / "sys/block", "*") if DISK.fullmatch(each.name)]


def sign_files(root: Path) -> list[Path]:
    """Returns the files that tell the state of the present arrays and pools."""
    return [
        *([root / MDSTAT] if _ARRAY_STATE.search(read_word(root / MDSTAT)) else []),
        *entries(root / "sys/block", "md*/md/dev-*/errors"),
        *entries(root / ZFS_POOLS, "*/state"),
        *(
            file
            for name in ("missing", "error_stats")
            for file in entries(root / BTRFS, f"*/devinfo/*/{name}")
        ),
    ]


def mounted_devices(root: Path) -> list[str]:
    return sorted(set(re.findall(r" - \S+ (/dev/\S+)", read_word(root / "proc/self/mountinfo"))))


def read_signs(files: list[Path]) -> list[str]:
    """Returns a text for each file, which stays the same while a check or a rebuild goes on."""
    return [" ".join(_ARRAY_STATE.findall(text)) or text for text in map(read_word, files)]


def traffic_of(disk: Path) -> str:
    """Returns the sectors that were read from a disk of /sys/block and written to it; empty if that is unknown."""
    return " ".join(read_word(disk / "stat").split()[2:7:4])
