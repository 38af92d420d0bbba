"""The processor's temperature, from folders like those of sysfs."""

import pytest

from agent.host.temperature import ProcessorTemperature

DRIVE = {"hwmon/hwmon0/name": "drivetemp", "hwmon/hwmon0/temp1_input": "99000"}
INTEL = {
    "hwmon/hwmon1/name": "coretemp",
    "hwmon/hwmon1/temp1_input": "55000",
    "hwmon/hwmon2/name": "coretemp",
    "hwmon/hwmon2/temp1_input": "61250",
}
AMD = {
    "hwmon/hwmon1/name": "k10temp",
    "hwmon/hwmon1/temp1_input": "70000",
    "hwmon/hwmon1/temp2_label": "Tdie",
    "hwmon/hwmon1/temp2_input": "43000",
}
BOARD = {"thermal/thermal_zone0/type": "cpu-thermal", "thermal/thermal_zone0/temp": "48312"}


@pytest.mark.parametrize(
    ("files", "celsius"),
    [
        ({}, None),
        (DRIVE, None),
        (DRIVE | INTEL, 61.2),
        (AMD, 43.0),
        (DRIVE | BOARD, 48.3),
        (BOARD | {"thermal/thermal_zone0/temp": "3900000000"}, None),
        (BOARD | {"thermal/thermal_zone0/temp": "N/A"}, None),
    ],
)
def test_processor_temperature_comes_only_from_its_own_plausible_sensor(tmp_path, files, celsius):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert ProcessorTemperature(tmp_path).read() == celsius
