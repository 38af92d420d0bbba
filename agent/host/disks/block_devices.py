"""Reads what the kernel knows of the device or pool below a mount. That never touches a disk."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import NamedTuple

from agent.host.disk_lines import DiskLines
from agent.host.sysfs import entries, read_word
from agent.process.system.mounts import Mount

ZFS_POOLS = "proc/spl/kstat/zfs"
_OF_DISK = re.compile(r"/dev/((?:[shv]d|xvd|nvme|mmcblk)\w+)")


class BlockState(NamedTuple):
    is_stopped: bool = False
    """True if the kernel's log says that it has stopped the file system."""
    errors: int = 0
    """Errors that ext4 has recorded since its last check, in whichever boot; of XFS, those in the kernel's log."""
    mounting: str = ""
    """Id of this mount of an ext4. It changes when that is unmounted and mounted again."""
    stops_at_errors: bool = False


def block_state(root: Path, mount: Mount, log: DiskLines) -> BlockState:
    name = ""
    if mount.kind.startswith(("ext", "xfs", "f2fs")):
        with contextlib.suppress(OSError):
            name = (root / "sys/dev/block" / mount.number).readlink().name
    if not name or not mount.kind.startswith("ext"):
        return BlockState(name in log.stopped, log.failed_reads[name])
    folder = root / "sys/fs/ext4" / name
    errors = int(count) if (count := read_word(folder / "errors_count")).isdecimal() else 0
    # The table of mounts leaves out the options that the superblock sets.
    options = read_word(root / "proc/fs/ext4" / name / "options").split() if errors else ()
    mounting = f"{mount.id} {read_word(folder / 'journal_task')}"
    return BlockState(name in log.stopped, errors, mounting, "errors=remount-ro" in options)


def zfs_states(root: Path) -> dict[str, str]:
    """Returns the state of each pool that the kernel has imported, such as `ONLINE`."""
    return {file.parent.name: read_word(file) for file in entries(root / ZFS_POOLS, "*/state")}


def has_lost_its_disk(root: Path, mount: Mount) -> bool:
    """Returns True for a mount whose disk was unplugged. A btrfs that still takes writes has further disks."""
    disk = _OF_DISK.fullmatch(mount.source)
    if disk is None or (mount.kind == "btrfs" and not mount.is_all_read_only):
        return False
    known = root / "sys/class/block"
    return not (known / disk[1]).exists() and known.is_dir() and any(known.iterdir())
