"""Lists the disks in sysfs and what each is used for, without accessing the disks themselves. Does blocking I/O."""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from agent.host.disks.block_devices import zfs_states
from agent.host.hardware.drive_reports import VIRTUAL
from agent.host.hardware.indicators import BTRFS, DISK
from agent.host.sysfs import is_own_device, read_sysfs, sorted_glob
from agent.system.files.mounts import Mount, read_mounts


class BlockDisk(NamedTuple):
    name: str
    """Device name for smartctl: `/dev/sda`, `/dev/nvme0`."""
    folder: Path
    model: str
    serial: str
    is_usb: bool
    is_real: bool
    """False for a virtual disk, a memory stick or a card reader."""


def disk_name(node: str) -> str | None:
    """Returns smartctl's device path for an entry of /sys/block, or None if the entry isn't a whole disk."""
    match = DISK.fullmatch(node)
    return match and f"/dev/{match['nvme'] or node}"


def block_disk(root: Path, node: str) -> BlockDisk:
    folder = root / "sys/block" / node
    model = read_sysfs(folder / "device/model") or read_sysfs(folder / "device/name")
    is_usb = re.search(r"/usb\d+/", str(folder.resolve())) is not None
    is_virtual = node.startswith(("vd", "xvd")) or VIRTUAL.search(
        f"{read_sysfs(folder / 'device/vendor')} {model}"
    )
    is_stick = is_usb and read_sysfs(folder / "removable") == "1"
    serial = _udev_properties(root, folder).get("ID_SERIAL_SHORT") or read_sysfs(folder / "device/serial")
    return BlockDisk(
        disk_name(node) or f"/dev/{node}", folder, model, serial, is_usb, not (is_virtual or is_stick)
    )


def block_disks(root: Path) -> Iterator[BlockDisk]:
    """Yields this host's disks. A container has none, although it sees those of its host in /sys."""
    for folder in sorted_glob(root / "sys/block", "*"):
        if disk_name(folder.name) and is_own_device(root, folder.name):
            yield block_disk(root, folder.name)


def btrfs_mounts(root: Path, folder: Path) -> list[Mount]:
    """Returns the mounts of one btrfs file system in /sys/fs/btrfs. Matches by name, as its device numbers are virtual."""
    members = {each.name for each in sorted_glob(folder / "devices", "*")}
    mounts = (each for each in read_mounts(root / "proc/self/mountinfo") if each.kind == "btrfs")
    return [each for each in mounts if (root / each.source.lstrip("/")).resolve().name in members]


def _udev_properties(root: Path, folder: Path) -> Mapping[str, str]:
    """Returns the properties that udev cached when the device was attached."""
    text = read_sysfs(root / f"run/udev/data/b{read_sysfs(folder / 'dev')}")
    return dict(re.findall(r"^E:(\w+)=(.*)", text, re.MULTILINE))


class DiskUses:
    """Finds the file systems, swap areas, pools and volumes that are stored on a disk."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._mounts = read_mounts(root / "proc/self/mountinfo")
        self._swaps = re.findall(r"^/dev/(\S+)", read_sysfs(root / "proc/swaps"), re.MULTILINE)
        self._pools = zfs_states(root)

    def of(self, folder: Path) -> set[str]:
        """Returns the uses of the block device at a sysfs path, including those of its partitions and stacked devices.

        Each use is a mount point, `swap`, a pool name, or the name of an unmounted volume.
        """
        uses = {"swap"} if folder.name in self._swaps else set()
        number = read_sysfs(folder / "dev")
        udev = _udev_properties(self._root, folder)
        mounts = [each for each in self._mounts if each.number == number]
        for member in sorted_glob(self._root / BTRFS, f"*/devices/{folder.name}"):
            mounts += btrfs_mounts(self._root, member.parents[1])
        if mounts:
            uses.add(mounts[0].path)
        if udev.get("ID_FS_TYPE") == "zfs_member" and udev.get("ID_FS_LABEL") in self._pools:
            uses.add(udev["ID_FS_LABEL"])
        for partition in sorted_glob(folder, "*/partition"):
            uses |= self.of(partition.parent)
        for holder in sorted_glob(folder / "holders", "*"):
            uses |= self.of(self._root / "sys/block" / holder.name) or {holder.name}
        return uses
