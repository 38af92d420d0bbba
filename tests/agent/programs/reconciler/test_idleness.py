"""Idleness: a node is idle if only an event can give its ticks something to do."""

import pytest

from agent.programs.reconciler.fold import fold
from agent.programs.reconciler.idleness import is_idle
from agent.programs.reconciler.inputs import (
    Admin,
    AdminOp,
    DaemonIntent,
    DaemonLifecycle,
    Event,
    Health,
    LocalReplicaIntent,
    NodeHealth,
    RttSample,
    SelfHealth,
    Started,
    Synced,
    Tick,
)
from agent.programs.reconciler.reconcile import run_pass
from agent.programs.reconciler.state import EngineState

JOINED = (Started(), Synced())
RUNS = (DaemonIntent("web", "run"), DaemonLifecycle("web", "started"))


def state_after(*events: Event) -> EngineState:
    """Returns the state after these events, a second apart, and a tick."""
    state = EngineState(100)
    for number, event in enumerate((*events, Tick())):
        fold(
            state,
            type(event)(**{f: getattr(event, f) for f in event.__struct_fields__} | {"at_ms": 1000 * number}),
        )
    run_pass(state)
    return state


@pytest.mark.parametrize(
    "events",
    [
        (),
        (SelfHealth(cpu=500, mem=500, disk=500),),
        (RttSample(7, 2.0), NodeHealth(7, Health.HEALTHY, "")),
        (LocalReplicaIntent("orders", "hold"),),
        (Admin(admin=AdminOp("cordon", 100)),),
    ],
)
def test_joined_node_with_nothing_due_is_idle(events: tuple[Event, ...]) -> None:
    assert is_idle(state_after(*JOINED, *events), 5000)


@pytest.mark.parametrize(
    "events",
    [
        (),
        (*JOINED, DaemonIntent("web", "run")),
        (*JOINED, *RUNS, DaemonLifecycle("web", "crashed")),
        (*JOINED, NodeHealth(7, Health.UNREACHABLE, "dead"), *[SelfHealth()] * 55),
        (*JOINED, Admin(admin=AdminOp("drain", 100))),
        (*JOINED, Admin(admin=AdminOp("enter_maintenance", 100))),
        (*JOINED, Tick(late_ms=900)),
    ],
    ids=["joining", "start", "crash", "dead node", "drain", "maintenance", "late"],
)
def test_node_with_something_due_is_not_idle(events: tuple[Event, ...]) -> None:
    assert not is_idle(state_after(*events), 5000)
