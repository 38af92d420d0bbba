"""Reads the state of this host's services, so that their health before and after a job can be compared."""

import asyncio
import logging
from collections.abc import Collection, Sequence
from typing import NamedTuple

from agent.host.log_query import LogQuery
from agent.host.services.failing import STABLE_RUN_MS
from agent.host.services.host_services import HostServices
from agent.host.services.listening_ports import Ports
from agent.host.services.service import USER_SEPARATOR, FoundService, HealthCheck, Service
from agent.host.services.service_ports import read_ports
from agent.host.services.systemd.systemd_dbus import open_systemd
from agent.host.services.systemd.unit_lifetime import Lifetime, is_idle, read_lifetime
from agent.host.services.systemd.user_units import USER_SOURCE, find_named_buses
from agent.jobs.gate_conditions import MIGRATED, SeenService, UnmetCondition, has_settled, read_failure
from agent.protocol.api.logs import SentLine
from agent.protocol.lists.listing import Report
from agent.protocol.lists.problem import OUTPUT_LINES
from agent.protocol.reading import READ_TIMEOUT_S
from agent.text.cause_line import LINES_READ, cause_line
from agent.text.masking import Source, mask
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

NO_PORTS = Ports(frozenset(), frozenset())


class ServiceScan(NamedTuple):
    services: list[SeenService]
    """All services of the host. A unit or container that the spec adopts appears only as its daemon."""
    unread: list[UnmetCondition]
    """Service managers and container engines that didn't respond."""


async def scan_services(host: HostServices, baseline: Collection[str] = ()) -> ServiceScan:
    """Reads all services of the host, and their listening ports. `baseline` is as for `observe_services`."""
    report = await observe_services(host, baseline)
    ports = await asyncio.to_thread(_read_ports, report.rows)
    # A guest stands for its own unit, which stops when the guest migrates.
    guest_units = {f"unit:{row.guest_unit}" for row in report.rows if row.guest_unit}
    services = [
        _to_seen_service(row, ports.get(_key(row), NO_PORTS), host.is_ignored(row))
        for row in report.rows
        if not row.wanted_as and _key(row) not in guest_units
    ]
    if any(key.startswith("guest:") for key in baseline):
        services += [SeenService("guest", guest_id, MIGRATED) for guest_id in host.moved_guests()]
    return ServiceScan(services, read_failures(report))


async def scan_unlisted_units(
    host: HostServices, keys: Collection[str], seen: Sequence[SeenService]
) -> ServiceScan:
    """Reads the units in `keys` that exist but aren't in `seen`. systemd lists no stopped instance of a template."""
    unlisted = {key for key in keys if key.startswith("unit:")} - {service.key for service in seen}
    if not unlisted:
        return ServiceScan([], [])
    report = await host.observe(
        every=True, names=[key.removeprefix("unit:") for key in unlisted], usage=False
    )
    rows = [row for row in report.rows if _key(row) in unlisted]
    services = [_to_seen_service(row, NO_PORTS, host.is_ignored(row)) for row in rows]
    return ServiceScan(services, read_failures(report))


async def observe_services(host: HostServices, baseline: Collection[str] = ()) -> Report[Service]:
    """Lists all services of the host.

    `baseline` holds the `KIND:NAME` of the services that ran before the job. A user's unresponsive systemd instance is
    reported only if one of those services belongs to it.
    """
    # A slow host can miss the timeout for clients every time, which would hold the job up for good.
    report = await host.observe(every=True, usage=False, wait_s=READ_TIMEOUT_S)
    return _without_unreadable_users(report, baseline)


def read_failures(report: Report[Service]) -> list[UnmetCondition]:
    return [read_failure(each.source, each.reason) for each in report.unread if not each.is_absent]


def _without_unreadable_users(report: Report[Service], baseline: Collection[str]) -> Report[Service]:
    """Returns `report` without the units and read errors of users whose systemd instance doesn't respond.

    A read error holds up a rolling job, so any user could otherwise block jobs. A user is kept if one of their units is
    in `baseline`, the services that ran before the job.
    """
    rows = report.rows
    unread = []
    for gap in report.unread:
        prefix = f"unit:{gap.source.removeprefix(USER_SOURCE)}{USER_SEPARATOR}"
        if gap.source.startswith(USER_SOURCE) and not any(key.startswith(prefix) for key in baseline):
            logger.debug("the health gate skips the unresponsive %s", gap.source)
            rows = [row for row in rows if not _key(row).startswith(prefix)]
        else:
            unread.append(gap)
    return report._replace(rows=rows, unread=unread)


async def read_lifetimes(units: Collection[str]) -> dict[str, Lifetime]:
    """Classifies each unit as long-running, temporary and so on. Raises Unreachable or Refused if systemd can't be
    read."""
    lifetimes: dict[str, Lifetime] = {}
    if not units:
        return lifetimes
    for prefix, bus in await find_named_buses():
        if not any(name.startswith(prefix) for name in units):
            continue
        try:
            async with open_systemd(bus) as manager:
                for unit in await manager.services("active", "reloading", "refreshing"):
                    name = prefix + unit.name
                    if name in units and name not in lifetimes:
                        lifetimes[name] = await read_lifetime(manager, unit.name, unit.path)
        except Unreachable as error:
            # A user's bus can leave its socket behind. If the bus does have units, they are missing below.
            logger.debug("no unit lifetimes from %s: %s", bus.address, error)
    for name in units:
        if name not in lifetimes:
            # The unit may also have exited a moment ago. The caller scans again in either case.
            raise Unreachable(f"no details about {name}")
    return lifetimes


async def find_idle_units(stopped_units: Collection[str]) -> set[str]:
    """Returns the stopped units that an active socket, path or timer starts on demand, such as Ubuntu's sshd."""
    idle: set[str] = set()
    if not stopped_units:
        return idle
    for prefix, bus in await find_named_buses():
        if not any(name.startswith(prefix) for name in stopped_units):
            continue
        try:
            async with open_systemd(bus) as manager:
                for name in stopped_units:
                    unit = name.rpartition(USER_SEPARATOR)[2]
                    if name == prefix + unit and await is_idle(manager, unit):
                        idle.add(name)
        except (Refused, Unreachable) as error:
            logger.debug("triggers are unknown, so stopped units count as down: %s", error)
    return idle


async def read_recent_log(host: HostServices, key: str) -> list[str]:
    """Returns the last log lines of the unit or container `key`, masked for a notification. Empty on errors.

    A notification quotes only a few lines, so the line that best explains a container's failure is repeated at the end.
    """
    kind, _, name = key.partition(":")
    service = FoundService("unit" if kind == "unit" else "container", name)
    lines: list[SentLine] = []
    with log_and_ignore(logger, "reading a service's log", Refused, Unreachable, OSError):
        async with asyncio.timeout(READ_TIMEOUT_S):
            lines = [line async for line in host.read_log(service, LogQuery(limit=LINES_READ))]
    texts: list[str] = [mask(Source.QUOTED_LOG, line["line"]) for line in lines]
    if kind == "unit":
        return texts  # a unit's log includes earlier runs, and its reason already quotes the cause
    cause = cause_line((line["at_ms"], line["line"]) for line in lines)
    if cause and not any(cause in text for text in texts[-OUTPUT_LINES:]):
        texts.append(f"likely cause: {cause}")
    return texts


def _key(row: Service) -> str:
    if row.wanted_as:
        return f"daemon:{row.wanted_as}"
    return f"{row.kind}:{row.id}"


def _to_seen_service(row: Service, ports: Ports, is_ignored: bool) -> SeenService:
    is_crash_looping = row.failing and row.health != "unhealthy"
    has_just_started = not has_settled(row.since_ms, STABLE_RUN_MS, None)
    is_paused_guest = row.kind == "guest" and row.health == "degraded"
    # A unit that is restarted in a loop may be seen between two runs. Its problem counts, not its exit.
    has_exited = row.has_exited and row.state == "running" and not row.bad
    return SeenService(
        kind=row.kind,
        name=row.name,
        state="exited" if has_exited else row.state,
        enabled=bool(row.enabled),
        since_ms=row.since_ms,
        health=row.health,
        reason=row.reason,
        by_hand=row.by_hand,
        own_ports=ports.own,
        open_ports=ports.open,
        wildcards=ports.wildcards,
        is_unsteady=bool(row.restarts) and (is_crash_looping or has_just_started),
        is_ignored=is_ignored,
        may_exit=row.may_exit,
        health_check=HealthCheck("paused") if is_paused_guest else row.health_check,
        aliases=row.aliases,
        dependents=row.dependents,
        guest_id=row.guest_id,
        start_delay_ms=row.start_delay_ms,
        restorable=row.restorable,
        start_order=row.start_order or 0,
    )


def _read_ports(rows: Sequence[Service]) -> dict[str, Ports]:
    """Returns the listening ports of each service, by key. Does blocking I/O."""
    # An adopted service has the key of its daemon. It comes last, so that its ports replace the daemon's.
    return {_key(row): ports for row, ports in read_ports(sorted(rows, key=lambda row: bool(row.wanted_as)))}
