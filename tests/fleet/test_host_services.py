"""Tests of `qd services`, `qd top` and their ops with a real agent. systemd and podman are fakes; their sockets are
real."""

import asyncio
import os
import re
import signal
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.agent.host.services.fake_engine import FakeEngine, container_engine
from tests.agent.host.services.fake_systemd import systemd
from tests.fleet.harness import Fleet
from tests.needs import needs
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.fleet,
    needs("dbus-daemon", root=True),
]

SERVICE_KEYS = {
    *("node", "mesh", "host", "name", "kind", "state", "reason", "since_ms", "pid", "cpu", "mem_bytes"),
    *("restarts", "enabled"),
}
PROCESS_KEYS = {"node", "pid", "user", "cpu", "mem_bytes", "since_ms", "command", "service"}
SPEC = """\
[[daemon]]
name = "busy"
command = ["sleep", "1000"]
[[daemon]]
name = "web"
unit = "nginx"
"""


def test_units_containers_and_daemons_are_listed_and_controlled_alike(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with (
            systemd(socket_folder) as (there, address),
            container_engine(socket_folder, monkeypatch) as box,
        ):
            there.add("nginx.service")
            there.add("cron.service")
            there.add("pg.service", "failed", Result="exit-code", ExecMainStatus=2, ExecMainCode=1)
            there.add("getty@tty1.service")
            with Fleet(tmp_path / "home", DBUS_SYSTEM_BUS_ADDRESS=address) as fleet:
                await asyncio.to_thread(play, fleet, there, box)

    def play(fleet: Fleet, there: Any, box: Any) -> None:
        fleet.init()
        agent = fleet.boot("n1")[0]
        (tmp_path / "s.toml").write_text(SPEC)
        assert fleet.qd("apply", str(tmp_path / "s.toml"), "--yes").returncode == 0
        for daemon in ("busy", "web"):
            agent.wait("daemon.started", daemon=daemon)

        short = fleet.qd_json("services")
        assert all(set(row) >= SERVICE_KEYS for row in short)
        found = {(row["kind"], row["name"]): row["state"] for row in short}
        assert found == {
            ("unit", "pg.service"): "failed",
            ("daemon", "busy"): "running",
            ("daemon", "web"): "running",
            ("unit", "nginx.service"): "running",
        }
        (failure,) = fleet.qd_json("failures")
        assert failure["target"] == "pg.service" and failure["reason"] == "exit status 2"
        (node,) = fleet.qd_json("nodes")
        assert node["state"] == "alive" and node["failures"] == 1 and node["reason"] == "pg.service failed"
        doctor = fleet.qd("doctor")
        assert (
            "pg.service on n1 has failed: exit status 2" in doctor.stdout
            and "pg.service" in fleet.qd("nodes").stdout
        )
        there.units["pg.service"]["ActiveState"] = "active"
        wait_until(lambda: fleet.qd_json("nodes")[0]["reason"] is None, "the node is well again")
        for kind in ("host.fault", "host.fault_cleared"):
            agent.wait(kind, reason="pg.service failed")
        assert fleet.qd_json("failures") == []
        names = {row["name"] for row in fleet.qd_json("services", "n1", "--all")}
        assert names > {"cron.service", "box", "busy"}

        ask = partial(fleet.qd_json, timeout_s=60.0)
        (done,) = ask("stop", "n1/cron")
        assert (done["op"], done["result"], done["state"]) == ("stop", "done", "stopped")
        (done,) = ask("stop", "n1/nginx")  # this unit is the daemon `web`
        agent.wait("daemon.exited_cleanly", daemon="web")
        (done,) = ask("restart", "n1/container:box")
        assert done["result"] == "done" and box.asked == ["restart"]
        assert there.asked == [("stop", "cron.service"), ("stop", "nginx.service")]
        assert fleet.qd("stop", "n1/getty@tty1").returncode == 1
        assert fleet.qd("stop", "n1/nosuch").returncode == 2
        assert "ready" in fleet.qd("logs", "n1/box").stdout
        there.fails.add("cron.service")
        assert fleet.qd("start", "n1/cron").returncode == 1
        agent.wait("control.received", op="start", code="failed", affects="n1/cron.service")
        failed = {"op": "start", "code": "failed", "target": "n1", "affects": "n1/cron.service"}
        wait_until(
            lambda: any(row.items() >= failed.items() for row in ask("audit")),
            "the audit log has the failure",
        )

        processes = fleet.qd_json("top", "--by", "mem", "--limit", "500")
        assert all(set(row) >= PROCESS_KEYS for row in processes)
        assert [row["command"] for row in processes if row["service"] == "busy"] == ["sleep 1000"]

        assert not re.search("no (answer|response)", doctor.stdout)
        ask("start", "n1/web")
        os.kill(there.bus_pid, signal.SIGSTOP)
        agent.process.kill()
        agent.process.wait()
        fleet.boot("n1")
        assert re.search("services: n1: systemd: no (answer|response)", fleet.qd("doctor").stdout)
        unknown = "its current state is unknown: systemd doesn't answer over D-Bus"
        wait_until(lambda: unknown in [row["reason"] for row in fleet.qd_json("daemons")], "web says why")
        os.kill(there.bus_pid, signal.SIGCONT)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("begin", "end"),
    [
        ("drain n1", "resume n1"),
        pytest.param("maintenance enter n1", "maintenance exit n1", marks=pytest.mark.soak),
        pytest.param("stop n1/db", "start n1/db", marks=pytest.mark.soak),
    ],
)
def test_container_that_still_stops_runs_again_after_end_of_drain(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch, begin: str, end: str
) -> None:
    async def main() -> None:
        async with container_engine(socket_folder, monkeypatch) as box:
            with Fleet(tmp_path / "home", DBUS_SYSTEM_BUS_ADDRESS="unix:path=/nonexistent") as fleet:
                await asyncio.to_thread(play, fleet, box, asyncio.get_running_loop())

    def play(fleet: Fleet, box: FakeEngine, loop: asyncio.AbstractEventLoop) -> None:
        fleet.init()
        agent = fleet.boot("n1")[0]
        (tmp_path / "s.toml").write_text('[[daemon]]\nname = "db"\ncontainer = "box"\n')
        assert fleet.qd("apply", str(tmp_path / "s.toml"), "--yes").returncode == 0
        agent.wait("daemon.started", daemon="db")
        loop.call_soon_threadsafe(box.may_stop.clear)
        assert fleet.qd(*begin.split(), "--yes").returncode == 0
        wait_until(lambda: box.asked == ["stop"], "the engine was asked")
        assert fleet.qd(*end.split(), "--yes").returncode == 0
        loop.call_soon_threadsafe(box.may_stop.set)
        wait_until(lambda: box.asked == ["stop", "start"], "it is started again")

    asyncio.run(main())


def test_hosts_of_other_meshes_of_a_home_are_asked_too(fleet: Fleet) -> None:
    fleet.init("beta")
    here = fleet.agent("a").start()
    there = fleet.agent("b", mesh="beta").start()
    for agent in (here, there):
        agent.wait("node.ready")
    wait_until(lambda: "b" in fleet.rows(here), "a sees b")
    reported = fleet.qd("services", "--via", "a", "--all")
    assert "b refused: " in reported.stderr  # `--via a` allows no other route
    reported = fleet.qd("services", "--all")
    assert reported.returncode == 0 and not re.search("no answer|no response|b refused", reported.stderr)
    rows = {row["node"] for row in fleet.qd_json("services", "--all")}
    assert rows >= {"a", "b"} or "a, b: systemd doesn't answer" in reported.stderr
