"""Tests that an adopted systemd unit outlives its agent, on this machine's own systemd.

Needs root and a machine that was booted with systemd, so it is a soak test.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fleet.harness import Fleet
from tests.waiting import wait_until

UNIT = "qd-trial.service"
PORT = 47_123
FILE = Path("/run/systemd/system") / UNIT
SCRIPT = FILE.with_suffix(".py")
SERVER = f"""\
import socketserver

class Echo(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            self.wfile.write(line)

print("ready", flush=True)
socketserver.ThreadingTCPServer(("127.0.0.1", {PORT}), Echo).serve_forever()
"""
TEXT = f"[Service]\nExecStart={sys.executable} {SCRIPT}\n"
SPEC = f"""\
[[daemon]]
name = "web"
unit = "{UNIT}"
"""

pytestmark = [
    pytest.mark.soak,
    pytest.mark.skipif(
        os.geteuid() != 0 or not Path("/run/systemd/system").exists(),
        reason="no host with systemd, or no root",
    ),
]


def systemctl(*words: str) -> str:
    return subprocess.run(["systemctl", *words], capture_output=True, text=True).stdout.strip()


def pid() -> int:
    return int(systemctl("show", "--property=MainPID", "--value", UNIT))


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    SCRIPT.write_text(SERVER)
    FILE.write_text(TEXT)
    systemctl("daemon-reload")
    systemctl("start", UNIT)
    with Fleet(tmp_path, DBUS_SYSTEM_BUS_ADDRESS="", DOCKER_HOST="") as fleet:
        fleet.init()
        yield fleet
    systemctl("stop", UNIT)
    FILE.unlink()
    SCRIPT.unlink()
    systemctl("daemon-reload")


def test_unit_is_found_failed_restarted_and_its_journal_read(fleet: Fleet) -> None:
    fleet.boot("n1")
    os.kill(pid(), signal.SIGKILL)
    row = wait_until(
        lambda: next((r for r in fleet.qd_json("services", "n1") if r["name"] == UNIT), None),
        "the failed unit",
    )
    assert (row["kind"], row["state"]) == ("unit", "failed") and "SIGKILL" in row["reason"]
    (done,) = fleet.qd_json("restart", f"n1/{UNIT.removesuffix('.service')}")
    assert (done["result"], done["state"]) == ("done", "running") and pid()
    assert "ready" in fleet.qd("logs", f"n1/{UNIT}").stdout
    (done,) = fleet.qd_json("stop", f"n1/{UNIT}")
    assert (done["result"], done["state"]) == ("done", "stopped") and not pid()


def test_adopted_unit_keeps_its_connections_whatever_ends_its_agent_or_adoption(
    fleet: Fleet, tmp_path: Path
) -> None:
    agent = fleet.boot("n1")[0]
    (tmp_path / "s.toml").write_text(SPEC)
    (tmp_path / "none.toml").write_text("daemon = []")
    before = pid()
    with socket.create_connection(("127.0.0.1", PORT), 5) as line:

        def answers() -> bool:
            line.sendall(b"still there?\n")
            return line.recv(64) == b"still there?\n" and pid() == before

        def adopted() -> bool:
            return [(d["name"], d["state"]) for d in fleet.qd_json("daemons")] == [("web", "running")]

        assert fleet.qd("apply", str(tmp_path / "s.toml"), "--yes").returncode == 0
        wait_until(adopted, "the unit is adopted")
        agent.signal(signal.SIGKILL)
        agent.wait_exit()
        assert answers()
        agent.start()
        agent.wait("daemon.started", daemon="web")
        assert fleet.qd("update", "n1", "--wait", "alive", "--yes").returncode == 0 and answers()
        wait_until(adopted, "the unit is adopted again")
        assert fleet.qd("apply", str(tmp_path / "none.toml"), "--yes").returncode == 0
        agent.wait("daemon.released", daemon="web")
        assert answers()
        assert fleet.qd("apply", str(tmp_path / "s.toml"), "--yes").returncode == 0
        wait_until(adopted, "the unit is adopted a third time")
        assert fleet.qd("kill", "n1", "--yes").returncode == 0
        agent.wait_exit()
        assert answers()


def test_adopted_unit_is_stopped_by_a_drain_and_comes_back_after_it_and_after_a_crash(
    fleet: Fleet, tmp_path: Path
) -> None:
    fleet.boot("n1")
    (tmp_path / "s.toml").write_text(SPEC)
    assert fleet.qd("apply", str(tmp_path / "s.toml"), "--yes").returncode == 0
    wait_until(lambda: fleet.qd_json("daemons"), "the unit is adopted")
    assert fleet.qd("drain", "n1", "--yes").returncode == 0
    wait_until(lambda: not pid(), "the drain stops it")
    assert fleet.qd("resume", "n1", "--yes").returncode == 0
    first = wait_until(pid, "it is started again")
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: pid() not in (0, first), "it is started after its crash: systemd doesn't")
