"""Tests `qd suggest` with real agents. They run in network namespaces, so that no port of this machine is tried."""

import sys
import tomllib
from pathlib import Path

import pytest

from tests.fleet.namespaces import lan
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

DAEMON = """
[[daemon]]
name = "{name}"
command = ["{python}", "-m", "http.server", "--bind", "{address}", "--directory", "{folder}", "{port}"]
on = "node=b"
"""
TAKEN = """
[[check]]
name = "b-shop"
heartbeat = "1d"
"""


def test_suggested_checks_are_up_once_they_are_added_and_are_not_suggested_again(tmp_path: Path) -> None:
    no_engine = f"unix://{tmp_path}/no-engine"
    with lan(tmp_path) as network:
        one, two = (network.host(DOCKER_HOST=no_engine) for _ in range(2))
        one.fleet.converged([one.agent("a").start(), two.agent("b", join=one).start()])
        servers = [("shop", "::", 8080), ("wiki", two.address, 8081), ("postgres", "0.0.0.0", 8082)]
        text = TAKEN + "".join(
            DAEMON.format(name=name, python=sys.executable, address=address, folder=tmp_path, port=port)
            for name, address, port in servers
        )
        (spec := tmp_path / "fleet.toml").write_text(text)
        assert one.qd("apply", str(spec)).returncode == 0
        wait_until(lambda: all(two.reaches(two.address, port) for *_, port in servers), "the daemons listen")

        done = one.qd("suggest")
        assert done.returncode == 0 and "qd apply --show >fleet.toml" in done.stdout, done.stderr
        assert tomllib.loads(done.stdout)["check"] == [
            {"name": "b-postgres", "url": "tcp://127.0.0.1:8082", "on": "node=b"},
            {"name": "b-shop-8080", "url": "http://127.0.0.1:8080/", "on": "node=b"},
            {"name": "b-wiki", "url": f"http://{two.address}:8081/", "on": "node=b"},
        ]
        assert one.qd("suggest", "a").stdout == ""

        spec.write_text(text + done.stdout.replace("[[check]]", '[[check]]\nevery = "2s"'))
        assert one.qd("apply", str(spec)).returncode == 0
        wait_until(lambda: [row["state"] for row in one.asked("checks")].count("up") == 3, "all are up")
        again = one.qd("suggest", "b")
        assert (again.returncode, again.stdout) == (0, "") and "nothing to suggest" in again.stderr
