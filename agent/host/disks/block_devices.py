"""Reads the state of a mount's block device or ZFS pool from /sys and /proc, without accessing the disk."""

import contextlib
import re
from pathlib import Path
from typing import NamedTuple

from agent.host.disk_lines import DiskLines
from agent.host.sysfs import read_sysfs, sorted_glob
from agent.system.files.mounts import Mount

ZFS_POOLS = "proc/spl/kstat/zfs"
_DISK_DEVICE = re.compile(r"/dev/((?:[shv]d|xvd|nvme|mmcblk)\w+)")


class BlockState(NamedTuple):
    """The kernel's error state for one mounted file system."""

    is_stopped: bool = False
    """True if the kernel logged that it shut the file system down or made it read-only."""
    errors: int = 0
    """Error count: for ext4 since the last fsck, across reboots; for XFS from the kernel log."""
    mounting: str = ""
    """An id that changes each time an ext4 file system is mounted. Empty for other types."""
    stops_at_errors: bool = False


def block_state(root: Path, mount: Mount, log: DiskLines) -> BlockState:
    name = ""
    if mount.kind.startswith(("ext", "xfs", "f2fs")):
        with contextlib.suppress(OSError):
            name = (root / "sys/dev/block" / mount.number).readlink().name
    if not name or not mount.kind.startswith("ext"):
        return BlockState(name in log.stopped, log.failed_reads[name])

    folder = root / "sys/fs/ext4" / name
    count = read_sysfs(folder / "errors_count")
    errors = int(count) if count.isdecimal() else 0
    # The table of mounts leaves out the options that the superblock sets.
    options = read_sysfs(root / "proc/fs/ext4" / name / "options").split() if errors else ()
    mounting = f"{mount.id} {read_sysfs(folder / 'journal_task')}"
    return BlockState(name in log.stopped, errors, mounting, "errors=remount-ro" in options)


def zfs_states(root: Path) -> dict[str, str]:
    """Returns the state of each pool that the kernel has imported, such as `ONLINE`."""
    return {file.parent.name: read_sysfs(file) for file in sorted_glob(root / ZFS_POOLS, "*/state")}


def is_disk_unplugged(root: Path, mount: Mount) -> bool:
    """Returns True if a mount's disk was unplugged.

    Returns False for a btrfs file system that is still writable, because it is running on its remaining disks.
    """
    disk = _DISK_DEVICE.fullmatch(mount.source)
    if disk is None or (mount.kind == "btrfs" and not mount.is_all_read_only):
        return False
    devices = root / "sys/class/block"
    return not (devices / disk[1]).exists() and devices.is_dir() and any(devices.iterdir())
