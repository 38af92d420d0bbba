"""Addresses, disks and the boot of this host, and a cheap sign that one of them may have changed."""

from __future__ import annotations

import contextlib
import os
import re
import select
from pathlib import Path

from agent.process.host_text import host_text
from agent.process.process_id import boot_id, stat_of
from agent.process.system.addresses import CONTAINER_BRIDGES, TEMPORARY, flagged_addresses
from agent.process.system.interfaces import AddressWatch, interface_addresses
from agent.process.system.mounts import MOUNTS, NETWORK_KINDS, read_mounts
from agent.process.system.os_info import uptime_ms

CONTAINER_INTERFACES = re.compile(
    rf"{CONTAINER_BRIDGES.pattern}|(?:veth|cali|flannel|cilium|lxc|vnet|tap|tunl|kube-|nodelocaldns|ve-|vb-).*"
)
VIRTUAL_DISKS = re.compile(r"(?:loop|ram|zram|dm-|nbd|sr|fd|rbd)\d.*")
CONTAINER_MOUNTS = re.compile(
    r"/(?:var/lib/(?:docker|containers|containerd|kubelet|lxc|lxd|incus|machines)|run|snap|proc|sys|dev|tmp)(?:/.*)?"
)
BLOCK = "/sys/block"


def addresses() -> dict[str, str]:
    """Returns the interface of each address of this host, without those of containers and those that change daily."""
    passing = flagged_addresses(TEMPORARY)
    found = {}
    for name, address in interface_addresses():
        is_lasting = not (address.is_loopback or address.is_link_local or address in passing)
        if is_lasting and CONTAINER_INTERFACES.fullmatch(name) is None:
            found[str(address)] = name
    return found


def disks(table: Path = MOUNTS) -> dict[str, str]:
    """Returns the size of each disk, and the source of each mounted disk by its folder."""
    found = {}
    for name in _block_devices():
        with contextlib.suppress(OSError, ValueError):
            sectors = int(Path(BLOCK, name, "size").read_text())
            if sectors:
                found[f"/dev/{host_text(name)}"] = f"{sectors * 512 / 1e9:.0f} GB"
    for place, kind, device, *_ in read_mounts(table):
        is_disk = device.startswith("/dev/") and not device.startswith("/dev/loop")
        if (is_disk or kind in NETWORK_KINDS) and CONTAINER_MOUNTS.fullmatch(place) is None:
            found[host_text(place)] = host_text(device)
    return found


def _block_devices() -> list[str]:
    with contextlib.suppress(OSError):
        return sorted(name for name in os.listdir(BLOCK) if VIRTUAL_DISKS.fullmatch(name) is None)  # noqa: PTH208
    return []


def boot() -> tuple[str, int]:
    """Returns what is the same until the next boot, and the milliseconds since this one."""
    first = stat_of(1)
    return f"{boot_id()} {first.start if first else ''}", uptime_ms()


class HostSigns:
    """Signs of the kernel that addresses or disks changed. It only answers when asked, so it never wakes the process."""

    def __init__(self) -> None:
        self._mounts = -1
        self._poll = select.poll()
        self._addresses = AddressWatch()
        self._devices = _block_devices()
        with contextlib.suppress(OSError):
            self._mounts = os.open(MOUNTS, os.O_RDONLY | os.O_CLOEXEC)
            self._poll.register(self._mounts, select.POLLPRI | select.POLLERR)

    def changed(self) -> bool:
        """Returns True if something may have changed since the last call."""
        devices, before = _block_devices(), self._devices
        self._devices = devices
        mounted = self._mounts >= 0 and bool(self._poll.poll(0))
        return self._addresses.has_changed() or mounted or devices != before

    def close(self) -> None:
        if self._mounts >= 0:
            os.close(self._mounts)
            self._mounts = -1
        self._addresses.close()
