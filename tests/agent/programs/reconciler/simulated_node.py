"""Simulated node for tests of the reconciler: takes events at chosen times, and returns the actions of each tick."""

from typing import Any, Literal

import msgspec

from agent.daemons.daemon_controls import DaemonControl
from agent.programs.reconciler.actions import document
from agent.programs.reconciler.fold import fold
from agent.programs.reconciler.inputs import (
    Admin,
    AdminOp,
    Blob,
    DaemonIntent,
    DaemonLifecycle,
    Event,
    Id,
    LocalReplicaIntent,
    MaintenanceObserved,
    PlacementIntent,
    ReplicaUpdate,
    Scores,
    Synced,
    Tick,
)
from agent.programs.reconciler.node_lifecycle import Transition
from agent.programs.reconciler.reconcile import run_pass
from agent.programs.reconciler.snapshot import SnapshotBuilder
from agent.programs.reconciler.snapshot_json import document as snapshot_document
from agent.programs.reconciler.state import EngineState
from agent.programs.reconciler.tuning import EngineConfig
from agent.protocol.daemon_health import DaemonHealth
from agent.protocol.maintenance_state import MaintenanceState

ME = 100


class SimulatedNode:
    """One node without a loop. `now_ms`: the time of the next event."""

    def __init__(self, config: EngineConfig | None = None) -> None:
        self.state = EngineState(ME, config)
        self.now_ms = 0
        self.transitions: list[Transition] = []
        self.controls: list[DaemonControl] = []

    def at(self, now_ms: int) -> SimulatedNode:
        self.now_ms = now_ms
        return self

    def publish(self, *events: Event) -> SimulatedNode:
        for event in events:
            move = fold(self.state, msgspec.structs.replace(event, at_ms=self.now_ms))
            if move is not None:
                self.transitions.append(move)
            while self.state.controls:
                self.controls.append(self.state.controls.popleft())
        return self

    def tick(self, now_ms: int | None = None) -> list[dict[str, Any]]:
        """Runs a tick; returns its actions as JSON fields."""
        if now_ms is not None:
            self.now_ms = now_ms
        self.publish(Tick())
        return [document(action) for action in run_pass(self.state)]

    def snapshot(self) -> dict[str, Any]:
        return snapshot_document(SnapshotBuilder(self.state).last, self.now_ms)

    # --- shortcuts for events

    def want(
        self, daemon: Id, intent: Literal["run", "stop", "none"] = "run", node: Id | None = None
    ) -> SimulatedNode:
        return self.publish(DaemonIntent(daemon, intent, node))

    def signal(self, daemon: Id, signal: Any, **fields: Any) -> SimulatedNode:
        return self.publish(DaemonLifecycle(daemon, signal, **fields))

    def healthy(self, daemon: Id, health: str) -> SimulatedNode:
        return self.signal(daemon, "health", health=DaemonHealth(health))

    def running(self, *daemons: Id) -> SimulatedNode:
        """Publishes the intent and the start of these daemons."""
        for daemon in daemons:
            self.want(daemon).signal(daemon, "started")
        return self

    def holds(self, chain: Id, *holders: Id, leader: Id | None = None) -> SimulatedNode:
        for holder in holders:
            self.publish(ReplicaUpdate(chain, "added", holder))
        if leader is not None:
            self.publish(ReplicaUpdate(chain, "added", holders[0], leader=leader))
        return self

    def gone(self, chain: Id, holder: Id) -> SimulatedNode:
        return self.publish(ReplicaUpdate(chain, "removed", holder))

    def place(self, chain: Id, count: int | None) -> SimulatedNode:
        return self.publish(PlacementIntent(chain, count))

    def local(self, chain: Id, intent: Literal["hold", "drop", "none"]) -> SimulatedNode:
        return self.publish(LocalReplicaIntent(chain, intent))

    def score(self, chain: Id, **scores: float | None) -> SimulatedNode:
        return self.publish(Scores(chain, {name.removeprefix("n"): value for name, value in scores.items()}))

    def blob(self, blob: Id, *holders: Id) -> SimulatedNode:
        return self.publish(*[Blob(blob, "added", holder) for holder in holders])

    def admin(self, op: Any, node: Id = ME, **fields: Any) -> SimulatedNode:
        return self.publish(Admin(AdminOp(op, node, **fields)))

    def observed(self, state: str, node: Id = ME, reason: str | None = None) -> SimulatedNode:
        return self.publish(MaintenanceObserved(node, MaintenanceState(state), reason))


def start(daemon: Id) -> dict[str, Any]:
    return {"kind": "start_daemon", "daemon": daemon}


def stop(daemon: Id, deadline_ms: int) -> dict[str, Any]:
    return {"kind": "stop_daemon", "daemon": daemon, "deadline_ms": deadline_ms}


def backoff(daemon: Id, until_ms: int) -> dict[str, Any]:
    return {"kind": "apply_backoff", "daemon": daemon, "until_ms": until_ms}


def commit(target: str, reason: str | None = None) -> dict[str, Any]:
    return {"kind": "commit_maintenance_transition", "target": target, "reason": reason}


def evict(chain: Id, victim: Id) -> dict[str, Any]:
    return {"kind": "request_eviction", "chain": chain, "victim": victim}


def pull(chain: Id, source: Id) -> dict[str, Any]:
    return {"kind": "pull_replica", "chain": chain, "source": source}


def drop(chain: Id) -> dict[str, Any]:
    return {"kind": "drop_replica", "chain": chain}


def place(chain: Id, *exclude: Id) -> dict[str, Any]:
    return {"kind": "request_placement", "chain": chain, "exclude": list(exclude)}


def crash(node: SimulatedNode, at_ms: int, run_ms: int = 10) -> None:
    """Starts `web`, which crashes at `at_ms` after a run of `run_ms`."""
    node.at(at_ms - run_ms).signal("web", "started")
    node.at(at_ms).signal("web", "crashed")


def looping(version: str = "broken") -> SimulatedNode:
    """A node on which that version of `web` crashed in a loop until 5000."""
    node = SimulatedNode().publish(Synced(), DaemonIntent("web", "run", version=version))
    for at_ms in (1000, 2000, 3000, 4000, 5000):
        node.at(at_ms - 10).signal("web", "started", version=version)
        node.at(at_ms).signal("web", "crashed", reason="exit status 2: no such option")
    return node
