"""Traffic of this host's network interfaces and drives. Each byte counts once, where it enters or leaves the host: bridges,
tunnels, the interfaces of containers, partitions and arrays only pass it on."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Collection
from pathlib import Path

from agent.host.host_load import read_proc

INTERFACES, DRIVES = "/proc/net/dev", "/proc/diskstats"
SYS = Path("/sys")
SECTOR_BYTES = 512
RATE_MAX = 2**48
_UPLINK = re.compile(r"(?:eth|host|venet|tap)\d+|(?:en|wl|mv-|iv-).*")
"""Names that container engines give the interface of a container."""
_NEVER_UPLINK = re.compile(
    r"lo|(?:veth|ve-|vb-|docker|br|virbr|cni|podman|lx[cd]br|ifb|dummy|tun|wg|tailscale|zt).*"
)
_PATH_TO_NVME = re.compile(r"nvme\d+c\d+n\d+")
"""One of the paths to a drive that has a line of its own, too."""

Rates = tuple[int, int] | tuple[None, None]


class Traffic:
    """Counters at the last reading."""

    def __init__(self) -> None:
        self._network, self._drives = _Rates(), _Rates()
        self._interfaces: list[bytes] | None = None
        self._uplinks: list[int] = []
        self._devices: list[bytes] | None = None
        self._whole_drives: list[int] = []

    def network(self) -> Rates:
        """Returns the bytes a second that were received and sent since the last reading."""
        try:
            lines = [line.rpartition(b":") for line in read_proc(INTERFACES).splitlines()[2:]]
            if (names := [name for name, _, _ in lines]) != self._interfaces:
                texts = [os.fsdecode(name.strip()) for name in names]
                chosen = uplinks(texts)
                self._interfaces, self._uplinks = (
                    names,
                    [at for at, text in enumerate(texts) if text in chosen],
                )
            fields = {names[at]: lines[at][2].split() for at in self._uplinks}
            return self._network.since_last({name: (int(of[0]), int(of[8])) for name, of in fields.items()})
        except (OSError, ValueError, LookupError):
            return None, None

    def drives(self) -> Rates:
        """Returns the bytes a second that were read and written since the last reading."""
        try:
            lines = [line.split(None, 3) for line in read_proc(DRIVES).splitlines()]
            if (names := [line[2] for line in lines]) != self._devices:
                self._devices = names
                self._whole_drives = [at for at, name in enumerate(names) if is_drive(os.fsdecode(name))]
            fields = {names[at]: lines[at][3].split() for at in self._whole_drives}
            return self._drives.since_last(
                {name: (SECTOR_BYTES * int(of[2]), SECTOR_BYTES * int(of[6])) for name, of in fields.items()}
            )
        except (OSError, ValueError, LookupError):
            return None, None


class _Rates:
    def __init__(self) -> None:
        self._last: dict[bytes, tuple[int, int]] = {}
        self._at = 0.0

    def since_last(self, counters: dict[bytes, tuple[int, int]]) -> Rates:
        """A device that is new, or whose counters began again, counts from the next reading on."""
        last, now = self._last, time.monotonic()
        took_s, self._last, self._at = now - self._at, counters, now
        grown = [(a - last[name][0], b - last[name][1]) for name, (a, b) in counters.items() if name in last]
        if not (grown := [each for each in grown if min(each) >= 0]) or took_s <= 0:
            return None, None
        first, second = (min(RATE_MAX, round(sum(each) / took_s)) for each in zip(*grown, strict=True))
        return first, second


def uplinks(names: Collection[str]) -> set[str]:
    """Returns the interfaces through which the host's traffic passes: its network cards, or in a container its own
    interface."""
    if cards := set(filter(_is_card, names)):
        return cards
    virtual = [name for name in names if not _NEVER_UPLINK.fullmatch(name) and not _passes_on(name)]
    named = [name for name in virtual if _UPLINK.fullmatch(name)]
    return set(named or virtual)


def _is_card(name: str) -> bool:
    """Returns True for a network card, unless another one counts its traffic too, as with Azure's fast path."""
    interface = SYS / "class/net" / name
    return _exists(interface / "device") and not _exists(interface / "master/device") and not _passes_on(name)


def _passes_on(name: str) -> bool:
    """Returns True for a bridge, and for an interface that lies on another one of this host, as a bond or VLAN does."""
    try:
        return any(
            each.name.startswith(("bridge", "lower_")) for each in (SYS / "class/net" / name).iterdir()
        )
    except OSError:
        return False


def is_drive(name: str) -> bool:
    """Returns True for a whole drive, which has hardware or a hypervisor behind it."""
    return _exists(SYS / "block" / name.replace("/", "!") / "device") and not _PATH_TO_NVME.fullmatch(name)


def _exists(path: Path) -> bool:
    return os.access(path, os.F_OK)
