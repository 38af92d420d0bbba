"""Detects timers that no longer start their job, because the timer is stopped or its last run hangs."""

import asyncio
import contextlib
import logging
from typing import NamedTuple

from agent.host.services.expectations import Boot, Expectations, TrackedService, Verdict
from agent.host.services.process_table import read_text
from agent.host.services.systemd.systemd_dbus import MANAGER, ROOT, SystemdConnection, UnitRow
from agent.host.services.systemd.unit_details import REPEATING, UNSET_US, has_unmet_condition, is_repeating
from agent.host.services.systemd.unit_lifetime import runs_to_completion
from agent.host.services.timer_jobs import EARLY_MS
from agent.spec.unit_names import SUFFIX
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.time_units import DAY_MS, MINUTE_MS
lazy from agent.host.services.systemd.calendar_spec import count_elapses

logger = logging.getLogger(__name__)

BLOCKED_RUNS = 2
IDLE_MS = 3 * MINUTE_MS
"""Time without CPU use or I/O after which a job that has blocked BLOCKED_RUNS counts as hung."""
RUN_MAX_MS = DAY_MS
STOPPED_MAX_MS = DAY_MS
"""Time for which an enabled, repeating timer may stay stopped without an alert."""
TIMER_STOPPED = "the timer is enabled, but won't fire until it is started"
LONG_STOPPED = "the timer is enabled, but has been stopped for over a day; start or disable it"


class _Run(NamedTuple):
    """A run of a timer-driven service that is still in progress. Times are monotonic."""

    began_us: int
    usage: object
    """An opaque value that changes whenever the job uses CPU time or does I/O."""
    active_us: int
    """Time at which `usage` was last seen to change."""


class TimerWatch:
    """Detects the stopped timers and hung timer-driven services of one systemd instance.

    Both are stored in `expectations` with the time at which they began, so that an agent restart resolves no alert.
    """

    def __init__(self, source: str, expectations: Expectations) -> None:
        self._source = f"timers of {source}"
        self._expectations = expectations
        self._runs: dict[str, _Run] = {}

    @property
    def has_running_jobs(self) -> bool:
        return bool(self._runs)

    def hung_jobs(self) -> dict[str, str]:
        """Returns the reason for each service whose run hangs, by name."""
        verdicts = self._expectations.verdicts(self._source)
        return {name: verdict.reason for name, verdict in verdicts.items() if name.endswith(SUFFIX)}

    def stopped_timers(self) -> dict[str, Verdict]:
        verdicts = self._expectations.verdicts(self._source)
        return {name: verdict for name, verdict in verdicts.items() if not name.endswith(SUFFIX)}

    async def poll(self, manager: SystemdConnection, boot: Boot, now_us: int) -> None:
        stored = self._expectations.remembered(self._source)
        before = {name: state for name, state in stored.items() if state.boot == boot.id}
        states: dict[str, TrackedService] = {}
        runs: dict[str, _Run] = {}

        async def read_job(timer: UnitRow) -> None:
            (name,) = await manager.get_all(timer.path, "Timer.Unit")
            run = await self._read_run(manager, timer, name, now_us)
            if run is None:
                return
            runs[name] = run
            if name in before and before[name].stopped_us == run.began_us:
                states[name] = before[name]  # until the run ends, so that the alert doesn't flap
            elif reason := await _hang_reason(manager, timer, run, now_us):
                states[name] = TrackedService(boot.id, True, missing=reason, stopped_us=run.began_us)

        async def read_stop(timer: UnitRow) -> None:
            (stopped_us,) = await manager.get_all(timer.path, "Unit.InactiveEnterTimestampMonotonic")
            if not stopped_us:  # the timer hasn't been started since the boot
                stopped_us = before[timer.name].stopped_us if timer.name in before else now_us
            missing = ""
            if (now_us - stopped_us) // 1000 >= STOPPED_MAX_MS:
                schedule = await manager.get_all(timer.path, "Timer.TimersCalendar", "Timer.TimersMonotonic")
                missing = LONG_STOPPED if is_repeating(*schedule) else ""
            states[timer.name] = TrackedService(
                boot.id, missing=missing, note=TIMER_STOPPED, stopped_us=stopped_us
            )

        async def read(timer: UnitRow) -> None:
            with log_and_ignore(logger, "reading a timer", Refused):
                if timer.active != "inactive":
                    await read_job(timer)
                elif await _should_be_active(manager, timer.path):
                    await read_stop(timer)

        # A timer is `running` for as long as its job runs.
        await asyncio.gather(*map(read, await manager.services("inactive", "running", suffixes=(".timer",))))
        self._runs = runs
        self._expectations.replace(self._source, states)

    async def _read_run(
        self, manager: SystemdConnection, timer: UnitRow, name: str, now_us: int
    ) -> _Run | None:
        """Returns the current run of the service that a timer starts; None if the service isn't running."""
        if not name.endswith(SUFFIX):
            return None
        path = await manager.load_unit(name)
        sub, began_us, (job_id, _) = await manager.get_all(
            path, "Unit.SubState", "Unit.InactiveExitTimestampMonotonic", "Unit.Job"
        )
        is_queued = bool(job_id) and sub in ("dead", "failed")  # it waits for another unit, such as a mount
        if is_queued:
            (began_us,) = await manager.get_all(timer.path, "Unit.StateChangeTimestampMonotonic")
        is_running = began_us and (is_queued or sub.startswith(("condition", "start", "running")))
        if not is_running or not await runs_to_completion(manager, path):
            return None

        usage = await _read_usage(manager, name, path)
        run = self._runs.get(name)
        is_idle = run is not None and run.began_us == began_us and run.usage == usage
        return run if is_idle else _Run(began_us, usage, now_us)


async def _hang_reason(manager: SystemdConnection, timer: UnitRow, run: _Run, now_us: int) -> str:
    """Returns why a run counts as hung; empty if it doesn't."""
    run_ms = (now_us - run.began_us) // 1000
    idle_ms = (now_us - run.active_us) // 1000
    if idle_ms < IDLE_MS and run_ms < RUN_MAX_MS:
        return ""
    calendar, monotonic, delay_us = await manager.get_all(
        timer.path, "Timer.TimersCalendar", "Timer.TimersMonotonic", "Timer.RandomizedDelayUSec"
    )
    if not is_repeating(calendar, monotonic):
        return ""
    if run_ms >= RUN_MAX_MS:
        return "hangs: it has run for over a day, and its timer can't start the next run"
    schedules = [schedule for _, schedule, _ in calendar]
    intervals_ms = [interval_us // 1000 for setting, interval_us, _ in monotonic if setting in REPEATING]
    if _count_due_runs(schedules, intervals_ms, run_ms, delay_us // 1000) < BLOCKED_RUNS:
        return ""
    return "hangs: it has used no CPU or I/O for three minutes, and blocks the runs of its timer"


def _count_due_runs(schedules: list[str], intervals_ms: list[int], run_ms: int, delay_ms: int) -> int:
    """Returns how often a timer was due during a run. systemd reports no due time until the run ends."""
    blocked_ms = run_ms - delay_ms
    count = sum(blocked_ms // interval_ms for interval_ms in intervals_ms if 0 < interval_ms <= blocked_ms)
    began_s = (wall_ms() - run_ms + EARLY_MS) // 1000
    for schedule in schedules:
        with log_and_ignore(logger, "reading a timer's schedule", ValueError):
            count += count_elapses(schedule, began_s, (wall_ms() - delay_ms) // 1000)
    return count


async def _read_usage(manager: SystemdConnection, name: str, path: str) -> object:
    """Returns a value that changes whenever a service is active. CPU time suffices, because I/O uses some too."""
    (cpu_ns,) = await manager.get_all(path, "Service.CPUUsageNSec")
    if cpu_ns < UNSET_US:
        return cpu_ns
    # With cgroup v1, systemd accounts no CPU time by default.
    (processes,) = await manager.call(ROOT, MANAGER, "GetUnitProcesses", "s", name)
    return await asyncio.to_thread(lambda: {pid: _process_usage(pid) for _, pid, _ in processes})


def _process_usage(pid: int) -> list[str]:
    """Returns the counters of a process's CPU time and I/O, as far as they are readable. Does blocking I/O."""
    counters = []
    with contextlib.suppress(OSError):
        stat = read_text(f"/proc/{pid}/stat").rpartition(")")[2].split()
        counters += stat[7:15]  # page faults and CPU ticks
        counters.append(read_text(f"/proc/{pid}/io"))
    return counters


async def _should_be_active(manager: SystemdConnection, path: str) -> bool:
    """Returns True if an inactive timer is enabled, and no pending job or unmet condition explains its state."""
    file_state, (job_id, _), wanted_by = await manager.get_all(
        path, "Unit.UnitFileState", "Unit.Job", "Unit.WantedBy"
    )
    # mdadm enables its timers for a service that runs only on hosts with an array.
    is_for_a_service = bool(wanted_by) and not any(name.endswith(".target") for name in wanted_by)
    if file_state != "enabled" or job_id or is_for_a_service:
        return False
    return not await has_unmet_condition(manager, path)
