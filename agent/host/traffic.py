"""Measures this host's network and disk throughput.

Only uplinks and whole drives are counted. Bridges, tunnels, container interfaces, partitions and arrays carry the same
bytes, which would count twice.
"""

import os
import re
import time
from collections.abc import Collection
from pathlib import Path

from agent.host.host_load import read_proc

INTERFACES = "/proc/net/dev"
DRIVES = "/proc/diskstats"
SYS = Path("/sys")
SECTOR_BYTES = 512
RATE_MAX = 2**48
_UPLINK = re.compile(r"(?:eth|host|venet|tap)\d+|(?:en|wl|mv-|iv-).*")
"""Names that container engines give the interface of a container."""
_NEVER_UPLINK = re.compile(
    r"lo|(?:veth|ve-|vb-|docker|br|virbr|cni|podman|lx[cd]br|ifb|dummy|tun|wg|tailscale|zt).*"
)
_NVME_MULTIPATH = re.compile(r"nvme\d+c\d+n\d+")
"""Matches an NVMe multipath device. /proc/diskstats also lists the drive itself."""
# Columns after the device name in /proc/net/dev and /proc/diskstats.
_BYTES_RECEIVED = 0
_BYTES_SENT = 8
_SECTORS_READ = 2
_SECTORS_WRITTEN = 6

type Rates = tuple[int, int] | tuple[None, None]


class Traffic:
    """Computes network and disk throughput from consecutive readings of the kernel's counters."""

    def __init__(self) -> None:
        self._network = _RateMeter()
        self._drives = _RateMeter()
        self._interfaces: list[bytes] | None = None
        self._uplinks: list[int] = []
        """Indexes into `_interfaces` of the interfaces to count."""
        self._devices: list[bytes] | None = None
        self._whole_drives: list[int] = []
        """Indexes into `_devices` of the drives to count."""

    def network(self) -> Rates:
        """Returns (received, sent) in bytes per second since the previous call, or (None, None) if unknown."""
        try:
            lines = [line.rpartition(b":") for line in read_proc(INTERFACES).splitlines()[2:]]
            names = [name for name, _, _ in lines]
            if names != self._interfaces:
                decoded_names = [os.fsdecode(name.strip()) for name in names]
                uplink_names = uplinks(decoded_names)
                self._interfaces = names
                self._uplinks = [index for index, name in enumerate(decoded_names) if name in uplink_names]

            counters = {}
            for index in self._uplinks:
                name, _, values = lines[index]
                fields = values.split()
                counters[name] = (int(fields[_BYTES_RECEIVED]), int(fields[_BYTES_SENT]))
            return self._network.since_last(counters)
        except OSError, ValueError, LookupError:
            return None, None

    def drives(self) -> Rates:
        """Returns (read, written) in bytes per second since the previous call, or (None, None) if unknown."""
        try:
            lines = [line.split(None, 3) for line in read_proc(DRIVES).splitlines()]
            names = [line[2] for line in lines]
            if names != self._devices:
                self._devices = names
                self._whole_drives = [
                    index for index, name in enumerate(names) if is_drive(os.fsdecode(name))
                ]

            counters = {}
            for index in self._whole_drives:
                _major, _minor, name, values = lines[index]
                fields = values.split()
                counters[name] = (
                    SECTOR_BYTES * int(fields[_SECTORS_READ]),
                    SECTOR_BYTES * int(fields[_SECTORS_WRITTEN]),
                )
            return self._drives.since_last(counters)
        except OSError, ValueError, LookupError:
            return None, None


class _RateMeter:
    def __init__(self) -> None:
        self._last: dict[bytes, tuple[int, int]] = {}
        self._read_at = 0.0

    def since_last(self, counters: dict[bytes, tuple[int, int]]) -> Rates:
        """Returns the (in, out) rates since the previous call, summed over the devices in `counters`.

        A device that is new, or whose counters were reset, is skipped until the next call.
        """
        previous = self._last
        now = time.monotonic()
        elapsed_s = now - self._read_at
        self._last = counters
        self._read_at = now

        deltas = []
        for name, (bytes_in, bytes_out) in counters.items():
            if name not in previous:
                continue
            previous_in, previous_out = previous[name]
            if bytes_in >= previous_in and bytes_out >= previous_out:
                deltas.append((bytes_in - previous_in, bytes_out - previous_out))
        if not deltas or elapsed_s <= 0:
            return None, None
        rate_in, rate_out = (
            min(RATE_MAX, round(sum(column) / elapsed_s)) for column in zip(*deltas, strict=True)
        )
        return rate_in, rate_out


def uplinks(names: Collection[str]) -> set[str]:
    """Returns the interfaces that carry external traffic: the network cards or, in a container, its virtual interface."""
    cards = set(filter(_is_card, names))
    if cards:
        return cards
    virtual = [name for name in names if not _NEVER_UPLINK.fullmatch(name) and not _is_stacked(name)]
    named = [name for name in virtual if _UPLINK.fullmatch(name)]
    return set(named or virtual)


def _is_card(name: str) -> bool:
    """Returns True if an interface is a network card whose traffic should be counted.

    A card that is subordinate to another card, as with Azure's accelerated networking, is excluded: both report the
    same bytes.
    """
    interface = SYS / "class/net" / name
    return (
        _exists(interface / "device") and not _exists(interface / "master/device") and not _is_stacked(name)
    )


def _is_stacked(name: str) -> bool:
    """Returns True for a bridge, bond, VLAN or other interface that is layered on another local interface."""
    try:
        return any(
            each.name.startswith(("bridge", "lower_")) for each in (SYS / "class/net" / name).iterdir()
        )
    except OSError:
        return False


def is_drive(name: str) -> bool:
    """Returns True for a physical or hypervisor-provided drive, and False for a partition, array or loop device."""
    return _exists(SYS / "block" / name.replace("/", "!") / "device") and not _NVME_MULTIPATH.fullmatch(name)


def _exists(path: Path) -> bool:
    return os.access(path, os.F_OK)
