"""Tests of nodes that are off: they stay listed as away until they return or are forgotten."""

import asyncio
import json
import signal
import time
from typing import Any

import pytest

from agent.mesh.federation.missing_nodes import LISTED_WITHIN_S
from agent.protocol.lists.daemons import DAEMONS
from agent.views.fleet.fleet_state import Fleet as Everybody
from tests.fleet.harness import Agent, Fleet
from tests.waiting import eventually, wait_until
from tui.client.all_nodes import all_nodes, watch
from tui.client.client import Client

pytestmark = pytest.mark.fleet


def away_rows(fleet: Fleet, via: Agent) -> dict[str, dict[str, Any]]:
    """Returns the rows of the nodes that are away, in one node's view, by name."""
    rows = fleet.ask(via, all_nodes)["rows"]
    return {row["name"]: row for row in rows if row["away"]}


async def away_in_console(client: Client) -> set[str]:
    """Returns the names of the nodes that a new console shows as away. Waits until there are any."""
    shown = Everybody()
    async with asyncio.timeout(60):
        async for frame in watch(client, None):
            shown.fold(frame, 0.0)
            if shown.away:
                break
    return {row.name for row in shown.away.values()}


def run_op(fleet: Fleet, *words: str, status: int = 0) -> list[dict[str, Any]]:
    done = fleet.qd(*words, "--json", timeout_s=240)
    assert done.returncode == status, (done.stdout, done.stderr)
    return list(json.loads(done.stdout))


def test_missing_node_stays_listed_after_all_nodes_restart_until_forgotten(fleet: Fleet) -> None:
    a, b, c = fleet.boot("a", "b", "c")
    eye = fleet.agent("eye", kind="console").start()
    fleet.converged([a, b, c, eye])
    wait_until(
        lambda: all(row["uptime_ms"] for row in fleet.rows(a).values()), "what each says of its machine"
    )
    eye.stop()
    c.stop()
    wait_until(lambda: "c" in away_rows(fleet, a) and "c" in away_rows(fleet, b), "both miss c")
    for agent in (a, b):
        agent.signal(signal.SIGKILL)
        agent.wait_exit()
    a.start(), b.start()
    fleet.converged([a, b])

    def alive() -> set[str]:
        return {row["name"] for row in fleet.qd_json("nodes", "--via", "a") if row["state"] == "alive"}

    wait_until(lambda: alive() == {"a", "b"}, "both are alive again")
    plain = fleet.qd("nodes", "--via", "a", "--json")
    assert "away: c (" in plain.stderr and "eye" not in plain.stderr
    (row,) = (row for row in fleet.qd_json("nodes", "--via", "a", "--all") if row["away"])
    assert (row["name"], row["state"], row["evidence"]["kind"]) == ("c", "leaving", "left")
    assert row["host"] == fleet.rows(a)["a"]["host"] and row["uptime_ms"] is None
    assert [row["name"] for row in fleet.qd_json("view", "fleet away:yes", "--via", "b")] == ["c"]

    b.stop()
    assert run_op(fleet, "forget", "a", "--via", "a", status=1)[0]["result"] == "refused"
    (answer,) = run_op(fleet, "forget", "b", "c", "--via", "a")[1:]
    assert (answer["target"], answer["result"]) == ("c", "done") and "--stolen" in answer["reason"]
    assert away_rows(fleet, a) == {}
    b.start()  # b was off while c was forgotten, so b still listed c
    fleet.converged([a, b])
    wait_until(lambda: not away_rows(fleet, b), "b has heard that c is forgotten")
    assert away_rows(fleet, a) == {}

    c.start()
    fleet.converged([a, b, c])
    c.signal(signal.SIGKILL)
    wait_until(lambda: "c" in away_rows(fleet, a), "c was back, and is missed again")
    c.start()
    c.wait("node.state_changed", to="alive")
    wait_until(lambda: not away_rows(fleet, a), "c is back")
    run_op(fleet, "kill", "c", "--via", "a")
    c.wait_exit()
    wait_until(lambda: "c" not in fleet.rows(a), "c is out of view")
    assert away_rows(fleet, a) == {}, "it was ended on purpose"


@pytest.mark.soak
def test_host_that_is_shut_down_counts_as_dead_unless_it_is_back_in_time(fleet: Fleet) -> None:
    """All nodes agree on it, over their own restarts, and when the last ones were off together."""
    soon = ("--back-within", "5s")
    a, b = fleet.boot("a", "b", flags=soon)
    c, late = fleet.agent("c", *soon).start(), fleet.agent("late", "--back-within", "never").start()
    mine = fleet.agent("mine", *soon, "--workstation").start()
    fleet.converged([a, b, c, late, mine])
    run_op(fleet, "drain", "b", "--via", "a")
    for agent in (c, late, mine, b):
        agent.stop()
    stopped = time.monotonic()
    wait_until(lambda: len(away_rows(fleet, a)) == 4, "a knows that they have left")
    if time.monotonic() < stopped + 4:
        assert {row["state"] for row in away_rows(fleet, a).values()} == {"leaving"}
    a.wait("node.changed", node="c", to="dead", source="left")

    def states() -> dict[str, str]:
        return {name: row["state"] for name, row in away_rows(fleet, a).items()}

    assert states() == {"b": "leaving", "c": "dead", "late": "leaving", "mine": "leaving"}
    assert away_rows(fleet, a)["c"]["evidence"]["kind"] == "left"
    assert [row["name"] for row in fleet.qd_json("view", "fleet state:dead", "--via", "a")] == ["c"]
    assert set(fleet.rows(a)) == {"a"}, "without --all there are the rows that there were"
    table = fleet.qd("nodes", "--via", "a")
    listed, named = table.stdout, table.stderr
    assert "c " in listed and "not back in time" in listed and "late" not in listed
    assert "late (" in named and "c (" not in named
    a.stop()
    a.start().wait("node.ready")
    assert states() == {"b": "leaving", "c": "dead", "late": "leaving", "mine": "leaving"}
    assert not a.of("node.changed", node="c"), "it was reported before"
    c.start()
    wait_until(lambda: "c" not in states(), "c is back")


@pytest.mark.soak
def test_host_that_was_shut_down_with_all_others_counts_as_dead_when_only_they_are_back(fleet: Fleet) -> None:
    a, b = fleet.boot("a", "b", flags=("--back-within", "30s"))
    for agent in (a, b):
        agent.signal(signal.SIGTERM)
    for agent in (a, b):
        agent.wait_exit()
    a.start().wait("node.ready")
    wait_until(lambda: away_rows(fleet, a), "b is away")
    assert not fleet.qd_json("view", "fleet state:dead", "--via", "a"), "it may still be booting"
    a.wait("node.changed", 90, node="b", to="dead")
    assert [row["name"] for row in fleet.qd_json("view", "fleet state:dead", "--via", "a")] == ["b"]


def test_missing_node_of_another_mesh_stays_listed_until_it_returns(fleet: Fleet) -> None:
    fleet.init("beta")
    gate, c, d = (fleet.agent(name, mesh="beta", kind=kind) for name, kind in
                  (("gate", "gateway"), ("c", "compute"), ("d", "compute")))  # fmt: skip
    eye, a = fleet.agent("eye", kind="gateway"), fleet.agent("a")
    for agent in (gate, c, d, eye, a):
        agent.start()
    fleet.converged([eye, a])
    wait_until(lambda: "c" in fleet.rows(eye) and "c" in fleet.rows(a), "alpha sees beta's nodes")
    c.stop()
    for via in (eye, a):  # eye follows beta's publisher, a asks another node of alpha
        wait_until(lambda via=via: "c" in away_rows(fleet, via), f"{via.name} misses c")
        row = away_rows(fleet, via)["c"]
        assert (row["mesh"], row["state"], row["evidence"]["kind"]) == ("beta", "leaving", "left")
        assert "c" not in fleet.rows(via), "who doesn't ask for them is told of nobody who is away"
    assert "away: c (" in fleet.qd("nodes", "--via", "a").stderr
    assert fleet.ask(a, away_in_console) == {"c"}
    c.start()
    for via in (eye, a):
        wait_until(
            lambda via=via: "c" in fleet.rows(via) and not away_rows(fleet, via), f"{via.name} sees it back"
        )


@pytest.mark.soak
def test_mesh_whose_hosts_were_all_shut_down_expires_and_one_that_was_taken_out_does_not(
    fleet: Fleet,
) -> None:
    fleet.init("beta"), fleet.init("gamma")
    eye = fleet.agent("eye", kind="gateway").start()
    gate = fleet.agent("gate", "--back-within", "5s", mesh="beta", kind="gateway").start()
    web = fleet.agent("web", "--back-within", "5s", mesh="beta").start()
    fleet.agent("spare", "--back-within", "5s", mesh="gamma", kind="gateway").start()
    wait_until(lambda: {"gate", "web", "spare"} <= fleet.rows(eye).keys(), "alpha sees all nodes")
    run_op(fleet, "kill", "spare", "--via", "spare")
    for agent in (gate, web):
        agent.signal(signal.SIGTERM)
    wait_until(lambda: fleet.meshes(eye)["beta"]["expired"], "beta is missed", 60)

    # If gate exits before it reports that web has left, gate is listed only once beta's summary has expired.
    @eventually
    def _() -> None:
        away = {name: (row["state"], row["evidence"]["kind"]) for name, row in away_rows(fleet, eye).items()}
        assert away.get("gate") == ("dead", "left") and away.get("web", away["gate"]) == away["gate"]

    eye.wait("mesh.expired", 60, mesh="gamma")
    assert not fleet.meshes(eye)["gamma"]["expired"], "an operator ended it"


@pytest.mark.soak
def test_host_that_left_while_the_last_host_was_frozen_stays_listed_in_another_mesh(fleet: Fleet) -> None:
    fleet.init("beta")
    eye = fleet.agent("eye", kind="gateway").start()
    gate = fleet.agent("gate", mesh="beta", kind="gateway").start()
    web = fleet.agent("web", mesh="beta").start()
    wait_until(lambda: {"gate", "web"} <= fleet.rows(eye).keys(), "alpha sees all nodes")

    web.signal(signal.SIGSTOP)
    gate.signal(signal.SIGTERM)
    left_at = eye.wait("node.evicted", node="gate")["seen_at"]
    wait_until(lambda: time.monotonic() - left_at > LISTED_WITHIN_S, "a publisher would have listed it")
    web.signal(signal.SIGTERM)
    web.signal(signal.SIGCONT)

    wait_until(lambda: away_rows(fleet, eye).keys() == {"gate", "web"}, "both hosts are listed as away")


def test_daemon_stopped_on_a_forgotten_node_is_placed_elsewhere(fleet: Fleet) -> None:
    a, _, _ = fleet.boot("a", "b", "c")
    spec = fleet.home / "fleet.toml"
    spec.write_text('[[daemon]]\nname = "web"\ncommand = ["sleep", "1000"]\non = "kind=compute"\ncount = 1\n')
    assert fleet.qd("apply", str(spec), "--yes", "--via", "a").returncode == 0

    def where() -> list[str]:
        reported = fleet.ask(a, lambda client: client.fetch(DAEMONS)).wire_form().rows
        return [row["node"] for row in reported if row["state"] == "running"]

    (first,) = wait_until(where, "web runs")
    via = next(name for name in "abc" if name != first)
    run_op(fleet, "stop", f"{first}/web", "--via", via)
    fleet.agents[first].stop()
    a = fleet.agents[via]
    a.wait("node.evicted", node=first)
    run_op(fleet, "forget", first, "--via", via)
    assert wait_until(where, "another node runs it")[0] != first


def test_forgotten_node_is_not_counted_for_daemons_that_run_everywhere(fleet: Fleet) -> None:
    _, _, c = fleet.boot("a", "b", "c")
    spec = fleet.home / "fleet.toml"
    spec.write_text(
        '[[daemon]]\nname = "web"\ncommand = ["sleep", "1000"]\non = "kind=compute"\nall = true\n'
    )
    assert fleet.qd("apply", str(spec), "--yes", "--via", "a").returncode == 0

    def lacking() -> list[str]:
        return [
            row["reason"] for row in fleet.qd_json("daemons", "--all", "--via", "a") if row["state"] is None
        ]

    wait_until(lambda: len(fleet.qd_json("daemons", "--via", "a")) == 3, "web runs everywhere")
    c.signal(signal.SIGKILL)
    wait_until(lambda: any("c is dead" in reason for reason in lacking()), "it is missed at c")
    run_op(fleet, "forget", "c", "--via", "a")
    wait_until(lambda: not lacking(), "nothing is missed")


def test_suspended_host_that_may_stay_off_is_not_dead(fleet: Fleet) -> None:
    a, b = fleet.boot("a", "b")
    nas = fleet.agent("nas", "--back-within", "never").start()
    fleet.converged([a, b, nas])
    nas.signal(signal.SIGSTOP)
    try:
        a.wait("node.changed", node="nas", to="dead")
        assert fleet.qd_json("view", "fleet state:dead", "--via", "a") == []
    finally:
        nas.signal(signal.SIGCONT)
