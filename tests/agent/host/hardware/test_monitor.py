"""The monitor of hardware, with its reader's function in this process."""

import asyncio
import os
from pathlib import Path

import pytest

from agent.host.hardware import monitor
from agent.host.hardware.monitor import HardwareMonitor
from agent.host.hardware.read_host import read_host
from agent.host.hardware.readings import Hardware, HardwareRequest
from agent.protocol.lists.listing import Query
from agent.system.processes.reader import Reader
from tests.agent.host.hardware.fake_host import FakeHost, ata
from tests.waiting import async_wait_until

MDSTAT = "md0 : active raid1 sda[0] sdb[1]\n      100 blocks {}\n"


class ReaderHere:
    async def run(self, request: HardwareRequest, timeout_s: float) -> Hardware:
        return read_host(request)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeHost:
    made = FakeHost(tmp_path)
    monkeypatch.setenv("PATH", str(made.bin))
    for name, value in (("READER", ReaderHere()), ("FIRST_S", 0), ("POLL_INTERVAL_S", 0.01)):
        monkeypatch.setattr(monitor, name, value)
    return made


@pytest.mark.real_time
def test_counts_and_verdicts_outlast_a_restart_and_a_calm_reading_writes_nothing(host: FakeHost) -> None:
    file = host.root / "hardware.json"

    async def states_of_new_agent(query: Query) -> list[str]:
        report = await HardwareMonitor(file, (), str, lambda phrase: None, host.root).rows(query)
        return [row.state for row in report.rows]

    async def play() -> None:
        host.drives(sda=ata(3))
        assert await states_of_new_agent(Query(refresh=True)) == ["ok"]
        written = file.read_bytes()
        assert await states_of_new_agent(Query(refresh=True)) == ["ok"] and file.read_bytes() == written
        host.drives(sda=ata(4))
        assert await states_of_new_agent(Query(refresh=True)) == ["failing"]
        assert await states_of_new_agent(Query(brief=True)) == ["failing"]
        assert await states_of_new_agent(Query(refresh=True)) == ["failing"]

    asyncio.run(play())


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("fstab", "mdstat", "is_lost"), [("", "2/2", True), ("a /srv xfs", "2/2", False), ("", "2/1", False)]
)
def test_drive_in_use_that_vanishes_is_lost_unless_something_else_reports_it(
    host: FakeHost, fstab: str, mdstat: str, is_lost: bool
) -> None:
    async def play() -> None:
        host.drives(sda=ata(), sdb=ata(serial="unused"))
        host.write(
            {
                "dev/sda": "",
                "sys/block/sda/dev": "8:0",
                "dev/sdb": "",
                "sys/block/sdb/dev": "8:16",
                "etc/fstab": fstab,
            }
        )
        host.write({"proc/self/mountinfo": "2 1 8:0 / /srv rw - xfs /dev/sda rw"})
        watched = HardwareMonitor(host.root / "hardware.json", (), str, lambda phrase: None, host.root)
        await watched.rows(Query(refresh=True))
        host.drives()
        for name in ("sda", "sdb"):
            (host.root / "dev" / name).unlink()
        for slots in (mdstat, "2/2"):
            host.write({"proc/mdstat": MDSTAT.format(f"[{slots}] [UU]")})
            await watched.rows(Query(refresh=True))
            assert {e.source: not e.is_absent for e in watched.unread()} == {
                "/dev/sda": is_lost,
                "/dev/sdb": False,
            }

    asyncio.run(play())


def test_array_that_loses_a_member_marks_the_node_until_it_is_whole(host: FakeHost) -> None:
    async def play() -> None:
        phrases = asyncio.Queue[str]()
        host.write({"proc/mdstat": MDSTAT.format("[2/1] [U_]")})
        watched = HardwareMonitor(host.root / "hardware.json", (), str, phrases.put_nowait, host.root)
        running = asyncio.create_task(watched.run())
        assert await phrases.get() == "md0 is failing" and watched.problem_began_ms() is not None
        host.write({"proc/mdstat": MDSTAT.format("[2/2] [UU]")})
        assert await phrases.get() == "" and watched.problem_began_ms() is None
        running.cancel()

    asyncio.run(asyncio.wait_for(play(), 60))


@pytest.mark.real_time
def test_failing_array_stays_while_mdstat_hangs_or_the_reader_fails(
    host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        host.write({"proc/mdstat": MDSTAT.format("[2/1] [U_]")})
        watched = HardwareMonitor(host.root / "hardware.json", (), str, lambda phrase: None, host.root)
        await watched.rows(Query(refresh=True))
        (mdstat := host.root / "proc/mdstat").unlink()
        os.mkfifo(mdstat)
        monkeypatch.setattr("agent.host.hardware.read_host.TIMEOUT_S", 0.5)
        writer = os.open(mdstat, os.O_RDWR)
        try:
            await watched.rows(Query(refresh=True))
            report = await watched.rows(Query())
        finally:
            # Releases every blocked reader, and lets no later one block: Python would wait for it at exit.
            mdstat.unlink()
            os.close(writer)
        assert {("md0", "failing"), ("md", "unknown")} <= {(row.name, row.state) for row in report.rows}
        monkeypatch.setattr(
            monitor, "READER", Reader("agent.host.hardware.read_host:missing", HardwareRequest, Hardware)
        )
        report = await watched.rows(Query(refresh=True))
        assert report.rows[0].name == "md0" and [each.source for each in report.unread] == ["hardware"]

    asyncio.run(play())


def test_ignoring_hardware_applies_to_a_running_monitor(host: FakeHost) -> None:
    async def play() -> None:
        host.write({"proc/mdstat": MDSTAT.format("[2/1] [U_]")})
        phrases = []
        watched = HardwareMonitor(host.root / "hardware.json", ("*",), str, phrases.append, host.root)
        running = asyncio.create_task(watched.run())
        await asyncio.sleep(0)
        for pattern in ("md0", "*"):
            watched.set_ignored(())
            await async_wait_until(lambda: phrases[-1:] == ["md0 is failing"], "the array is reported")
            watched.set_ignored((pattern,))
            assert phrases[-1] == ""
            assert (await watched.rows(Query(brief=True))).rows == []
        running.cancel()

    asyncio.run(play())
