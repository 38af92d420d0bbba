"""Tests of backoffs that an agent restores after its restart."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.programs.reconciler.daemon_state import export_backoffs
from agent.programs.reconciler.inputs import (
    BackoffRestored,
    DaemonIntent,
    DiskFreed,
    Event,
    Started,
    Surveyed,
    Synced,
)
from discovery.lifecycle import State
from tests.agent.programs.reconciler.input_strategies import runs
from tests.agent.programs.reconciler.simulated_node import SimulatedNode, backoff, crash, looping, start


def after(node: SimulatedNode, now_ms: int) -> SimulatedNode:
    """The next process of this node, which begins at that time."""
    return SimulatedNode().at(now_ms).publish(Started(), *export_backoffs(node.state), Synced())


def test_crash_loop_continues_in_the_next_process_from_its_start() -> None:
    node = SimulatedNode().want("web")
    for at_ms in (1000, 2000, 3000, 4000):
        crash(node, at_ms)
    node.at(4990).signal("web", "started").at(5000).signal("web", "crashed", reason="exit status 3")
    then = after(node, 65_000)
    (row,) = then.snapshot()["daemons"]
    assert (row["state"], row["until_in_ms"], row["age_ms"]) == ("crash_looping", 240_000, 60_000)
    assert row["reason"] == "exit status 3"
    assert (then.transitions[-1].new, then.transitions[-1].reason) == (
        State.DEGRADED,
        "daemon web crash-looping",
    )
    then.want("web").admin("restart_all_daemons")
    asked = [action for at_ms in range(65_500, 305_000, 10_000) for action in then.tick(at_ms)]
    assert asked == [backoff("web", 305_000)]
    assert then.tick(305_000) == [start("web")]


@pytest.mark.parametrize("restarted", [False, True], ids=["same agent", "agent restarted meanwhile"])
def test_daemon_whose_disk_was_full_starts_without_history_once_there_is_room(restarted: bool) -> None:
    node = SimulatedNode().publish(Synced()).want("web").want("other")
    for at_ms in (1000, 2000, 3000, 4000, 5000):
        node.at(at_ms).signal("web", "crashed", full_disk="/srv").signal("other", "crashed")
    if restarted:
        node = after(node, 6000).want("web").want("other")
    assert node.tick(6000) == [backoff("other", 305_000), backoff("web", 305_000)]
    assert node.at(7000).publish(DiskFreed("/home")).tick() == []
    assert node.at(8000).publish(DiskFreed("/srv")).tick() == [start("web")]
    crash(node, 9000)
    assert node.tick(9001) == [backoff("web", 9500)], "the crashes on the full disk no longer count"


def test_crashes_under_the_last_process_count_and_the_delay_keeps_doubling() -> None:
    node = SimulatedNode().want("web")
    for at_ms in (1000, 2000, 3000):
        crash(node, at_ms)
    node = after(node, 10_000).want("web")
    crash(node, 11_000)
    assert node.tick(11_001) == [backoff("web", 15_000)]
    node = after(node, 20_000).want("web")
    assert node.tick(20_500) == [start("web")], "its gate was over meanwhile"
    crash(node, 21_000)
    assert node.tick(21_001) == [backoff("web", 321_000)]


def test_crashes_after_long_runs_count_in_the_next_process() -> None:
    node = SimulatedNode().want("web")
    for at_ms in (200_000, 400_000):
        node.at(at_ms - 180_000).signal("web", "started").at(at_ms).signal("web", "crashed")
    node.at(401_000).signal("web", "started").at(600_000).signal("web", "exited_cleanly")
    then = after(node, 700_000).want("web")
    assert [at_ms for at_ms, _, _ in then.state.daemons["web"].crashes] == [200_000, 400_000]


def test_definition_changed_between_two_processes_starts_without_history() -> None:
    then = after(looping(), 6000).publish(DaemonIntent("web", "run", version="mended"))
    assert then.tick(6500) == [start("web")]
    then = after(looping(), 6000).publish(DaemonIntent("web", "run", version="broken"))
    assert then.tick(6500) == [backoff("web", 305_000)]


def test_crashes_of_an_unknown_version_count_for_the_first_wanted_one() -> None:
    node = SimulatedNode().at(1000).publish(BackoffRestored("web", 9000, False, 8000, (900,), 900))
    node.publish(DaemonIntent("web", "run", version="a"))
    assert node.tick(1500) == [backoff("web", 9000)]
    assert node.publish(DaemonIntent("web", "run", version="b")).tick(2000) == [start("web")]


def test_restored_daemon_that_is_not_wanted_is_deleted_after_the_survey() -> None:
    then = after(looping(), 6000)
    assert then.transitions[-1].new is State.DEGRADED
    then.publish(Surveyed())
    assert then.transitions[-1].new is State.ALIVE and then.snapshot()["daemons"] == []


@pytest.mark.parametrize(("looping", "longest_ms"), [(True, 300_000), (False, 60_000)])
def test_restored_backoff_is_never_longer_than_a_new_one(looping: bool, longest_ms: int) -> None:
    node = (
        SimulatedNode()
        .at(1000)
        .publish(BackoffRestored("web", 10**9, looping, 500, (10**9,), 10**9))
        .want("web")
    )
    assert node.tick(1500) == [backoff("web", 1000 + longest_ms)]
    assert node.snapshot()["daemons"][0]["age_ms"] == 500
    assert node.tick(1000 + longest_ms) == [start("web")]


def test_run_of_a_minute_forgets_restored_crashes() -> None:
    node = SimulatedNode().at(1000).publish(BackoffRestored("web", None, False, 4000, (10, 20, 30, 40), 50))
    node.want("web").signal("web", "started").at(61_000).signal("web", "crashed")
    assert node.tick(61_001) == [backoff("web", 61_500)]


@given(runs(), st.integers(0, 400_000))
def test_backoff_of_any_history_is_the_same_in_the_next_process(events: list[Event], later_ms: int) -> None:
    node = SimulatedNode()
    for event in events:
        node.at(event.at_ms).publish(event)
    now_ms = node.state.now_ms + later_ms
    then = after(node, now_ms)
    for key, daemon in node.state.daemons.items():
        until_ms = daemon.backoff.until_ms
        shut = until_ms is not None and until_ms > now_ms
        assert then.state.gate_of(key) == (until_ms if shut else None)
        if shut or daemon.backoff.crashes:
            restored = then.state.daemons[key].backoff
            assert (restored.delay_ms, restored.crashes) == (daemon.backoff.delay_ms, daemon.backoff.crashes)
            assert restored.looping is (shut and daemon.backoff.looping)
