"""Snapshot of the engine: an immutable view of its state, made of sections.

A snapshot may be read from any thread at any time. It has loop times; ages are computed when it is turned into JSON. An
unchanged section is the same object as in the last snapshot, and if all are unchanged, so is the snapshot.
"""

from collections.abc import Mapping

import msgspec

from agent.programs.reconciler.inputs import Health, Id, by_id
from agent.programs.reconciler.reconcile import held_by_cordon, waits_for
from agent.programs.reconciler.state import DEFAULT_MIRROR, AvoidEntry, Daemon, Emitted, EngineState
from agent.protocol.daemon_health import DaemonHealth
from agent.protocol.failure_record import FailureRecord
from agent.protocol.maintenance_state import MaintenanceState
from discovery.lifecycle import State


class DaemonView(msgspec.Struct, frozen=True):
    """A daemon's actual and desired state in a snapshot. `state` is the value that `qd daemons` shows."""

    intent: str | None
    pinned: Id | None
    state: str
    health: DaemonHealth | None
    reason: str
    saturation: float | None
    restarts: int
    until_ms: int | None
    """Loop time at which the daemon's restart backoff ends."""
    since_ms: int | None
    """Loop time of the daemon's last start or exit; None if it never ran on this node."""
    held_by_cordon: bool
    waits_for: Id | None
    held: str
    """Reason why the daemon must not run despite the intent `run`; empty if it may run."""
    crashes: tuple[tuple[int, int, str], ...]
    """(Loop time, length of the run, reason) of the latest crashes."""


class ReplicaView(msgspec.Struct, frozen=True):
    """A snapshot of one replicated log: the nodes that store it, its desired replica count and its leader.

    `intent` says whether this node should store or delete its own copy.
    """

    holders: tuple[Id, ...]
    desired: int | None
    leader: Id | None
    intent: str | None
    eviction_pending: bool
    last_rebalance_ms: int | None


class PeerView(msgspec.Struct, frozen=True):
    """A peer's latest samples, and its cordon, drain and maintenance state. Missing or expired samples are None."""

    rtt_ms: float | None
    rtt_at_ms: int | None
    health: Health | None
    health_reason: str
    health_at_ms: int | None
    maintenance: MaintenanceState
    cordoned: bool
    draining: bool


class DrainView(msgspec.Struct, frozen=True):
    """An active drain. `left` describes the daemons and replicas that are still on the node."""

    since_ms: int
    deadline_at_ms: int
    by: str | None
    op_id: str | None
    left: tuple[str, ...] = ()


class LocalView(msgspec.Struct, frozen=True):
    """The snapshot's section about this node: its state and the reason, and any cordon, drain or update."""

    state: State
    since_ms: int
    reason: str
    by: str | None
    op_id: str | None
    cordoned: bool
    drain: DrainView | None
    update_deadline_at_ms: int | None
    backpressure: bool


class MaintenanceView(msgspec.Struct, frozen=True):
    """This node's maintenance state in a snapshot.

    `since_ms` is None if the node was never in maintenance. `left` describes the daemons and replicas still on the
    node.
    """

    state: MaintenanceState
    since_ms: int | None
    deadline_at_ms: int | None
    reason: str
    by: str | None
    op_id: str | None
    left: tuple[str, ...]


class Snapshot(msgspec.Struct, frozen=True):
    """An immutable view of the engine's state at `at_ms`. All times are loop times in milliseconds."""

    at_ms: int
    this_node: Id
    local: LocalView
    local_maintenance: MaintenanceView
    daemons: Mapping[Id, DaemonView]
    replicas: Mapping[Id, ReplicaView]
    peers: Mapping[Id, PeerView]
    avoid_list: Mapping[Id, AvoidEntry]
    recently_emitted: tuple[Emitted, ...]
    recent_failures: tuple[FailureRecord, ...]
    stats: Mapping[str, int]


class SnapshotBuilder:
    """Builds snapshots of an `EngineState` incrementally, reusing the unchanged sections of the previous snapshot."""

    def __init__(self, state: EngineState) -> None:
        self._state = state
        self._clear_changes()
        self.last = Snapshot(
            state.now_ms,
            state.this_node,
            _local_view(state),
            _maintenance_view(state),
            _daemon_views(state),
            _replica_views(state),
            _peer_views(state),
            frozendict(state.avoid),
            tuple(state.emitted.values()),
            tuple(state.failures),
            frozendict(state.counts.as_dict()),
        )

    def build(self) -> Snapshot:
        """Returns a snapshot of the current state, or the previous snapshot if nothing has changed."""
        state = self._state
        last = self.last
        changed = state.changed
        if not changed:
            return last
        if state.draining and not changed.isdisjoint(("daemons", "replicas")):
            # The two sections about this node list the daemons and replicas that the drain still has to move.
            changed.update(("local", "local_maintenance"))
        self.last = Snapshot(
            state.now_ms,
            state.this_node,
            _local_view(state) if "local" in changed else last.local,
            _maintenance_view(state) if "local_maintenance" in changed else last.local_maintenance,
            _daemon_views(state, last.daemons) if "daemons" in changed else last.daemons,
            _replica_views(state, last.replicas) if "replicas" in changed else last.replicas,
            _peer_views(state, last.peers) if "peers" in changed else last.peers,
            frozendict(state.avoid) if "avoid_list" in changed else last.avoid_list,
            tuple(state.emitted.values()) if "recently_emitted" in changed else last.recently_emitted,
            tuple(state.failures) if "recent_failures" in changed else last.recent_failures,
            frozendict(state.counts.as_dict()) if "stats" in changed else last.stats,
        )
        self._clear_changes()
        return self.last

    def _clear_changes(self) -> None:
        state = self._state
        state.changed.clear()
        state.changed_peers.clear()
        state.changed_daemons.clear()
        state.changed_chains.clear()


def _local_view(state: EngineState) -> LocalView:
    life = state.life
    drain = life.drain
    drain_view = None
    if drain is not None:
        left = tuple(state.remaining_work())
        drain_view = DrainView(drain.since_ms, drain.deadline_at_ms, drain.by, drain.op_id, left)
    return LocalView(
        life.state,
        life.since_ms,
        life.reason,
        life.by,
        life.op_id,
        life.cordoned,
        drain_view,
        life.update.deadline_at_ms if life.update else None,
        state.backpressure,
    )


def _maintenance_view(state: EngineState) -> MaintenanceView:
    maintenance = state.maintenance
    left = tuple(state.remaining_work()) if maintenance.draining else ()
    return MaintenanceView(
        maintenance.state,
        maintenance.since_ms,
        maintenance.deadline_at_ms,
        maintenance.reason,
        maintenance.by,
        maintenance.op_id,
        left,
    )


def _daemon_views(
    state: EngineState, before: Mapping[Id, DaemonView] | None = None
) -> Mapping[Id, DaemonView]:
    """Returns a snapshot entry for each daemon, reusing unchanged entries from the previous snapshot, `before`."""
    views = dict(before or {})
    daemons = state.daemons
    intents = state.desired.daemons
    keys = daemons.keys() | intents.keys() if before is None else state.changed_daemons
    for key in keys:
        if key in daemons or key in intents:
            views[key] = _daemon_view(state, key)
        else:
            views.pop(key, None)
    return frozendict(views)


def _daemon_view(state: EngineState, key: Id) -> DaemonView:
    daemon = state.daemons.get(key, _NEVER_SEEN)
    intent = state.desired.daemons.get(key)
    intent_word = None
    hold_reason = ""
    is_start_pending = False
    if intent is not None:
        intent_word = "run" if intent.run else "stop"
        if intent.run and intent.node in (None, state.this_node):
            hold_reason = intent.held
            is_start_pending = not daemon.running
    return DaemonView(
        intent=intent_word,
        pinned=None if intent is None else intent.node,
        state=_state_word(state, key, daemon),
        health=daemon.health,
        reason=daemon.reason,
        saturation=daemon.saturation,
        restarts=daemon.restarts,
        until_ms=daemon.backoff.until_ms,
        since_ms=None if daemon is _NEVER_SEEN else daemon.since_ms,
        held_by_cordon=is_start_pending and held_by_cordon(state, daemon),
        waits_for=waits_for(state, key, state.this_node) if is_start_pending else None,
        held=hold_reason,
        crashes=daemon.crashes,
    )


_NEVER_SEEN = Daemon(0)


def _state_word(state: EngineState, key: Id, daemon: Daemon) -> str:
    """Returns the state of a daemon in one word."""
    if daemon.running:
        if daemon.stopping:
            return "stopping"
        return "running" if daemon.ready else "starting"
    if ("start_daemon", key) in state.in_flight:
        return "starting"
    if daemon.backoff.until_ms is None:
        return "stopped"
    return "crash_looping" if daemon.backoff.looping else "backing_off"


def _replica_views(
    state: EngineState, before: Mapping[Id, ReplicaView] | None = None
) -> Mapping[Id, ReplicaView]:
    """Returns a snapshot entry for each replicated log, reusing the unchanged entries in `before`."""
    views = dict(before or {})
    chains = state.chains
    counts = state.desired.counts
    intents = state.desired.local
    keys = chains.keys() | counts.keys() | intents.keys() if before is None else state.changed_chains
    for key in keys:
        chain = chains.get(key)
        count = counts.get(key)
        intent = intents.get(key)
        if chain is not None:
            holders = tuple(sorted(chain.holders, key=by_id))
            pending = chain.pending
            rebalanced_ms = chain.last_rebalance_ms
            views[key] = ReplicaView(holders, count, chain.leader, intent, pending, rebalanced_ms)
        elif count is not None or intent is not None:
            views[key] = ReplicaView((), count, None, intent, False, None)
        else:
            views.pop(key, None)
    return frozendict(views)


def _peer_views(state: EngineState, before: Mapping[Id, PeerView] | None = None) -> Mapping[Id, PeerView]:
    """Returns a snapshot entry for each peer, reusing unchanged entries from the previous snapshot, `before`."""
    views = dict(before or {})
    peers = {*state.rtt, *state.health, *state.mirrors} if before is None else state.changed_peers
    for peer in peers:
        rtt = state.rtt.get(peer)
        health = state.health.get(peer)
        mirror = state.mirrors.get(peer, DEFAULT_MIRROR)
        if rtt is None and health is None and mirror is DEFAULT_MIRROR:
            views.pop(peer, None)
            continue
        views[peer] = PeerView(
            rtt.rtt_ms if rtt else None,
            rtt.at_ms if rtt else None,
            health.health if health else None,
            health.reason if health else "",
            health.at_ms if health else None,
            mirror.maintenance,
            mirror.cordoned,
            mirror.draining,
        )
    return frozendict(views)
