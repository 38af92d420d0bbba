"""Tests of the daemons that a node starts and stops: as wanted, held back, by an operator, and while it drains."""

from typing import Any

import pytest

from agent.programs.reconciler.inputs import (
    ActionOutcome,
    DaemonIntent,
    Leaving,
    Restored,
    Started,
    Synced,
    UpdateFailed,
    UpdateStarted,
)
from tests.agent.programs.reconciler.simulated_node import ME, SimulatedNode, start, stop


def test_wanted_daemon_that_does_not_run_is_started_once() -> None:
    node = SimulatedNode().want("web")
    assert node.tick(500) == [start("web")]
    assert node.tick(1000) == []
    node.signal("web", "started")
    assert node.tick(1500) == []


@pytest.mark.parametrize("signal", ["started", "crashed", "exited_cleanly", "health", "saturation"])
def test_start_under_way_ends_with_any_lifecycle_event(signal: str) -> None:
    node = SimulatedNode().want("web")
    node.tick(500)
    node.at(600).signal("web", signal, health="healthy")
    assert not node.state.in_flight


def test_start_under_way_counts_as_lost_after_30_seconds() -> None:
    node = SimulatedNode().want("web")
    node.tick(500)
    assert node.tick(30_499) == []
    assert node.tick(30_500) == [start("web")]


def test_unwanted_daemon_that_runs_is_stopped_with_30_seconds_of_grace() -> None:
    node = SimulatedNode().running("web").want("web", "stop")
    assert node.tick(500) == [stop("web", 30_500)]
    assert node.tick(1000) == []
    node.signal("web", "exited_cleanly")
    assert node.tick(1500) == []


def test_stop_under_way_ends_at_its_deadline() -> None:
    node = SimulatedNode().running("web").want("web", "stop")
    node.tick(500)
    assert node.tick(30_499) == []
    assert node.tick(30_500) == [stop("web", 60_500)]


def test_changed_intent_allows_a_new_action() -> None:
    node = SimulatedNode().running("web").want("web", "stop")
    node.tick(500)
    node.want("web", "run")
    assert node.tick(1000) == []
    node.want("web", "stop")
    assert node.tick(1500) == [stop("web", 31_500)]


@pytest.mark.parametrize("outcome", ["failed", "gated", "dropped"])
def test_start_without_success_may_be_emitted_again(outcome: Any) -> None:
    node = SimulatedNode().want("web")
    node.tick(500)
    node.publish(ActionOutcome("start_daemon", "web", outcome))
    assert node.tick(1000) == [start("web")]


@pytest.mark.parametrize(("outcome", "retry_ms"), [("dispatched", None), ("failed", 200)])
def test_start_that_is_retried_is_not_emitted_again(outcome: Any, retry_ms: int | None) -> None:
    node = SimulatedNode().want("web")
    node.tick(500)
    node.publish(ActionOutcome("start_daemon", "web", outcome, retry_after_ms=retry_ms))
    assert node.tick(1000) == []


def test_daemon_without_an_intent_is_ignored() -> None:
    assert SimulatedNode().signal("web", "started").tick(500) == []


def test_forgotten_intent_leaves_a_running_daemon_alone() -> None:
    assert SimulatedNode().running("web").want("web", "none").tick(500) == []


@pytest.mark.parametrize(
    ("pin", "expected"), [(None, [start("web")]), (ME, [start("web")]), (7, []), ("100", [])]
)
def test_daemon_pinned_to_another_node_is_not_started(pin: Any, expected: list[Any]) -> None:
    assert SimulatedNode().want("web", node=pin).tick(500) == expected


def test_running_daemon_pinned_elsewhere_is_stopped() -> None:
    assert SimulatedNode().running("web").want("web", node=7).tick(500) == [stop("web", 30_500)]


def test_daemons_are_sorted_by_id_numbers_first() -> None:
    node = SimulatedNode().want("b").want(10).want("a").want(9)
    assert [action["daemon"] for action in node.tick(500)] == [9, 10, "a", "b"]


def held(daemon: str, why: str = "needs 2 cores, 1 free of 1") -> DaemonIntent:
    return DaemonIntent(daemon, "run", held=why)


def test_daemon_that_is_held_is_not_started_and_shown_with_its_reason() -> None:
    node = SimulatedNode().publish(held("web")).admin("cordon")
    assert node.tick(500) == []
    page = node.snapshot()
    assert page["held_back"] == [
        {"what": "start daemon web", "reason": "needs 2 cores, 1 free of 1", "in_ms": None}
    ]
    (row,) = page["daemons"]
    assert (row["intent"], row["state"], row["held_back"]) == ("run", "stopped", "needs 2 cores, 1 free of 1")
    assert row["age_ms"] is None, "it never was there"
    assert node.admin("uncordon").want("web").tick(1000) == [start("web")]


def test_running_daemon_that_is_held_from_now_on_is_stopped() -> None:
    node = SimulatedNode().running("web").publish(held("web"))
    assert node.tick(500) == [stop("web", 30_500)]
    node.signal("web", "exited_cleanly")
    assert node.tick(1000) == []


def test_start_under_way_ends_when_its_daemon_is_held() -> None:
    node = SimulatedNode().want("web")
    assert node.tick(500) == [start("web")]
    assert node.publish(held("web")).tick(1000) == []
    assert node.snapshot()["daemons"][0]["state"] == "stopped"


def test_exit_from_maintenance_does_not_wait_for_a_daemon_that_is_held() -> None:
    node = SimulatedNode().publish(held("web")).admin("enter_maintenance").observed("exiting_maintenance")
    assert [action["kind"] for action in node.tick(500)] == ["commit_maintenance_transition"]


@pytest.mark.parametrize("op", ["drain", "enter_maintenance"])
def test_draining_stops_every_running_daemon_even_without_an_intent(op: str) -> None:
    node = SimulatedNode().running("web").signal("stray", "started").want("later").admin(op)
    assert node.tick(500) == [stop("stray", 30_500), stop("web", 30_500)]
    node.signal("web", "exited_cleanly").signal("stray", "exited_cleanly")
    assert [a["kind"] for a in node.tick(1000)] == (
        ["commit_maintenance_transition"] if op != "drain" else []
    )


@pytest.mark.parametrize(
    ("state", "runs"),
    [("maintenance", False), ("drain_failed", False), ("exiting_maintenance", True)],
)
def test_maintenance_state_decides_whether_desired_daemons_run(state: str, runs: bool) -> None:
    node = SimulatedNode().want("web").admin("enter_maintenance")
    node.observed(state)
    assert (start("web") in node.tick(500)) is runs


def test_recovery_runs_wanted_daemons() -> None:
    node = (
        SimulatedNode()
        .want("web")
        .admin("enter_maintenance")
        .observed("exiting_maintenance")
        .observed("recovery")
    )
    assert node.tick(500) == [start("web")]


def test_resume_starts_the_daemons_that_the_drain_stopped() -> None:
    node = SimulatedNode().running("web").admin("drain")
    node.tick(500)
    node.signal("web", "exited_cleanly").admin("resume")
    assert node.tick(1000) == [start("web")]


def test_cordon_holds_back_stopped_daemons_and_leaves_running_ones_alone() -> None:
    node = SimulatedNode().running("old").admin("cordon").want("new")
    assert node.tick(500) == []
    node.at(90_000).signal("old", "crashed")
    assert node.tick(91_000) == [start("old")]
    assert [row["what"] for row in node.snapshot()["held_back"]] == ["start daemon new"]
    node.admin("uncordon")
    assert node.tick(91_500) == [start("new")]


def test_cordon_holds_back_daemons_that_ended_before_it() -> None:
    node = SimulatedNode().running("web").at(5000).signal("web", "exited_cleanly").admin("cordon")
    assert node.tick(5500) == []


def test_restored_cordon_lets_the_daemons_start_that_ran_in_spite_of_it() -> None:
    node = SimulatedNode().want("web").want("db").publish(Restored(cordoned=True, ran=("db",)))
    assert node.tick(500) == [start("db")]


def test_cordon_of_another_node_has_no_effect_here() -> None:
    assert SimulatedNode().want("web").admin("cordon", 7).tick(500) == [start("web")]


@pytest.mark.parametrize("event", [UpdateStarted(1000), Leaving("signal")])
def test_node_that_leaves_or_updates_starts_nothing_and_stops_nothing(event: Any) -> None:
    node = SimulatedNode().publish(Started(), Synced()).running("a").want("b").publish(event)
    assert node.tick(500) == []


def test_failed_update_starts_the_daemons_that_waited() -> None:
    node = SimulatedNode().publish(Synced(), UpdateStarted(1000)).want("b")
    node.tick(500)
    node.publish(UpdateFailed("x"))
    assert node.tick(1000) == [start("b")]


def test_restart_op_restarts_a_running_daemon_and_a_start_op_leaves_it_alone() -> None:
    node = SimulatedNode().running("a", "b").admin("start_daemon", daemon="a")
    assert node.tick(500) == []
    node.admin("restart_daemon", daemon="a").admin("restart_daemon", daemon="nosuch")
    assert node.tick(1000) == [stop("a", 31_000)]
    node.signal("a", "exited_cleanly")
    assert node.tick(1500) == [start("a")]


def test_start_op_overrides_a_cordon_for_that_daemon_only() -> None:
    node = SimulatedNode().admin("cordon").want("a").want("b")
    assert node.tick(500) == []
    assert node.admin("start_daemon", daemon="a").tick(1000) == [start("a")]


def test_restart_all_stops_each_running_daemon_and_starts_it_again() -> None:
    node = SimulatedNode().running("a", "b").want("c", "stop").signal("stray", "started")
    node.admin("restart_all_daemons")
    assert node.tick(500) == [stop("a", 30_500), stop("b", 30_500)]
    node.at(600).signal("a", "exited_cleanly").signal("b", "crashed")
    assert node.tick(1000) == [start("a"), start("b")]
    node.signal("a", "started").signal("b", "started")
    assert node.tick(1500) == []


def test_restart_all_of_another_node_does_nothing_here() -> None:
    assert SimulatedNode().running("a").admin("restart_all_daemons", 7).tick(500) == []
