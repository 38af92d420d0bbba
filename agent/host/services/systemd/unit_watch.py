"""Detects problems that systemd doesn't report as failures: unexpected exits, restart loops and hung timer jobs."""

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping
from math import inf

import msgspec

from agent.host.services.expectations import (
    EXPECTED_AFTER_MS,
    Boot,
    Expectations,
    Observation,
    Verdict,
    with_verdict,
)
from agent.host.services.restart_loops import LOOP_REASON, RestartLoops, Run
from agent.host.services.service import Service, State
from agent.host.services.systemd.journalctl import with_message
from agent.host.services.systemd.reload_result import reload_failure
from agent.host.services.systemd.systemd_dbus import ROOT, SystemdConnection, UnitRow
from agent.host.services.systemd.timer_watch import TimerWatch
from agent.host.services.systemd.unit_crashes import UnitCrashes
from agent.host.services.systemd.unit_ends import LONG_RESTART_DELAY_US, monotonic_us
from agent.host.services.systemd.unit_lifetime import TEMPORARY_UNITS
from agent.host.services.systemd.unit_rows import UnitDescriber
from agent.host.services.systemd.unit_sweep import REVISITS_MAX, Sweep
from agent.protocol.noisy_units import matches_any
from agent.system.processes.process_id import boot_id
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
lazy from agent.host.services.systemd.unit_observer import UnitObserver

logger = logging.getLogger(__name__)

RELOAD_FAILED = "its last reload failed, so a restart may fail too"
UNWATCHED_UNITS = (*TEMPORARY_UNITS, "quarterdeck")
"""Name patterns of units that are never expected to keep running.

The agent's own unit is included: it is still starting at the first poll, and the alert `host down` covers it.
"""


class UnitWatch:
    """Detects the services of one systemd instance that are unexpectedly down or in a restart loop.

    `source` is the name under which `expectations` tracks the instance.
    """

    def __init__(
        self, source: str, expectations: Expectations, describer: UnitDescriber, crashes: UnitCrashes
    ) -> None:
        self._source = source
        self._expectations = expectations
        self._describer = describer
        self._crashes = crashes
        self._loops = RestartLoops()
        self._looping: dict[str, Run] = {}
        self._timers = TimerWatch(source, expectations)
        self._sweep = Sweep[str]()
        self._lock = asyncio.Lock()
        self._due_us = inf

    @property
    def is_due(self) -> bool:
        """True if the services should be polled now, even if no unit has started or stopped."""
        return monotonic_us() >= self._due_us or self._timers.has_running_jobs

    async def poll(self, manager: SystemdConnection, *, is_urgent: bool = False) -> None:
        """Reads the services and timers. If `is_urgent` (a short timeout), does nothing while polls have a backlog."""
        if not (is_urgent and self._sweep.is_behind):
            async with self._lock:
                await self._poll(manager)

    async def apply(
        self,
        manager: SystemdConnection,
        rows: Iterable[Service],
        *,
        with_notes: bool = False,
        in_full: bool = False,
    ) -> list[Service]:
        """Returns `rows` plus the units with problems that systemd doesn't report as failures.

        Examples are an unexpected exit and a restart loop. `with_notes` also looks for failed reloads. `in_full` means
        that `rows` describe all active units. Without it, failed reloads cost one request per unit, and only
        REVISITS_MAX of the added units get their details.
        """
        verdicts = self._timers.stopped_timers() | self._expectations.verdicts(self._source)
        rows_by_name = {row.name: row for row in rows}
        if with_notes:
            described_failures = [row.name for row in rows_by_name.values() if row.reload_failed]
            for name in described_failures if in_full else await _failed_reloads(manager):
                verdicts.setdefault(name, Verdict(is_missing=False, reason=RELOAD_FAILED))

        described_count = 0
        for name in sorted({*verdicts, *self._looping}):
            state: State = "restarting" if name in self._looping else "stopped"
            row = rows_by_name.get(name) or Service(name=name, kind="unit", state=state)
            if row.wanted_as is not None:
                continue
            has_few_details = name not in rows_by_name or row.state == "stopped"
            if has_few_details and (in_full or described_count < REVISITS_MAX):
                described_count += 1
                described = await self._describer.describe(manager, await manager.unit(name), None)
                row = msgspec.structs.replace(described, aliases=row.aliases)
            rows_by_name[name] = with_verdict(await self._with_loop(manager, row), verdicts.get(name))
        for name, reason in self._timers.hung_jobs().items():
            row = rows_by_name.get(name) or Service(name=name, kind="unit", state="failed")
            rows_by_name[name] = msgspec.structs.replace(
                row, state="failed", health="unhealthy", reason=reason, bad=True, is_unreliable=True
            )
        return list(rows_by_name.values())

    async def _with_loop(self, manager: SystemdConnection, row: Service) -> Service:
        run = self._looping.get(row.name)
        if run is None:
            return row
        if row.bad:
            return msgspec.structs.replace(row, is_looping=True)
        messages = self._describer.failure_messages
        message = await messages.message_of(row.name, run.started_ms, own=manager.bus.own)
        return msgspec.structs.replace(
            row, reason=with_message(LOOP_REASON, message), bad=True, is_looping=True
        )

    async def _poll(self, manager: SystemdConnection) -> None:
        listed, boot = await asyncio.gather(
            manager.services("running", "auto-restart", "auto-restart-queued"), _read_boot(manager)
        )
        running = [unit for unit in listed if unit.sub == "running"]
        observations = await self._observe_running(manager, running)
        down = await self._observe_down(manager, boot, observations)
        # Checked last, so that a shutdown that began during this poll counts too.
        if down and await _is_out_of_service(manager):
            logger.debug("%s is shutting down or in rescue mode; expectations are kept", self._source)
            down = dict.fromkeys(down, Observation("unknown"))
        observations |= down
        self._expectations.update(self._source, boot, observations)
        self._schedule_next_poll(observations)

        restarting = {unit.name for unit in listed if unit.sub != "running"}
        await self._find_loops(manager, {*self._crashes.started(), *restarting, *self._loops.suspects()})
        await self._timers.poll(manager, boot, monotonic_us())

    def _is_expected(self, name: str) -> bool:
        tracked = self._expectations.remembered(self._source).get(name)
        return tracked is not None and tracked.is_expected

    async def _observe_running(
        self, manager: SystemdConnection, units: Iterable[UnitRow]
    ) -> dict[str, Observation]:
        """Returns a `running` observation for each monitored service in `units`, by name.

        A service is expected to keep running once it has been up for EXPECTED_AFTER_MS. Its uptime isn't read after
        that.
        """
        observations = {}
        new_units = []
        for unit in units:
            if self._is_expected(unit.name):
                observations[unit.name] = Observation("running")
            elif not matches_any(unit.name, UNWATCHED_UNITS):
                new_units.append(unit)
        uptimes_ms = await asyncio.gather(*(_read_uptime_ms(manager, unit) for unit in new_units))
        for unit, uptime_ms in zip(new_units, uptimes_ms, strict=True):
            observations[unit.name] = Observation("running", uptime_ms)
        return observations

    async def _observe_down(
        self, manager: SystemdConnection, boot: Boot, running: Collection[str]
    ) -> dict[str, Observation]:
        """Returns an observation for each service that ran at an earlier poll, and isn't in `running`."""
        remembered = self._expectations.remembered(self._source)
        names = [name for name in remembered if name not in running]
        if not names:
            self._sweep = Sweep()
            return {}

        observer = UnitObserver(manager, self._describer, boot)
        observations = dict.fromkeys(names, Observation("unknown"))
        for name in self._sweep.due(names):
            observations[name] = await observer.observe(name, remembered[name])
        return observations

    def _schedule_next_poll(self, observations: Mapping[str, Observation]) -> None:
        """Sets the time of the next poll.

        A poll is due when a service's uptime reaches EXPECTED_AFTER_MS, and at once while the state of a service that
        should be running is undecided.
        """
        wait_ms = inf
        for name, observation in observations.items():
            if observation.status == "running" and not self._is_expected(name):
                wait_ms = min(wait_ms, EXPECTED_AFTER_MS - observation.run_ms)
            elif observation.status in ("pending", "stranded", "unknown") and self._is_expected(name):
                wait_ms = 0
        self._due_us = monotonic_us() + wait_ms * 1000

    async def _find_loops(self, manager: SystemdConnection, candidates: Iterable[str]) -> None:
        names = [name for name in candidates if not matches_any(name, UNWATCHED_UNITS)]
        latest_runs = await asyncio.gather(*(self._read_run(manager, name) for name in names))
        runs = {name: run for name, run in zip(names, latest_runs, strict=True) if run is not None}
        looping = self._loops.update(runs)
        if looping != self._looping.keys():
            logger.debug("units in a restart loop are now: %s", sorted(looping))
        self._looping = {name: runs[name] for name in looping}

    async def _read_run(self, manager: SystemdConnection, name: str) -> Run | None:
        """Returns the latest run of a service that systemd has restarted; None for any other service."""
        try:
            path = await manager.load_unit(name)
            (restarts,) = await manager.get_all(path, "Service.NRestarts")
            if not restarts:
                return None
            active, (job_id, _), started_us, exited_us, delay_us = await manager.get_all(
                path,
                "Unit.ActiveState",
                "Unit.Job",
                "Service.ExecMainStartTimestampMonotonic",
                "Service.ExecMainExitTimestampMonotonic",
                "Service.RestartUSec",
            )
        except Refused as error:
            logger.debug("can't read the restarts of %s: %s", name, error)
            return None

        has_stopped = active in ("inactive", "failed") and not job_id
        is_periodic_task = delay_us >= LONG_RESTART_DELAY_US and not self._is_expected(name)
        if has_stopped or is_periodic_task:
            return None
        is_between_runs = active != "active" and exited_us >= started_us
        until_us = exited_us if is_between_runs else monotonic_us()
        return Run(
            restarts=restarts,
            started_ms=started_us // 1000,
            duration_ms=(until_us - started_us) // 1000,
            delay_ms=delay_us // 1000,
            has_ended=is_between_runs,
            is_expected=self._is_expected(name),
        )


async def _failed_reloads(manager: SystemdConnection) -> list[str]:
    """Returns the names of the running services whose last reload failed."""
    names = []

    async def read(unit: UnitRow) -> None:
        with log_and_ignore(logger, "reading the result of a reload", Refused):
            if await reload_failure(manager, unit.name, unit.path):
                names.append(unit.name)

    await asyncio.gather(*map(read, await manager.services("active")))
    return names


async def _read_uptime_ms(manager: SystemdConnection, unit: UnitRow) -> int:
    try:
        (ready_us,) = await manager.get_all(unit.path, "Unit.ActiveEnterTimestampMonotonic")
    except Refused as error:
        logger.debug("can't read the uptime of %s: %s", unit.name, error)
        return 0
    return (monotonic_us() - ready_us) // 1000 if ready_us else 0


async def _read_boot(manager: SystemdConnection) -> Boot:
    """Returns the id and the age of a systemd instance's latest start.

    The id includes systemd's start time as well as the kernel's boot id, because the systemd of a user or container can
    restart without a reboot.
    """
    (started_us,) = await manager.get_all(ROOT, "Manager.UserspaceTimestampMonotonic")
    return Boot(f"{boot_id()[:8]}-{started_us}", (monotonic_us() - started_us) // 1000)


async def _is_out_of_service(manager: SystemdConnection) -> bool:
    """Returns True if systemd is shutting down or in rescue mode."""
    (state,) = await manager.get_all(ROOT, "Manager.SystemState")
    if state in ("stopping", "maintenance"):
        return True
    # Until the boot has finished, some versions report `starting` even during a shutdown.
    return state in ("initializing", "starting") and "shutdown.target" in await manager.jobs()
