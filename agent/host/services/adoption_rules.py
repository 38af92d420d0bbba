"""State changes of an adopted unit or container, by the reports of systemd or the container engine. Pure.

This node stops an adopted service only for authorised requests. If somebody stopped the service on its host, it stays
stopped: whoever upgrades a package there does not want the service back in the middle of the upgrade.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

import msgspec

from agent.core.daemon_health import HEALTHY_CONDITION, Condition, DaemonHealth
from agent.host.services.service import State
from agent.host.services.timer_jobs import TimerJob

STOPPED_ON_HOST = "stopped on its host, not by Quarterdeck; `qd start` starts it"
FINISHED = "finished its work and exited"
UNMET = "{0} does not hold on this host"
TIMER_OFF = "its timer is stopped, so it never runs; `systemctl enable --now {0}` on its host starts that"
MASKED = "{0} is masked on its host; `systemctl unmask {0}` there lets it start"
UP_STATES = frozenset({"running", "stopping"})
Signal = Literal["starting", "started", "crashed", "exited_cleanly", "released"]


class ObservedState(NamedTuple):
    """Observed state of a service. `exists` is True if the host has the service, `restart_expected` if its manager is
    about to restart it, and `clean` if it ended on request or after its work was done.
    """

    exists: bool
    state: State = "stopped"
    reason: str = ""
    pid: int | None = None
    since_ms: int | None = None
    """Time in the present state, in milliseconds."""
    restarts: int = 0
    restart_expected: bool = False
    clean: bool = True
    masked: bool = False
    """True if the host lets nobody start it."""
    own_name: str = ""
    """Name under which its manager lists it, where the spec has an alias."""
    health: Condition | None = None
    """Health that its manager reports; None if it checks none."""
    paused: bool = False
    """True if somebody halted it on its host, to let it go on later."""
    ended_at: str = ""
    """Time of its last end, as its manager writes it."""
    idle_reason: str = ""
    """Reason why it does not run although nobody stopped it."""
    job: TimerJob | None = None
    """Set if a timer starts it. It then counts as running while the timer does."""


def as_job(observed: ObservedState, job: TimerJob, now_ms: int) -> ObservedState:
    """Returns the state of a service that a timer starts: it runs while the timer does, and a failed run is left to the
    timer.
    """
    trouble = job.trouble(now_ms)
    return observed._replace(
        state="running" if job.is_scheduled or job.is_running else "stopped",
        since_ms=job.age_ms(now_ms),
        restarts=0,
        restart_expected=False,
        clean=True,
        health=(DaemonHealth.UNHEALTHY, trouble) if trouble else HEALTHY_CONDITION,
        job=job,
    )


class AdoptionNote(msgspec.Struct, frozen=True):
    """Last known state of a service, saved for the next agent process."""

    what: str
    """`unit:nginx.service`"""
    boot: str
    was: Literal["running", "stopping", "stopped", "resting"]
    """`stopping`: it had not ended yet when an agent had stopped it. `resting`: somebody stopped it on its host."""
    ended_at: str = ""
    """Time of the end that was seen, as its manager writes it."""
    idle_reason: str = ""
    """Reason why the service does not run, as in `ObservedState`. Kept here because systemd forgets it."""
    due_ms: int = 0
    """When a job of a timer was due, in Unix milliseconds; 0 if it is due often, or no job."""
    triggers: tuple[str, ...] = ()
    """Sockets, timers and paths that this node stopped with the service. They start with it again."""
    timers: tuple[str, ...] = ()
    """Timers that start the service. After a boot systemd doesn't know those that are disabled."""
    failure: str = ""
    """Reason why a run of a job failed, until one succeeds."""
    failed_run_ms: int | None = None
    """Start of that run. `systemctl reset-failed` makes it look like a success."""


def remembered_job(observed: ObservedState, note: AdoptionNote | None) -> TimerJob | None:
    """Returns the job of a service with what systemd has forgotten: a failed run, and timers that are disabled."""
    job = observed.job
    if note is None or not observed.exists:
        return job
    if job is None and note.timers and observed.state in ("stopped", "failed"):
        job = TimerJob(note.timers, False, False, None, observed.reason, None)
    if job is None or (job.has_succeeded and job.began_ms != note.failed_run_ms):
        return job
    return job._replace(earlier_failure=note.failure)


class Transition(NamedTuple):
    """Result of an observation: the signals to send, in this order, and the state from now on."""

    signals: tuple[tuple[Signal, str], ...]
    up: bool
    stopped_on_host: bool


def is_stopped_for_good(
    note: AdoptionNote | None, service_id: str, boot: str, observed: ObservedState
) -> bool:
    """Returns True if somebody on the host stopped a service before this agent process began: an earlier agent saw the
    stop, or no agent was running. A reboot resets this.
    """
    if (
        note is None
        or note.what != service_id
        or note.boot != boot
        or observed.state not in ("stopped", "failed")
    ):
        return False
    if note.was == "resting" and note.ended_at and note.ended_at == observed.ended_at:
        return True  # also if it had to be killed
    return note.was in ("resting", "running") and observed.state == "stopped" and observed.clean


def transition(
    previous: ObservedState | None, current: ObservedState, *, up: bool, stopped_on_host: bool, requested: str
) -> Transition:
    """Compares two observations. `up` is True if the service was reported as running. `requested` is the last request
    to its manager, `start` or `stop`, whose effect was not observed yet.
    """
    if current.exists and current.state in UP_STATES:
        if not up:
            return Transition((("started", ""),), True, False)
        if previous is not None and current.restarts > previous.restarts and requested != "stop":
            why = (
                f"{previous.reason or current.reason or 'it ended'}; restarted by systemd or its "
                f"container engine"
            )
            return Transition((("crashed", why), ("started", "")), True, False)
        return Transition((), True, False)
    failed = current.exists and not current.clean and current.state in ("failed", "restarting", "stopped")
    if not up:
        if requested == "start" and failed:
            return Transition((("crashed", f"not started: {current.reason or 'it failed'}"),), False, False)
        if requested == "start" and current.exists and current.state == "stopped":
            return Transition((("released", current.idle_reason or FINISHED),), False, True)
        same_end = previous is None or (bool(current.ended_at) and current.ended_at == previous.ended_at)
        return Transition((), False, stopped_on_host and (current.state == "stopped" or same_end))
    if not current.exists:
        return Transition((("released", "it no longer exists on this host"),), False, False)
    if requested == "stop":
        return Transition((("exited_cleanly", ""),), False, False)
    was_stopping = previous is not None and previous.state == "stopping" and previous.clean
    if failed and not (
        was_stopping and current.state == "failed"
    ):  # one that is stopped may have to be killed
        return Transition((("crashed", current.reason or "it failed"),), False, False)
    if current.state in ("stopped", "failed"):
        return Transition((("released", current.idle_reason or STOPPED_ON_HOST),), False, True)
    return Transition((), True, False)  # it is being started again
