"""A mesh in which nothing happens does less, on simulated hosts, and misses nothing by that."""

import signal
import subprocess
import time
from pathlib import Path

import pytest

from agent.node.idle_mode import IDLE_AFTER_S
from tests.fleet.harness import BIN, Agent
from tests.fleet.namespaces import Host, lan
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

LOOK_S = 5.0
CALM_DATAGRAMS = 7
"""Most that a host sends in LOOK_S. At the fast pace it sends a probe and an answer each second."""


def start(host: Host, name: str, **more: str) -> Agent:
    """Starts an agent that finds the others by mDNS."""
    agent = host.agent(name, **more)
    agent.argv.remove("--no-mdns")
    return agent.start()


def datagrams(hosts: list[Host]) -> float:
    """Returns how many a host sends within LOOK_S, on average."""

    def sent() -> int:
        tables = (subprocess.check_output([*host.inside, "cat", "/proc/net/snmp"]) for host in hosts)
        return sum(int(table.split(b"\nUdp: ")[2].split()[3]) for table in tables)

    before = sent()
    time.sleep(LOOK_S)
    return (sent() - before) / len(hosts)


def wait_for_calm(hosts: list[Host]) -> None:
    wait_until(lambda: datagrams(hosts) < CALM_DATAGRAMS, "a calm mesh", timeout_s=IDLE_AFTER_S + 90)


def test_calm_mesh_wakes_for_a_watcher_and_finds_a_pulled_cable_and_a_hanging_agent(tmp_path: Path) -> None:
    with lan(tmp_path) as net:
        hosts = [net.host() for _ in range(3)]
        a, b, c = (start(host, name) for host, name in zip(hosts, "abc", strict=True))
        for other in "bc":
            a.wait("node.joined", node=other)
        wait_for_calm(hosts)
        (mesh,) = hosts[0].asked("meshes")
        assert mesh["publisher"] and mesh["nodes"]["alive"] == 3 and not mesh["expired"]

        follow = [*hosts[0].inside, str(BIN / "qd"), "nodes", "--watch", "--home", str(hosts[0].fleet.home)]
        with subprocess.Popen(follow, env=hosts[0].fleet.env, stdout=subprocess.DEVNULL) as watcher:
            try:
                wait_until(lambda: datagrams(hosts[1:]) > CALM_DATAGRAMS, "the fast pace", timeout_s=30)
                assert not any(host.asked("meshes")[0]["expired"] for host in hosts)
            finally:
                watcher.kill()
        wait_for_calm(hosts)

        c.signal(signal.SIGSTOP)
        hosts[1].cut()
        for name in "bc":
            a.wait("node.changed", node=name, to="dead", source="silent", timeout_s=40)
        c.signal(signal.SIGCONT)
        assert not b.of("node.changed", node="b", to="dead")


def test_newcomer_and_another_mesh_find_calm_hosts_that_no_longer_browse(tmp_path: Path) -> None:
    with lan(tmp_path) as net:
        first = net.host()
        first.fleet.init("beta")
        hosts = [first, net.host()]
        a, _ = (start(host, name) for host, name in zip(hosts, "ab", strict=True))
        a.wait("node.joined", node="b")
        wait_for_calm(hosts)
        far = net.host()
        start(far, "gate", kind="gateway", mesh="beta").wait("node.ready")

        def names() -> set[str]:
            return {row["name"] for row in far.asked("nodes", "--via", "gate") if row["state"] == "alive"}

        wait_until(lambda: {"a", "b"} <= names(), "the calm mesh in the other one's view")
        start(net.host(), "new")
        a.wait("node.joined", node="new")
