"""Tests of nodes that this home starts: `qd spawn`, its registry, and the console's own node."""

import asyncio
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from agent.system.home import Home
from agent.system.home.hanging import Hanging
from agent.system.home.spawn import SpawnRegistry, free_slot, numbered_slot, numbered_slots, shared_options
from tests.fleet.harness import Fleet
from tests.waiting import wait_until
from tui.client.local.console_node import ConsoleNode
from tui.deploy.mesh.membership import MeshMembership
from tui.ops.scope import Scope

pytestmark = pytest.mark.fleet


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    with Fleet(tmp_path / "home", QD_NO_MDNS="1", QD_BIND="127.0.0.1") as running:
        running.init()
        try:
            yield running
        finally:
            for entry in Home.open(running.home).running():
                os.kill(entry.pid, signal.SIGTERM)
            wait_until(lambda: not Home.open(running.home).running(), "spawned nodes to end")


def test_spawned_node_answers_is_noted_and_outlives_the_command(fleet: Fleet) -> None:
    found = fleet.qd_json("spawn", "--mesh", "alpha", "--kind", "broker")
    assert set(found) >= {"name", "id", "pid", "addr"}
    assert found["name"] == f"alpha.broker.{found['id'][:6]}"
    assert os.getsid(found["pid"]) == found["pid"], "it has a session of its own"
    [noted] = SpawnRegistry(Home.open(fleet.home)).entries()
    assert (noted.name, noted.id, noted.addr, noted.pid) == tuple(
        found[k] for k in ("name", "id", "addr", "pid")
    )
    assert found["name"] in fleet.rows(found["name"])


def test_spawned_node_has_its_tags(fleet: Fleet) -> None:
    found = fleet.qd_json("spawn", "--tag", "zone=a", "--tag", "note=x=y z")
    assert fleet.rows(found["name"])[found["name"]]["tags"] == {"zone": "a", "note": "x=y z"}


def test_second_node_of_a_kind_gets_a_seat_of_its_own_and_they_meet(fleet: Fleet) -> None:
    first = fleet.qd_json("spawn", "--kind", "broker")
    second = fleet.qd_json("spawn", "--kind", "broker")
    assert first["id"] != second["id"]
    wait_until(lambda: len(fleet.rows(second["name"])) == 2, "them to meet")


def test_spawn_of_a_name_that_runs_and_of_an_unknown_mesh_is_usage(fleet: Fleet) -> None:
    assert fleet.qd("spawn", "--name", "x").returncode == 0
    again = fleet.qd("spawn", "--name", "x")
    assert again.returncode == 2 and "--name" in again.stderr and again.stderr.count("\n") == 1
    assert fleet.qd("spawn", "--mesh", "nosuch").returncode == 2


def test_node_that_hangs_is_named_and_started_again(fleet: Fleet) -> None:
    first = fleet.qd_json("spawn", "--name", "x")
    os.kill(first["pid"], signal.SIGSTOP)
    reported = fleet.qd("nodes")
    assert (
        reported.returncode == 3
        and f"x: its process {first['pid']} is running but doesn't respond" in reported.stderr
    )
    assert "qd spawn --mesh alpha --name x" in reported.stderr
    home = Home.open(fleet.home)
    with pytest.raises(Hanging):  # `qd deploy` names it, too
        asyncio.run(MeshMembership(Scope(home, None, "alpha", None, False, {}), "alpha").require_usable())
    again = fleet.qd_json("spawn", "--name", "x")
    assert again["id"] == first["id"] and again["pid"] != first["pid"]
    assert [entry.pid for entry in SpawnRegistry(home).entries()] == [again["pid"]]
    assert not psutil.pid_exists(first["pid"])
    assert fleet.rows("x")["x"]["state"] == "alive"


def test_killed_spawn_leaves_the_registry_by_itself(fleet: Fleet) -> None:
    found = fleet.qd_json("spawn", "--kind", "broker")
    os.kill(found["pid"], signal.SIGKILL)
    wait_until(lambda: not SpawnRegistry(Home.open(fleet.home)).entries(), "it to be forgotten")


def test_console_node_lives_as_long_as_its_pipe(fleet: Fleet) -> None:
    async def lived() -> tuple[int, str]:
        node = ConsoleNode(Home.open(fleet.home), "alpha")
        node.start()
        client = await node.connect()
        assert node.process is not None
        pid, name = node.process.pid, client.name
        await client.close()
        assert node.process.stdin is not None
        node.process.stdin.close()
        assert node.process.wait(60) == 0
        await node.stop()
        return pid, name

    pid, name = asyncio.run(lived())
    assert name.startswith("alpha.console.") and not psutil.pid_exists(pid)


def test_further_nodes_of_a_home_listen_as_its_nodes_do(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QD_NO_MDNS", "1")
    del fleet.env["QD_BIND"]
    first = fleet.agent("first", "--suspicion-ms", "9000").start()
    first.wait("node.ready")
    home = Home.open(fleet.home)
    assert shared_options(home, "alpha").words == {
        "bind": ["--bind", "127.0.0.1"],
        "no_mdns": ["--no-mdns"],
        "suspicion_ms": ["--suspicion-ms", "9000"],
    }
    second = fleet.qd_json("spawn", "--name", "second")

    async def check_console() -> None:
        node = ConsoleNode(home, "alpha")
        try:
            async with await node.connect():
                assert node.process is not None
                assert addresses_of(node.process.pid) == {"127.0.0.1"}
        finally:
            await node.stop()

    asyncio.run(check_console())
    assert addresses_of(second["pid"]) == {"127.0.0.1"}
    os.kill(second["pid"], signal.SIGKILL)
    wait_until(lambda: not psutil.pid_exists(second["pid"]), "its end")
    again = fleet.qd_json("spawn", "--name", "second")
    assert addresses_of(again["pid"]) == {"127.0.0.1"}


def addresses_of(pid: int) -> set[str]:
    """Returns the addresses on which a process listens."""
    found = psutil.Process(pid).net_connections("inet")
    return {each.laddr.ip for each in found if each.status in (psutil.CONN_LISTEN, psutil.CONN_NONE)}


def test_console_node_that_died_is_started_again_on_the_next_connect(fleet: Fleet) -> None:
    async def lived() -> None:
        node = ConsoleNode(Home.open(fleet.home), "alpha")
        try:
            first = await node.connect()
            assert node.process is not None
            os.kill(node.process.pid, signal.SIGKILL)
            node.process.wait(60)
            await first.close()
            second = await node.connect()
            assert second.id == first.id, "the same node again"
            await second.close()
        finally:
            await node.stop()

    asyncio.run(lived())


def test_seats_of_a_kind_have_their_own_identity_and_are_found_again(tmp_path: Path) -> None:
    home = Home.open(tmp_path)
    seats = [numbered_slot(home, "alpha", "broker") for _ in range(3)]
    assert len({seat.node for seat in seats}) == 3
    assert sorted(s.node for s in seats) == [s.node for s in numbered_slots(home, "alpha", "broker")]
    assert free_slot(home, "alpha", "broker").name is None, "nobody sits in the kind's own directory"
