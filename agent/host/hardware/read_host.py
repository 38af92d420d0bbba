"""Reads all hardware of this host, in a child process. Each subsystem has a thread, so a hung one blocks no other."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Literal

from msgspec.structs import replace

from agent.host.hardware.arrays import read_arrays
from agent.host.hardware.disk_use import apply_disk_use
from agent.host.hardware.drives import read_drives
from agent.host.hardware.members import MemberCounts
from agent.host.hardware.pools import read_btrfs_pools, read_zfs_pools
from agent.host.hardware.readings import Count, Device, Hardware, HardwareRequest
from agent.host.hardware.volume_groups import read_volume_groups
from agent.host.sysfs import read_sysfs, sorted_glob
from agent.host.temperature import read_celsius
from discovery.text import os_text
from discovery.time_units import WEEK_MS

TIMEOUT_S = 25.0
UNCONNECTED_C = (127.0, 127.5, 128.0)
"""Temperatures that unconnected sensor inputs report. Inputs labelled AUXTIN report arbitrary values."""
DRIVERS_WITH_FIXED_MAX = ("k10temp",)
"""Drivers whose `max` is a constant, and not the limit of this chip."""


def read_sensors(classes: Path) -> Iterator[Device]:
    """Yields each temperature sensor in sysfs that has a plausible value, with a warning if it exceeds its own limit.

    `psutil.sensors_temperatures` isn't used because it also reads drive sensors, which can wake the drives.
    """
    chips = {
        chip: read_sysfs(chip / "name") or chip.name for chip in sorted_glob(classes / "hwmon", "hwmon*")
    }
    for chip, name in chips.items():
        if name == "drivetemp" or read_sysfs(chip / "device/power/runtime_status") == "suspended":
            continue
        if name == "nvme" and (chip / "device").exists():
            name = (chip / "device").resolve().name
        yield from _read_chip(chip, name)

    yield from _read_thermal_zones(classes, chips)


def _read_thermal_zones(classes: Path, chips: dict[Path, str]) -> Iterator[Device]:
    """Yields the thermal zones that don't duplicate one of the hwmon `chips`."""
    for zone in sorted_glob(classes / "thermal", "thermal_zone*"):
        name = read_sysfs(zone / "type") or zone.name
        duplicates_coretemp = name == "x86_pkg_temp" and "coretemp" in chips.values()
        if duplicates_coretemp or name.replace("-", "_") in chips.values():
            continue  # hwmon lists the same sensor.
        celsius = read_celsius(zone / "temp")
        if celsius is None:
            continue
        trips = (
            file for file in sorted_glob(zone, "trip_point_*_type") if read_sysfs(file) in ("hot", "critical")
        )
        limit_files = (file.with_name(file.name.replace("_type", "_temp")) for file in trips)
        yield _evaluate_sensor(name, celsius, limit_files)


def _read_chip(chip: Path, name: str) -> Iterator[Device]:
    inputs = sorted_glob(chip, "temp*_input")
    for file in inputs:
        stem = file.name.removesuffix("_input")
        label = read_sysfs(chip / f"{stem}_label")
        celsius = read_celsius(file)
        is_off = read_sysfs(chip / f"{stem}_fault") == "1" or read_sysfs(chip / f"{stem}_enable") == "0"
        is_unconnected = celsius in UNCONNECTED_C or label.startswith("AUXTIN")
        if celsius is not None and not is_unconnected and not is_off:
            limits = ("crit",) if name in DRIVERS_WITH_FIXED_MAX else ("max", "crit")
            full_name = f"{name} {label or stem}" if label or len(inputs) > 1 else name
            yield _evaluate_sensor(full_name, celsius, (chip / f"{stem}_{limit}" for limit in limits))


def _evaluate_sensor(name: str, celsius: float, limit_files: Iterable[Path]) -> Device:
    limit = min(
        (each for each in map(read_celsius, limit_files) if each is not None and each > 0), default=None
    )
    if limit is not None and celsius > limit:
        return Device("sensor", name, "warning", f"above its limit of {limit:g} °C", celsius)
    return Device("sensor", name, "ok", None if limit is None else f"its limit is {limit:g} °C", celsius)


def read_host(request: HardwareRequest) -> Hardware:
    """Returns the health of arrays, pools and sensors, and of the drives that the request selects."""
    root = Path(request.root)
    now_ms = time.time_ns() // 1_000_000 - request.clock_error_ms
    deadline = time.monotonic() + TIMEOUT_S
    counts = MemberCounts(request.past.counts, now_ms)
    arrays = dict(request.past.arrays)
    readers: dict[tuple[Literal["raid", "pool", "sensor"], str], Callable[[], Iterable[Device]]] = {
        ("raid", "md"): lambda: read_arrays(root, arrays, counts),
        ("pool", "zfs"): lambda: read_zfs_pools(root, counts),
        ("pool", "btrfs"): lambda: read_btrfs_pools(root, counts),
        ("pool", "lvm"): lambda: read_volume_groups(root),
        ("sensor", "hwmon"): lambda: read_sensors(root / "sys/class"),
    }

    # Each subsystem gets a thread, so a hung one blocks no other. This thread reads the drives meanwhile.
    pool = ThreadPoolExecutor(len(readers))
    futures = {key: pool.submit(_read_all, read) for key, read in readers.items()}
    if request.drives == "none":
        hardware = Hardware(known=request.known)
    else:
        hardware = read_drives(request, now_ms, deadline)
    done, _ = wait(futures.values(), max(0.0, deadline - time.monotonic()))
    pool.shutdown(wait=False)

    others = []  # all devices other than drives
    for (kind, name), future in futures.items():
        results = (
            future.result() if future in done else [Device(kind, name, "unknown", "no response in time")]
        )
        for device in results:
            reason = device.reason and os_text(device.reason)
            others.append(replace(device, at_ms=now_ms, name=os_text(device.name), reason=reason))

    retained_counts = _retained_counts(request, others, now_ms)
    past = replace(request.past, counts=retained_counts | counts.counts, arrays=arrays.copy())
    hardware = apply_disk_use(
        replace(hardware, devices=[*hardware.devices, *others], past=past), request, now_ms
    )
    devices = _with_unique_names(hardware.devices)
    # The caller keeps the previous state of the device kinds that timed out.
    late = [kind for (kind, _), future in futures.items() if future not in done]
    return replace(
        hardware, devices=[each for each in devices if not each.is_among(request.ignored)], late=late
    )


def _retained_counts(request: HardwareRequest, devices: list[Device], now_ms: int) -> dict[str, Count]:
    """Returns the earlier error counters to keep even if their disk is no longer in an array or pool.

    These are the counters that grew within a week, or all counters if one of the `devices` couldn't be read.
    """
    is_complete = all(each.state != "unknown" for each in devices)
    return {
        key: each
        for key, each in request.past.counts.items()
        if not is_complete or each.growth(now_ms, WEEK_MS)
    }


def _read_all(read: Callable[[], Iterable[Device]]) -> list[Device]:
    """Returns `read()` as a list, so that a generator does its work in the worker thread."""
    return list(read())


def _with_unique_names(devices: Iterable[Device]) -> Iterator[Device]:
    """Yields the devices with a number appended to duplicate names, such as `Core 0` on a host with two CPUs."""
    seen = Counter[tuple[str, str]]()
    for device in devices:
        seen[device.kind, device.name] += 1
        count = seen[device.kind, device.name]
        yield device if count == 1 else replace(device, name=f"{device.name} ({count})")
