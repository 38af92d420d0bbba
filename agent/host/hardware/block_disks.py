"""Lists the disks that the kernel has, and what each is used for. That touches none of them. Blocks."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from agent.host.disks.block_devices import zfs_states
from agent.host.hardware.drive_reports import VIRTUAL
from agent.host.hardware.signs import BTRFS, DISK
from agent.host.sysfs import entries, read_word
from agent.process.system.mounts import Mount, read_mounts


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
    """Returns the name for a disk of /sys/block; None for all else, such as an array or a partition."""
    found = DISK.fullmatch(node)
    return found and f"/dev/{found['nvme'] or node}"


def block_disk(root: Path, node: str) -> BlockDisk:
    folder = root / "sys/block" / node
    model = read_word(folder / "device/model") or read_word(folder / "device/name")
    is_usb = re.search(r"/usb\d+/", str(folder.resolve())) is not None
    is_virtual = node.startswith(("vd", "xvd")) or VIRTUAL.search(
        f"{read_word(folder / 'device/vendor')} {model}"
    )
    is_stick = is_usb and read_word(folder / "removable") == "1"
    serial = _udev(root, folder).get("ID_SERIAL_SHORT") or read_word(folder / "device/serial")
    return BlockDisk(
        disk_name(node) or f"/dev/{node}", folder, model, serial, is_usb, not (is_virtual or is_stick)
    )


def block_disks(root: Path) -> Iterator[BlockDisk]:
    """Yields the disks of this host. A container sees those of its host only in /sys."""
    for folder in entries(root / "sys/block", "*"):
        if disk_name(folder.name) and (root / "dev" / folder.name).exists():
            yield block_disk(root, folder.name)


def btrfs_mounts(root: Path, folder: Path) -> list[Mount]:
    """Returns the mounts of a file system of /sys/fs/btrfs. They have a number that no device has."""
    members = {each.name for each in entries(folder / "devices", "*")}
    mounts = (each for each in read_mounts(root / "proc/self/mountinfo") if each.kind == "btrfs")
    return [each for each in mounts if (root / each.source.lstrip("/")).resolve().name in members]


def _udev(root: Path, folder: Path) -> Mapping[str, str]:
    """Returns what udev has read of a device when it came."""
    text = read_word(root / f"run/udev/data/b{read_word(folder / 'dev')}")
    return dict(re.findall(r"^E:(\w+)=(.*)", text, re.MULTILINE))


class Uses:
    """Says what the disks hold."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._mounts = read_mounts(root / "proc/self/mountinfo")
        self._swaps = re.findall(r"^/dev/(\S+)", read_word(root / "proc/swaps"), re.MULTILINE)
        self._pools = zfs_states(root)

    def of(self, folder: Path) -> set[str]:
        """Returns what lies on top of a device of sysfs: a folder for each file system, `swap`, or the name of a pool or of
        a volume that isn't mounted."""
        found = {"swap"} if folder.name in self._swaps else set()
        number, udev = read_word(folder / "dev"), _udev(self._root, folder)
        mounts = [each for each in self._mounts if each.number == number]
        for member in entries(self._root / BTRFS, f"*/devices/{folder.name}"):
            mounts += btrfs_mounts(self._root, member.parents[1])
        found |= {each.path for each in mounts[:1]}
        if udev.get("ID_FS_TYPE") == "zfs_member" and udev.get("ID_FS_LABEL") in self._pools:
            found.add(udev["ID_FS_LABEL"])
        for partition in entries(folder, "*/partition"):
            found |= self.of(partition.parent)
        for holder in entries(folder / "holders", "*"):
            found |= self.of(self._root / "sys/block" / holder.name) or {holder.name}
        return found
