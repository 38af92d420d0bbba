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
from agent.host.hardware.disk_use import with_use
from agent.host.hardware.drives import read_drives
from agent.host.hardware.members import MemberCounts
from agent.host.hardware.pools import read_btrfs_pools, read_zfs_pools
from agent.host.hardware.readings import WEEK_MS, Device, Hardware, HardwareRequest
from agent.host.hardware.volume_groups import read_volume_groups
from agent.host.sysfs import entries, read_word
from agent.host.temperature import read_celsius
from agent.process.host_text import host_text

LIMIT_S = 25.0
UNCONNECTED_C = (127.0, 127.5, 128.0)
"""Readings of inputs on which no sensor is soldered. Those labelled AUXTIN read anything."""
MADE_UP_MAX = ("k10temp",)
"""Drivers whose `max` is a constant, and not the limit of this chip."""


def read_sensors(classes: Path) -> Iterator[Device]:
    """Yields each temperature sensor in sysfs that has a plausible reading, judged by its own limit.

    `psutil.sensors_temperatures` reads those of drives, too, which can wake them."""
    chips = {chip: read_word(chip / "name") or chip.name for chip in entries(classes / "hwmon", "hwmon*")}
    for chip, name in chips.items():
        if name != "drivetemp" and read_word(chip / "device/power/runtime_status") != "suspended":
            yield from _of_chip(
                chip,
                chip.joinpath("device").resolve().name
                if name == "nvme" and (chip / "device").exists()
                else name,
            )
    for zone in entries(classes / "thermal", "thermal_zone*"):
        name = read_word(zone / "type") or zone.name
        is_twin = name.replace("-", "_") in chips.values() or (
            name == "x86_pkg_temp" and "coretemp" in chips.values()
        )
        if not is_twin and (celsius := read_celsius(zone / "temp")) is not None:
            trips = (
                file for file in entries(zone, "trip_point_*_type") if read_word(file) in ("hot", "critical")
            )
            yield _judged(
                name, celsius, (file.with_name(file.name.replace("_type", "_temp")) for file in trips)
            )


def _of_chip(chip: Path, name: str) -> Iterator[Device]:
    inputs = entries(chip, "temp*_input")
    for file in inputs:
        stem = file.name.removesuffix("_input")
        label, celsius = read_word(chip / f"{stem}_label"), read_celsius(file)
        is_off = read_word(chip / f"{stem}_fault") == "1" or read_word(chip / f"{stem}_enable") == "0"
        if (
            celsius is not None
            and celsius not in UNCONNECTED_C
            and not is_off
            and not label.startswith("AUXTIN")
        ):
            limits = ("crit",) if name in MADE_UP_MAX else ("max", "crit")
            full_name = f"{name} {label or stem}" if label or len(inputs) > 1 else name
            yield _judged(full_name, celsius, (chip / f"{stem}_{limit}" for limit in limits))


def _judged(name: str, celsius: float, limit_files: Iterable[Path]) -> Device:
    limit = min(
        (each for each in map(read_celsius, limit_files) if each is not None and each > 0), default=None
    )
    if limit is not None and celsius > limit:
        return Device("sensor", name, "warning", f"above its limit of {limit:g} °C", celsius)
    return Device("sensor", name, "ok", None if limit is None else f"its limit is {limit:g} °C", celsius)


def read_host(request: HardwareRequest) -> Hardware:
    """Returns arrays, pools and sensors, and the drives if they are asked for."""
    root, now_ms, until = Path(request.root), time.time_ns() // 1_000_000, time.monotonic() + LIMIT_S
    counts, arrays = MemberCounts(request.past.counts, now_ms), dict(request.past.arrays)
    parts: dict[tuple[Literal["raid", "pool", "sensor"], str], Callable[[], Iterable[Device]]] = {
        ("raid", "md"): lambda: read_arrays(root, arrays, counts),
        ("pool", "zfs"): lambda: read_zfs_pools(root, counts),
        ("pool", "btrfs"): lambda: read_btrfs_pools(root, counts),
        ("pool", "lvm"): lambda: read_volume_groups(root),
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
            future.result() if future in done else [Device(kind, name, "unknown", "no response in time")]
        )
    ]
    is_whole = all(each.state != "unknown" for each in others)
    kept = {
        key: each for key, each in request.past.counts.items() if not is_whole or each.growth(now_ms, WEEK_MS)
    }
    past = replace(request.past, counts=kept | counts.counts, arrays=arrays.copy())
    found = with_use(replace(found, devices=[*found.devices, *others], past=past), request, now_ms)
    devices = _numbered(found.devices)
    late = [kind for (kind, _), future in asked.items() if future not in done]
    return replace(found, devices=[each for each in devices if not each.is_among(request.ignored)], late=late)


def _listed(read: Callable[[], Iterable[Device]]) -> list[Device]:
    return list(read())


def _numbered(devices: Iterable[Device]) -> Iterator[Device]:
    """Yields the devices with names that differ: two processors both have a `Core 0`."""
    seen = Counter[tuple[str, str]]()
    for device in devices:
        seen[device.kind, device.name] += 1
        count = seen[device.kind, device.name]
        yield device if count == 1 else replace(device, name=f"{device.name} ({count})")
