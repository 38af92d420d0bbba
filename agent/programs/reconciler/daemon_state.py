"""State of this node's daemons, and the effect of each event about them.

Crashes count against the version that crashed. A daemon whose definition changed starts without that history, and a
daemon that nobody wants has no history at all.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from agent.core.failure_record import FailureRecord
from agent.programs.reconciler.inputs import (
    AdminOp,
    BackoffRestored,
    DaemonIntent,
    DaemonLifecycle,
    DiskFreed,
    Id,
)
from agent.programs.reconciler.state import Daemon, EngineState

if TYPE_CHECKING:
    from agent.programs.reconciler.node_lifecycle import Transition


def same_process(one: str, other: str) -> bool:
    """Returns True if a process of one version is right for the other, too. The part after a dot may differ: a running
    process takes over those settings. Only the crash history may end by them."""
    return one.partition(".")[0] == other.partition(".")[0]


def fold_lifecycle(state: EngineState, event: DaemonLifecycle) -> Transition | None:
    """Folds a start, an end or a report of a daemon. Any of them proves that a requested start arrived."""
    key = event.daemon
    daemon = state.daemon(key)
    state.clear_in_flight(("start_daemon", key))
    if event.signal in ("starting", "started"):
        _record_start(state, key, daemon, event)
    elif event.signal == "health":
        daemon.health, daemon.reason = event.health, event.reason
    elif event.signal == "saturation":
        value = event.saturation
        daemon.saturation = None if value is None or math.isnan(value) else min(1.0, max(0.0, value))
    else:
        _record_end(state, key, daemon, event)
    return mark_changed(state, key, daemon)


def _record_start(state: EngineState, key: Id, daemon: Daemon, event: DaemonLifecycle) -> None:
    """Records a start. If the process was starting already, earlier requests to stop or restart it stay in force."""
    fresh = not daemon.running
    ready = event.signal == "started"
    if fresh:
        daemon.restarts += daemon.crashed_last
        daemon.started_ms = state.now_ms - event.running_ms
        daemon.health, daemon.reason, daemon.saturation = None, "", None
        if daemon.backoff.looping:
            state.set_timer(state.now_ms + state.config.loop_over_ms, "gate", key)
    if fresh or ready is not daemon.ready:
        daemon.since_ms = state.now_ms - event.running_ms
    if fresh or daemon.ready:
        daemon.stopping = daemon.restart = False
        daemon.version, daemon.grace_ms = event.version, event.grace_ms
    daemon.running = daemon.ran_since_cordon = True
    daemon.crashed_last = False
    daemon.ready = ready
    _check_version(state, key, daemon)


def _check_version(state: EngineState, key: Id, daemon: Daemon) -> None:
    """Requests a restart if the running version isn't the wanted one."""
    wanted = state.desired.daemons.get(key)
    if wanted is not None and wanted.run and daemon.running and daemon.version is not None:
        daemon.restart = daemon.restart or not same_process(daemon.version, wanted.version)


def _record_end(state: EngineState, key: Id, daemon: Daemon, event: DaemonLifecycle) -> None:
    """Records an end, and decides if it was a crash: an end that nobody asked for, with an error or after a short run."""
    now_ms, config = state.now_ms, state.config
    intent = state.desired.daemons.get(key)
    unwanted = intent is not None and not intent.run
    replaced = intent is not None and not same_process(daemon.version or intent.version, intent.version)
    run_ms = None if daemon.started_ms is None else now_ms - daemon.started_ms
    short = run_ms is not None and run_ms < config.short_run_ms
    expected = daemon.stopping or event.signal in ("killed", "released") or unwanted or replaced
    crashed = not expected and (event.signal == "crashed" or short)
    daemon.reason = event.reason
    if crashed and event.signal == "exited_cleanly":
        daemon.reason = event.reason or f"exited after {run_ms} ms"
    if daemon.running:
        daemon.since_ms, daemon.crashed_last = now_ms, crashed
    version = daemon.version if intent is None or replaced else intent.version
    daemon.running = daemon.ready = daemon.stopping = daemon.restart = False
    daemon.version = None
    daemon.started_ms = daemon.health = daemon.saturation = None
    state.clear_in_flight(("stop_daemon", key))
    daemon.backoff.record_end(run_ms, config)
    if crashed:
        daemon.since_ms, daemon.crashed_version = now_ms, version
        daemon.backoff.record_crash(now_ms, config)
        daemon.backoff.full_disk = event.full_disk
        if daemon.backoff.until_ms is not None:
            state.set_timer(daemon.backoff.until_ms, "gate", key)
    if crashed or event.signal == "killed":
        _record_failure(state, key, daemon)
    if unwanted:
        daemon.reset_backoff()
    elif replaced:
        daemon.reset_history()


def _record_failure(state: EngineState, key: Id, daemon: Daemon) -> None:
    until_ms = daemon.backoff.until_ms
    state.add_failure(FailureRecord(state.now_ms, "daemon", None, key, daemon.reason, until_ms=until_ms))


def mark_changed(state: EngineState, key: Id, daemon: Daemon) -> Transition | None:
    """Marks a daemon as changed; returns this node's transition if it becomes Degraded or recovers."""
    mark_for_pass(state, key)
    intent = state.desired.daemons.get(key)
    reason = (
        None if intent is not None and not intent.run else daemon.degraded_reason(state.now_ms, state.config)
    )
    if reason == state.unhealthy_daemons.get(key):
        return None
    if reason is None:
        del state.unhealthy_daemons[key]
    else:
        state.unhealthy_daemons[key] = reason
    state.changed.add("local")
    return state.life.update_state(state.causes, state.now_ms, f"daemon {key} has no more problems")


def on_backoff_timer(state: EngineState, key: Id) -> Transition | None:
    """Handles the timer of a daemon: its backoff or its crash loop may be over."""
    daemon = state.daemons.get(key)
    if daemon is None or not (daemon.backoff.expire(state.now_ms) or key in state.unhealthy_daemons):
        return None
    return mark_changed(state, key, daemon)


def fold_freed_disk(state: EngineState, event: DiskFreed) -> Transition | None:
    """Ends the backoffs of the daemons that crashed while this disk was full, and forgets those crashes."""
    moves = []
    for key, daemon in state.daemons.items():
        if daemon.backoff.full_disk == event.folder:
            daemon.reset_backoff()
            moves.append(mark_changed(state, key, daemon))
    return next(filter(None, moves), None)


def export_backoffs(state: EngineState) -> list[BackoffRestored]:
    """Returns the backoffs that the next process of this node has to restore."""
    return [
        BackoffRestored(
            key,
            backoff.until_ms,
            backoff.looping,
            backoff.delay_ms,
            tuple(backoff.crashes),
            daemon.since_ms,
            daemon.reason,
            daemon.crashed_version,
            backoff.full_disk,
        )
        for key, daemon in state.daemons.items()
        if (backoff := daemon.backoff).until_ms is not None or backoff.crashes
    ]


def fold_restored_backoff(state: EngineState, event: BackoffRestored) -> Transition | None:
    """Restores the backoff of a daemon that crashed before this process began."""
    key, daemon, now_ms = event.daemon, state.daemon(event.daemon), state.now_ms
    backoff, daemon.crashed_version = daemon.backoff, event.version
    backoff.restore(event.until_ms, event.looping, event.delay_ms, event.crashes_ms, now_ms, state.config)
    backoff.full_disk = event.full_disk
    if not daemon.running:
        daemon.since_ms, daemon.reason = min(event.since_ms, now_ms), event.reason
    if backoff.until_ms is not None:
        state.set_timer(backoff.until_ms, "gate", key)
        if daemon.running:
            state.set_timer(now_ms + state.config.loop_over_ms, "gate", key)
    return mark_changed(state, key, daemon)


def fold_intent(state: EngineState, event: DaemonIntent) -> Transition | None:
    """Folds the intent for a daemon. A changed intent allows new actions; a changed version resets the history."""
    key = event.daemon
    if not state.desired.set_daemon_intent(event):
        return None
    state.clear_in_flight(("start_daemon", key))
    state.clear_in_flight(("stop_daemon", key))
    mark_for_pass(state, key)
    daemon = state.daemons.get(key)
    if daemon is None:
        return None
    if event.intent != "run":
        return _reset_unwanted(state, key, daemon)
    if daemon.crashed_version not in (None, event.version):
        daemon.reset_history()
    elif daemon.backoff.crashes:
        daemon.crashed_version = event.version
    _check_version(state, key, daemon)
    return mark_changed(state, key, daemon)


def _reset_unwanted(state: EngineState, key: Id, daemon: Daemon) -> Transition | None:
    """Resets a daemon that nobody wants; its record is deleted once its process has ended."""
    if not daemon.running:
        daemon.reset_backoff()
        if key not in state.desired.daemons:
            del state.daemons[key]
    return mark_changed(state, key, daemon)


def delete_unwanted(state: EngineState) -> Transition | None:
    """Deletes daemons that were restored from the last process and are not wanted: all wanted ones are known now."""
    moves = [
        _reset_unwanted(state, key, daemon)
        for key, daemon in tuple(state.daemons.items())
        if key not in state.desired.daemons
    ]
    return next(filter(None, moves), None)


def apply_daemon_op(state: EngineState, op: AdminOp) -> Transition | None:
    """Applies an operator's start, stop or restart of one daemon: its backoff ends, and a cordon no longer holds it
    back."""
    key = op.daemon
    if key is None or key not in state.daemons.keys() | state.desired.daemons.keys():
        return None
    daemon = state.daemon(key)
    daemon.reset_backoff()
    if op.op != "stop_daemon":
        daemon.ran_since_cordon = True
    daemon.restart = daemon.restart or (op.op == "restart_daemon" and daemon.running)
    return mark_changed(state, key, daemon)


def mark_for_pass(state: EngineState, key: Id) -> None:
    """Marks a daemon, and those started after it, for the next pass and the next snapshot."""
    for each in (key, *state.desired.followers.get(key, ())):
        state.work.daemons.add(each)
        state.changed_daemons.add(each)
    state.changed.add("daemons")
