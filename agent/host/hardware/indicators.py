"""Reads cheap indicators of changes to disks, arrays and pools, so that full readings are rarely needed.

Does blocking I/O.
"""

import re
from pathlib import Path

from agent.host.disks.block_devices import ZFS_POOLS
from agent.host.sysfs import is_own_device, read_sysfs, sorted_glob

MDSTAT = "proc/mdstat"
BTRFS = "sys/fs/btrfs"
DISK = re.compile(r"(?:[shv]d|xvd)[a-z]+|mmcblk\d+|(?P<nvme>nvme\d+)n\d+")
_ARRAY_STATE = re.compile(r"^md.*|\[[U_]+\]", re.MULTILINE)


def has_disks(root: Path) -> bool:
    """Returns True if this host has LVM volumes, or a type of disk that may report its health."""
    prefixes = ("sd", "hd", "nvme", "mmcblk", "dm-")
    disks = [each for each in sorted_glob(root / "sys/block", "*") if each.name.startswith(prefixes)]
    return any(is_own_device(root, disk.name) for disk in disks)


def disk_nodes(root: Path) -> list[str]:
    """Returns the names of the whole disks in /sys/block, such as `sda`."""
    return [each.name for each in sorted_glob(root / "sys/block", "*") if DISK.fullmatch(each.name)]


def find_state_files(root: Path) -> list[Path]:
    """Returns the /proc and /sys files that hold the state of the existing arrays and pools."""
    files = [root / MDSTAT] if _ARRAY_STATE.search(read_sysfs(root / MDSTAT)) else []
    files += sorted_glob(root / "sys/block", "md*/md/dev-*/errors")
    files += sorted_glob(root / ZFS_POOLS, "*/state")
    for name in ("missing", "error_stats"):
        files += sorted_glob(root / BTRFS, f"*/devinfo/*/{name}")
    return files


def mounted_devices(root: Path) -> list[str]:
    return sorted(set(re.findall(r" - \S+ (/dev/\S+)", read_sysfs(root / "proc/self/mountinfo"))))


def read_state_files(files: list[Path]) -> list[str]:
    """Returns the contents of each state file, without the constantly changing progress of a check or rebuild."""
    return [" ".join(_ARRAY_STATE.findall(text)) or text for text in map(read_sysfs, files)]


def traffic_of(disk: Path) -> str:
    """Returns a disk's counts of sectors read and written as one string, or an empty string if they are unknown."""
    # Field 2 is the sectors read, and field 6 the sectors written.
    return " ".join(read_sysfs(disk / "stat").split()[2:7:4])
