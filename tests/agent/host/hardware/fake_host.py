"""A folder with the files of /proc and /sys, and programs that print what smartctl and zpool would."""

import json
from pathlib import Path
from typing import Any

SMARTCTL = """#!/bin/sh
here=${0%/*}
case "$*" in *--scan*) exec /bin/cat "$here/scan";; esac
for device; do :; done
echo "$*" >> "$here/asked"
/bin/cat "$here/${device##*/}.json"
exit 216
"""
ASLEEP = {
    "smartctl": {"messages": [{"string": "Device is in STANDBY mode, exit(2)", "severity": "information"}]}
}


def ata(
    replaced: int = 0, *, passed: bool | None = True, serial: str = "S1", model: str = "Disk 4000"
) -> dict[str, Any]:
    table = [
        {"id": 1, "name": "Raw_Read_Error_Rate", "raw": {"value": 193_841_002, "string": "193841002"}},
        {"id": 5, "name": "Reallocated_Sector_Ct", "raw": {"value": replaced, "string": str(replaced)}},
    ]
    status = {} if passed is None else {"smart_status": {"passed": passed}}
    about = {"model_name": model, "serial_number": serial, "temperature": {"current": 34}}
    return {**about, **status, "ata_smart_attributes": {"table": table}}


class FakeHost:
    """`bin` belongs on PATH."""

    def __init__(self, root: Path) -> None:
        self.root, self.bin = root, root / "bin"
        self.bin.mkdir(parents=True)

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)

    def program(self, name: str, text: str) -> None:
        if not (self.bin / name).exists():
            (self.bin / name).write_text(text)
            (self.bin / name).chmod(0o755)

    def drives(self, **reports: object) -> None:
        """Has smartctl find these drives, and print these reports."""
        self.program("smartctl", SMARTCTL)
        found = [{"name": f"/dev/{name}", "type": "scsi"} for name in reports]
        self.write({"bin/scan": json.dumps({"devices": found})})
        self.write({f"bin/{name}.json": json.dumps(report) for name, report in reports.items()})

    def asked(self) -> list[str]:
        """Returns the arguments of each question about a drive since the last call."""
        (file := self.bin / "asked").touch()
        lines = file.read_text().splitlines()
        file.unlink()
        return lines
