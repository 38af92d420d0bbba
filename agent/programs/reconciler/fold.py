"""Applies ("folds") one event at a time to the engine's state, and returns the node's state change, if any.

Folding changes the state and nothing else: it uses no clock, no file and no randomness. The same events give the same
state, and no sequence of events raises an exception. The current time is the highest `at_ms` of any event so far, so it
never goes back. Maintenance uses the time of the last tick instead.
"""

import heapq
import logging
from collections.abc import Callable
from copy import copy
from typing import Any

from agent.daemons.daemon_controls import BackpressureOff, BackpressureOn, DrainFinish, DrainStart
from agent.programs.reconciler import daemon_state, peer_state, replica_state
from agent.programs.reconciler.inputs import (
    ActionOutcome,
    Admin,
    AdminOp,
    Alone,
    BackoffRestored,
    Backpressure,
    Blob,
    DaemonIntent,
    DaemonLifecycle,
    DiskFreed,
    Event,
    Leaving,
    LocalFailure,
    LocalReplicaIntent,
    MaintenanceObserved,
    NodeHealth,
    PeerState,
    PlacementIntent,
    ReplicaLeader,
    ReplicaUpdate,
    Restored,
    RttSample,
    Scores,
    SelfHealth,
    Started,
    Stopping,
    Surveyed,
    Synced,
    Tick,
    UpdateFailed,
    UpdateStarted,
)
from agent.programs.reconciler.maintenance import DRAINING, ENTERED_FROM, ENTERING, EXITED_FROM, EXITING
from agent.programs.reconciler.node_lifecycle import Transition, Update, refusal
from agent.programs.reconciler.state import DEFAULT_MIRROR, EngineState
from agent.protocol.failure_record import FailureRecord
from agent.protocol.maintenance_state import MaintenanceState

logger = logging.getLogger(__name__)

COMMIT = "commit_maintenance_transition"


def fold(state: EngineState, event: Event) -> Transition | None:
    """Applies one event to the engine's state, and returns this node's state transition, if any. Never raises."""
    if event.at_ms > state.now_ms:
        state.now_ms = event.at_ms
    fold_event = _FOLDS.get(type(event))
    if fold_event is None:
        return None
    transition = fold_event(state, event)
    if transition is not None:
        state.counts.transitions += 1
        state.changed.update(("local", "stats"))
        logger.debug("this node is now %s", transition.new.word)
    return transition


def _fold_tick(state: EngineState, event: Tick) -> Transition | None:
    """Advances the time: fires due timers, and expires old samples, slow-peer entries and emitted actions."""
    now_ms = state.last_tick_ms = state.now_ms
    config = state.config
    state.own_health.record_tick(event.late_ms, config)
    peer_state.expire_samples(state)
    expired = [peer for peer, entry in state.avoid.items() if entry.until_ms <= now_ms]
    for peer in expired:
        del state.avoid[peer]
        state.work.peers.add(peer)
        peer_state.mark_avoid_list_changed(state)
    # The entries are ordered by time, so the first unexpired one ends the search.
    while state.emitted:
        key = next(iter(state.emitted))
        if now_ms - state.emitted[key].at_ms < config.in_flight_ms:
            break
        del state.emitted[key]
        state.changed.add("recently_emitted")
    transition = None
    while state.timers and state.timers[0][0] <= now_ms:
        _, _, kind, target = heapq.heappop(state.timers)
        transition = _TIMERS[kind](state, target) or transition
    return transition


def _on_flight_timer(state: EngineState, key: Any) -> None:
    if state.in_flight.get(key, state.now_ms + 1) <= state.now_ms:
        state.clear_in_flight(key)


def _on_cooldown_timer(state: EngineState, chain: Any) -> None:
    state.work.chains.add(chain)


_TIMERS: dict[str, Callable[[EngineState, Any], Transition | None]] = {
    "gate": daemon_state.on_backoff_timer,
    "dead": peer_state.on_dead_timer,
    "flight": _on_flight_timer,
    "cooled": _on_cooldown_timer,
}

# --- lifecycle of this node


def _fold_started(state: EngineState, event: Started) -> Transition | None:
    state.surveyed = not event.survey
    return state.life.start(event, state.now_ms)


def _fold_synced(state: EngineState, event: Synced) -> Transition | None:
    return _join(state, "synced with a first peer")


def _fold_alone(state: EngineState, event: Alone) -> Transition | None:
    return _join(state, event.reason)


def _join(state: EngineState, reason: str) -> Transition | None:
    state.life.joined = True
    return state.life.update_state(state.causes, state.now_ms, reason)


def _fold_stopping(state: EngineState, event: Stopping) -> Transition | None:
    def apply_change() -> str:
        state.life.stopping = state.life.stopping or event
        return "stopping"

    return _change_lifecycle(state, apply_change, event.by, event.op_id)


def _fold_leaving(state: EngineState, event: Leaving) -> Transition | None:
    if state.life.leaving is None:
        state.life.leaving = event
        state.work.all_daemons = True
    return state.life.update_state(state.causes, state.now_ms, event.reason, event.by, event.op_id)


def _fold_update_started(state: EngineState, event: UpdateStarted) -> Transition | None:
    if refusal(state.life.state, "update"):
        _count_refusal(state)
        return None
    state.life.update = Update(state.now_ms + event.deadline_ms, event.by, event.op_id)
    state.work.all_daemons = True
    return state.life.update_state(state.causes, state.now_ms, "update", event.by, event.op_id)


def _fold_update_failed(state: EngineState, event: UpdateFailed) -> Transition | None:
    state.changed.add("local")
    state.work.all_daemons = True
    return state.life.update_failed(event, state.causes, state.now_ms)


def _fold_self_health(state: EngineState, event: SelfHealth) -> Transition | None:
    before = state.life.reason
    recovered = state.own_health.set_disk_full(event.disk_full, state.config)
    recovered += state.own_health.sample(event.cpu, event.mem, state.config, event.disk)
    state.own_health.problem = event.problem
    transition = state.life.update_state(state.causes, state.now_ms, ", ".join(recovered))
    if state.life.reason != before:
        state.changed.add("local")
    return transition


def _count_refusal(state: EngineState) -> None:
    state.counts.ops_refused += 1
    state.changed.add("stats")


# --- ops


def _fold_admin(state: EngineState, event: Admin) -> Transition | None:
    op = event.admin
    if op.node != state.this_node:
        _mirror_peer_op(state, op)
        return None
    if refusal(state.life.state, op.op, state.maintenance.state):
        logger.debug("op %s: refused in state %s", op.op, state.life.state.word)
        _count_refusal(state)
        return None
    match op.op:
        case "start_daemon" | "stop_daemon" | "restart_daemon":
            return daemon_state.apply_daemon_op(state, op)
        case "restart_all_daemons":  # restart backoff still applies
            for key, daemon in state.daemons.items():
                intent = state.desired.daemons.get(key)
                if daemon.running and intent is not None and intent.run:
                    daemon.restart = True
                    daemon_state.mark_for_pass(state, key)
        case "clear_avoid_list":
            peer_state.clear_avoid_list(state)
        case "drop_replicas":
            for chain in op.chains:
                if state.desired.set_local_intent(chain, "drop"):
                    replica_state.on_local_intent_change(state, chain)
        case "invalidate_placement":
            replica_state.invalidate_placement(state)
        case _:
            return _change_lifecycle(state, lambda: _apply_lifecycle_op(state, op), op.by, op.op_id)
    return None


def _apply_lifecycle_op(state: EngineState, op: AdminOp) -> str:
    """Applies an op that changes this node's lifecycle; returns the reason for the transition."""
    if op.op == "enter_maintenance":
        default_ms = state.config.maintenance_deadline_ms
        deadline_ms = default_ms if op.deadline_ms is None else op.deadline_ms
        _clear_commits(state)
        state.maintenance.enter(state.last_tick_ms, deadline_ms, op.by, op.op_id)
        return "maintenance"
    if op.op == "exit_maintenance":
        _clear_commits(state)
        state.maintenance.exit(state.last_tick_ms, op.by, op.op_id)
        return "leaving maintenance"
    return state.life.apply_admin_op(op, state.now_ms, state.config)


def _change_lifecycle(
    state: EngineState, apply_change: Callable[[], str], by: str | None = None, op_id: str | None = None
) -> Transition | None:
    """Calls `apply_change`, and propagates its lifecycle change to daemons, replicas and the node's state.

    `apply_change` returns the reason for the transition.
    """
    life = state.life
    was_node_draining = state.draining
    was_cordoned = state.life.cordoned
    were_daemons_draining = _daemons_draining(state)
    previous_maintenance = copy(state.maintenance)
    reason = apply_change()

    state.changed.add("local")
    if state.maintenance != previous_maintenance:
        state.changed.add("local_maintenance")
    if state.draining is not was_node_draining:
        state.update_counted(state.this_node)
        state.work.all_daemons = True
    if life.cordoned is not was_cordoned:
        state.work.all_daemons = True
        state.changed_daemons.update(state.daemons, state.desired.daemons)
        if state.changed_daemons:
            state.changed.add("daemons")
        if life.cordoned:
            for daemon in state.daemons.values():
                daemon.ran_since_cordon = daemon.running
    if _daemons_draining(state) is not were_daemons_draining:
        state.controls.append(DrainFinish() if were_daemons_draining else DrainStart(_drain_grace_ms(state)))
    transition = life.update_state(state.causes, state.now_ms, reason, by, op_id)
    life.update_reason()
    return transition


def _daemons_draining(state: EngineState) -> bool:
    return state.life.drain is not None or state.maintenance.state is ENTERING


def _drain_grace_ms(state: EngineState) -> int:
    drain = state.life.drain
    maintenance = state.maintenance
    if drain is not None:
        return max(0, drain.deadline_at_ms - state.now_ms)
    return max(0, (maintenance.deadline_at_ms or 0) - state.last_tick_ms)


def _clear_commits(state: EngineState) -> None:
    for key in [key for key in state.in_flight if key[0] == COMMIT]:
        state.clear_in_flight(key)


def _mirror_peer_op(state: EngineState, op: AdminOp) -> None:
    """Updates this node's view of a peer after an operator's command for that peer, which executes the command itself."""
    before = state.mirrors.get(op.node, DEFAULT_MIRROR).maintenance
    match op.op:
        case "drain":
            peer_state.update_mirror(state, op.node, drained=True)
        case "resume":
            if before not in DRAINING:
                peer_state.update_mirror(state, op.node, drained=False)
        case "cordon" | "uncordon":
            peer_state.update_mirror(state, op.node, cordoned=op.op == "cordon")
        case "enter_maintenance":
            if before in ENTERED_FROM:
                peer_state.update_mirror(state, op.node, maintenance=ENTERING)
        case "exit_maintenance":
            if before in EXITED_FROM:
                peer_state.update_mirror(state, op.node, maintenance=EXITING)


def _fold_maintenance_observed(state: EngineState, event: MaintenanceObserved) -> Transition | None:
    if event.node != state.this_node:
        peer_state.update_mirror(state, event.node, maintenance=event.state)
        return None
    _clear_commits(state)

    def apply_change() -> str:
        moved = state.maintenance.observe(
            event.state, event.reason, state.last_tick_ms, state.config.maintenance_deadline_ms
        )
        if moved is None:
            logger.debug("ignoring an illegal maintenance transition to %s", event.state.value)
            state.counts.transitions_refused += 1
            state.changed.add("stats")
        return f"maintenance: {event.state.value}"

    return _change_lifecycle(state, apply_change, state.maintenance.by, state.maintenance.op_id)


def _fold_restored(state: EngineState, event: Restored) -> Transition | None:
    def apply_change() -> str:
        state.life.cordon = event.cordoned
        maintenance = state.maintenance
        now_ms = state.last_tick_ms or state.now_ms
        maintenance.state = event.maintenance
        maintenance.reason = event.reason
        maintenance.since_ms = now_ms - event.age_ms
        maintenance.deadline_at_ms = None
        if event.maintenance is MaintenanceState.ENTERING:
            default_ms = state.config.maintenance_deadline_ms
            left_ms = default_ms if event.left_ms is None else max(0, event.left_ms)
            maintenance.deadline_at_ms = now_ms + left_ms
        maintenance.by = event.by
        maintenance.op_id = event.op_id
        return "restored after a restart"

    transition = _change_lifecycle(state, apply_change, event.by, event.op_id)
    for key in event.ran:
        state.daemon(key).ran_since_cordon = True
    return transition


def _fold_surveyed(state: EngineState, event: Surveyed) -> Transition | None:
    state.surveyed = True
    state.changed.add("daemons")  # forces a new snapshot, whose list of daemons is now known to be complete
    return daemon_state.delete_unwanted(state)


# --- actions


def _fold_backpressure(state: EngineState, event: Backpressure) -> None:
    if event.on is state.backpressure:
        return
    state.backpressure = event.on
    state.counts.backpressure_edges += 1
    state.changed.update(("stats", "local"))
    level = min(1.0, event.depth / state.config.backpressure_high)
    state.controls.append(BackpressureOn(level) if event.on else BackpressureOff())


def _fold_action_outcome(state: EngineState, event: ActionOutcome) -> None:
    key = (event.kind, event.target)
    if state.emitted.pop(key, None) is not None:
        state.changed.add("recently_emitted")
    state.changed.add("stats")
    counts = state.counts
    if event.outcome == "dispatched":
        counts.actions_dispatched += 1
        return
    if event.outcome == "failed":
        counts.actions_failed += 1
    elif event.outcome == "gated":
        counts.actions_gated += 1
    else:
        counts.actions_dropped += 1
    will_retry = event.outcome == "failed" and event.retry_after_ms is not None
    if not will_retry:
        _clear_given_up(state, event)
    state.add_failure(
        FailureRecord(
            state.now_ms,
            "action",
            event.kind,
            event.target,
            event.reason or event.outcome,
            event.retry_after_ms,
            event.until_ms,
        )
    )


def _clear_given_up(state: EngineState, event: ActionOutcome) -> None:
    """Stops tracking an action that the executor won't retry, so that the reconciler can emit it again."""
    if event.kind == COMMIT:
        _clear_commits(state)
        return
    state.clear_in_flight((event.kind, event.target))
    if event.target is None:
        return
    if event.kind == "stop_daemon" and event.target in state.daemons:
        state.daemons[event.target].stopping = False
        daemon_state.mark_for_pass(state, event.target)
    elif event.kind == "request_eviction" and event.target in state.chains:
        state.chains[event.target].pending = False
        replica_state.mark_changed(state, event.target)


def _fold_local_failure(state: EngineState, event: LocalFailure) -> None:
    state.add_failure(
        FailureRecord(state.now_ms, event.source, None, event.target, event.reason, event.retry_after_ms)
    )


_FOLDS: dict[type, Callable[[EngineState, Any], Transition | None]] = {
    Tick: _fold_tick,
    Started: _fold_started,
    Synced: _fold_synced,
    Alone: _fold_alone,
    Stopping: _fold_stopping,
    Leaving: _fold_leaving,
    UpdateStarted: _fold_update_started,
    UpdateFailed: _fold_update_failed,
    SelfHealth: _fold_self_health,
    RttSample: peer_state.fold_rtt_sample,
    NodeHealth: peer_state.fold_node_health,
    PeerState: peer_state.fold_peer_state,
    DaemonIntent: daemon_state.fold_intent,
    DaemonLifecycle: daemon_state.fold_lifecycle,
    DiskFreed: daemon_state.fold_freed_disk,
    PlacementIntent: replica_state.fold_placement_intent,
    ReplicaUpdate: replica_state.fold_replica_update,
    ReplicaLeader: replica_state.fold_leader,
    LocalReplicaIntent: replica_state.fold_local_intent,
    Blob: replica_state.fold_blob,
    Scores: replica_state.fold_scores,
    Admin: _fold_admin,
    MaintenanceObserved: _fold_maintenance_observed,
    Restored: _fold_restored,
    Surveyed: _fold_surveyed,
    BackoffRestored: daemon_state.fold_restored_backoff,
    Backpressure: _fold_backpressure,
    ActionOutcome: _fold_action_outcome,
    LocalFailure: _fold_local_failure,
}
"""Fold function of each event type. `Shutdown` has none: it ends the node loop and does not change the state."""
