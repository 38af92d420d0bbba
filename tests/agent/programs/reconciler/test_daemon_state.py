"""Tests of the state that a node shows for each daemon, and of what it says about the node itself."""

from typing import Any

import pytest

from agent.programs.reconciler.daemon_state import export_backoffs
from agent.programs.reconciler.inputs import Synced
from discovery.lifecycle import State
from tests.agent.programs.reconciler.simulated_node import SimulatedNode, crash, looping


def test_adopted_daemon_has_the_age_of_its_process() -> None:
    node = SimulatedNode().at(100_000).signal("web", "starting", running_ms=78_000)
    node.at(101_000).signal("web", "health")
    assert node.snapshot()["daemons"][0]["age_ms"] == 79_000
    node.signal("web", "started")
    assert node.snapshot()["daemons"][0]["age_ms"] == 0, "it became ready now"


@pytest.mark.parametrize("intent", ["stop", "none"])
def test_unwanted_daemon_has_no_state_and_degrades_nothing(intent: Any) -> None:
    node = looping()
    node.at(6000).want("web", intent)
    assert node.transitions[-1].new is State.ALIVE and node.tick(6500) == []
    rows = [(row["state"], row["reason"], row["until_ms"]) for row in node.snapshot()["daemons"]]
    assert rows == ([] if intent == "none" else [("stopped", None, None)])
    assert export_backoffs(node.state) == []


def test_unhealthy_daemon_that_is_being_stopped_degrades_nothing() -> None:
    node = SimulatedNode().publish(Synced()).running("web").healthy("web", "unhealthy")
    assert node.want("web", "stop").transitions[-1].new is State.ALIVE


@pytest.mark.parametrize(
    ("signal", "run_ms", "reported"),
    [
        ("crashed", 90_000, "boom"),
        ("exited_cleanly", 20, "exited after 20 ms"),
        ("exited_cleanly", 1000, None),
        ("killed", 90_000, "boom"),
    ],
)
def test_crash_becomes_one_failure_record(signal: str, run_ms: int, reported: str | None) -> None:
    node = (
        SimulatedNode()
        .running("web")
        .at(run_ms)
        .signal("web", signal, reason="boom" if reported == "boom" else "")
    )
    failures = [(f["source"], f["target"], f["reason"]) for f in node.snapshot()["recent_failures"]]
    assert failures == ([] if reported is None else [("daemon", "web", reported)])


def test_unhealthy_daemon_degrades_the_node_until_it_recovers() -> None:
    node = SimulatedNode().publish(Synced()).running("web")
    node.healthy("web", "unhealthy")
    assert (node.transitions[-1].new, node.transitions[-1].reason) == (State.DEGRADED, "daemon web unhealthy")
    node.healthy("web", "degraded")
    assert (node.transitions[-1].new, node.transitions[-1].reason) == (
        State.ALIVE,
        "daemon web has no more problems",
    )


def test_crash_looping_daemon_degrades_the_node_until_its_backoff_ends() -> None:
    node = SimulatedNode().publish(Synced()).want("web")
    for at_ms in (1000, 2000, 3000, 4000, 5000):
        crash(node, at_ms)
    assert node.transitions[-1].new is State.DEGRADED
    node.tick(305_000)
    assert node.transitions[-1].new is State.ALIVE


def test_daemon_started_on_its_host_ends_its_crash_loop_when_it_keeps_running() -> None:
    node = SimulatedNode().publish(Synced()).want("web")
    for at_ms in (1000, 2000, 3000, 4000, 5000):
        crash(node, at_ms)
    node.at(20_000).signal("web", "started").at(25_000).signal("web", "crashed")
    node.at(30_000).signal("web", "started").tick(41_999)
    assert node.transitions[-1].new is State.DEGRADED, "its own manager may start it again and again"
    node.tick(42_000)
    assert (node.transitions[-1].new, node.transitions[-1].reason) == (
        State.ALIVE,
        "daemon web has no more problems",
    )


def test_many_unhealthy_daemons_are_summarised() -> None:
    node = SimulatedNode().publish(Synced()).running(*range(9))
    for number in range(9):
        node.healthy(number, "unhealthy")
    assert node.state.life.reason.endswith("daemon 2 unhealthy, 6 more daemons with problems")


@pytest.mark.parametrize(
    ("value", "kept"), [(0.5, 0.5), (2.0, 1.0), (-1.0, 0.0), (float("nan"), None), (None, None)]
)
def test_saturation_is_kept_between_0_and_1(value: float | None, kept: float | None) -> None:
    node = SimulatedNode().running("web").signal("web", "saturation", saturation=value)
    assert node.snapshot()["daemons"][0]["saturation"] == kept


def test_age_of_a_daemon_that_never_ran_here_is_unknown() -> None:
    node = SimulatedNode().at(10**9).want("web", "stop")
    assert node.snapshot()["daemons"][0]["age_ms"] is None
    node.signal("web", "started").at(10**9 + 5)
    assert node.snapshot()["daemons"][0]["age_ms"] == 5


def test_daemon_rows_have_the_state_and_the_remaining_backoff() -> None:
    node = SimulatedNode().want("web")
    states = []
    for act in (
        lambda: node.tick(500),
        lambda: node.at(600).signal("web", "started"),
        lambda: node.at(700).signal("web", "crashed", reason="exit 3"),
        lambda: node.tick(1200),
        lambda: node.signal("web", "started"),
        lambda: node.want("web", "stop").tick(1500),
        lambda: node.signal("web", "exited_cleanly"),
    ):
        act()
        row = node.snapshot()["daemons"][0]
        states.append((row["state"], row["restarts"], row["until_in_ms"]))
    assert states == [
        ("starting", 0, None),
        ("running", 0, None),
        ("backing_off", 0, 500),
        ("starting", 0, None),
        ("running", 1, None),
        ("stopping", 1, None),
        ("stopped", 1, None),
    ]


@pytest.mark.parametrize(
    ("op", "signal", "counted"),
    [("drain", "exited_cleanly", 0), ("restart_daemon", "killed", 0), (None, "crashed", 1)],
)
def test_only_a_start_after_a_crash_counts_as_a_restart(op: str | None, signal: str, counted: int) -> None:
    node = SimulatedNode().running("web")
    if op is not None:
        node.admin(op, daemon="web")
    node.tick(5000)
    node.signal("web", signal).admin("resume").tick(6000)
    for _ in range(2):
        node.signal("web", "started")
        assert node.snapshot()["daemons"][0]["restarts"] == counted
