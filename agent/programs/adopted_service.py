"""One systemd unit or container that the spec adopts: watched, and started and stopped through its own manager."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from agent.core.daemon_health import HEALTHY_CONDITION, Condition, DaemonHealth
from agent.host.services.adoption_rules import (
    FINISHED,
    MASKED,
    STOPPED_ON_HOST,
    TIMER_OFF,
    UP_STATES,
    AdoptionNote,
    ObservedState,
    as_job,
    must_stay_stopped,
    restore_timer_job,
    transition,
)
from agent.host.services.manager_watch import ServiceManager
from agent.host.services.timer_jobs import OVERDUE_MS, TimerJob
from agent.process.event_log import wall_ms
from agent.process.process_id import boot_id
from agent.process.system.disk_threads import write_later
from agent.process.system.small_files import write_file
from agent.process.tasks import run_with_restarts
from agent.programs.reconciler.actions import DispatchError
from agent.programs.reconciler.inputs import DaemonLifecycle
from agent.programs.supervisor.adopted import taken_over_text
from agent.programs.supervisor.health_checks import run_checks
from agent.programs.supervisor.launch import environment
from agent.programs.supervisor.reported_health import HealthState
from agent.programs.supervisor.run_files import fingerprint_of
from agent.spec.spec_file import DaemonSpec
from discovery.backoff import Backoff
from discovery.errors import QuarterdeckError, Refused, Unreachable

START_WAIT_S = 20.0
"""Time that the engine waits for the start of a service. A longer start continues."""
FIRST_LOOK_S = 5.0
"""Time that a start waits for the first observation."""
RETRY_BACKOFF_MS = Backoff(5_000, 40_000)
"""First and longest delay of a start after one for which the manager gave no answer."""
UNKNOWN_AFTER = 2
"""Number of questions in a row without an answer after which the state of a service is reported as unknown."""
RECHECK_S = 5.0
"""Delay before a service is checked again whose manager gave no answer, or was about to restart it."""
SendEvent = Callable[[DaemonLifecycle], None]


class AdoptionContext(NamedTuple):
    """Node that adopts a service."""

    send_event: SendEvent
    """Sends events to the engine."""
    report_problem: Callable[[str, str], None]
    """Reports a problem with a daemon."""
    on_change: Callable[[], object]
    """Called when a service appeared, disappeared or was stopped on the host, because other daemons may now have to run."""
    is_host_leaving: Callable[[], bool]
    """Returns True while this host leaves the mesh."""


class AdoptedService:
    """One unit or container, as long as the spec wants it here."""

    def __init__(
        self, context: AdoptionContext, spec: DaemonSpec, file: Path, manager: ServiceManager
    ) -> None:
        assert spec.adopts is not None
        self.spec = spec
        self.up = self.stopped_on_host = False
        self.unknown_reason = ""
        self.observed: ObservedState | None = None
        self._context = context
        self._file = file
        self._manager = manager
        self._name = spec.adopts[1]
        self._id = ":".join(spec.adopts)
        self._note = read_note(file)
        self._unobserved = True
        """True until the first observation. Until then the last agent's note counts."""
        self._first_look = asyncio.Event()
        self._due_ms = self._note.due_ms if self._note is not None and self._note.what == self._id else 0
        self._triggers = self._note.triggers if self._note is not None and self._note.what == self._id else ()
        """Sockets, timers and paths that were stopped with the service, until it runs again."""
        self._requested = ""
        self._stop_pending = (
            self._note is not None
            and self._note.was == "stopping"
            and (self._note.what, self._note.boot) == (self._id, boot_id())
        )
        """True if the service may still end by an earlier request of this node whose end nobody saw."""
        self._start_task: asyncio.Task[None] | None = None
        self._retry_ms = RETRY_BACKOFF_MS.initial
        self._process_seen = False
        """True if this process can see the main process of the service. In a container it can't."""
        self._unanswered = 0
        """Number of questions to the manager without an answer since the last one with an answer."""
        self._changed = asyncio.Event()
        self._health = HealthState(spec.name, context.send_event)
        self._check_task: asyncio.Task[None] | None = None
        self._kill_timer: asyncio.TimerHandle | None = None
        self._overdue_timer: asyncio.TimerHandle | None = None
        self._running_commands: set[asyncio.Task[None]] = set()
        manager.watch(self._name, self._changed.set)
        self._task = asyncio.get_running_loop().create_task(
            run_with_restarts("services", self._watch), name=f"adopted {spec.name}"
        )

    @property
    def present(self) -> bool:
        """True if the service exists; before the first observation, as in the last agent's note.

        A masked service is not counted where the spec sets a number of them.
        """
        if self.observed is None:
            return self._note is not None and self._note.what == self._id
        return self.observed.exists and not (self.masked and self.spec.count is not None)

    @property
    def name_on_host(self) -> tuple[str, str]:
        """Kind and name under which the host lists the service. The spec may have an alias of it."""
        assert self.spec.adopts is not None
        kind, name = self.spec.adopts
        return kind, (self.observed.own_name if self.observed is not None else "") or name

    @property
    def masked(self) -> bool:
        """True if the service does not run and nobody can start it."""
        return self.observed is not None and self.observed.masked and self.observed.state not in UP_STATES

    @property
    def hold_reason(self) -> str:
        """Reason why the service must not be started; empty if there is none."""
        if self.masked:
            return MASKED.format(self._name)
        if self.timer_trouble:
            return self.timer_trouble
        if self.stopped_on_host and (reason := self._idle_reason):
            return f"{reason}; `qd start` tries again"
        return STOPPED_ON_HOST if self.stopped_on_host else ""

    @property
    def _idle_reason(self) -> str:
        noted = self._note.idle_reason if self._note is not None and self._note.was == "resting" else ""
        return (self.observed.idle_reason if self.observed is not None else "") or noted

    @property
    def is_done(self) -> bool:
        """True if the service ended by itself, because its work is done."""
        return self.stopped_on_host and self._idle_reason == FINISHED

    @property
    def timer_trouble(self) -> str:
        """Says that the timer of a job was stopped or disabled on its host; empty if it wasn't."""
        job = self.observed.job if self.observed is not None else None
        is_off = job is not None and not job.is_scheduled and self.stopped_on_host and not self._triggers
        return TIMER_OFF.format(job.timers[0]) if job is not None and is_off else ""

    @property
    def waits_for_timer(self) -> bool:
        """True if the service does not run now, and its timer starts it when it is due."""
        job = self.observed.job if self.observed is not None else None
        return self.up and job is not None and not job.is_running

    @property
    def status(self) -> str:
        """Kind and name of the service; for a job of a timer also when it ran and when it is due."""
        name, observed = " ".join(self.name_on_host), self.observed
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
        """True if a health check of the spec or of the service's manager has a result."""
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
        """Replaces the spec. A new health check starts at once."""
        previous, self.spec = self.spec, spec
        if previous.health != spec.health and self.up:
            self._health.check_result = HEALTHY_CONDITION
            self._start_checks()
            self._changed.set()

    async def start(self) -> None:
        """Has the manager start the service, unless it runs or is about to. DispatchError if that fails."""
        if self._task.done():  # it was detached
            self._manager.watch(self._name, self._changed.set)
            self._task = asyncio.get_running_loop().create_task(
                run_with_restarts("services", self._watch), name=f"adopted {self.spec.name}"
            )
        if self._unobserved:  # the agent has just started and may not be connected to the manager yet
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FIRST_LOOK_S):
                    await self._first_look.wait()
        if self.up or (self.observed is not None and self.observed.restart_expected):
            return
        if self._start_task is None:
            self._requested = "start"
            self._start_task = asyncio.get_running_loop().create_task(self._carry_out_start())
        task = self._start_task
        if (await asyncio.wait({task}, timeout=START_WAIT_S))[0]:
            await task
        else:
            task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())

    async def _carry_out_start(self) -> None:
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
        """Has the manager stop the service normally, and kills it after `timeout_s` if a limit is set."""
        if self._context.is_host_leaving():
            self.detach("left unchanged: its host is leaving the mesh")
            return
        first_request = self._requested != "stop"
        self._requested = "stop"
        if first_request:
            self._execute(self._carry_out_stop(), self._note_failed_stop)
            self._save_note()
        if self._kill_timer is not None:
            self._kill_timer.cancel()
            self._kill_timer = None
        if not math.isinf(timeout_s):
            self._kill_timer = asyncio.get_running_loop().call_later(timeout_s, self._kill)

    async def _carry_out_stop(self) -> None:
        self._triggers = tuple(await self._manager.stop(self._name)) or self._triggers
        self._save_note()

    def unpause(self) -> None:
        """Lets the service go on if somebody paused it on its host."""
        if self.observed is not None and self.observed.paused:
            self._execute(self._manager.start(self._name), self._note_failed_unpause)

    def _kill(self) -> None:
        if self.up and (self.stop_requested or self._stop_pending):
            self._execute(self._manager.kill(self._name), self._note_failed_stop)

    def _execute(self, command: Any, on_error: Callable[[QuarterdeckError], None]) -> None:
        async def carry_out() -> None:
            try:
                await command
            except QuarterdeckError as error:
                on_error(error)
            self._changed.set()

        task = asyncio.get_running_loop().create_task(carry_out())
        self._running_commands.add(task)
        task.add_done_callback(self._running_commands.discard)

    def _note_failed_stop(self, why: QuarterdeckError) -> None:
        """Reports a stop that failed. The service may end by it all the same, if the request arrived."""
        refused = isinstance(why, Refused) and why.code != "failed"
        arrived = not refused and getattr(why, "maybe_arrived", True)
        self._requested, self._stop_pending = "", self._stop_pending or arrived
        self._context.report_problem(self.spec.name, f"{self._id}: not stopped: {why}")

    def _note_failed_unpause(self, why: QuarterdeckError) -> None:
        self._context.report_problem(self.spec.name, f"{self._id}: still paused: {why}")

    def detach(self, reason: str, *, forget: bool = False) -> None:
        """Stops watching the service, which stays as it is."""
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
                self._unanswered += 1
                if self.observed is None and self._note is None:
                    self.observed = ObservedState(False)
                elif self._unanswered >= UNKNOWN_AFTER:
                    self._apply_silence(str(error))
                if self.observed is None or self.observed.exists:  # its manager may only be busy
                    asyncio.get_running_loop().call_later(RECHECK_S, self._changed.set)
                continue
            self._unanswered, self._retry_ms, self.unknown_reason = 0, RETRY_BACKOFF_MS.initial, ""
            self._process_seen = _process_exists(observed.pid)
            self._apply_observation(observed)
            self._check_when_overdue(observed.job)
            if (observed.restart_expected and observed.state != "restarting") or (
                self._requested == "start" and not self.up
            ):
                asyncio.get_running_loop().call_later(RECHECK_S, self._changed.set)

    def _check_when_overdue(self, job: TimerJob | None) -> None:
        if self._overdue_timer is not None:
            self._overdue_timer.cancel()
            self._overdue_timer = None
        if (
            job is not None
            and job.due_ms is not None
            and (wait_ms := job.due_ms + OVERDUE_MS - wall_ms()) > 0
        ):
            self._overdue_timer = asyncio.get_running_loop().call_later(wait_ms / 1000 + 1, self._changed.set)

    def _look_for_missed_run(self, observed: ObservedState) -> ObservedState:
        """Returns the state of a job with the time of a run that did not begin, until another one does. systemd only knows
        the next time.
        """
        job, now_ms = observed.job, wall_ms()
        if job is not None and job.missed(self._due_ms, now_ms):
            return as_job(observed, job._replace(due_ms=self._due_ms), now_ms)
        self._due_ms = 0
        if job is not None and job.due_ms is not None and job.due_ms - now_ms > OVERDUE_MS:
            self._due_ms = job.due_ms + job.spread_ms
        return observed

    def _apply_silence(self, why: str) -> None:
        """Reports a service whose manager gives no answer: as ended if its process is gone, else as unknown."""
        if self.up and self.observed is not None and self._process_seen and not _process_exists(self.pid):
            ended = self.observed._replace(state="failed", clean=False, pid=None, health=None)
            self._apply_observation(ended._replace(reason=f"exited; {why}"))
        else:
            self.unknown_reason = f"its current state is unknown: {why}"
            self._health.reported = DaemonHealth.DEGRADED, self.unknown_reason
            self._health.publish()

    def _apply_observation(self, observed: ObservedState) -> None:
        job = restore_timer_job(observed, self._note if self._note and self._note.what == self._id else None)
        is_disabled = job is not None and observed.job is None
        observed = self._look_for_missed_run(observed if job is None else as_job(observed, job, wall_ms()))
        previous, previous_state = self.observed, (self.present, self.hold_reason)
        if self._unobserved:
            self._unobserved = False
            self.stopped_on_host = (
                bool(observed.idle_reason)
                or (is_disabled and not self._triggers)
                or must_stay_stopped(self._note, self._id, boot_id(), observed)
            )
        starting = observed.state == "starting" or (
            self._start_task is not None and observed.state not in UP_STATES
        )
        if self._requested == "start" and starting:
            self.observed = observed
            return
        requested = self._requested or ("stop" if self._stop_pending else "")
        state = transition(
            previous, observed, up=self.up, stopped_on_host=self.stopped_on_host, requested=requested
        )
        self.observed, self.stopped_on_host = observed, state.stopped_on_host
        if (
            observed.job is not None
            and observed.job.failure
            and not (previous and previous.job and previous.job.failure)
        ):
            self._context.report_problem(self.spec.name, observed.job.problem(wall_ms()))
        changed = previous_state != (self.present, self.hold_reason) or previous is None
        if state.up != self.up or state.signals:
            self._requested = ""
        if not state.up:
            self._stop_pending = False
            self._stop_checks()
        self.up = state.up
        self._health.reported = (observed.health if self.spec.health is None else None) or HEALTHY_CONDITION
        if changed:
            self._context.on_change()  # before the signals: otherwise a service that was just started could be stopped
        self._first_look.set()
        for signal, reason in state.signals:
            self._send_signal(signal, reason)
        if state.signals and state.up:
            self._triggers = ()
            self._health.check_result = HEALTHY_CONDITION
            self._health.start()
            self._start_checks()
        self._health.publish()
        self._save_note()

    def _send_signal(self, signal: Any, reason: str = "") -> None:
        since_ms = self.observed.since_ms if signal == "started" and self.observed is not None else None
        running_ms = max(0, since_ms or 0)
        reason = reason or taken_over_text(running_ms)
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

    def _save_note(self) -> None:
        """Saves the present state for the next agent."""
        if self.observed is None or not self.observed.exists:
            return
        if self.observed.state in UP_STATES:
            was = "stopping" if self.stop_requested or self._stop_pending else "running"
        else:
            was = "resting" if self.stopped_on_host else "stopped"
        idle_reason = self._idle_reason if was == "resting" else ""
        job, failure, failed_run_ms = self.observed.job, "", None
        if job is not None and job.failure:
            failure, failed_run_ms = job.failure, job.began_ms
        elif self._note is not None and job is not None and job.earlier_failure:
            failure, failed_run_ms = job.earlier_failure, self._note.failed_run_ms
        note = AdoptionNote(
            self._id,
            boot_id(),
            was,  # type: ignore[arg-type]
            self.observed.ended_at,
            idle_reason,
            self._due_ms,
            self._triggers,
            job.timers if job is not None else (),
            failure,
            failed_run_ms,
        )
        if note == self._note:
            return
        self._note = note
        write_later(
            self._file, partial(_write_note, self._file, msgspec.json.encode(note)), self._report_unsaved
        )

    def _report_unsaved(self, error: OSError) -> None:
        self._context.report_problem(self.spec.name, f"its status could not be saved: {error.strerror}")


def _write_note(file: Path, note: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_file(file, note, durable=False)


def read_note(file: Path) -> AdoptionNote | None:
    """Returns what the last agent noted of a service; None without a readable note."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=AdoptionNote)
    except (OSError, msgspec.MsgspecError):
        return None


def _process_exists(pid: int | None) -> bool:
    return pid is not None and Path(f"/proc/{pid}").exists()
