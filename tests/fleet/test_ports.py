"""Tests of `qd ports`, `qd service` and the ports in `qd services`, with a real agent."""

import sys

import pytest

from agent.programs.supervisor.orphans import end_orphans
from tests.fleet.harness import Fleet
from tests.free_port import free_port
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

SERVER = """
import socket, sys, time
checked, unchecked = map(int, sys.argv[1:])
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("127.0.0.1", checked))
held = [socket.create_server(("127.0.0.1", port)) for port in (checked, unchecked)]
time.sleep(600)
"""


def test_ports_are_listed_with_their_service_whether_or_not_they_have_a_check(fleet: Fleet) -> None:
    checked = free_port()
    unchecked = free_port()
    (fleet.home / "server.py").write_text(SERVER)
    command = [sys.executable, str(fleet.home / "server.py"), str(checked), str(unchecked)]
    spec = fleet.home / "spec.toml"
    spec.write_text(
        f'[[daemon]]\nname = "shop"\ncommand = {command}\n'
        f'[[check]]\nname = "till"\nurl = "tcp://127.0.0.1:{checked}"\n'
    )
    try:
        fleet.boot("one")
        assert fleet.qd("apply", str(spec), "--yes").returncode == 0

        def rows() -> list[dict[str, object]]:
            listed = [row for row in fleet.qd_json("ports", "one") if row["service"] == "shop"]
            return listed if len(listed) == 3 else []

        listed = wait_until(rows, "the daemon listens")
        assert {(row["protocol"], row["port"], row["exposed"], row["check"]) for row in listed} == {
            ("tcp", checked, False, "till"),
            ("udp", checked, False, None),
            ("tcp", unchecked, False, None),
        }
        keys = ["node", "mesh", "protocol", "address", "port", "service", "pid", "exposed", "check"]
        assert list(listed[0])[: len(keys)] == keys
        [service] = fleet.qd_json("services", "daemon:shop")
        assert service["ports"] == sorted([checked, unchecked])
        assert f"127.0.0.1:{unchecked}/tcp" in fleet.qd("service", "one/shop").stdout
        unknown = fleet.qd("service", "one/shpo")
        assert (unknown.returncode, "did you mean" in unknown.stderr) == (2, True)
    finally:
        fleet.__exit__()
        end_orphans(fleet.home / "state")
