"""Folds the events about this node's daemons into the engine's state.

Crashes count against the version that crashed. A daemon's crash history is reset when its definition changes, or when
it is no longer meant to run.
"""

import logging
import math

from agent.programs.reconciler.inputs import (
    AdminOp,
    BackoffRestored,
    DaemonIntent,
    DaemonLifecycle,
    DiskFreed,
    Id,
)
from agent.programs.reconciler.state import Daemon, EngineState
from agent.protocol.failure_record import FailureRecord
from discovery.time_units import HOUR_MS
lazy from agent.programs.reconciler.node_lifecycle import Transition

logger = logging.getLogger(__name__)

CRASHES_KEPT = 20


def same_process(one: str, other: str) -> bool:
    """Returns True if a daemon can switch between two versions without a restart.

    A version is one or two hashes of the daemon's spec, separated by a dot. The second covers the settings that can be
    applied to a running process, so a change to it only resets the crash history.
    """
    return one.partition(".")[0] == other.partition(".")[0]


def fold_lifecycle(state: EngineState, event: DaemonLifecycle) -> Transition | None:
    """Applies a daemon's start, exit, health or saturation event. Any of these completes a pending start action."""
    key = event.daemon
    daemon = state.daemon(key)
    state.clear_in_flight(("start_daemon", key))
    if event.signal in ("starting", "started"):
        _record_start(state, key, daemon, event)
    elif event.signal == "health":
        daemon.health = event.health
        daemon.reason = event.reason
    elif event.signal == "saturation":
        value = event.saturation
        daemon.saturation = None if value is None or math.isnan(value) else min(1.0, max(0.0, value))
    else:
        _record_end(state, key, daemon, event)
    return mark_changed(state, key, daemon)


def _record_start(state: EngineState, key: Id, daemon: Daemon, event: DaemonLifecycle) -> None:
    """Records that a daemon's process has started or has become ready.

    A stop or restart that was requested while the process was starting stays pending when it becomes ready.
    """
    is_new_process = not daemon.running
    ready = event.signal == "started"
    if is_new_process:
        if daemon.crashed_last:
            daemon.restarts += 1
        daemon.started_ms = state.now_ms - event.running_ms
        daemon.health = None
        daemon.reason = ""
        daemon.saturation = None
        if daemon.backoff.looping:
            # Check later whether the daemon has run long enough to leave its crash loop.
            state.set_timer(state.now_ms + state.config.loop_over_ms, "gate", key)
    if is_new_process or ready is not daemon.ready:
        daemon.since_ms = state.now_ms - event.running_ms
    if is_new_process or daemon.ready:
        daemon.stopping = daemon.restart = False
        daemon.version = event.version
        daemon.grace_ms = event.grace_ms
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
    """Records a daemon's exit, and delays its restart (backoff) if the exit counts as a crash.

    The daemon's intent is its desired state: whether it should run, and in which version.
    """
    now_ms = state.now_ms
    config = state.config
    intent = state.desired.daemons.get(key)
    is_unwanted = intent is not None and not intent.run
    is_replaced = intent is not None and _needs_new_process(daemon, intent.version)
    run_ms = None if daemon.started_ms is None else now_ms - daemon.started_ms
    # An exit doesn't count as a crash if the daemon was about to be stopped or replaced anyway.
    is_crash = not is_unwanted and not is_replaced and _is_crash(state, daemon, event, run_ms)

    daemon.reason = _exit_reason(event, run_ms, is_crash=is_crash)
    if daemon.running:
        daemon.since_ms = now_ms
        daemon.crashed_last = is_crash
    # The version that a crash counts against. It is read before the process state is cleared below.
    version = daemon.version if intent is None or is_replaced else intent.version

    daemon.running = daemon.ready = daemon.stopping = daemon.restart = False
    daemon.version = None
    daemon.started_ms = daemon.health = daemon.saturation = None
    state.clear_in_flight(("stop_daemon", key))

    daemon.backoff.record_end(run_ms, config)
    if is_crash:
        daemon.crashed_version = version
        daemon.crashes = (*daemon.crashes, (now_ms, run_ms or 0, daemon.reason))[-CRASHES_KEPT:]
        _start_backoff(state, key, daemon, event.full_disk)
    if is_crash or event.signal == "killed":
        _record_failure(state, key, daemon)
    if is_unwanted:
        daemon.reset_backoff()
    elif is_replaced:
        # The new version doesn't inherit the old one's backoff and restart count.
        daemon.reset_history()


def _needs_new_process(daemon: Daemon, wanted_version: str) -> bool:
    """Returns True if switching the daemon to `wanted_version` requires a restart; False if its version is unknown."""
    return not same_process(daemon.version or wanted_version, wanted_version)


def _exit_reason(event: DaemonLifecycle, run_ms: int | None, *, is_crash: bool) -> str:
    """Returns the text that explains why a daemon exited after running for `run_ms`."""
    if is_crash and event.signal == "exited_cleanly":
        # A clean exit is a crash only because the run was short, so the reason shows its length.
        return event.reason or f"exited after {run_ms} ms"
    return event.reason


def _is_crash(state: EngineState, daemon: Daemon, event: DaemonLifecycle, run_ms: int | None) -> bool:
    """Returns True for an unrequested exit that reports an error or follows a very short run."""
    if daemon.stopping or event.signal in ("killed", "released"):
        return False
    is_short_run = run_ms is not None and run_ms < state.config.short_run_ms
    return event.signal == "crashed" or is_short_run


def _start_backoff(state: EngineState, key: Id, daemon: Daemon, full_disk: str) -> None:
    daemon.since_ms = state.now_ms
    daemon.backoff.record_crash(state.now_ms, state.config)
    daemon.backoff.full_disk = full_disk
    if daemon.backoff.until_ms is not None:
        logger.debug("daemon %s: crashed, backing off for %s ms", key, daemon.backoff.until_ms - state.now_ms)
        state.set_timer(daemon.backoff.until_ms, "gate", key)


def _record_failure(state: EngineState, key: Id, daemon: Daemon) -> None:
    until_ms = daemon.backoff.until_ms
    state.add_failure(FailureRecord(state.now_ms, "daemon", None, key, daemon.reason, until_ms=until_ms))


def mark_changed(state: EngineState, key: Id, daemon: Daemon) -> Transition | None:
    """Schedules a changed daemon for reconciling, and rechecks whether it makes this node Degraded.

    Returns the node's state transition if it becomes Degraded or recovers, and otherwise None.
    """
    mark_for_pass(state, key)
    intent = state.desired.daemons.get(key)
    is_unwanted = intent is not None and not intent.run
    reason = None if is_unwanted else daemon.degraded_reason(state.now_ms, state.config)
    if reason == state.unhealthy_daemons.get(key):
        return None
    if reason is None:
        del state.unhealthy_daemons[key]
    else:
        state.unhealthy_daemons[key] = reason
    state.changed.add("local")
    return state.life.update_state(state.causes, state.now_ms, f"daemon {key} has no more problems")


def on_backoff_timer(state: EngineState, key: Id) -> Transition | None:
    """Checks whether a daemon's restart delay or crash loop is over. Returns the node's state change, if any."""
    daemon = state.daemons.get(key)
    if daemon is None or not (daemon.backoff.expire(state.now_ms) or key in state.unhealthy_daemons):
        return None
    return mark_changed(state, key, daemon)


def fold_freed_disk(state: EngineState, event: DiskFreed) -> Transition | None:
    """Clears the restart delay and the recorded crashes of each daemon that crashed while this disk was full."""
    transitions = []
    for key, daemon in state.daemons.items():
        if daemon.backoff.full_disk == event.folder:
            logger.debug("daemon %s: backoff reset, because its disk has free space again", key)
            daemon.reset_backoff()
            transitions.append(mark_changed(state, key, daemon))
    return next(filter(None, transitions), None)


def export_backoffs(state: EngineState) -> list[BackoffRestored]:
    """Returns the daemons' restart delays and recent crashes, as events for the next agent process to restore."""
    return [
        BackoffRestored(
            key,
            daemon.backoff.until_ms,
            daemon.backoff.looping,
            daemon.backoff.delay_ms,
            tuple(daemon.backoff.crashes),
            daemon.since_ms,
            daemon.reason,
            daemon.crashed_version,
            daemon.backoff.full_disk,
            daemon.crashes,
        )
        for key, daemon in state.daemons.items()
        if daemon.backoff.until_ms is not None
        or daemon.backoff.crashes
        or any(state.now_ms - at_ms < HOUR_MS for at_ms, _, _ in daemon.crashes)
    ]


def fold_restored_backoff(state: EngineState, event: BackoffRestored) -> Transition | None:
    """Restores the backoff of a daemon that crashed before this process began."""
    key = event.daemon
    daemon = state.daemon(event.daemon)
    now_ms = state.now_ms
    backoff = daemon.backoff
    daemon.crashed_version = event.version
    daemon.crashes = event.history
    backoff.restore(event.until_ms, event.looping, event.delay_ms, event.crashes_ms, now_ms, state.config)
    backoff.full_disk = event.full_disk
    if not daemon.running:
        daemon.since_ms = min(event.since_ms, now_ms)
        daemon.reason = event.reason
    if backoff.until_ms is not None:
        state.set_timer(backoff.until_ms, "gate", key)
        if daemon.running:
            state.set_timer(now_ms + state.config.loop_over_ms, "gate", key)
    return mark_changed(state, key, daemon)


def fold_intent(state: EngineState, event: DaemonIntent) -> Transition | None:
    """Applies a daemon's new desired state.

    After a change, its unfinished actions are no longer tracked. A new version also resets the crash history.
    """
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
    """Clears the restart delay of a stopped daemon that shouldn't run. Returns the node's state change, if any.

    If the desired state doesn't mention the daemon at all, its record is deleted too.
    """
    if not daemon.running:
        daemon.reset_backoff()
        if key not in state.desired.daemons:
            del state.daemons[key]
    return mark_changed(state, key, daemon)


def delete_unwanted(state: EngineState) -> Transition | None:
    """Deletes the records of stopped daemons that the desired state doesn't mention.

    Such records are restored from the previous agent process. Call this once the desired state is complete. Returns the
    node's state change, if any.
    """
    transitions = [
        _reset_unwanted(state, key, daemon)
        for key, daemon in tuple(state.daemons.items())
        if key not in state.desired.daemons
    ]
    return next(filter(None, transitions), None)


def apply_daemon_op(state: EngineState, op: AdminOp) -> Transition | None:
    """Applies an operator's start, stop or restart of a daemon.

    All three reset the backoff. A start or restart also exempts the daemon from a cordon.
    """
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
    """Marks a daemon and its dependents as changed, for the next reconcile pass and the next snapshot."""
    for each in (key, *state.desired.followers.get(key, ())):
        state.work.daemons.add(each)
        state.changed_daemons.add(each)
    state.changed.add("daemons")
