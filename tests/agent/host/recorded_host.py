"""Keeps what the test machine showed of its storage in the drills, and plays that to the readers.

`python -m tests.drills --machine --record` writes the files anew. Each step has only what has changed since the one before.
"""

import asyncio
import errno
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.host.disk_lines import DiskLines
from agent.host.disks import disk_watch, missing_watch, space_probes
from agent.host.disks.space import Space
from agent.host.hardware import monitor
from agent.protocol.lists.listing import Query
from agent.system.runtime.event_log import wall_ms
from tests.agent.host.disks.test_disk_watch import Facts
from tests.agent.host.hardware.test_monitor import ReaderHere

RECORDS = Path(__file__).with_name("recorded")
Record = dict[str, Any]
TABLES = ("files", "links", "programs", "spaces")


PROGRAM = """#!/bin/sh
for last; do :; done
/bin/cat "$0-${last##*/}.out" 2>/dev/null || /bin/cat "$0.out"
"""
"""Prints what was recorded of it for the drive that it is asked about, or else its one output."""


def store_records(system: str, drill: str, records: list[tuple[str, Record]]) -> None:
    steps, before = [], {name: {} for name in TABLES}
    for step, record in records:
        changes = {
            name: {
                key: record[name].get(key)
                for key in sorted({*before[name], *record[name]})
                if record[name].get(key) != before[name].get(key)
            }
            for name in TABLES
        }
        steps.append({"step": step, **record, **changes})
        before = record
    (RECORDS / system).mkdir(parents=True, exist_ok=True)
    (RECORDS / system / f"{drill}.json").write_text(json.dumps(steps, indent=0) + "\n")


def load_records(file: Path) -> Iterator[Record]:
    before = {name: {} for name in TABLES}
    for step in json.loads(file.read_text()):
        before = {
            name: {k: v for k, v in (before[name] | step[name]).items() if v is not None} for name in TABLES
        }
        yield step | before


def in_sandbox(record: Record) -> Record:
    """Returns a record as the read-only agent's unit sees the host: no devices or output of their tools."""
    visible = {
        table: {name: text for name, text in record[table].items() if not name.startswith("dev/")}
        for table in ("files", "links")
    }
    visible["files"]["run/udev/control"] = ""
    return record | visible | {"programs": {}, "is_from_journal": True}


class RecordedHost:
    """A host that shows one record after the other, with an agent's readers on it. Use within an event loop."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._folder, self._root, self._record = folder, folder / "root", {}
        self._facts, self._boot, self._began_ms = Facts(), "", wall_ms() - 3_600_000
        monkeypatch.setenv("PATH", str(self._root / "bin"))
        monkeypatch.setattr(space_probes, "_space_at", self._space_at)
        monkeypatch.setattr(monitor, "READER", ReaderHere())
        monkeypatch.setattr(missing_watch, "uptime_ms", lambda: self._record["up_s"] * 1000)
        monkeypatch.setattr(missing_watch, "_systemd_jobs", lambda: asyncio.sleep(0, {}))
        for module in (disk_watch, missing_watch, monitor):
            monkeypatch.setattr(module, "boot_id", lambda: self._boot)
        for name in ("FIRST_WAIT_S", "BATCH_TIMEOUT_S", "DMSETUP_TIMEOUT_S"):
            monkeypatch.setattr(disk_watch if name == "FIRST_WAIT_S" else space_probes, name, 60)

    async def rows(self, record: Record) -> dict[str, Any]:
        """Returns the rows of `qd disks` and `qd hardware` by name. The agent starts anew, with what it has stored."""
        self._show(record)
        lines = DiskLines()
        lines.is_from_journal = record.get("is_from_journal", False)
        for head, _, text in (each.partition(";") for each in record["log"]):
            number, at_us = map(int, head.split(",")[1:3])
            lines.add_line(at_us if lines.is_from_journal else number, self._began_ms + at_us // 1000, text)
        disks = disk_watch.DiskWatch(self._facts, (), str, lambda text: None, lambda: lines, self._root)
        hardware = monitor.HardwareMonitor(
            self._folder / "hardware.json", (), str, lambda text: None, self._root, kernel=lambda: lines
        )
        try:
            found = {row.mount: row for row in (await disks.report(Query())).rows}
            return found | {
                row.serial if row.kind == "drive" and row.serial else row.name: row
                for row in (await hardware.rows(Query(refresh=True))).rows
            }
        finally:
            self.gaps = [*disks.unread(), *hardware.unread()]
            await disks.close()
            await hardware.close()

    def _show(self, record: Record) -> None:
        self._record, self._boot = record, record["files"]["proc/sys/kernel/random/boot_id"]
        shutil.rmtree(self._root, ignore_errors=True)
        for name, text in (record["files"] | record["links"]).items():
            (path := self._root / name).parent.mkdir(parents=True, exist_ok=True)
            if name in record["links"]:
                path.symlink_to(text)
            else:
                path.write_bytes(text.encode("latin-1"))
        (self._root / "bin").mkdir()
        for line, output in record["programs"].items():
            program, *words = line.split()
            name = "-".join((program, *words[-1:] * ("-H" in words))).replace("/dev/", "")
            (self._root / "bin" / f"{name}.out").write_text(output)
            (self._root / "bin" / program).write_text(PROGRAM)
            (self._root / "bin" / program).chmod(0o755)

    def _space_at(self, place: str) -> Space:
        *figures, fsid, error = self._record["spaces"][place]
        return Space.of(*figures)._replace(id=fsid, is_stopped=error == errno.EIO)
