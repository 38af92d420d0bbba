"""Reads the temperature sensors in sysfs, and judges each by its own limit. Blocks.

`psutil.sensors_temperatures` reads those of drives, too, which can wake them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from agent.host.hardware.readings import Device
from agent.host.temperature import entries, read_celsius, read_word

UNCONNECTED_C = (127.0, 127.5, 128.0)
"""Readings of inputs on which no sensor is soldered. Those labelled AUXTIN read anything."""
MADE_UP_MAX = ("k10temp",)
"""Drivers whose `max` is a constant, and not the limit of this chip."""


def read_sensors(classes: Path) -> Iterator[Device]:
    """Yields each sensor that has a plausible reading."""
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
