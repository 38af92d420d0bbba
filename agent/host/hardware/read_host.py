"""Reads all hardware of this host, in a reader's process. A part that hangs holds up no other."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Literal

from msgspec.structs import replace

from agent.host.hardware.arrays import read_arrays
from agent.host.hardware.drives import read_drives
from agent.host.hardware.pools import read_btrfs_pools, read_zfs_pools
from agent.host.hardware.readings import Device, Hardware, HardwareRequest
from agent.host.hardware.sensors import read_sensors
from agent.host.hardware.signs import MDSTAT
from agent.host.temperature import read_word
from agent.process.host_text import host_text

LIMIT_S = 25.0


def read_host(request: HardwareRequest) -> Hardware:
    """Returns arrays, pools and sensors, and the drives if they are asked for."""
    root, now_ms, until = Path(request.root), time.time_ns() // 1_000_000, time.monotonic() + LIMIT_S
    parts: dict[tuple[Literal["raid", "pool", "sensor"], str], Callable[[], Iterable[Device]]] = {
        ("raid", "md"): lambda: read_arrays(read_word(root / MDSTAT)),
        ("pool", "zfs"): lambda: read_zfs_pools(root),
        ("pool", "btrfs"): lambda: read_btrfs_pools(root),
        ("sensor", "hwmon"): lambda: read_sensors(root / "sys/class"),
    }
    pool = ThreadPoolExecutor(len(parts))
    asked = {key: pool.submit(_listed, read) for key, read in parts.items()}
    found = Hardware(known=request.known) if request.drives == "none" else read_drives(request, now_ms, until)
    done, _ = wait(asked.values(), max(0.0, until - time.monotonic()))
    pool.shutdown(wait=False)
    others = [
        replace(
            device,
            at_ms=now_ms,
            name=host_text(device.name),
            reason=device.reason and host_text(device.reason),
        )
        for (kind, name), future in asked.items()
        for device in (
            future.result() if future in done else [Device(kind, name, "unknown", "no answer in time")]
        )
    ]
    devices = _numbered([*found.devices, *others])
    return replace(found, devices=[each for each in devices if not each.is_among(request.ignored)])


def _listed(read: Callable[[], Iterable[Device]]) -> list[Device]:
    return list(read())


def _numbered(devices: Iterable[Device]) -> Iterator[Device]:
    """Yields the devices with names that differ: two processors both have a `Core 0`."""
    seen = Counter[tuple[str, str]]()
    for device in devices:
        seen[device.kind, device.name] += 1
        count = seen[device.kind, device.name]
        yield device if count == 1 else replace(device, name=f"{device.name} ({count})")
