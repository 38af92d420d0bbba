"""Lists the systemd timers and the cron jobs of this host."""

import asyncio
import logging

import msgspec

from agent.host.services.command_text import argv_text, shell_text, variable_names
from agent.host.services.systemd.property_cache import cached_properties
from agent.host.services.systemd.systemd_dbus import (
    PODMAN_CHECK,
    Bus,
    SystemdConnection,
    UnitRow,
    open_systemd,
)
from agent.host.services.systemd.unit_details import due_times_ms
from agent.host.services.systemd.user_units import USER_SOURCE, find_named_buses
from agent.protocol.lists.host_details import ListedTimer
from agent.protocol.lists.listing import ROWS_PER_NODE, Report, UnreadSource
from agent.spec.unit_names import SUFFIX
from agent.system.platform.privileges import is_container_agent, needs_root
from agent.system.processes.reader import Reader, ReaderFailed
from discovery.error_log import log_error
from discovery.wording import some_names

logger = logging.getLogger(__name__)

READ_TIMEOUT_S = 8.0


class CronRequest(msgspec.Struct, frozen=True):
    root: str = "/"


class CronJob(msgspec.Struct, frozen=True):
    """A line of a crontab, or a periodic script. `command` and `environment` aren't masked yet."""

    name: str
    schedule: str
    user: str
    command: str
    started_as: str = ""
    """The command that cron logs when it starts the job."""
    environment: list[str] = []
    next_ms: int | None = None
    last_ms: int | None = None


class Crontabs(msgspec.Struct):
    jobs: list[CronJob] = []
    notes: list[str] = []
    denied: list[str] = []
    """The files and folders that the agent may not read."""
    unit: str | None = None
    """The systemd service of the running cron daemon."""


CRONTABS = Reader("agent.host.timers.crontabs:read_crontabs", CronRequest, Crontabs, is_heavy=False)


async def read_timers() -> Report[ListedTimer]:
    buses = await find_named_buses()
    reports = await asyncio.gather(*(_read_manager(prefix, bus) for prefix, bus in buses), _read_cron())
    return Report(
        [row for report in reports for row in report.rows],
        [note for report in reports for note in report.notes],
        unread=[source for report in reports for source in report.unread],
    )


async def _read_cron() -> Report[ListedTimer]:
    if is_container_agent():
        return Report([], unread=[UnreadSource.denied("cron", "an agent in a container sees no cron jobs")])
    try:
        found = await CRONTABS.run(CronRequest(), READ_TIMEOUT_S)
    except ReaderFailed as error:
        return Report([], unread=[UnreadSource("cron", f"cron jobs are not shown: {error}")])
    rows = [
        ListedTimer(
            name=job.name,
            kind="cron",
            schedule=job.schedule,
            next_ms=job.next_ms,
            last_ms=job.last_ms,
            service=found.unit,
            user=job.user,
            command=shell_text(job.command, job.environment),
            environment=variable_names(job.environment),
        )
        for job in found.jobs[: ROWS_PER_NODE + 1]  # one more than is sent, so that the cut is noted
    ]
    reason = f"the cron jobs in {some_names(found.denied, 3)} are not shown; {needs_root()}"
    return Report(rows, found.notes, unread=[UnreadSource.denied("cron", reason)] if found.denied else [])


async def _read_manager(prefix: str, bus: Bus) -> Report[ListedTimer]:
    """Lists the timers of one systemd instance. `prefix` is `USER+` for that of another user."""
    try:
        async with (
            asyncio.timeout(READ_TIMEOUT_S),
            open_systemd(bus) as connection,
            cached_properties(connection) as manager,
        ):
            units = await manager.services(suffixes=(".timer",))
            # systemd unloads a timer that is stopped and disabled.
            files = await manager.unit_files(".timer", without=(unit.name for unit in units))
            for name in sorted({path.name for path, state in files.items() if state == "disabled"}):
                if not name.endswith("@.timer") and (unit := await manager.unit(name)).load == "loaded":
                    units.append(unit)
            shown = [
                unit for unit in units if not PODMAN_CHECK.fullmatch(unit.name.replace(".timer", SUFFIX))
            ]
            return Report(await asyncio.gather(*(_read_timer(manager, unit, prefix) for unit in shown)))
    except Exception as error:
        # A user controls the socket of their systemd, so a response may have any shape.
        log_error(logger, "listing timers", error)
        source = USER_SOURCE + prefix[:-1] if prefix else "systemd"
        return Report(
            [], unread=[UnreadSource(source, f"{source} doesn't answer, so its timers are not shown")]
        )


async def _read_timer(manager: SystemdConnection, timer: UnitRow, prefix: str) -> ListedTimer:
    unit, calendar, monotonic, realtime_us, monotonic_us, last_us = await manager.get_all(
        timer.path,
        *("Timer.Unit", "Timer.TimersCalendar", "Timer.TimersMonotonic"),
        *("Timer.NextElapseUSecRealtime", "Timer.NextElapseUSecMonotonic", "Timer.LastTriggerUSec"),
    )
    schedules = [expression for _, expression, _ in calendar]
    schedules += [f"{key.replace('USec', 'Sec')}={_span_text(span_us)}" for key, span_us, _ in monotonic]
    due_ms = due_times_ms(realtime_us, monotonic_us) if timer.active == "active" else []
    row = ListedTimer(
        name=prefix + timer.name,
        kind="timer",
        schedule="; ".join(schedules),
        next_ms=min(due_ms, default=None),
        last_ms=last_us // 1000 or None,
        service=prefix + unit,
    )
    if not unit.endswith(SUFFIX):
        return row

    state, result, status, began_us, user, commands, environment = await manager.get_all(
        await manager.load_unit(unit),
        *("Unit.SubState", "Service.Result", "Service.ExecMainStatus", "Service.ExecMainStartTimestamp"),
        *("Service.User", "Service.ExecStart", "Service.Environment"),
    )
    return msgspec.structs.replace(
        row,
        last_ms=max(last_us, began_us) // 1000 or None,  # the service may have been started manually
        result=_run_result(state, result, status, began_us),
        user=user or prefix[:-1] or (None if manager.bus.own else "root"),
        command="; ".join(argv_text(argv, environment) for _, argv, *_ in commands) or None,
        environment=variable_names(environment),
    )


def _span_text(span_us: int) -> str:
    """Formats a time span without rounding, in the largest unit of which it is a whole multiple."""
    seconds = span_us // 1_000_000
    units = {"d": 86_400, "h": 3600, "min": 60, "s": 1}
    return next(f"{seconds // size}{unit}" for unit, size in units.items() if seconds % size == 0)


def _run_result(sub_state: str, result: str, status: int, began_us: int) -> str | None:
    if sub_state.startswith(("start", "running")):
        return "running"
    if result != "success":
        return "failed"
    # systemd also reports success for a service that hasn't run since the boot, and after `reset-failed`.
    return "succeeded" if began_us and status == 0 else None
