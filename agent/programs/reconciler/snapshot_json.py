"""Converts an engine snapshot to the JSON format of `qd node`.

`until_ms` and `deadline_ms` are loop times, as in actions. Keys that end in `_in_ms` hold the remaining time.
"""

from collections.abc import Callable, Iterable, Mapping

from agent.programs.reconciler.inputs import Id, by_id
from agent.protocol.api.engine_snapshot import (
    EngineDaemon,
    EngineSnapshot,
    HeldBackStep,
    LifecycleStatus,
    MaintenanceStatus,
    ReplicaStatus,
)
from agent.protocol.maintenance_state import MaintenanceState
lazy from agent.programs.reconciler.snapshot import (
    DaemonView,
    LocalView,
    MaintenanceView,
    ReplicaView,
    Snapshot,
)

type Show = Callable[[Id], Id]


def document(snapshot: Snapshot, now_ms: int, show: Show = lambda key: key) -> EngineSnapshot:
    """Returns the snapshot as plain values, with ages and remaining times at `now_ms`.

    `show` returns the displayed form of a node id; rows are sorted by id."""
    node_hold_reason = _node_hold_reason(snapshot)
    return {
        "daemons": [
            _daemon_status(key, view, now_ms, show, node_hold_reason)
            for key, view in _sorted_by_id(snapshot.daemons)
        ],
        "replicas": [
            _replica_status(key, view, now_ms, show) for key, view in _sorted_by_id(snapshot.replicas)
        ],
        "peers": [
            {
                "peer": show(peer),
                "rtt_ms": view.rtt_ms,
                "rtt_age_ms": _age_ms(now_ms, view.rtt_at_ms),
                "health": view.health.value if view.health else None,
                "reason": view.health_reason or None,
                "health_age_ms": _age_ms(now_ms, view.health_at_ms),
                "maintenance": view.maintenance.value,
                "cordoned": view.cordoned,
                "draining": view.draining,
            }
            for peer, view in _sorted_by_id(snapshot.peers)
        ],
        "avoid_list": [
            {
                "peer": show(peer),
                "reason": entry.reason,
                "age_ms": now_ms - entry.since_ms,
                "expires_in_ms": max(0, entry.until_ms - now_ms),
            }
            for peer, entry in _sorted_by_id(snapshot.avoid_list)
        ],
        "local": _lifecycle_status(snapshot.local, now_ms),
        "local_maintenance": _maintenance_status(snapshot.local_maintenance, now_ms),
        "held_back": _blocked_steps(snapshot, now_ms),
        "recently_emitted": [
            {
                "kind": emitted.action.KIND,
                "target": _display_target(show, emitted.action.KIND, emitted.action.target),
                "age_ms": now_ms - emitted.at_ms,
            }
            for emitted in snapshot.recently_emitted
        ],
        "recent_failures": [
            {
                "age_ms": now_ms - failure.at_ms,
                "source": failure.source,
                "action": failure.action,
                "target": _display_target(show, failure.action, failure.target),
                "reason": failure.reason,
                "retry_after_ms": failure.retry_after_ms,
                "until_in_ms": _remaining_ms(now_ms, failure.until_ms),
            }
            for failure in snapshot.recent_failures
        ],
        "stats": dict(snapshot.stats),
    }


def _display_target(show: Show, action_kind: str | None, target: Id | None) -> Id | None:
    # Only `mark_avoid` has a node as its target.
    return _display_node(show, target) if action_kind == "mark_avoid" else target


def _display_node(show: Show, node: Id | None) -> Id | None:
    return None if node is None else show(node)


def _sorted_by_id[V](section: Mapping[Id, V]) -> Iterable[tuple[Id, V]]:
    return sorted(section.items(), key=lambda item: by_id(item[0]))


def _age_ms(now_ms: int, at_ms: int | None) -> int | None:
    return None if at_ms is None else now_ms - at_ms


def _remaining_ms(now_ms: int, until_ms: int | None) -> int | None:
    return None if until_ms is None else max(0, until_ms - now_ms)


def _node_hold_reason(snapshot: Snapshot) -> str | None:
    """Returns why this node runs no daemons at all; None if it may run some."""
    maintenance = snapshot.local_maintenance.state
    if maintenance is MaintenanceState.MAINTENANCE:
        return "in maintenance"
    if maintenance in (MaintenanceState.ENTERING, MaintenanceState.DRAIN_FAILED):
        return maintenance.value.replace("_", " ")
    return "drained" if snapshot.local.drain is not None else None


def _daemon_status(
    key: Id, view: DaemonView, now_ms: int, show: Show, node_hold_reason: str | None
) -> EngineDaemon:
    if view.intent != "run" or view.state in ("running", "stopping"):
        node_hold_reason = None
    return {
        "daemon": key,
        "name": str(key),
        "intent": view.intent,
        "node": _display_node(show, view.pinned),
        "state": view.state,
        "health": view.health.value if view.health else None,
        "reason": view.reason or None,
        "saturation": view.saturation,
        "restarts": view.restarts,
        "until_ms": view.until_ms,
        "until_in_ms": _remaining_ms(now_ms, view.until_ms),
        "age_ms": _age_ms(now_ms, view.since_ms),
        "held_back": node_hold_reason or _hold_reason(view),
    }


def _hold_reason(view: DaemonView) -> str | None:
    """Returns the reason why a daemon can't start, or None. If several apply, returns the longest-lasting one."""
    if view.held:
        return view.held
    if view.held_by_cordon:
        return "cordoned"
    return None if view.waits_for is None else f"waits for {view.waits_for}"


def _replica_status(key: Id, view: ReplicaView, now_ms: int, show: Show) -> ReplicaStatus:
    return {
        "chain": key,
        "holders": [show(node) for node in view.holders],
        "desired": view.desired,
        "leader": _display_node(show, view.leader),
        "intent": view.intent,
        "eviction_pending": view.eviction_pending,
        "last_rebalance_age_ms": _age_ms(now_ms, view.last_rebalance_ms),
    }


def _maintenance_status(view: MaintenanceView, now_ms: int) -> MaintenanceStatus:
    deadline_ms = view.deadline_at_ms
    return {
        "state": view.state.value,
        "since_ms": _age_ms(now_ms, view.since_ms),
        "reason": view.reason or None,
        "deadline_ms": deadline_ms,
        "deadline_in_ms": None if deadline_ms is None else deadline_ms - now_ms,
        "left": list(view.left),
        "by": view.by,
        "op_id": view.op_id,
    }


def _blocked_steps(snapshot: Snapshot, now_ms: int) -> list[HeldBackStep]:
    """Returns the blocked daemon starts and maintenance steps, each with its reason and, if known, the remaining wait."""
    steps: list[HeldBackStep] = []
    for key, view in _sorted_by_id(snapshot.daemons):
        if view.intent != "run":
            continue
        in_ms = None
        if view.held or view.held_by_cordon:
            reason = _hold_reason(view)
        elif view.waits_for is not None and view.state == "stopped":
            reason = f"{view.waits_for} is not healthy yet"
        elif view.state in ("backing_off", "crash_looping"):
            reason = "backing off after a crash" if view.state == "backing_off" else "crash-looping"
            in_ms = _remaining_ms(now_ms, view.until_ms)
        else:
            continue
        steps.append({"what": f"start daemon {key}", "reason": reason, "in_ms": in_ms})

    maintenance = snapshot.local_maintenance
    for remaining in maintenance.left:
        left_ms = _remaining_ms(now_ms, maintenance.deadline_at_ms)
        steps.append({"what": "enter maintenance", "reason": remaining, "in_ms": left_ms})
    return steps


def _lifecycle_status(local: LocalView, now_ms: int) -> LifecycleStatus:
    status: LifecycleStatus = {
        "state": local.state.word,
        "since_ms": now_ms - local.since_ms,
        "reason": local.reason,
        "by": local.by,
        "op_id": local.op_id,
        "cordoned": local.cordoned,
        "drain": None,
        "update_deadline_in_ms": local.update_deadline_at_ms and local.update_deadline_at_ms - now_ms,
        "backpressure": local.backpressure,
    }
    drain = local.drain
    if drain is not None:
        status["drain"] = {
            "age_ms": now_ms - drain.since_ms,
            # An empty node is drained, so its deadline no longer matters.
            "deadline_in_ms": drain.deadline_at_ms - now_ms if drain.left else None,
            "past_deadline": bool(drain.left) and now_ms >= drain.deadline_at_ms,
            "left": list(drain.left),
            "by": drain.by,
            "op_id": drain.op_id,
        }
    return status
