"""Monitors, starts and stops one existing systemd unit or container that the spec adopts as a daemon.

The service's manager is systemd or the container engine. A note file preserves the last known state across restarts of
the agent.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from agent.host.services.adoption_rules import (
    FINISHED,
    MASKED,
    TIMER_OFF,
    UP_STATES,
    AdoptionNote,
    ObservedState,
    Signal,
    Transition,
    as_job,
    must_stay_stopped,
    restore_timer_job,
    transition,
)
from agent.host.services.manager_watch import ServiceManager
from agent.host.services.service import STOPPED_ON_HOST
from agent.host.services.timer_jobs import OVERDUE_MS, TimerJob
from agent.programs.reconciler.actions import DispatchError
from agent.programs.reconciler.inputs import DaemonLifecycle
from agent.programs.supervisor.adopted import adoption_reason
from agent.programs.supervisor.health_checks import run_checks
from agent.programs.supervisor.launch import environment
from agent.programs.supervisor.reported_health import HealthState
from agent.programs.supervisor.run_files import fingerprint_of
from agent.protocol.daemon_health import HEALTHY_CONDITION, Condition, DaemonHealth
from agent.spec.spec_file import DaemonSpec
from agent.system.files.disk_threads import write_later
from agent.system.files.small_files import write_file
from agent.system.processes.process_id import boot_id
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import run_with_restarts
from discovery.backoff import Backoff
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, Unreachable

logger = logging.getLogger(__name__)

START_WAIT_S = 20.0
"""Maximum time that the engine waits for a service to start. A slower start continues in the background."""
FIRST_POLL_TIMEOUT_S = 5.0
"""Time that a start waits for the first observation."""
RETRY_BACKOFF_MS = Backoff(5_000, 40_000)
"""Delays between attempts to start a service while its manager is unreachable."""
UNKNOWN_AFTER = 2
"""Number of consecutive failed polls after which a service's state is reported as unknown."""
RECHECK_S = 5.0
"""Delay before polling a service again after a failed poll, or while a start or restart is pending."""
type SendEvent = Callable[[DaemonLifecycle], None]


class AdoptionContext(NamedTuple):
    """Callbacks from an adopted service to the node that manages it."""

    send_event: SendEvent
    """Sends events to the engine."""
    report_problem: Callable[[str, str], None]
    """Reports a problem with a daemon."""
    on_change: Callable[[], object]
    """Called when a service appeared, disappeared or was stopped on the host, because other daemons may now have to run."""
    is_host_leaving: Callable[[], bool]
    """Returns True while this host leaves the mesh."""


class AdoptedService:
    """A systemd unit or container that this node manages as a daemon, for as long as the spec assigns it here."""

    def __init__(
        self, context: AdoptionContext, spec: DaemonSpec, file: Path, manager: ServiceManager
    ) -> None:
        assert spec.adopts is not None
        self.spec = spec
        self.up = False
        """True if the service was last reported to the engine as running."""
        self.stopped_on_host = False
        """True if the service was stopped outside Quarterdeck, or finished, and so must not be restarted."""
        self.unknown_reason = ""
        self.observed: ObservedState | None = None
        self._context = context
        self._file = file
        self._manager = manager
        self._name = spec.adopts[1]
        self._id = ":".join(spec.adopts)
        self._note = read_note(file)
        self._unobserved = True
        """True until the first successful poll. Until then, the state comes from the previous agent's note."""
        self._first_poll_done = asyncio.Event()
        note = self._own_note
        self._due_ms = note.due_ms if note is not None else 0
        self._triggers = note.triggers if note is not None else ()
        """Sockets, timers and paths that were stopped with the service, until it runs again."""
        self._requested = ""
        """The request, `start` or `stop`, whose effect hasn't been observed yet; empty if there is none."""
        self._stop_pending = note is not None and note.was == "stopping" and note.boot == boot_id()
        """True if an earlier stop request with an unknown result may still take effect."""
        self._start_task: asyncio.Task[None] | None = None
        self._retry_ms = RETRY_BACKOFF_MS.initial
        self._is_process_visible = False
        """True if the service's main process is visible in /proc. It isn't if the agent runs in a container."""
        self._failed_polls = 0
        """Number of consecutive polls that the manager didn't answer."""
        self._changed = asyncio.Event()
        self._health = HealthState(spec.name, context.send_event)
        self._check_task: asyncio.Task[None] | None = None
        self._kill_timer: asyncio.TimerHandle | None = None
        self._overdue_timer: asyncio.TimerHandle | None = None
        self._running_commands: set[asyncio.Task[None]] = set()
        self._task = self._start_watching()

    def _start_watching(self) -> asyncio.Task[None]:
        self._manager.watch(self._name, self._changed.set)
        return asyncio.get_running_loop().create_task(
            run_with_restarts("services", self._watch), name=f"adopted {self.spec.name}"
        )

    @property
    def _own_note(self) -> AdoptionNote | None:
        """The saved state, or None if it is missing or describes a different unit or container."""
        if self._note is not None and self._note.what == self._id:
            return self._note
        return None

    @property
    def present(self) -> bool:
        """True if the service exists on this host. Uses the saved state until the first poll.

        A masked service counts as absent if the spec sets a `count`, so that another host can run the daemon.
        """
        if self.observed is None:
            return self._own_note is not None
        return self.observed.exists and not (self.masked and self.spec.count is not None)

    @property
    def name_on_host(self) -> tuple[str, str]:
        """The service's kind and canonical name on the host. The spec may use an alias instead."""
        assert self.spec.adopts is not None
        kind, name = self.spec.adopts
        if self.observed is not None and self.observed.own_name:
            return kind, self.observed.own_name
        return kind, name

    @property
    def masked(self) -> bool:
        """True if the unit is masked in systemd and isn't running."""
        return self.observed is not None and self.observed.masked and self.observed.state not in UP_STATES

    @property
    def hold_reason(self) -> str:
        """Reason why the service must not be started; empty if there is none."""
        if self.masked:
            return MASKED.format(self._name)
        if self.timer_problem:
            return self.timer_problem
        if self.stopped_on_host and self._idle_reason:
            return f"{self._idle_reason}; `qd start` tries again"
        return STOPPED_ON_HOST if self.stopped_on_host else ""

    @property
    def _idle_reason(self) -> str:
        """The reason why the service isn't running although no one stopped it, such as an unmet start condition."""
        if self.observed is not None and self.observed.idle_reason:
            return self.observed.idle_reason
        if self._note is not None and self._note.was == "resting":
            return self._note.idle_reason
        return ""

    @property
    def is_done(self) -> bool:
        """True if the service ended by itself, because its work is done."""
        return self.stopped_on_host and self._idle_reason == FINISHED

    @property
    def timer_problem(self) -> str:
        """An error message if the service's systemd timer was stopped or disabled on the host; otherwise empty."""
        job = self.observed.job if self.observed is not None else None
        if job is None or job.is_scheduled:
            return ""
        # With `_triggers`, this node stopped the timer itself.
        if self.stopped_on_host and not self._triggers:
            return TIMER_OFF.format(job.timers[0])
        return ""

    @property
    def waits_for_timer(self) -> bool:
        """True if the service is started by a systemd timer, and is currently between two runs."""
        job = self.observed.job if self.observed is not None else None
        return self.up and job is not None and not job.is_running

    @property
    def status(self) -> str:
        """A status line with the service's kind and name, plus any timer schedule or pending restart."""
        name = " ".join(self.name_on_host)
        observed = self.observed
        if observed is not None and observed.job is not None:
            return f"{name}: {observed.job.status(wall_ms())}"
        if observed is not None and observed.state == "restarting":
            return f"{name}: exited and will be restarted: {observed.reason or 'reason unknown'}"
        return name

    @property
    def condition(self) -> Condition:
        return self._health.condition

    @property
    def health_known(self) -> bool:
        """True if the spec defines a health check, or the service's manager has reported a health status."""
        checked = self.observed is not None and self.observed.health is not None
        return self.spec.health is not None or checked

    @property
    def stop_requested(self) -> bool:
        return self._requested == "stop"

    @property
    def pid(self) -> int | None:
        return None if self.observed is None else self.observed.pid

    @property
    def version(self) -> str:
        return fingerprint_of(self.spec)

    def define(self, spec: DaemonSpec) -> None:
        """Replaces the daemon's spec. If its health check changed while the service runs, starts the new check."""
        previous = self.spec
        self.spec = spec
        if previous.health != spec.health and self.up:
            self._health.check_result = HEALTHY_CONDITION
            self._start_checks()
            self._changed.set()

    async def start(self) -> None:
        """Starts the service, unless it is running or about to restart. Raises DispatchError if the start fails."""
        if self._task.done():  # the service was detached
            self._task = self._start_watching()
        if self._unobserved:  # the agent has just started and may not be connected to the manager yet
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FIRST_POLL_TIMEOUT_S):
                    await self._first_poll_done.wait()
        if self.up or (self.observed is not None and self.observed.restart_expected):
            logger.debug("service %s: start skipped, already running or restarting", self._id)
            return
        if self._start_task is None:
            self._requested = "start"
            self._start_task = asyncio.get_running_loop().create_task(self._request_start())
        task = self._start_task
        finished, _ = await asyncio.wait({task}, timeout=START_WAIT_S)
        if finished:
            await task
        else:
            logger.debug("service %s: the start continues in the background", self._id)
            # Retrieve any exception, so that asyncio doesn't log it as unhandled.
            task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())

    async def _request_start(self) -> None:
        try:
            await self._manager.start(self._name, self._triggers)
        except Unreachable as error:
            self._requested = ""
            delay_ms = self._retry_ms
            self._retry_ms = RETRY_BACKOFF_MS.next_delay(delay_ms)
            raise DispatchError(f"{self._id}: {error}", delay_ms) from error
        except QuarterdeckError as error:
            self._requested = ""
            self._send_signal("crashed", f"not started: {error}")
            raise DispatchError(f"{self._id}: {error}") from error
        finally:
            self._start_task = None
            self._changed.set()

    def stop(self, timeout_s: float) -> None:
        """Requests a graceful stop, and kills the service after `timeout_s` unless that is infinite."""
        if self._context.is_host_leaving():
            logger.debug("service %s: not stopped, because the host is leaving the mesh", self._id)
            self.detach("left unchanged: its host is leaving the mesh")
            return
        first_request = self._requested != "stop"
        self._requested = "stop"
        if first_request:
            self._execute(self._request_stop(), self._report_failed_stop)
            self._save_note()
        if self._kill_timer is not None:
            self._kill_timer.cancel()
            self._kill_timer = None
        if not math.isinf(timeout_s):
            self._kill_timer = asyncio.get_running_loop().call_later(timeout_s, self._kill)

    async def _request_stop(self) -> None:
        self._triggers = tuple(await self._manager.stop(self._name)) or self._triggers
        self._save_note()

    def unpause(self) -> None:
        """Resumes the container if it was paused on the host."""
        if self.observed is not None and self.observed.paused:
            self._execute(
                self._manager.start(self._name),
                on_error=lambda error: self._report(f"{self._id}: still paused: {error}"),
            )

    def _report(self, problem: str) -> None:
        self._context.report_problem(self.spec.name, problem)

    def _kill(self) -> None:
        if self.up and (self.stop_requested or self._stop_pending):
            logger.debug("service %s: killing it, because the stop timed out", self._id)
            self._execute(self._manager.kill(self._name), self._report_failed_stop)

    def _execute(self, command: Awaitable[object], on_error: Callable[[QuarterdeckError], None]) -> None:
        """Runs a systemd or container engine command in the background, and then polls the service."""

        async def run_command() -> None:
            try:
                await command
            except QuarterdeckError as error:
                on_error(error)
            self._changed.set()

        task = asyncio.get_running_loop().create_task(run_command())
        self._running_commands.add(task)
        task.add_done_callback(self._running_commands.discard)

    def _report_failed_stop(self, error: QuarterdeckError) -> None:
        """Reports a failed stop request. The service may still stop if the request reached its manager."""
        was_refused = isinstance(error, Refused) and error.code != "failed"
        may_have_arrived = not was_refused and getattr(error, "maybe_arrived", True)
        self._requested = ""
        self._stop_pending = self._stop_pending or may_have_arrived
        self._report(f"{self._id}: not stopped: {error}")

    def detach(self, reason: str, *, forget: bool = False) -> None:
        """Stops monitoring the service without stopping it. With `forget`, also deletes its saved state."""
        self._manager.unwatch(self._name)
        self._task.cancel()
        self._stop_checks()
        self._check_when_overdue(None)
        if self._kill_timer is not None:
            self._kill_timer.cancel()
        if self.up:
            self.up = False
            self._send_signal("released", reason)
        if forget:
            write_later(self._file, self._file.unlink)

    # --- observation

    async def _watch(self) -> None:
        self._changed.set()
        while True:
            await self._changed.wait()
            self._changed.clear()
            try:
                observed = await self._manager.observe(self._name)
            except QuarterdeckError as error:
                self._handle_failed_poll(error)
                continue
            self._failed_polls = 0
            self._retry_ms = RETRY_BACKOFF_MS.initial
            self.unknown_reason = ""
            self._is_process_visible = _process_exists(observed.pid)
            self._apply_observation(observed)
            self._check_when_overdue(observed.job)
            is_restart_pending = observed.restart_expected and observed.state != "restarting"
            is_start_pending = self._requested == "start" and not self.up
            if is_restart_pending or is_start_pending:
                asyncio.get_running_loop().call_later(RECHECK_S, self._changed.set)

    def _handle_failed_poll(self, error: QuarterdeckError) -> None:
        logger.debug("polling service %s failed: %s", self._id, type(error).__name__)
        self._failed_polls += 1
        if self.observed is None and self._note is None:
            # The service has never been seen on this host.
            self.observed = ObservedState(exists=False)
        elif self._failed_polls >= UNKNOWN_AFTER:
            self._handle_unresponsive_manager(str(error))
        if self.observed is None or self.observed.exists:  # the manager may only be busy
            asyncio.get_running_loop().call_later(RECHECK_S, self._changed.set)

    def _check_when_overdue(self, job: TimerJob | None) -> None:
        """Schedules a status poll for the time when a systemd timer's next activation becomes overdue.

        If `job` is None, cancels the scheduled poll.
        """
        if self._overdue_timer is not None:
            self._overdue_timer.cancel()
            self._overdue_timer = None
        if job is None or job.due_ms is None:
            return
        wait_ms = job.due_ms + OVERDUE_MS - wall_ms()
        if wait_ms > 0:
            self._overdue_timer = asyncio.get_running_loop().call_later(wait_ms / 1000 + 1, self._changed.set)

    def _with_missed_run(self, observed: ObservedState) -> ObservedState:
        """Returns the observed state, adding the time at which a systemd timer should have fired if it didn't.

        systemd reports only the next due time, so the missed one is remembered here until another run starts.
        """
        job = observed.job
        now_ms = wall_ms()
        if job is not None and job.missed(self._due_ms, now_ms):
            return as_job(observed, job._replace(due_ms=self._due_ms), now_ms)
        self._due_ms = 0
        if job is not None and job.due_ms is not None and job.due_ms - now_ms > OVERDUE_MS:
            self._due_ms = job.due_ms + job.spread_ms
        return observed

    def _handle_unresponsive_manager(self, reason: str) -> None:
        """Reports a service as failed or unknown when systemd or the container engine doesn't respond.

        The service is reported as failed if its process is gone.
        """
        if (
            self.up
            and self.observed is not None
            and self._is_process_visible
            and not _process_exists(self.pid)
        ):
            ended = self.observed._replace(state="failed", clean=False, pid=None, health=None)
            self._apply_observation(ended._replace(reason=f"exited; {reason}"))
        else:
            self.unknown_reason = f"its current state is unknown: {reason}"
            self._health.reported = DaemonHealth.DEGRADED, self.unknown_reason
            self._health.publish()

    def _apply_observation(self, observed: ObservedState) -> None:
        """Compares the service's newly polled state with the previous state, and reports the changes to the engine."""
        job = restore_timer_job(observed, self._own_note)
        is_timer_disabled = job is not None and observed.job is None  # systemd doesn't list disabled timers
        if job is not None:
            observed = as_job(observed, job, wall_ms())
        observed = self._with_missed_run(observed)

        previous = self.observed
        previous_availability = (self.present, self.hold_reason)
        if self._unobserved:
            self._unobserved = False
            self.stopped_on_host = self._was_stopped_on_host(observed, is_timer_disabled)
        self.observed = observed
        if self._is_start_in_progress(observed):
            return  # until the start completes, "not running" would be mistaken for its result

        change = self._advance_state(previous, observed)
        if previous is None or previous_availability != (self.present, self.hold_reason):
            # Update the assignments before sending signals, or the engine could stop a service that has just started.
            self._context.on_change()
        self._first_poll_done.set()
        self._publish_change(change)
        self._save_note()

    def _was_stopped_on_host(self, observed: ObservedState, is_timer_disabled: bool) -> bool:
        """Returns True if the agent must not start the service, for example because its timer was disabled by hand.

        `observed` is the result of the first status poll.
        """
        if observed.idle_reason:
            return True
        # With `_triggers`, this node stopped the timer itself.
        if is_timer_disabled and not self._triggers:
            return True
        return must_stay_stopped(self._note, self._id, boot_id(), observed)

    def _is_start_in_progress(self, observed: ObservedState) -> bool:
        """Returns True if this node requested a start that has neither succeeded nor failed yet."""
        if self._requested != "start":
            return False
        if observed.state == "starting":
            return True
        return self._start_task is not None and observed.state not in UP_STATES

    def _advance_state(self, previous: ObservedState | None, observed: ObservedState) -> Transition:
        """Updates the tracked state from two consecutive observations, and returns the transition between them."""
        requested = self._requested
        if not requested and self._stop_pending:
            requested = "stop"
        change = transition(
            previous, observed, up=self.up, stopped_on_host=self.stopped_on_host, requested=requested
        )
        self.stopped_on_host = change.stopped_on_host
        self._report_new_job_failure(previous, observed.job)

        if change.up != self.up or change.signals:
            self._requested = ""  # the request has had its effect
        if not change.up:
            self._stop_pending = False
            self._stop_checks()
        self.up = change.up

        # A health check in the spec replaces the manager's own.
        manager_health = observed.health if self.spec.health is None else None
        self._health.reported = manager_health or HEALTHY_CONDITION
        return change

    def _report_new_job_failure(self, previous: ObservedState | None, job: TimerJob | None) -> None:
        was_reported = previous is not None and previous.job is not None and previous.job.failure
        if job is not None and job.failure and not was_reported:
            self._report(job.problem(wall_ms()))

    def _publish_change(self, change: Transition) -> None:
        """Sends the lifecycle events and the health to the engine. Restarts the health checks after a start."""
        for signal, reason in change.signals:
            self._send_signal(signal, reason)
        has_started = change.up and bool(change.signals)
        if has_started:
            self._triggers = ()
            self._health.check_result = HEALTHY_CONDITION
            self._health.start()
            self._start_checks()
        self._health.publish()

    def _send_signal(self, signal: Signal, reason: str = "") -> None:
        logger.debug("service %s: %s", self._id, signal)
        since_ms = self.observed.since_ms if signal == "started" and self.observed is not None else None
        running_ms = max(0, since_ms or 0)
        reason = reason or adoption_reason(running_ms)
        self._context.send_event(
            DaemonLifecycle(self.spec.name, signal, reason=reason, running_ms=running_ms)
        )

    def _start_checks(self) -> None:
        if self._check_task is not None:
            self._check_task.cancel()
            self._check_task = None
        if self.spec.health is not None:
            env = environment(self.spec, {"QD_DAEMON": self.spec.name})
            self._check_task = asyncio.get_running_loop().create_task(
                run_checks(self.spec, env, self._set_condition)
            )

    def _set_condition(self, condition: Condition) -> None:
        self._health.check_result = condition
        self._health.publish()

    def _stop_checks(self) -> None:
        if self._check_task is not None:
            self._check_task.cancel()
            self._check_task = None
        self._health.close()

    def _state_for_note(
        self, observed: ObservedState
    ) -> Literal["running", "stopping", "stopped", "resting"]:
        if observed.state in UP_STATES:
            return "stopping" if self.stop_requested or self._stop_pending else "running"
        return "resting" if self.stopped_on_host else "stopped"

    def _last_failed_run(self, job: TimerJob | None) -> tuple[str, int | None]:
        """Returns (reason, start time) of a systemd timer job's unresolved failure, or ("", None) if it has none."""
        if job is not None and job.failure:
            return job.failure, job.began_ms
        if job is not None and job.earlier_failure and self._note is not None:
            return job.earlier_failure, self._note.failed_run_ms
        return "", None

    def _save_note(self) -> None:
        """Saves the service's state for the next agent process, if the state has changed."""
        if self.observed is None or not self.observed.exists:
            return
        state = self._state_for_note(self.observed)
        job = self.observed.job
        failure, failed_run_ms = self._last_failed_run(job)
        note = AdoptionNote(
            what=self._id,
            boot=boot_id(),
            was=state,
            ended_at=self.observed.ended_at,
            idle_reason=self._idle_reason if state == "resting" else "",
            due_ms=self._due_ms,
            triggers=self._triggers,
            timers=job.timers if job is not None else (),
            failure=failure,
            failed_run_ms=failed_run_ms,
        )
        if note == self._note:
            return
        self._note = note
        write_later(
            self._file,
            partial(_write_note, self._file, msgspec.json.encode(note)),
            lambda error: self._report(f"its status could not be saved: {error.strerror}"),
        )


def _write_note(file: Path, note: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_file(file, note, durable=False)


def read_note(file: Path) -> AdoptionNote | None:
    """Returns the service state that the previous agent process saved, or None if the file is missing or invalid."""
    with log_and_ignore(logger, "reading the saved state of a service", OSError, msgspec.MsgspecError):
        return msgspec.json.decode(file.read_bytes(), type=AdoptionNote)
    return None


def _process_exists(pid: int | None) -> bool:
    return pid is not None and Path(f"/proc/{pid}").exists()
