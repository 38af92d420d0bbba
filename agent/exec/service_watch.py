"""Finds the units and containers that a change has broken, and starts them again after its rollback.

A service is broken if it had no problem before the change, and is now failed, crashed or unhealthy, has closed all its
ports, or has rejected a reload. A requested stop is no failure, and neither is a move to another port.
"""

import asyncio
import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass

from agent.exec.change_store import Baseline
from agent.host.services.host_services import HostServices
from agent.host.services.service import START_CHECK_S, FoundService, Service, unit_state
from agent.host.services.service_ports import read_ports
from agent.host.services.systemd.reload_result import reload_failure
from agent.host.services.systemd.systemd_dbus import open_systemd
from agent.host.services.systemd.unit_control import JOB_TIMEOUT_S
from agent.host.services.systemd.unit_ends import monotonic_us
from agent.host.services.systemd.unit_lifetime import TEMPORARY_UNITS
from agent.host.services.systemd.user_units import USER_SOURCE, find_named_buses
from agent.protocol.noisy_units import matches_any
from agent.protocol.reading import READ_TIMEOUT_S
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable
from discovery.wording import some_names

logger = logging.getLogger(__name__)

SIGNAL_S = 0.25
"""Time for a service to react to a signal, which leaves no trace in its state unless the service exits."""
STAY_UP_S = 3 * START_CHECK_S
"""Time for which services are watched if one has started or reloaded since the baseline."""
BIND_S = 120.0
"""Time in which a restarted service must listen again."""


@dataclass
class ServiceWatch:
    host: HostServices

    async def baseline(self) -> Baseline:
        services, unread = await self._read()
        troubled = [row for row in services if _has_problem(row)]
        running = [row for row in services if row.state == "running" and not _has_problem(row)]
        listening = await _listening(running)
        return Baseline(wall_ms(), list(map(_key, running)), list(map(_key, troubled)), unread, listening)

    async def find_failure(self, before: Baseline) -> str:
        """Watches the services after a command has exited. Returns a description of what broke, or an empty string."""
        started_s = time.monotonic()
        await asyncio.sleep(SIGNAL_S)
        while True:
            waited_s = time.monotonic() - started_s
            services, unread = await self._read()
            changed = [row for row in services if _is_affected(row, before)]
            unsettled = {f"container:{name}" for name in self.host.containers.unsettled}
            if broken := [row for row in changed if row.bad and _key(row) not in unsettled]:
                return _describe(broken)
            if rejected := next((row for row in changed if row.reload_failed), None):
                return f"{rejected.name} did not reload ({rejected.reason})"

            unread = [source for source in unread if source not in before.unread]
            is_undecided = any(
                _key(row) in unsettled
                or (_key(row) in before.running and row.state not in ("running", "stopped"))
                for row in changed
            )
            has_started = any(row.state != "stopped" for row in changed)
            closed = await _without_ports(services, before)
            for row in closed:
                has_restarted = row.pid is None or row.pid != before.listening[_key(row)]
                if waited_s >= (BIND_S if has_restarted else STAY_UP_S):
                    return f"{row.name} no longer listens on any port"

            if unread and waited_s >= JOB_TIMEOUT_S:
                return f"{some_names(unread)} no longer responds"
            is_settling = (has_started and waited_s < STAY_UP_S) or (
                is_undecided and waited_s < JOB_TIMEOUT_S
            )
            if not (unread or closed or is_settling):
                return ""
            await asyncio.sleep(START_CHECK_S)

    async def revive(self, before: Baseline) -> list[str]:
        """Restarts the services that ran before a change and have since failed. Returns their names."""
        revived = []
        for row in sorted(await self._down(before), key=lambda row: row.start_order or 0):
            service = FoundService(row.kind, row.name)
            with log_and_ignore(logger, "starting a service after a rollback", Refused, Unreachable):
                await self.host.check("restart", service)
                await self.host.control("restart", service)
                revived.append(row.name)
        return revived

    async def still_down(self, before: Baseline) -> str:
        """Describes the services that ran before a change and are down now. Returns an empty string if there are none."""
        return _describe(await self._down(before))

    async def _down(self, before: Baseline) -> list[Service]:
        services, _ = await self._read()
        return [row for row in services if row.bad and row.state != "running" and _key(row) in before.running]

    async def _read(self) -> tuple[list[Service], list[str]]:
        """Returns the monitored services that should keep running, and the sources, such as systemd, that didn't respond."""
        # Listing every service would make systemd read all unit files, which takes ten times as long.
        active = await _active_units()
        problems = await self.host.observe(every=False, usage=False, wait_s=READ_TIMEOUT_S)
        rows = {_key(row): row for row in (*active, *self.host.containers.last_rows())}
        for row in problems.rows:
            current = rows.get(_key(row))
            # A crash loop stays listed for a while after a requested restart has ended it.
            is_over = row.recovering and current is not None and current.restarts == 0
            is_only_note = row.reload_failed and not row.bad  # `active` has the exact reason
            if not (is_over or is_only_note):
                rows[_key(row)] = row
        services = [
            row
            for row in rows.values()
            if row.kind in ("unit", "container")
            and not (row.may_exit or row.last_run or self.host.is_ignored(row))
            and not (row.kind == "unit" and matches_any(row.name, TEMPORARY_UNITS))
        ]
        unread = [each.source for each in problems.unread if not each.is_absent]
        return services, [source for source in unread if not source.startswith(USER_SOURCE)]


async def _listening(services: Sequence[Service]) -> dict[str, int | None]:
    """Returns the main pid of each service that listens on a TCP port, by key."""
    found = await asyncio.to_thread(read_ports, services) if services else []
    return {_key(row): row.pid for row, ports in found if ports.own}


async def _without_ports(services: Sequence[Service], before: Baseline) -> list[Service]:
    """Returns the running services that listened before the change, and don't now."""
    expected = [row for row in services if row.state == "running" and _key(row) in before.listening]
    listening = await _listening(expected)
    return [row for row in expected if _key(row) not in listening]


async def _active_units() -> list[Service]:
    """Returns the state, process, restarts and the time since the last start or reload of each active service."""
    units = []
    for prefix, bus in await find_named_buses():
        with log_and_ignore(logger, "listing the active units", Refused, Unreachable):
            async with open_systemd(bus) as manager:
                for unit in await manager.services("active", "reloading", "activating", "deactivating"):
                    changed_us, restarts, pid = await manager.get_all(
                        unit.path,
                        "Unit.StateChangeTimestampMonotonic",
                        "Service.NRestarts",
                        "Service.MainPID",
                    )
                    since_ms = (monotonic_us() - changed_us) // 1000
                    state = unit_state(unit.active, unit.sub)
                    failure = (
                        await reload_failure(manager, unit.name, unit.path) if state == "running" else ""
                    )
                    units.append(
                        Service(
                            name=prefix + unit.name,
                            kind="unit",
                            state=state,
                            since_ms=since_ms,
                            restarts=restarts,
                            pid=pid or None,
                            reload_failed=bool(failure),
                            reason=failure,
                        )
                    )
    return units


def _key(row: Service) -> str:
    return FoundService(row.kind, row.name).key


def _has_problem(row: Service) -> bool:
    fails_probes = row.health_check is not None and row.health_check.failures > 0
    return row.bad or row.failing or fails_probes or row.state not in ("running", "stopped")


def _is_affected(row: Service, before: Baseline) -> bool:
    """Returns True if a service had no problem `before` a change, and has since started, reloaded, stopped or failed."""
    is_recent = row.since_ms is not None and row.since_ms <= wall_ms() - before.at_ms
    if _key(row) in before.running:
        return is_recent or row.bad
    # A container without a restart policy may be somebody's `docker run`.
    return is_recent and _key(row) not in before.troubled and not (row.one_off and row.project is None)


def _describe(broken: Sequence[Service]) -> str:
    if not broken:
        return ""
    reason = f" ({broken[0].reason})" if broken[0].reason else ""
    return f"{some_names([row.name for row in broken])} failed{reason}"
