"""Cheap signs that an array or a pool has changed, so that an idle agent seldom starts the reader. Blocks."""

from __future__ import annotations

import re
from pathlib import Path

from agent.host.temperature import entries, read_word

MDSTAT, ZFS, BTRFS = "proc/mdstat", "proc/spl/kstat/zfs", "sys/fs/btrfs"
_ARRAY_STATE = re.compile(r"^md.*|\[[U_]+\]", re.MULTILINE)


def has_disks(root: Path) -> bool:
    """Returns True if this host has a disk of a kind that may know its health."""
    disks = (*entries(root / "sys/block", "[sh]d*"), *entries(root / "sys/block", "nvme*"))
    return any((root / "dev" / disk.name).exists() for disk in disks)


def sign_files(root: Path) -> list[Path]:
    """Returns the files that tell the state of the present arrays and pools."""
    members = [entries(folder, "*/missing") for folder in entries(root / BTRFS, "*/devinfo")]
    return [
        *([root / MDSTAT] if _ARRAY_STATE.search(read_word(root / MDSTAT)) else []),
        *entries(root / ZFS, "*/state"),
        *(file for files in members if len(files) > 1 for file in files),
    ]


def read_signs(files: list[Path]) -> list[str]:
    """Returns a text for each file, which stays the same while a check or a rebuild goes on."""
    return [" ".join(_ARRAY_STATE.findall(text)) or text for text in map(read_word, files)]


def traffic_of(disk: Path) -> str:
    """Returns the sectors that were read from a disk of /sys/block and written to it; empty if that is unknown."""
    return " ".join(read_word(disk / "stat").split()[2:7:4])
