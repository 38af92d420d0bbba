"""Tests of the delay before a crashed daemon starts again, and of what ends it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.programs.reconciler.backoff import CrashBackoff
from agent.programs.reconciler.daemon_state import export_backoffs
from agent.programs.reconciler.inputs import ActionOutcome, DaemonIntent
from agent.programs.reconciler.tuning import EngineConfig
from discovery.lifecycle import State
from tests.agent.programs.reconciler.simulated_node import SimulatedNode, backoff, crash, looping, start


def test_backoff_is_published_when_its_end_changes_and_the_daemon_starts_at_its_end() -> None:
    node = SimulatedNode().want("web")
    crash(node, 1000)
    assert node.tick(1001) == [backoff("web", 1500)]
    assert node.tick(1499) == []
    assert node.tick(1500) == [start("web")]
    crash(node, 2000)
    assert node.tick(2001) == [backoff("web", 3000)]


def test_backoff_doubles_from_half_a_second_to_a_minute() -> None:
    found, now_ms, tracker = [], 0, CrashBackoff()
    for _ in range(10):
        now_ms += 16_000
        tracker.expire(now_ms)
        tracker.record_crash(now_ms, EngineConfig(crash_loop_crashes=99))
        assert tracker.until_ms is not None
        found.append(tracker.until_ms - now_ms)
        now_ms = tracker.until_ms
    assert found == [500, 1000, 2000, 4000, 8000, 16_000, 32_000, 60_000, 60_000, 60_000]


def test_five_crashes_within_a_minute_loop_for_300_seconds_one_exactly_a_minute_old_counts() -> None:
    node = SimulatedNode().want("web")
    for at_ms in (1000, 16_000, 31_000, 46_000, 61_000):
        crash(node, at_ms)
    assert node.tick(61_001) == [backoff("web", 361_000)]
    assert node.snapshot()["daemons"][0]["state"] == "crash_looping"
    assert node.tick(360_999) == []
    assert node.tick(361_000) == [start("web")]


def test_five_crashes_in_more_than_a_minute_do_not_loop() -> None:
    node = SimulatedNode().want("web")
    for at_ms in (1000, 16_000, 31_000, 46_000, 61_001):
        crash(node, at_ms)
    assert node.tick(61_002) == [backoff("web", 61_001 + 8000)]


def test_crash_loop_resets_the_doubling() -> None:
    node = SimulatedNode().want("web")
    for at_ms in (1000, 2000, 3000, 4000, 5000):
        crash(node, at_ms)
    node.tick(305_000)
    crash(node, 400_000)
    assert node.tick(400_001) == [backoff("web", 400_500)]


@pytest.mark.parametrize(("run_ms", "delay_ms"), [(59_999, 1000), (60_000, 500)])
def test_run_of_a_minute_resets_the_doubling_at_its_end(run_ms: int, delay_ms: int) -> None:
    node = SimulatedNode().want("web")
    crash(node, 1000)
    crash(node, 200_000, run_ms)
    assert node.tick(200_001) == [backoff("web", 200_000 + delay_ms)]


@pytest.mark.parametrize(("run_ms", "counts"), [(999, True), (1000, False)])
def test_clean_exit_after_less_than_a_second_counts_as_a_crash(run_ms: int, counts: bool) -> None:
    node = SimulatedNode().want("web").at(1000).signal("web", "started")
    node.at(1000 + run_ms).signal("web", "exited_cleanly")
    expected = [backoff("web", 1000 + run_ms + 500)] if counts else [start("web")]
    assert node.tick(1000 + run_ms) == expected


@pytest.mark.parametrize("signal", ["crashed", "exited_cleanly"])
def test_exit_after_a_requested_stop_is_never_a_crash(signal: str) -> None:
    node = SimulatedNode().running("web").want("web", "stop")
    node.tick(500)
    node.signal("web", signal).want("web")
    assert node.tick(1000) == [start("web")]


def test_crash_after_a_stop_that_was_never_sent_counts() -> None:
    node = SimulatedNode().running("web").want("web", "stop")
    node.tick(500)
    node.publish(ActionOutcome("stop_daemon", "web", "failed")).want("web").signal("web", "crashed")
    assert node.tick(501) == [backoff("web", 1000)]


def test_crash_during_a_backoff_never_shortens_it() -> None:
    tracker = CrashBackoff()
    for at_ms in range(5):
        tracker.record_crash(at_ms, EngineConfig())
    assert tracker.until_ms == 300_004
    tracker.record_crash(100_000, EngineConfig())
    assert tracker.until_ms == 300_004 and tracker.looping


@given(st.lists(st.tuples(st.integers(0, 100_000), st.none() | st.integers(0, 90_000)), max_size=30))
def test_backoff_of_any_history_never_gets_shorter(history: list[tuple[int, int | None]]) -> None:
    tracker, now_ms = CrashBackoff(), 0
    for step_ms, run_ms in history:
        now_ms += step_ms
        tracker.expire(now_ms)
        before = tracker.until_ms
        tracker.record_end(run_ms, EngineConfig())
        tracker.record_crash(now_ms, EngineConfig())
        assert tracker.until_ms is not None and tracker.until_ms >= max(now_ms + 500, before or 0)
        assert tracker.until_ms <= now_ms + 300_000
        assert len(tracker.crashes) <= 5


def test_daemon_with_a_changed_definition_starts_at_once_without_history() -> None:
    node = looping()
    assert node.transitions[-1].new is State.DEGRADED
    node.at(6000).publish(DaemonIntent("web", "run", version="mended"))
    assert node.transitions[-1].new is State.ALIVE
    (row,) = node.snapshot()["daemons"]
    assert (row["state"], row["reason"], row["restarts"], row["until_ms"]) == ("stopped", None, 0, None)
    assert node.tick(6500) == [start("web")]
    node.at(6600).signal("web", "started", version="mended").at(6700).signal("web", "crashed")
    assert node.tick(7000) == [backoff("web", 7200)], "its own first crash"


def test_definition_change_behind_the_dot_restarts_nothing_but_ends_a_crash_loop() -> None:
    node = (
        SimulatedNode()
        .publish(DaemonIntent("web", "run", version="one"))
        .signal("web", "started", version="one")
    )
    assert node.publish(DaemonIntent("web", "run", version="one.patient")).tick(500) == []
    node = looping("broken.hasty")
    node.at(6000).publish(DaemonIntent("web", "run", version="broken.patient"))
    assert node.tick(6500) == [start("web")]
    node.signal("web", "started", version="broken.patient")
    node.publish(DaemonIntent("web", "run", version="broken.hasty")).signal("web", "crashed")
    assert export_backoffs(node.state)[0].version == "broken.hasty", "it had taken that up"


def test_repeated_definition_ends_no_backoff() -> None:
    node = looping()
    node.at(6000).publish(DaemonIntent("web", "run", after=("db",), version="broken"))
    assert node.tick(6500) == [backoff("web", 305_000)]


def test_end_of_the_replaced_version_does_not_count_against_the_new_one() -> None:
    node = (
        SimulatedNode()
        .publish(DaemonIntent("web", "run", version="old"))
        .signal("web", "started", version="old")
    )
    node.at(100).publish(DaemonIntent("web", "run", version="new")).signal("web", "crashed", reason="exit 1")
    assert node.tick(500) == [start("web")]
    assert node.snapshot()["recent_failures"] == []


@pytest.mark.parametrize("op", ["start_daemon", "restart_daemon", "stop_daemon"])
def test_op_on_a_daemon_ends_its_backoff_and_no_other(op: str) -> None:
    node = looping().want("db")
    for at_ms in (5100, 5200):
        node.at(at_ms).signal("db", "started").signal("db", "crashed")
    node.at(6000).admin(op, daemon="web")
    assert node.transitions[-1].new is State.ALIVE
    assert node.tick(6000) == [backoff("db", 6200), start("web")]


def test_restart_all_does_not_end_the_backoff_of_a_crash_loop() -> None:
    node = SimulatedNode().want("web")
    for at_ms in (1000, 2000, 3000, 4000, 5000):
        crash(node, at_ms)
    node.admin("restart_all_daemons")
    asked = [action for at_ms in range(5500, 305_000, 10_000) for action in node.tick(at_ms)]
    assert asked == [backoff("web", 305_000)]


def test_crashes_are_remembered_across_long_runs_until_an_operator_restarts_the_daemon() -> None:
    node = SimulatedNode().want("web")
    for at_ms in (200_000, 400_000):
        crash(node, at_ms, run_ms=180_000)
    assert node.state.daemons["web"].crashes == ((200_000, 180_000, ""), (400_000, 180_000, ""))
    node.admin("restart_daemon", daemon="web")
    assert node.state.daemons["web"].crashes == ()
