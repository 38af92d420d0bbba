"""Starts, stops and observes adopted units: existing systemd services that the spec manages.

A D-Bus connection stays open as long as any such unit is watched.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Sequence
from typing import Any

from agent.host.services.adoption_rules import FINISHED, UNMET, ObservedState, as_job
from agent.host.services.manager_watch import ManagerWatch
from agent.host.services.own_cgroup import own_unit
from agent.host.services.service import check_not_protected, unit_reason, unit_state
from agent.host.services.systemd.journalctl import FailureMessages, with_message
from agent.host.services.systemd.systemd_dbus import (
    MANAGER,
    PROPERTIES,
    ROOT,
    SYSTEMD_UNRESPONSIVE,
    SystemdConnection,
    connect,
    find_buses,
)
from agent.host.services.systemd.unit_details import (
    active_triggers,
    read_all_names,
    read_job,
    state_age_ms,
    unmet_condition,
)
from agent.host.services.systemd.unit_ends import UnitExitCauses
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

PING_INTERVAL_S = 30.0
"""Interval of pinging systemd. A hung D-Bus keeps its connections open, and otherwise looks like an idle bus."""


class SystemdManager(ManagerWatch):
    """`ServiceManager` for systemd units. A root agent uses the system instance, any other agent its user instance."""

    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node
        self._manager: SystemdConnection | None = None
        self._watches_changed = asyncio.Event()
        """Set when units were added to or removed from the watch, or systemd has read its files again."""
        self._paths: dict[str, frozenset[str]] = {}
        """Object paths of each watched unit and of its timers. An alias has the path of the unit that it stands for."""
        self._jobs: dict[str, tuple[str, ...]] = {}
        """Timer names of each watched timer-driven service, by service name."""
        self._failure_messages = FailureMessages()
        self._exit_causes = UnitExitCauses()

    async def _receive_changes(self) -> None:
        bus = next((bus for bus in await find_buses() if bus.own or os.geteuid() == 0), None)
        if bus is None:
            return
        manager = await connect(bus)
        logger.debug("connected to systemd to watch %d units", len(self._callbacks))
        closed = asyncio.ensure_future(manager.wait_closed())
        try:
            manager.signal_handlers.append(self._handle_signal)
            await manager.subscribe(f"interface='{MANAGER}',member='Reloading'")
            self._paths = {}
            while not closed.done():
                self._watches_changed.clear()
                await self._update_matches(manager)
                self._manager = manager
                self._notify_all()
                await self._wait_for_watch_change(manager, closed)
        finally:
            closed.cancel()
            self._manager = None
            manager.close()

    async def _wait_for_watch_change(self, manager: SystemdConnection, closed: asyncio.Future[None]) -> None:
        """Waits until the set of watched units changes or the connection closes, and pings systemd meanwhile."""
        changed = asyncio.ensure_future(self._watches_changed.wait())
        events: list[asyncio.Future[Any]] = [closed, changed]
        try:
            while True:
                done, _ = await asyncio.wait(
                    events, timeout=PING_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED
                )
                if done:
                    return
                await manager.ping()
        finally:
            changed.cancel()

    async def _update_matches(self, manager: SystemdConnection) -> None:
        """Updates the D-Bus signal subscriptions to match the set of watched units."""
        paths: dict[str, frozenset[str]] = {}
        for name in tuple(self._callbacks):
            # Systemd refuses an invalid unit name.
            with log_and_ignore(logger, "subscribing to a unit", Refused):
                path = await manager.load_unit(name)
                (triggers,) = await manager.get_all(path, "Unit.TriggeredBy")
                timers = [each for each in triggers if each.endswith(".timer")]
                for unit in (name, *timers):
                    await manager.keep_loaded(unit)
                timer_paths = [await manager.load_unit(timer) for timer in timers]
                paths[name] = frozenset([path, *timer_paths])

        before = set[str]().union(*self._paths.values())
        after = set[str]().union(*paths.values())
        for path in before ^ after:
            rule = f"interface='{PROPERTIES}',member='PropertiesChanged',path='{path}'"
            await manager.change_match("RemoveMatch" if path in before else "AddMatch", rule)
        self._paths = paths

    def watch(self, name: str, callback: Callable[[], None]) -> None:
        super().watch(name, callback)
        self._watches_changed.set()

    def unwatch(self, name: str) -> None:
        super().unwatch(name)
        self._watches_changed.set()

    def _handle_signal(self, path: str, interface: str, member: str, body: list[Any]) -> None:
        if member == "Reloading":
            self._watches_changed.set()  # an alias may belong to another unit now
        elif member == "PropertiesChanged":
            for name, callback in tuple(self._callbacks.items()):
                if path in self._paths.get(name, ()):
                    callback()

    def _require_connection(self) -> SystemdConnection:
        if self._manager is None:
            raise Unreachable(SYSTEMD_UNRESPONSIVE)
        return self._manager

    async def observe(self, name: str) -> ObservedState:
        """Reads the current state of a service from systemd.

        The result includes the journal's explanation for a failure, the schedule of a timer-driven service, or the
        reason why a stopped service is idle.
        """
        manager = self._require_connection()
        path = await manager.load_unit(name)
        # `own_name` is the unit's canonical name; `name` may be an alias. `job_id` is systemd's pending operation on
        # the unit (0 if none), and `changed_us` is the time of the last state change (0 if never).
        own_name, load, active, sub, changed_us, (job_id, _) = await manager.get_all(
            path,
            *("Unit.Id", "Unit.LoadState", "Unit.ActiveState", "Unit.SubState"),
            *("Unit.StateChangeTimestampMonotonic", "Unit.Job"),
        )
        if load == "not-found":
            return ObservedState(exists=False)

        result, status, code, pid, restarts = await manager.get_all(
            path,
            *("Service.Result", "Service.ExecMainStatus", "Service.ExecMainCode"),
            *("Service.MainPID", "Service.NRestarts"),
        )
        state = unit_state(active, sub)
        if job_id and state == "stopped":
            state = "starting"  # the start is queued, or a restart is between its stop and its start
        since_ms = await state_age_ms(manager, path, state, changed_us)
        is_clean = state not in ("failed", "restarting") and result in ("success", "exec-condition")
        reason = unit_reason(result, status, code) or ""
        if state in ("failed", "restarting"):
            message = await self._failure_messages.message_of(own_name, changed_us, own=manager.bus.own)
            reason = with_message(reason, message)
        crashed_before_stop = False
        if state == "failed":
            crashed_before_stop = await self._exit_causes.crashed_before_stop(manager, own_name, path)

        observed = ObservedState(
            exists=True,
            state=state,
            reason=reason,
            pid=pid or None,
            since_ms=since_ms,
            restarts=restarts,
            restart_expected=state == "restarting",
            clean=is_clean,
            crashed_before_stop=crashed_before_stop,
            masked=load == "masked",
            own_name=own_name,
            ended_at=str(changed_us) if state in ("failed", "stopped") else "",
        )

        timer_job = await read_job(manager, path)  # None unless a timer starts the service repeatedly
        if timer_job is not None:
            self._jobs[name] = timer_job.timers
            # Unlike `timer_job.failure`, `reason` includes the message from the journal.
            failure = reason if timer_job.failure else ""
            return as_job(observed, timer_job._replace(failure=failure), wall_ms())
        if state == "stopped":
            return observed._replace(idle_reason=await self._idle_reason(manager, path))
        return observed

    async def _idle_reason(self, manager: SystemdConnection, path: str) -> str:
        """Returns why a service is inactive although nobody stopped it, or an empty string if there is no reason.

        Either a start condition wasn't met, or the service is a oneshot that has finished.
        """
        condition = await unmet_condition(manager, path)
        if condition:
            return UNMET.format(condition)
        kind, began_at = await manager.get_all(
            path, "Service.Type", "Service.ExecMainStartTimestampMonotonic"
        )
        return FINISHED if kind == "oneshot" and began_at else ""

    async def start(self, name: str, triggers: Sequence[str] = ()) -> None:
        await self._check_allowed(name)
        with log_and_ignore(logger, "resetting a failed unit", Refused):
            await self._require_connection().call(ROOT, MANAGER, "ResetFailedUnit", "s", name)
        # A timer-driven service is started through its timers, so that it doesn't run off schedule.
        units = self._jobs.get(name) or (name,)
        for unit in dict.fromkeys([*triggers, *units]):
            logger.debug("starting %s", unit)
            await self._require_connection().call(ROOT, MANAGER, "StartUnit", "ss", unit, "replace")

    async def stop(self, name: str) -> Sequence[str]:
        await self._check_allowed(name)
        triggers = await active_triggers(self._require_connection(), name)
        for unit in (*triggers, name):
            logger.debug("stopping %s", unit)
            await self._require_connection().call(ROOT, MANAGER, "StopUnit", "ss", unit, "replace")
        return triggers

    async def kill(self, name: str) -> None:
        await self._check_allowed(name)
        logger.debug("killing %s", name)
        await self._require_connection().call(ROOT, MANAGER, "KillUnit", "ssi", name, "all", 9)

    async def _check_allowed(self, name: str) -> None:
        """Raises Refused `off_limits` if a unit is protected from remote starts and stops."""
        manager = self._require_connection()
        check_not_protected(await read_all_names(manager, name), own_unit(), self._node)
