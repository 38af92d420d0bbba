"""Reads temperature sensors in sysfs. The CPU's sensor is cheap enough to read with every load sample."""

import contextlib
import re
import time
from pathlib import Path

from agent.host.sysfs import read_sysfs, sorted_glob

SYS_CLASS = Path("/sys/class")
FIND_EVERY_S = 60.0
PLAUSIBLE_C = (-40.0, 150.0)
"""Range of credible temperatures. Unconnected inputs and unset limits read -128, 255 or millions."""
_PROCESSOR = re.compile(
    r"coretemp|k8temp|k10temp|zenpower|via_cputemp|x86_pkg_temp|(cpu|soc|package)[\w-]*", re.I
)
"""Names of the drivers and thermal zones that measure a processor."""


def read_celsius(path: Path) -> float | None:
    """Converts a sysfs file in millidegrees to °C. Returns None if the value is missing or implausible."""
    with contextlib.suppress(ValueError, OverflowError):
        celsius = int(read_sysfs(path)) / 1000
        if celsius and PLAUSIBLE_C[0] < celsius < PLAUSIBLE_C[1]:
            return round(celsius, 1)
    return None


class ProcessorTemperature:
    """Reads one temperature sensor per CPU. Other sensors are skipped, because reading a drive's sensor can wake it."""

    def __init__(self, classes: Path = SYS_CLASS) -> None:
        self._classes = classes
        self._inputs: list[Path] = []
        self._next_search_at = 0.0

    def read(self) -> float | None:
        """Returns the temperature of the hottest CPU in °C, or None if there is no usable sensor."""
        hottest = self._hottest()
        if hottest is not None:
            return hottest

        now = time.monotonic()
        if now < self._next_search_at:
            return None
        self._inputs = self._find_inputs()
        self._next_search_at = now + FIND_EVERY_S
        return self._hottest()

    def _hottest(self) -> float | None:
        return max((each for each in map(read_celsius, self._inputs) if each is not None), default=None)

    def _find_inputs(self) -> list[Path]:
        inputs = []
        for chip in sorted_glob(self._classes / "hwmon", "hwmon*"):
            if _PROCESSOR.fullmatch(read_sysfs(chip / "name")):
                # The first input covers the whole package. On AMD chips with Tdie, it has an offset for fan control.
                is_die = read_sysfs(chip / "temp2_label") == "Tdie"
                inputs += [chip / "temp2_input"] if is_die else sorted_glob(chip, "temp*_input")[:1]
        if inputs:
            return inputs

        zones = sorted_glob(self._classes / "thermal", "thermal_zone*")
        return [zone / "temp" for zone in zones if _PROCESSOR.fullmatch(read_sysfs(zone / "type"))]
