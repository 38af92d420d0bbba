"""Finds out whether a systemd service was stopped on request, or ended by itself.

systemd has no property for this. The journal records stop jobs. If the journal is unreadable, the order of the unit's
timestamps usually shows the cause. Both methods also work for exits while the agent was down.
"""

# No `from __future__ import annotations`: it makes NamedTuple and TypedDict compile each field, which costs memory.

import asyncio
import contextlib
import itertools
import logging
import os
import signal
import syslog
import time
from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

from agent.host.services.systemd.journalctl import LOOKUP_TIMEOUT_S, Lookups, read_entries
from agent.host.services.systemd.systemd_dbus import Bus, SystemdConnection
from discovery.errors import Refused

logger = logging.getLogger(__name__)

type Cause = Literal["requested", "itself", "unknown"]

JOURNAL_ENTRIES = 50
SETTLED_US = 5_000_000
"""Time after which systemd's messages about a state change have reached the journal."""
SAME_MOMENT_US = 1_000_000
SAME_TRANSACTION_US = 5_000_000
"""Maximum time between two state changes that are attributed to the same stop."""
LONG_RESTART_DELAY_US = 60_000_000
"""Minimum `RestartSec=` at which a service that waits for its restart counts as down, or as a periodic task."""
SIGTERM_STATUS = 143
TERMINATING_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGPIPE)
"""Signals that systemd counts as a clean exit of a daemon."""


class UnitSnapshot(NamedTuple):
    """State of a service. Times are monotonic microseconds, and 0 if the event hasn't happened since the boot."""

    changed_us: int
    active: str
    sub: str
    job: Sequence[object]
    started_us: int
    ready_us: int
    stopping_us: int
    ended_us: int
    main_exit_us: int
    service_type: str
    remains_after_exit: bool
    result: str
    status: int
    code: int

    @property
    def has_job(self) -> bool:
        """True if systemd has queued or is running a start, stop or other job for the unit."""
        job_id = self.job[0]
        return bool(job_id)


async def read_snapshot(manager: SystemdConnection, path: str) -> UnitSnapshot:
    values = await manager.get_all(
        path,
        "Unit.StateChangeTimestampMonotonic",
        "Unit.ActiveState",
        "Unit.SubState",
        "Unit.Job",
        "Unit.InactiveExitTimestampMonotonic",
        "Unit.ActiveEnterTimestampMonotonic",
        "Unit.ActiveExitTimestampMonotonic",
        "Unit.InactiveEnterTimestampMonotonic",
        "Service.ExecMainExitTimestampMonotonic",
        "Service.Type",
        "Service.RemainAfterExit",
        "Service.Result",
        "Service.ExecMainStatus",
        "Service.ExecMainCode",
    )
    return UnitSnapshot(*values)


def monotonic_us() -> int:
    """Returns the current time on the clock of systemd's monotonic timestamps."""
    return time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000


class ManagerEntry(msgspec.Struct, frozen=True):
    """Journal entry that systemd wrote about a unit."""

    at_us: int = msgspec.field(name="__MONOTONIC_TIMESTAMP")
    job_type: str = msgspec.field(name="JOB_TYPE", default="")
    priority: int = msgspec.field(name="PRIORITY", default=syslog.LOG_INFO)


def cause_from_journal(unit: UnitSnapshot, entries: Sequence[ManagerEntry]) -> Cause:
    """Returns why an inactive or failed service ended, given systemd's entries about it, oldest first."""
    recent = [entry for entry in entries if entry.at_us >= unit.started_us]
    jobs = [entry.job_type for entry in recent if entry.job_type in ("start", "stop", "restart")]
    if jobs and jobs[-1] == "stop":
        return "requested"

    # The absence of a stop job proves nothing unless the journal was recording when the service ended.
    has_recorded_end = any(entry.at_us >= unit.ended_us - SAME_MOMENT_US for entry in recent)
    # Jobs are logged at the level `info`. With `LogLevelMax=notice` or a similar filter, only the failure is recorded.
    has_recorded_jobs = bool(jobs) or any(entry.priority >= syslog.LOG_INFO for entry in recent)
    return "itself" if has_recorded_end and has_recorded_jobs else "unknown"


def cause_from_timestamps(unit: UnitSnapshot) -> Cause:
    """Returns why an inactive or failed service ended, as far as its properties show."""
    if not unit.ready_us or unit.started_us > unit.ready_us:
        return "unknown"  # the last start didn't complete
    if unit.remains_after_exit and unit.result == "success":
        return "requested"  # such a unit would have stayed active

    exited_first = 0 <= unit.stopping_us - unit.main_exit_us < SAME_TRANSACTION_US
    if unit.stopping_us == unit.ended_us or (unit.main_exit_us and exited_first):
        return "itself"
    # systemd also stops a service for its watchdog, RuntimeMaxSec= or lack of memory.
    if unit.result not in ("success", "exit-code", "signal") or unit.main_exit_us < unit.stopping_us:
        return "unknown"
    # A service can begin its own stop, by sending STOPPING=1 or by releasing its bus name.
    may_stop_itself = unit.service_type.startswith(("notify", "dbus"))
    if may_stop_itself and unit.status != SIGTERM_STATUS:
        return "unknown"
    return "requested"


class UnitExitCauses(Lookups[Cause]):
    """Determines whether services were stopped on request or exited by themselves, and caches the result per exit."""

    async def cause(self, bus: Bus, name: str, unit: UnitSnapshot) -> Cause | None:
        """Returns why a service ended. Returns None if the cause is unknown so far, but may still appear in the
        journal.
        """

        async def read() -> Cause:
            return cause_from_journal(unit, await read_manager_entries(bus, name))

        is_settled = monotonic_us() - unit.changed_us >= SETTLED_US
        logged = await self.get(name, (unit.changed_us, is_settled), read)
        cause = cause_from_timestamps(unit) if logged is None or logged == "unknown" else logged
        logger.debug("cause of the end of %s: %s", name, cause)
        is_final = is_settled and logged is not None
        return None if cause == "unknown" and not is_final else cause

    async def crashed_before_stop(self, manager: SystemdConnection, name: str, path: str) -> bool:
        """Returns True if the main process of a failed service exited uncleanly, although no stop was requested.

        The unit's states don't show that. After a crash, systemd still runs `ExecStop=`, and with `ExecStart=-…` the
        unit's result stays `success` meanwhile, as during a requested stop. Debian's PostgreSQL is such a unit.
        """
        unit = await read_snapshot(manager, path)
        # Status 0 or a terminating signal means that an admin stopped the program directly, as with `pg_ctl stop`.
        was_terminated = unit.code == os.CLD_KILLED and unit.status in TERMINATING_SIGNALS
        if unit.status == 0 or was_terminated:
            logger.debug("%s failed, but its main process exited cleanly", name)
            return False
        return await self.cause(manager.bus, name, unit) == "itself"

    async def failed_on_request(self, manager: SystemdConnection, name: str, path: str) -> bool:
        """Returns True if a service is `failed` only because it exited uncleanly at a requested stop.

        For example, Java programs exit with status 143 on SIGTERM.
        """
        unit = await read_snapshot(manager, path)
        if unit.active != "failed" or not unit.started_us or cause_from_timestamps(unit) == "itself":
            return False
        if await self.cause(manager.bus, name, unit) != "requested":
            return False
        # A task that was aborted because it lost a dependency, such as the mount for a backup, has failed.
        was_aborted = unit.started_us > unit.ready_us
        return not (was_aborted and await stopped_dependency(manager, path, unit))


async def read_manager_entries(bus: Bus, name: str) -> list[ManagerEntry]:
    """Returns systemd's last entries about a unit in this boot; empty if the journal is unreadable."""
    uid = os.geteuid() if bus.uid is None else bus.uid
    matches = [f"USER_UNIT={name}", f"_UID={uid}"] if bus.own else [f"UNIT={name}", "_PID=1"]
    batches = read_entries(("JOB_TYPE", "PRIORITY"), ["--boot", f"--lines={JOURNAL_ENTRIES}", *matches])
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S), contextlib.aclosing(batches):
            entries = [entry async for batch in batches for entry in batch if entry]
        return msgspec.convert(entries, list[ManagerEntry], strict=False)
    except (OSError, Refused, msgspec.ValidationError) as error:
        logger.debug("can't read the journal of %s: %s", name, type(error).__name__)
        return []


async def dependency_names(manager: SystemdConnection, path: str, *properties: str) -> list[str]:
    """Returns the unit names in a unit's dependency `properties`, such as `Unit.Requires`, except for slices."""
    names = set(itertools.chain(*await manager.get_all(path, *properties)))
    # An empty slice stops because its service did, not the other way round.
    return sorted(name for name in names if not name.endswith(".slice"))


async def stopped_dependency(manager: SystemdConnection, path: str, unit: UnitSnapshot) -> str | None:
    """Returns the dependency that was stopped together with a service, even if it runs again; None if there is none."""
    began_us = unit.stopping_us if unit.stopping_us > unit.started_us else unit.ended_us
    properties = ("Unit.Requires", "Unit.Requisite", "Unit.BindsTo", "Unit.PartOf")
    for name in await dependency_names(manager, path, *properties):
        stopping_us, (job_id, _) = await manager.get_all(
            await manager.load_unit(name), "Unit.ActiveExitTimestampMonotonic", "Unit.Job"
        )
        is_simultaneous = began_us - SAME_TRANSACTION_US <= stopping_us <= unit.ended_us + SAME_TRANSACTION_US
        # The dependency's own stop job waits until its slowest dependent has stopped.
        if job_id or (stopping_us and is_simultaneous):
            return name
    return None


async def inactive_dependency(manager: SystemdConnection, path: str) -> str | None:
    """Returns a unit that a service requires and that isn't active, preferably a failed one; None if all are active."""
    inactive = None
    for name in await dependency_names(manager, path, "Unit.Requires", "Unit.Requisite", "Unit.BindsTo"):
        (active,) = await manager.get_all(await manager.load_unit(name), "Unit.ActiveState")
        if active == "failed":
            return name
        if active != "active":
            inactive = name
    return inactive
