"""Explanations of actions about replicas and peers; daemons and maintenance have their own events."""

import pytest

from agent.programs.reconciler.actions import (
    Action,
    DropReplica,
    MarkAvoid,
    MigrateBlob,
    PullReplica,
    RequestEviction,
    RequestPlacement,
    StartDaemon,
)
from agent.programs.reconciler.explain import explain
from agent.programs.reconciler.fold import fold
from agent.programs.reconciler.inputs import PlacementIntent, ReplicaUpdate, Scores
from agent.programs.reconciler.state import EngineState

NAMES = {1: "web1", 2: "web2", 3: "web3"}


def state() -> EngineState:
    made = EngineState(1)
    fold(made, PlacementIntent("orders", 3))
    for holder in (1, 2):
        fold(made, ReplicaUpdate("orders", "added", holder))
    fold(made, Scores("orders", {"1": 0.8, "2": 0.31, "3": 0.9}))
    return made


@pytest.mark.parametrize(
    ("action", "printed"),
    [
        (
            RequestEviction("orders", 2, True),
            "placement.moved orders moved off web2: it scores 0.31, the best other node 0.90",
        ),
        (RequestEviction("orders", 2), "placement.evicted orders copy on web2 removed: 2 copies, 3 wanted"),
        (RequestPlacement("orders", (1, 2)), None),
        (PullReplica("orders", 2), "placement.pulled orders copied from web2"),
        (DropReplica("orders"), None),
        (MigrateBlob("disk.img", 3), "placement.migrated disk.img copied to web3: only this node had it"),
        (MarkAvoid(3, "rtt 310 ms, over 250 ms", 300_000), "placement.avoided web3 rtt 310 ms, over 250 ms"),
        (StartDaemon("web"), None),
    ],
)  # fmt: skip
def test_explanation_names_the_target_and_the_reason(action: Action, printed: str | None) -> None:
    deed = explain(state(), action, lambda key: NAMES.get(key, str(key)))  # type: ignore[call-overload]
    assert (None if deed is None else f"{deed.kind} {deed.target} {deed.reason}") == printed


def test_explanation_of_moving_an_avoided_holder_names_the_avoid_list() -> None:
    from agent.programs.reconciler.state import AvoidEntry

    made = state()
    made.avoid[2] = AvoidEntry("rtt 310 ms, over 250 ms", 0, 300_000)
    deed = explain(made, RequestEviction("orders", 2, True), str)
    assert deed is not None and deed.reason == "moved off 2: it is avoided, rtt 310 ms, over 250 ms"
