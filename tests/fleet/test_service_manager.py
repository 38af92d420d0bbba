"""Tests of the messages that an agent sends to systemd: ready, status, watchdog and stopping."""

import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fleet.harness import Fleet

pytestmark = pytest.mark.fleet


@pytest.fixture
def manager(socket_folder: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(socket_folder / "notify"))
        sock.settimeout(30)
        yield sock


def receive_until(manager: socket.socket, until: str) -> list[str]:
    """Returns the received lines up to the first one that begins with `until`."""
    lines: list[str] = []
    while not any(line.startswith(until) for line in lines):
        lines += manager.recv(4096).decode().splitlines()
    return lines


def test_agent_reports_ready_watchdog_and_stopping_to_systemd(tmp_path: Path, manager: socket.socket) -> None:
    reported = {"NOTIFY_SOCKET": manager.getsockname(), "WATCHDOG_USEC": "600000"}
    with Fleet(tmp_path / "home", **reported) as fleet:
        fleet.init()
        agent = fleet.agent("one").start()
        assert receive_until(manager, "READY=1")[-1] == "READY=1"
        assert "STATUS=one of mesh alpha: alive; sees 0 others" in receive_until(
            manager, "STATUS=one of mesh alpha: alive"
        )
        for _ in range(3):
            receive_until(manager, "WATCHDOG=1")
        assert fleet.qd("update", "one").returncode == 0
        since = receive_until(manager, "READY=1")
        assert not any(line.startswith("STOPPING") for line in since), "an update is no end"
        agent.signal(signal.SIGTERM)
        assert "STATUS=leaving (signal)" in receive_until(manager, "STATUS=leaving")
        assert agent.wait_exit() == 0
