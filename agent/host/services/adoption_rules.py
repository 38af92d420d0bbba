"""Pure state machine for adopted services: existing systemd units or containers that the spec manages.

This node stops an adopted service only for authorised requests. A service that was stopped manually on the host stays
stopped: an administrator who upgrades a package doesn't want the service back in the middle of the upgrade.
"""

from typing import Literal, NamedTuple

import msgspec

from agent.host.services.service import STOPPED_ON_HOST, State
from agent.host.services.timer_jobs import TimerJob
from agent.protocol.daemon_health import HEALTHY_CONDITION, Condition, DaemonHealth

FINISHED = "finished its work and exited"
UNMET = "{0} is not met on this host"
TIMER_OFF = (
    "its timer is stopped, so it never runs; `systemctl enable --now {0}` on its host starts the timer"
)
MASKED = "{0} is masked on its host; `systemctl unmask {0}` there lets it start"
UP_STATES = frozenset({"running", "stopping"})
type Signal = Literal["starting", "started", "crashed", "exited_cleanly", "released"]
"""Lifecycle event that an adopted service reports to the supervisor. Not a Unix signal."""


class ObservedState(NamedTuple):
    """State of a service as reported by systemd or a container engine."""

    exists: bool
    state: State = "stopped"
    reason: str = ""
    pid: int | None = None
    since_ms: int | None = None
    """Time in the present state, in milliseconds."""
    restarts: int = 0
    restart_expected: bool = False
    """True if systemd or the container engine is about to restart the service."""
    clean: bool = True
    """True unless the service failed. A requested stop and a successful exit are both clean."""
    crashed_before_stop: bool = False
    """True if the main process of a failed unit crashed, and systemd stopped the unit only to clean up."""
    masked: bool = False
    """True if the unit is masked, and so can't be started."""
    own_name: str = ""
    """Canonical name of the unit. The spec may refer to the unit by an alias."""
    health: Condition | None = None
    """Result of the service's health check; None if there is no check."""
    paused: bool = False
    """True if the container is paused, as with `docker pause`."""
    ended_at: str = ""
    """Timestamp of the service's last exit, in the format of systemd or the engine. Only compared for equality."""
    idle_reason: str = ""
    """Reason why the service isn't running although no stop was requested, such as an unmet start condition."""
    job: TimerJob | None = None
    """Schedule of a timer-driven service. Such a service counts as running while its timer is active."""


def as_job(observed: ObservedState, job: TimerJob, now_ms: int) -> ObservedState:
    """Returns the state to report for a service that a systemd timer starts, such as a nightly backup.

    The service counts as running while its timer is active. A failed execution makes it unhealthy rather than crashed,
    because retrying is up to the timer.
    """
    problem = job.problem(now_ms)
    return observed._replace(
        state="running" if job.is_scheduled or job.is_running else "stopped",
        since_ms=job.age_ms(now_ms),
        restarts=0,
        restart_expected=False,
        clean=True,
        health=(DaemonHealth.UNHEALTHY, problem) if problem else HEALTHY_CONDITION,
        job=job,
    )


class AdoptionNote(msgspec.Struct, frozen=True):
    """The last known state of a managed systemd unit or container, saved so that it survives an agent restart."""

    what: str
    """Kind and name of the service, such as `unit:nginx.service`."""
    boot: str
    """Id of the boot during which the state was saved."""
    was: Literal["running", "stopping", "stopped", "resting"]
    """Last state of the service. `stopping`: an agent's stop hadn't finished. `resting`: stopped outside Quarterdeck."""
    ended_at: str = ""
    """Timestamp of the service's last observed exit, in the format of systemd or the container engine."""
    idle_reason: str = ""
    """Reason why the service isn't running although no stop was requested. Stored because systemd forgets the reason."""
    due_ms: int = 0
    """Scheduled run of a timer-driven service, in Unix milliseconds; 0 without a timer, or if the timer fires often."""
    triggers: tuple[str, ...] = ()
    """Socket, timer and path units that this node stopped along with the service, and restarts along with it."""
    timers: tuple[str, ...] = ()
    """Timers that start the service. Stored because systemd doesn't load disabled timers after a reboot."""
    failure: str = ""
    """Reason of a timer-driven service's last failed run; cleared when a run succeeds."""
    failed_run_ms: int | None = None
    """Start time of the last failed run. Identifies that run after `systemctl reset-failed` makes it look successful."""


def restore_timer_job(observed: ObservedState, note: AdoptionNote | None) -> TimerJob | None:
    """Returns the timer schedule and last result of a service, or None if no systemd timer starts it.

    After a reboot, systemd no longer reports earlier failures or disabled timers. Both are restored from `note`, the
    state that the agent saved earlier.
    """
    job = observed.job
    if note is None or not observed.exists:
        return job

    # systemd doesn't load a disabled timer after a reboot, so only the note still has the timer's name.
    if job is None and note.timers and observed.state in ("stopped", "failed"):
        job = TimerJob(
            note.timers,
            is_scheduled=False,
            is_running=False,
            began_ms=None,
            failure=observed.reason,
            due_ms=None,
        )
    if job is None:
        return None

    # After `systemctl reset-failed` the failed run looks successful, so only a different run clears the failure.
    if job.has_succeeded and job.began_ms != note.failed_run_ms:
        return job
    return job._replace(earlier_failure=note.failure)


class Transition(NamedTuple):
    """Result of observing a service: the lifecycle events to report, in order, and the service's new tracked state."""

    signals: tuple[tuple[Signal, str], ...]
    """An (event, reason) pair for each lifecycle event."""
    up: bool
    stopped_on_host: bool
    """True if the service stopped without a crash or a request from Quarterdeck, and must not be restarted."""


def must_stay_stopped(note: AdoptionNote | None, service_id: str, boot: str, observed: ObservedState) -> bool:
    """Returns True if a service must stay stopped, because it was stopped manually before this agent started.

    Either the previous agent saw the stop, or the stop happened while no agent ran. Stops before a reboot don't count.
    """
    if note is None or note.what != service_id or note.boot != boot:
        return False
    if observed.state not in ("stopped", "failed"):
        return False
    if note.was == "resting" and note.ended_at and note.ended_at == observed.ended_at:
        return True  # the same stop that the previous agent saw, even if the service had to be killed
    return note.was in ("resting", "running") and observed.state == "stopped" and observed.clean


def transition(
    previous: ObservedState | None, current: ObservedState, *, up: bool, stopped_on_host: bool, requested: str
) -> Transition:
    """Compares two observations of a service, and returns the lifecycle events to report, such as a crash.

    `up` is True if the service was last reported as running, and `stopped_on_host` if it was stopped outside
    Quarterdeck. `requested` is the agent's pending request, `start` or `stop`, whose effect hasn't been observed yet.
    """
    if current.exists and current.state in UP_STATES:
        return Transition(
            _signals_while_running(previous, current, up, requested), up=True, stopped_on_host=False
        )
    if up:
        return _transition_after_exit(previous, current, requested)
    return _transition_while_down(previous, current, requested, stopped_on_host)


def _signals_while_running(
    previous: ObservedState | None, current: ObservedState, was_up: bool, requested: str
) -> tuple[tuple[Signal, str], ...]:
    """Returns the lifecycle events to report for a service that is running now."""
    if not was_up:
        return (("started", ""),)
    # A higher restart count reveals a crash between the two observations.
    if previous is not None and current.restarts > previous.restarts and requested != "stop":
        cause = previous.reason or current.reason or "it ended"
        return (("crashed", f"{cause}; restarted by systemd or its container engine"), ("started", ""))
    return ()


def _transition_while_down(
    previous: ObservedState | None, current: ObservedState, requested: str, stopped_on_host: bool
) -> Transition:
    """Returns the events and new state of a service that is still down, such as a crash after a failed start."""
    if requested == "start" and _has_failed(current):
        return _down_transition("crashed", f"not started: {current.reason or 'it failed'}")
    if requested == "start" and current.exists and current.state == "stopped":
        # The service finished at once or has an unmet condition, so starting it again would loop.
        return _down_transition("released", current.idle_reason or FINISHED, stopped_on_host=True)

    is_same_exit = previous is None or (bool(current.ended_at) and current.ended_at == previous.ended_at)
    is_still_stopped = current.state == "stopped" or is_same_exit
    return Transition((), up=False, stopped_on_host=stopped_on_host and is_still_stopped)


def _transition_after_exit(
    previous: ObservedState | None, current: ObservedState, requested: str
) -> Transition:
    """Classifies why a service is no longer running: it was removed, was stopped, crashed or is restarting."""
    if not current.exists:
        return _down_transition("released", "it no longer exists on this host")
    if requested == "stop":
        return _down_transition("exited_cleanly", "")

    was_stopping = previous is not None and previous.state == "stopping" and previous.clean
    # A stop that times out kills the service and leaves it `failed`, which is not a crash.
    was_killed_by_stop = was_stopping and current.state == "failed" and not current.crashed_before_stop
    if _has_failed(current) and not was_killed_by_stop:
        return _down_transition("crashed", current.reason or "it failed")
    if current.state in ("stopped", "failed"):
        return _down_transition("released", current.idle_reason or STOPPED_ON_HOST, stopped_on_host=True)
    return Transition((), up=True, stopped_on_host=False)  # a restart is in progress


def _has_failed(observed: ObservedState) -> bool:
    return observed.exists and not observed.clean and observed.state in ("failed", "restarting", "stopped")


def _down_transition(signal: Signal, reason: str, *, stopped_on_host: bool = False) -> Transition:
    return Transition(((signal, reason),), up=False, stopped_on_host=stopped_on_host)
