"""The loop around the whole engine: probes of any event, the scorer, controls, and what is recorded of them."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.daemons.daemon_controls import DaemonControl, DrainStart
from agent.programs.loop import LoopClock, MeshLoop
from agent.programs.reconciler.actions import Action
from agent.programs.reconciler.inputs import (
    Admin,
    AdminOp,
    DaemonIntent,
    DaemonLifecycle,
    Event,
    Id,
    ReplicaUpdate,
    RttSample,
)
from agent.programs.reconciler.replay import play, read
from agent.programs.reconciler.tuning import EngineConfig
from agent.programs.recorder import Recorder
from agent.rpc.local_node import LocalNode

ME = 100


class Hand:
    """A loop driven by hand, with its actions and controls."""

    def __init__(self, config: EngineConfig | None = None, **options: Any) -> None:
        self.now = 1000.0
        self.actions: list[Action] = []
        self.controls: list[DaemonControl] = []
        options = {
            "on_transition": lambda move: None,
            "on_action": self.actions.append,
            "on_control": self.controls.append,
        } | options
        self.loop = MeshLoop(ME, config, clock=LoopClock(lambda: self.now), **options)

    def tell(self, *events: Event) -> None:
        for event in events:
            self.loop.publish_nowait(event)

    def tick(self, times: int = 1) -> None:
        for _ in range(times):
            self.now += 0.5
            self.loop.tick()


def test_event_probe_is_folded_within_its_tick() -> None:
    hand = Hand()
    hand.loop.install_event_probe("daemons", lambda: [DaemonIntent("web", "run")])
    hand.tick()
    assert [(a.KIND, a.target) for a in hand.actions] == [("start_daemon", "web")]


def test_event_probe_that_raises_half_way_keeps_its_first_events() -> None:
    def half() -> Iterator[Event]:
        yield RttSample(7, 1.0)
        raise ValueError("boom")

    hand = Hand()
    hand.loop.install_event_probe("half", half)
    hand.tick()
    assert 7 in hand.loop.snapshot.peers
    assert [f.target for f in hand.loop.snapshot.recent_failures] == ["half"]
    assert hand.loop.stats()["probe_failures"] == 1


def leading(hand: Hand, count: int) -> None:
    hand.tell(*[ReplicaUpdate(chain, "added", ME, leader=ME) for chain in range(count)])


def test_scorer_is_called_for_a_few_led_chains_per_tick_all_in_turn() -> None:
    asked: list[Id] = []

    def score(chain: Id) -> dict[Id, float | None]:
        asked.append(chain)
        return {ME: 0.9}

    hand = Hand(EngineConfig(scored_chains_per_tick=3, events_per_tick=100, score_refresh_ms=10_000))
    leading(hand, 7)
    hand.tell(ReplicaUpdate("not led", "added", ME, leader=7))
    hand.loop.install_scorer(score)
    hand.tick()
    asked.clear()
    hand.tick(3)
    assert asked == list(range(7))
    hand.tick(30)
    assert asked[7:] == list(range(7))


def test_scorer_that_raises_is_a_failure_record_and_the_loop_goes_on() -> None:
    hand = Hand()
    leading(hand, 1)
    hand.loop.install_scorer(lambda chain: 1 / 0)  # type: ignore[arg-type,return-value]
    hand.tick(3)
    assert [f.target for f in hand.loop.snapshot.recent_failures] == ["scorer"]


def test_scores_invalidated_by_an_operator_are_requested_again_at_once() -> None:
    hand = Hand(EngineConfig(score_refresh_ms=30_000))
    leading(hand, 1)
    hand.loop.install_scorer(lambda chain: {ME: 0.9, 7: 0.8})
    hand.tick(2)
    hand.tell(Admin(AdminOp("invalidate_placement", ME)))
    hand.tick()
    assert hand.loop.state.scores == {}
    hand.tick()
    assert hand.loop.state.scores == {"0": {"100": 0.9, "7": 0.8}}


def test_controls_are_passed_on_at_once_and_a_listener_that_raises_is_a_failure() -> None:
    hand = Hand()
    hand.tell(Admin(AdminOp("drain", ME, 4000)))
    hand.tick()
    assert hand.controls == [DrainStart(4000)]
    bad = Hand(on_control=lambda control: 1 / 0)
    bad.tell(Admin(AdminOp("drain", ME)))
    bad.tick(2)
    assert [f.target for f in bad.loop.snapshot.recent_failures] == ["on_control"]


def test_stats_include_the_counters_added_by_others() -> None:
    hand = Hand()
    hand.loop.add_stats(lambda: {"dispatched": 7})
    assert hand.loop.document()["stats"]["dispatched"] == 7


def test_document_between_two_ticks_includes_events_folded_since() -> None:
    hand = Hand()
    hand.tell(DaemonLifecycle("web", "starting"))
    hand.tick()
    hand.loop._fold(DaemonLifecycle("web", "started"))
    assert [daemon["state"] for daemon in hand.loop.document()["daemons"]] == ["running"]


def test_samples_polled_in_a_tick_are_recorded_after_it_and_replay_within_it(tmp_path: Path) -> None:
    path = tmp_path / "run.jsonl"
    hand = Hand(recorder=Recorder(path, ME, EngineConfig()))
    hand.loop.install_rtt_probe("rtt", lambda: [(7, 900.0)])
    hand.loop.install_rtt_probe("broken", lambda: 1 / 0)  # type: ignore[arg-type,return-value]
    hand.tell(DaemonIntent("web", "run"), DaemonLifecycle("web", "started"))
    hand.tick(2)
    hand.loop._close()
    assert [
        line.split(b'"event":"')[1].split(b'"')[0].decode() for line in path.read_bytes().splitlines()[1:]
    ] == [
        "tick",
        "rtt_sample",
        "local_failure",
        "daemon_intent",
        "daemon_lifecycle",
        "tick",
    ]
    with path.open("rb") as lines:
        first, second, _ = play(read(lines))
    assert [action["kind"] for action in first["actions"]] == ["mark_avoid"]
    assert second["actions"] == []


@pytest.mark.parametrize("capacity", [1, 2, 1024])
def test_events_published_to_a_full_queue_are_all_folded(capacity: int) -> None:
    async def main() -> None:
        hand = Hand(EngineConfig(event_queue_capacity=capacity, events_per_tick=1))
        for n in range(5):
            hand.loop.publish_nowait(RttSample(n, 1.0))
        patient = [asyncio.create_task(hand.loop.publish(RttSample(n + 50, 1.0))) for n in range(5)]
        await asyncio.sleep(0)
        for _ in range(20):
            hand.tick()
            await asyncio.sleep(0)
        await asyncio.wait_for(asyncio.gather(*patient), 60)
        assert len(hand.loop.state.rtt) == 10
        assert hand.loop.stats()["events_dropped"] == 0

    asyncio.run(main())


def test_failure_of_a_daemon_that_was_started_meanwhile_has_no_backoff_left() -> None:
    def crash() -> DaemonLifecycle:
        return DaemonLifecycle("web", "crashed", reason="exit 1")

    hand = Hand()
    me = SimpleNamespace(name="n1", id=ME, mesh="alpha")
    own = LocalNode(me, SimpleNamespace(loop=hand.loop), SimpleNamespace(), str)  # type: ignore[arg-type]
    hand.tell(DaemonIntent("web", "run"), DaemonLifecycle("web", "started"), crash())
    hand.tick()
    hand.tell(DaemonLifecycle("web", "started"), crash())
    hand.loop.tick()
    assert own.failures()[-1]["until_ms"] > 0
    hand.tell(Admin(AdminOp("start_daemon", ME, daemon="web")), DaemonLifecycle("web", "started"))
    hand.loop.tick()
    assert [failure["until_ms"] for failure in own.failures()] == [None, None]
