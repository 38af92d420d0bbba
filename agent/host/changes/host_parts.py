"""Reads this host's IP addresses, disks and boot identity, and cheaply detects when they may have changed."""

import contextlib
import logging
import os
import re
import select
from pathlib import Path

from agent.system.files.inotify import CREATED, DELETED, FileWatcher
from agent.system.files.mounts import MOUNTS, MOUNTS_OF_INIT, NETWORK_KINDS, host_mounts, read_mounts
from agent.system.network.addresses import CONTAINER_BRIDGES, TEMPORARY, flagged_addresses
from agent.system.network.interfaces import AddressWatch, interface_addresses
from agent.system.platform.os_info import uptime_ms
from agent.system.processes.process_id import boot_id, stat_of
from discovery.error_log import log_and_ignore
from discovery.text import os_text

logger = logging.getLogger(__name__)


CONTAINER_INTERFACES = re.compile(
    rf"{CONTAINER_BRIDGES.pattern}|(?:veth|cali|flannel|cilium|lxc|vnet|tap|tunl|kube-|nodelocaldns|ve-|vb-).*"
)
VIRTUAL_DISKS = re.compile(r"(?:loop|ram|zram|dm-|nbd|sr|fd|rbd)\d.*")
CONTAINER_MOUNTS = re.compile(
    r"/(?:var/lib/(?:docker|containers|containerd|kubelet|lxc|lxd|incus|machines)|run|snap|proc|sys|dev|tmp)(?:/.*)?"
)
BLOCK = "/sys/block"
DEVICES = "/dev"


def addresses() -> dict[str, str]:
    """Returns the interface name by IP address. Skips loopback, link-local, temporary and container addresses."""
    temporary = flagged_addresses(TEMPORARY)
    interfaces = {}
    for name, address in interface_addresses():
        is_stable = not (address.is_loopback or address.is_link_local or address in temporary)
        if is_stable and CONTAINER_INTERFACES.fullmatch(name) is None:
            interfaces[str(address)] = name
    return interfaces


def disks(table: Path = MOUNTS_OF_INIT) -> dict[str, str]:
    """Returns one dict that maps each disk's device path to its size, and each mount point to its device."""
    descriptions = {}
    for name in _block_devices():
        with log_and_ignore(logger, "reading the size of a disk", OSError, ValueError):
            sectors = int(Path(BLOCK, name, "size").read_text())
            if sectors:
                descriptions[f"/dev/{os_text(name)}"] = f"{sectors * 512 / 1e9:.0f} GB"
    for mount_point, kind, device, *_ in read_mounts(table) or host_mounts(read_mounts()):
        is_disk = device.startswith("/dev/") and not device.startswith("/dev/loop")
        if (is_disk or kind in NETWORK_KINDS) and CONTAINER_MOUNTS.fullmatch(mount_point) is None:
            descriptions[os_text(mount_point)] = os_text(device)
    return descriptions


def _block_devices() -> list[str]:
    with contextlib.suppress(OSError):
        return sorted(name for name in os.listdir(BLOCK) if VIRTUAL_DISKS.fullmatch(name) is None)  # noqa: PTH208
    return []


def boot() -> tuple[str, int]:
    """Returns (an id that changes with each boot of the host or container, uptime in milliseconds)."""
    init = stat_of(1)
    return f"{boot_id()} {init.start if init else ''}", uptime_ms()


def is_same_boot(one: str, other: str) -> bool:
    """Returns True if two ids from `boot()` are of the same boot. An id is partial if /proc hides process 1."""
    if one.endswith(" ") or other.endswith(" "):
        return one.split()[:1] == other.split()[:1]
    return one == other


class InventoryWatch:
    """Detects changes to addresses, mounts and block devices. It is polled, and so never wakes an idle process.

    A new address or device counts as activity. A mount does so as a unit of systemd, which excludes those of containers.
    """

    def __init__(self) -> None:
        self._mounts_fd = -1
        self._poll = select.poll()
        self._addresses = AddressWatch()
        self._devices = _block_devices()
        self._device_files = FileWatcher(CREATED | DELETED)
        self._device_files.watch([DEVICES])
        with log_and_ignore(logger, "watching the mount table", OSError):
            self._mounts_fd = os.open(MOUNTS, os.O_RDONLY | os.O_CLOEXEC)
            self._poll.register(self._mounts_fd, select.POLLPRI | select.POLLERR)

    def changed(self) -> bool:
        """Returns True if an address, mount or block device may have changed since the previous call."""
        self._device_files.has_changed()  # A full queue would report no further activity.
        devices = _block_devices()
        before = self._devices
        self._devices = devices
        mounts_changed = self._mounts_fd >= 0 and bool(self._poll.poll(0))
        return self._addresses.has_changed() or mounts_changed or devices != before

    def close(self) -> None:
        if self._mounts_fd >= 0:
            os.close(self._mounts_fd)
            self._mounts_fd = -1
        self._addresses.close()
