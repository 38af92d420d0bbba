"""Lists the systemd services of this host, and keeps the last result for times when systemd doesn't respond."""

import asyncio
import logging
import os
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from functools import partial

import msgspec

from agent.host.log_query import LogQuery
from agent.host.services.expectations import Expectations
from agent.host.services.process_table import user_of
from agent.host.services.service import USER_SEPARATOR, Outcome, Service, mark_stale, unit_state
from agent.host.services.systemd.journalctl import (
    FailureMessages,
    journal_permission_message,
    may_read_journal,
)
from agent.host.services.systemd.run_history import RunHistory
from agent.host.services.systemd.systemd_dbus import (
    SystemdConnection,
    UnitRow,
    find_bus,
    is_user_bus_missing,
    open_systemd,
)
from agent.host.services.systemd.unit_control import UnitControl, find_unit
from agent.host.services.systemd.unit_crashes import units_changed_ns
from agent.host.services.systemd.unit_ends import monotonic_us
from agent.host.services.systemd.unit_rows import UnitDescriber, aged, brief_row, with_installed_services
from agent.protocol.api.logs import SentLine
from agent.protocol.lists.listing import Report, UnreadSource
from agent.protocol.reading import NEVER, READ_TIMEOUT_S, Reading
from agent.spec.unit_names import OTHER_SUFFIXES, SUFFIX
from agent.system.files.path_calls import call_on_path
from agent.system.processes.machine import machine
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
lazy from agent.host.services.systemd.merged_unit_log import read_unit_log
lazy from agent.host.services.systemd.problem_units import ProblemUnits
lazy from agent.host.services.systemd.property_cache import cached_properties
lazy from agent.host.services.systemd.timer_runs import TimerRuns
lazy from agent.host.services.systemd.unit_sweep import REVISITS_MAX
lazy from agent.host.services.systemd.unit_watch import UnitWatch

logger = logging.getLogger(__name__)

LIST_TIMEOUT_S = 4.5
"""Timeout for listing units. After a timeout, the host's other services are still shown."""
STATES_MAX_AGE_S = 300.0
"""Time for which the states of services are reused while no unit starts or stops."""
NO_SYSTEMD = "systemd doesn't answer, so its units are not shown"
ACTIVE_STATES = frozenset({"running", "restarting", "starting", "stopping", "failed"})

type ListUnits = Callable[[SystemdConnection], Awaitable[list[Service]]]


class SystemdServices:
    """systemd services of this host. A non-root agent lists system and user services, but controls only the user's."""

    def __init__(
        self,
        wanted_as: Callable[[], dict[str, str]],
        expectations: Expectations | None = None,
        uid: int | None = None,
        runs: RunHistory | None = None,
    ) -> None:
        self._adopted_names = wanted_as
        """Returns a map from unit name to the daemon in the spec that manages the unit."""
        failure_messages = FailureMessages(uid)
        self._describer = UnitDescriber(failure_messages)
        self._control = UnitControl(failure_messages)
        self._problems: dict[bool, ProblemUnits] = {}
        self._states = Report[Service]([])
        self._states_changed_ns: int | None = None
        self._states_at = NEVER
        self._expectations = expectations or Expectations()
        self._watches: dict[bool, UnitWatch] = {}
        self._run_history = runs or RunHistory()
        self._timer_runs: dict[bool, TimerRuns] = {}
        self._readings: dict[str, dict[bool, Reading[list[Service]]]] = {}
        """Last result of each kind of request, for the user's systemd (key True) and the system's (key False)."""

    async def rows(self, every: bool, wait_s: float | None = None) -> Report[Service]:
        """Lists the services that have failed, crashed recently or are in the spec; with `every`, all installed services."""
        request = "all" if every else "short"
        report = await self._read(request, partial(self._list_rows, every=every), wait_s)
        for own, reading in self._readings[request].items():
            if any(row.bad for row in reading.value) and not await may_read_journal(own=own):
                note = (
                    f"the log lines that say why a service failed are missing: {journal_permission_message()}"
                )
                return report._replace(notes=[note])
        return report

    async def named(self, names: Iterable[str]) -> Report[Service]:
        """Returns a row for each unit in `names` that exists, whatever its state.

        After a mass failure, alerting asks for hundreds of units. Those beyond REVISITS_MAX get only a state, even if
        removed.
        """
        return await self._read("named", partial(self._list_named, names=names))

    async def _list_named(self, manager: SystemdConnection, names: Iterable[str]) -> list[Service]:
        adopted = self._adopted_names()

        async def describe(name: str) -> Service | None:
            # A container's name may have a unit suffix, yet be invalid.
            with log_and_ignore(logger, "reading a unit by name", Refused):
                unit = await manager.unit(name)
                if unit.load != "not-found" or unit.active != "inactive":
                    return await self._describer.describe(manager, unit, adopted.get(name))
            return None

        names = [name for name in names if name.endswith((SUFFIX, *OTHER_SUFFIXES))]
        rows = list(filter(None, await asyncio.gather(*map(describe, names[:REVISITS_MAX]))))
        # systemd unloads an inactive unit. Another user's units are read from that user's systemd.
        if others := [name for name in names[REVISITS_MAX:] if USER_SEPARATOR not in name]:
            loaded = {unit.name: unit for unit in await manager.services(suffixes=(SUFFIX, *OTHER_SUFFIXES))}
            units = (loaded.get(name) or UnitRow(name, "", "inactive", "dead", "") for name in others)
            rows += [brief_row(unit, adopted.get(unit.name)) for unit in units]

        wanted = {row.name for row in rows}
        if not rows:
            return []
        watch = self._watch_of(manager)
        await watch.poll(manager, is_urgent=True)
        rows = await watch.apply(manager, rows)
        rows = await self._with_failed_runs(manager, rows, has_all_failures=False)
        return [row for row in rows if row.name in wanted]

    def _problems_of(self, manager: SystemdConnection) -> ProblemUnits:
        if manager.bus.own not in self._problems:
            self._problems[manager.bus.own] = ProblemUnits(self._describer)
        return self._problems[manager.bus.own]

    async def _with_failed_runs(
        self,
        manager: SystemdConnection,
        rows: list[Service],
        *,
        has_all_failures: bool = True,
        is_client_request: bool = False,
    ) -> list[Service]:
        """Returns `rows` plus the timer-driven services for which the agent has recorded a failed run.

        Pass `has_all_failures` if `rows` includes every failed unit. Only then are the records updated first.
        """
        own = manager.bus.own
        if own not in self._timer_runs:
            self._timer_runs[own] = TimerRuns(self._source(own=own), self._run_history)
        if has_all_failures:
            await self._timer_runs[own].update(manager, rows, is_client_request=is_client_request)
        return self._timer_runs[own].apply(rows, self._adopted_names())

    def _watch_of(self, manager: SystemdConnection) -> UnitWatch:
        own = manager.bus.own
        if own not in self._watches:
            crashes = self._problems_of(manager).crashes
            self._watches[own] = UnitWatch(
                self._source(own=own), self._expectations, self._describer, crashes
            )
        return self._watches[own]

    @property
    def is_due(self) -> bool:
        """True if the units should be polled although none has started or stopped."""
        is_incomplete = any(each.crashes.is_incomplete for each in self._problems.values())
        return is_incomplete or any(watch.is_due for watch in self._watches.values())

    async def states(self) -> Report[Service]:
        """Lists only the names and states of loaded services, which takes one D-Bus call per systemd instance."""
        return await self._read("states", _list_states)

    async def cached_states(self) -> Report[Service]:
        """Returns the result of `states()`, from the cache if no unit has started or stopped since the last query."""
        changed_ns = None
        with log_and_ignore(logger, "checking for started or stopped units", OSError):
            changed_ns = await call_on_path("the folder of systemd's units", units_changed_ns)
        is_unchanged = changed_ns is not None and changed_ns == self._states_changed_ns
        is_fresh = time.monotonic() - self._states_at < STATES_MAX_AGE_S
        # The other states can end without a start or stop, as when a service becomes ready.
        is_steady = all(row.state in ("running", "stopped") for row in self._states.rows)
        has_responded = all(each.is_absent for each in (*self._states.unread, *self.unread()))
        if not (is_unchanged and is_fresh and is_steady and has_responded):
            self._states = await self.states()
            self._states_changed_ns = changed_ns
            self._states_at = time.monotonic()
        return self._states

    async def failed(self, *, is_unchanged: bool = False) -> list[Service]:
        """Returns the failed units, including crashed services that systemd is about to restart or just restarted.

        `is_unchanged` means that no unit has started or stopped since the last call, so old failures come from the
        cache. Reading a failure takes about 30 D-Bus calls, and hosts accumulate hundreds.
        """
        report = await self._read(
            "failed", partial(self._list_failed, is_unchanged=is_unchanged), READ_TIMEOUT_S + 1
        )
        return list(report.rows)

    def unread(self, request: str | None = "failed") -> list[UnreadSource]:
        """Returns the systemd instances that didn't respond to their latest query.

        `request` names the query to consider, such as "failed" for the list of failed units. With None, both the "failed"
        query, on which alerts depend, and the latest query of any kind are considered.
        """
        readings = list(self._readings.get(request or "failed", {}).values())
        if request is None:
            by_time = sorted(self._all_readings(), key=lambda reading: max(reading.tried_at, reading.late_at))
            readings += {reading.source: reading for reading in by_time}.values()
        return list({each.source: each for reading in readings for each in reading.unread()}.values())

    def sources(self) -> set[str]:
        """Returns the names of the systemd instances that have responded at least once."""
        return {reading.source for reading in self._all_readings() if reading.read_at != NEVER}

    def _all_readings(self) -> list[Reading[list[Service]]]:
        return [reading for by_bus in self._readings.values() for reading in by_bus.values()]

    def _source(self, *, own: bool) -> str:
        return "systemd --user" if own else "systemd"

    def _instances(self) -> tuple[bool, ...]:
        """Returns the systemd instances to read: True for the user's, and False for the system's.

        The user's instance comes first, so that a user unit hides a system unit of the same name.
        """
        return (True, False) if os.geteuid() else (False,)

    async def _refresh(
        self, reading: Reading[list[Service]], list_units: ListUnits, wait_s: float, *, own: bool
    ) -> None:
        await reading.refresh(partial(_query_manager, reading, list_units, own=own), wait_s)
        # Removing dbus-user-session leaves a dead socket until the next boot, which needs the same advice.
        if own and reading.is_absent:
            reading.reason = _missing_user_bus_note()

    async def _read(
        self, request: str, list_units: ListUnits, wait_s: float | None = None
    ) -> Report[Service]:
        """Runs `list_units` on each systemd instance. An unresponsive instance contributes its last known services."""
        rows_by_name: dict[str, Service] = {}
        unread: list[UnreadSource] = []
        readings = self._readings.setdefault(request, {})
        for own in self._instances():
            reading = readings.setdefault(own, Reading(self._source(own=own), []))
            await self._refresh(reading, list_units, wait_s or LIST_TIMEOUT_S, own=own)
            failed = self._readings.get("failed", {}).get(own, reading)
            for row in _freshest_rows(reading, failed):
                rows_by_name.setdefault(row.name, row)
            age_ms = failed.age_ms if reading.age_ms is None else reading.age_ms
            unread += [msgspec.structs.replace(each, age_ms=age_ms) for each in reading.unread()]
        return Report(list(rows_by_name.values()), unread=unread)

    async def _list_failed(self, manager: SystemdConnection, is_unchanged: bool) -> list[Service]:
        """Lists the failed and recently crashed units of one systemd instance."""
        problems = await self._problems_of(manager).rows(manager, is_unchanged=is_unchanged)
        read_at = time.monotonic()
        watch = self._watch_of(manager)
        await watch.poll(manager)
        rows = await self._with_failed_runs(manager, await watch.apply(manager, problems))
        # An alert's `for` counts from the failure, so the time that a slow host took since then must not get lost.
        listed = {row.name for row in problems}
        return [aged(row, read_at) if row.name in listed else row for row in rows if row.bad]

    async def _list_rows(self, manager: SystemdConnection, every: bool) -> list[Service]:
        adopted = self._adopted_names()
        loaded = {unit.name: unit for unit in await manager.services()}
        problems = self._problems_of(manager)
        rows = [row for row in await problems.rows(manager, in_full=every) if row.name not in adopted]
        described = {row.name for row in rows}

        async def describe(connection: SystemdConnection, unit: UnitRow) -> Service:
            row = await self._describer.describe(connection, unit, adopted.get(unit.name))
            return problems.with_crashes(row)

        def needs_details(unit: UnitRow) -> bool:
            is_active = unit_state(unit.active, unit.sub) in ACTIVE_STATES
            return unit.name in adopted or (every and is_active and unit.name not in described)

        units = filter(needs_details, loaded.values())
        if every:
            async with cached_properties(manager) as cached:
                rows += await asyncio.gather(*(describe(cached, unit) for unit in units))
                rows = await with_installed_services(cached, rows, loaded)
        else:
            rows += await asyncio.gather(*(describe(manager, unit) for unit in units))
        watch = self._watch_of(manager)
        await watch.poll(manager, is_urgent=not every)
        rows = await watch.apply(manager, rows, with_notes=True, in_full=every)
        return await self._with_failed_runs(manager, rows, is_client_request=True)

    async def control(self, verb: str, name: str, own_unit: str | None, node: str) -> Outcome:
        """Starts, stops or restarts a unit. Raises Refused if the command is not allowed or fails."""
        source = self._source(own=os.geteuid() != 0)
        verdict = self._expectations.verdicts(source).get(name)
        if verb == "start" and verdict is not None and verdict.is_missing and await _has_no_processes(name):
            logger.debug("%s is active without processes; restarting it instead of starting it", name)
            verb = "restart"  # systemd ignores the start of an init script that it still considers active
        outcome = await self._control.control(verb, name, own_unit, node)
        if verb == "stop":
            self._expectations.record_stop(source, name, monotonic_us())
        return outcome

    def read_log(self, name: str, query: LogQuery) -> AsyncGenerator[SentLine]:
        return read_unit_log(name, query)


async def _has_no_processes(name: str) -> bool:
    """Returns True if a service is active although all of its processes have exited."""
    location = await find_unit(name)
    if location is None:
        return False
    bus, _ = location
    async with open_systemd(bus) as manager:
        return any(unit.name == name for unit in await manager.services("exited"))


async def _query_manager(reading: Reading[list[Service]], list_units: ListUnits, *, own: bool) -> None:
    """Runs `list_units` on the user's (`own`) or the system's systemd, and stores the result in `reading`."""
    bus = await find_bus(own=own)
    if bus is not None:
        async with open_systemd(bus, READ_TIMEOUT_S / 3) as manager:
            reading.succeed(await list_units(manager))
    elif not own and not machine().is_isolated:
        reading.fail(NO_SYSTEMD, is_absent=reading.read_at == NEVER, is_denied=os.geteuid() != 0)
    elif await is_user_bus_missing():
        reading.fail(_missing_user_bus_note(), is_absent=True)
    else:  # a user's systemd exits at the last logout, so there are no user services
        reading.succeed([])


def _freshest_rows(reading: Reading[list[Service]], failed: Reading[list[Service]]) -> list[Service]:
    """Returns the cached service list `reading`, with the most recent information about failures.

    `failed` is the separately cached list of failed services. If `reading` is stale and `failed` is newer, the rows of
    `failed` replace the failed rows of `reading`.
    """
    rows = [mark_stale(row, reading.ago_ms) for row in reading.value]
    if reading.ago_ms and failed.read_at > reading.read_at:
        failures = [mark_stale(row, failed.age_ms) for row in failed.value]
        return failures + [row for row in rows if not row.bad]
    return rows


async def _list_states(manager: SystemdConnection) -> list[Service]:
    states = {unit.name: unit_state(unit.active, unit.sub) for unit in await manager.services()}
    return [
        Service(name=name, kind="unit", state=state, bad=state == "failed") for name, state in states.items()
    ]


async def user_bus_notes() -> list[str]:
    """Returns a note if `systemctl --user` services can't be listed because dbus-user-session isn't installed."""
    return [_missing_user_bus_note()] if await is_user_bus_missing() else []


def _missing_user_bus_note() -> str:
    uid = os.geteuid()
    return (
        f"the services that {user_of(uid)} starts with `systemctl --user` are not shown; install the package "
        f"dbus-user-session there, then run `systemctl restart user@{uid}` as root"
    )
