"""Temperatures in sysfs, and that of the processor, which is cheap enough for every sample of the load."""

from __future__ import annotations

import contextlib
import re
import time
from pathlib import Path

from agent.host.sysfs import entries, read_word

SYS_CLASS = Path("/sys/class")
FIND_EVERY_S = 60.0
PLAUSIBLE_C = (-40.0, 150.0)
"""Inputs without a sensor read -128, 255 or millions; so do limits that were never set."""
_PROCESSOR = re.compile(
    r"coretemp|k8temp|k10temp|zenpower|via_cputemp|x86_pkg_temp|(cpu|soc|package)[\w-]*", re.I
)
"""Names of the drivers and thermal zones that measure a processor."""


def read_celsius(path: Path) -> float | None:
    """Returns the temperature in a file that has thousandths of a degree; None unless it is plausible."""
    with contextlib.suppress(ValueError, OverflowError):
        celsius = int(read_word(path)) / 1000
        if celsius and PLAUSIBLE_C[0] < celsius < PLAUSIBLE_C[1]:
            return round(celsius, 1)
    return None


class ProcessorTemperature:
    """Reads one sensor of each processor, and never another one: asking a drive's sensor can wake the drive."""

    def __init__(self, classes: Path = SYS_CLASS) -> None:
        self._classes = classes
        self._inputs: list[Path] = []
        self._find_at = 0.0

    def read(self) -> float | None:
        """Returns the temperature of the hottest processor in °C; None if no sensor tells it."""
        hottest = self._hottest()
        if hottest is None and (now := time.monotonic()) >= self._find_at:
            self._inputs, self._find_at = self._find(), now + FIND_EVERY_S
            hottest = self._hottest()
        return hottest

    def _hottest(self) -> float | None:
        return max((each for each in map(read_celsius, self._inputs) if each is not None), default=None)

    def _find(self) -> list[Path]:
        found = []
        for chip in entries(self._classes / "hwmon", "hwmon*"):
            if _PROCESSOR.fullmatch(read_word(chip / "name")):
                # The first input is that of the whole package. Where AMD has Tdie, the first has an offset for the fan.
                is_die = read_word(chip / "temp2_label") == "Tdie"
                found += [chip / "temp2_input"] if is_die else entries(chip, "temp*_input")[:1]
        zones = [] if found else entries(self._classes / "thermal", "thermal_zone*")
        return found + [zone / "temp" for zone in zones if _PROCESSOR.fullmatch(read_word(zone / "type"))]
