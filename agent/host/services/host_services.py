"""Services of one host in one list: the node's daemons, units, containers and guests; and the host's processes."""

import asyncio
import contextlib
import logging
import os
import re
import time
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec

from agent.host.log_query import LogQuery, select_lines
from agent.host.services.containers.container_ends import ExitTracker
from agent.host.services.containers.container_inspection import Container
from agent.host.services.containers.container_services import Containers
from agent.host.services.containers.engine_sockets import other_users_note
from agent.host.services.expectations import Expectations
from agent.host.services.failing import FailingServices
from agent.host.services.guests.guest_services import Guests
from agent.host.services.listening_ports import PortOwners
from agent.host.services.own_cgroup import own_unit
from agent.host.services.process_owners import ProcessOwners
from agent.host.services.process_table import (
    Process,
    ProcessScan,
    ProcessTable,
    age_ms,
    command_of,
    user_of,
)
from agent.host.services.restart_loops import Crash, repeated_crashes, with_repeated_crashes
from agent.host.services.service import (
    DAEMON_STATES,
    INTERNAL_FIELDS,
    STOPPED_ON_HOST,
    FoundService,
    Outcome,
    Service,
    short_list,
    sort_services,
    without_cluster_resources,
)
from agent.host.services.service_lookup import ServiceLookup
from agent.host.services.systemd.run_history import RunHistory
from agent.host.services.systemd.systemd_dbus import Bus
from agent.host.services.systemd.systemd_services import SystemdServices
from agent.host.services.systemd.unit_control import check_controllable
from agent.host.services.systemd.user_units import UserUnits
from agent.protocol.api.lists import OwnExtras
from agent.protocol.api.logs import NO_GUEST_LOG, SentLine
from agent.protocol.lists.daemons import OwnDaemon
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import CUT, Query, Report, UnreadSource
from agent.protocol.lists.processes import LIMIT, LIMIT_MAX, ListedProcess
from agent.protocol.ops.op_args import Service as ServiceArgs
from agent.system.platform.os_info import host_name
from agent.system.processes.machine import machine
from agent.system.processes.process_id import boot_id
from discovery.errors import Refused
lazy from agent.host.services.containers.container_control import ContainerControl, check_not_own

logger = logging.getLogger(__name__)

HIDEPID_NOTE = (
    "/proc hides the processes of other users (hidepid), so they are not shown; "
    "an agent that runs as root shows them"
)


class HostServices:
    """Services and processes on the host of one node.

    `daemons()` returns the rows of `qd daemons` for this node. `adopted()` maps (kind, name) of each unit or container
    that the spec manages to its daemon. `stopped_by(name)` returns the operator who stopped a service with `qd`.
    `crashes(name)` returns (age, length of the run, reason) for a daemon's latest crashes. `ignored` holds name patterns of
    services that never alert.
    """

    def __init__(
        self,
        who: Mapping[str, Any],
        *,
        daemons: Callable[[], list[OwnDaemon]],
        adopted: Callable[[], Mapping[tuple[str, str], str]],
        stopped_by: Callable[[str], str | None],
        crashes: Callable[[str], Iterable[tuple[int, int, str]]] = lambda name: (),
        ignored: Iterable[str] = (),
        ends: ExitTracker | None = None,
        expectations: Expectations | None = None,
        runs: RunHistory | None = None,
    ) -> None:
        self._expectations = expectations or Expectations()
        hostname = who["node"] if machine().is_simulated else host_name()
        host = {"host": hostname, "boot": boot_id()[:8], "root": os.geteuid() == 0}
        self._node_fields = {**who, **host}
        self.node = str(who["node"])
        self._daemons = daemons
        self._stopped_by = stopped_by
        self._crashes = crashes
        self._adopted = adopted
        self._units = SystemdServices(lambda: self._adopted_names("unit"), self._expectations, runs=runs)
        self._users = UserUnits(self._expectations, runs)
        self.containers = Containers(
            lambda: self._adopted_names("container"),
            lambda name: stopped_by(f"container:{name}"),
            ends,
            self._expectations,
        )
        self._guests = Guests(self._expectations, lambda: self.containers.names.values())
        self._lookup = ServiceLookup(self.node, self._users, self.containers, self._guests)
        self._processes = ProcessTable()
        self._failing = FailingServices(ignored)
        self.ports = PortOwners()

    def _adopted_names(self, kind: str) -> dict[str, str]:
        """Maps each unit or container (`kind`) that the spec manages to the name of its daemon in the spec."""
        adopted = self._adopted().items()
        return {name: daemon for (service_kind, name), daemon in adopted if service_kind == kind}

    def _daemon_services(self) -> list[Service]:
        daemons = (_daemon_service(row, self._stopped_by) for row in self._daemons())
        return [self._with_repeated_crashes(daemon) for daemon in daemons]

    def _with_repeated_crashes(self, daemon: Service) -> Service:
        crashes = []
        last_reason = None
        for ago_ms, run_ms, reason in self._crashes(daemon.name):
            # The stored history of crashes has each cause only as text.
            was_killed = reason.startswith(("killed", "crashed"))
            # Every restart of an adopted service is recorded, also one by design. If the cause is missing here, the
            # service's own row has it.
            if was_killed or reason.startswith("exit status") or self._adopted_by(daemon.name) is None:
                crashes.append(Crash(-ago_ms, run_ms, was_killed))
                last_reason = reason
        return with_repeated_crashes(daemon, repeated_crashes(crashes, 0), last_reason)

    def adopting_daemon(self, name: str) -> str | None:
        """Returns the daemon of the spec that manages a unit or container, or None."""
        return self._adopted_names("unit").get(name) or self._adopted_names("container").get(name)

    def adopted_units(self) -> list[str]:
        """Returns the names of the systemd units that the spec manages."""
        return list(self._adopted_names("unit"))

    async def services(
        self, every: bool, names: Sequence[str] | None = None, *, usage: bool = True
    ) -> Report[Row]:
        """Lists services for a client, problems first. Without `every`, lists only daemons, and failed or managed services.

        `names` restricts which systemd units are read. `usage` adds CPU and memory use.
        """
        report = await self.observe(every, names, usage=usage)
        return Report(self._client_rows(report.rows), report.notes, unread=report.unread)

    def set_ignored(self, patterns: Iterable[str]) -> None:
        """Replaces the name patterns of the services that never alert."""
        self._failing.ignored = tuple(patterns)

    def is_ignored(self, service: Service) -> bool:
        """Returns True for a unit or container that this host doesn't monitor. Daemons are always monitored."""
        return service.kind != "daemon" and self._failing.is_ignored_by_name(service)

    async def observe(
        self,
        every: bool,
        names: Sequence[str] | None = None,
        *,
        usage: bool = True,
        wait_s: float | None = None,
    ) -> Report[Service]:
        """Lists the host's services as `Service` objects, including their internal fields.

        `every` includes healthy services, as `--all` does. `names` restricts which units are read. `usage` adds CPU
        and memory use. `wait_s` overrides the timeout for systemd's list of units.
        """
        if names is None:
            unit_request = self._users.rows(self._units.rows(every, wait_s), every)
        else:
            unit_request = self._users.named(self._units.named(names), names)
        units, containers, guests = await asyncio.gather(
            unit_request, self.containers.rows(), self._guests.rows()
        )
        daemons = self._daemon_services()

        reasons = {daemon.name: daemon.reason for daemon in daemons}
        services = [*daemons, *guests.rows]
        for row in (*units.rows, *containers.rows):
            if row.state != "running" and not row.reason:
                # The daemon that adopts a service (named by `wanted_as`) may know why the service is down.
                row = msgspec.structs.replace(row, reason=reasons.get(row.wanted_as or ""))
            services.append(row)

        services = without_cluster_resources(services)
        shown = sort_services(services if every else short_list(services))
        notes = list(units.notes)
        if usage:
            is_any_running = any(row.state not in ("stopped", "failed") for row in shown)
            scan = await self._processes.sample(cpu=is_any_running)
            owners = ProcessOwners(scan, self.containers.names, daemons, guests=guests.rows)
            shown = [owners.with_usage(row) for row in shown]
            if await asyncio.to_thread(self.ports.has_new_sockets, on_any_port=True):
                await self._learn_port_owners()
            notes += visibility_notes(scan, self.containers.names)
        rows = self.without_duplicate_alerts(self._failing.evaluate(shown, time.monotonic()))
        return Report(rows, notes, unread=[*units.unread, *containers.unread, *guests.unread])

    def without_duplicate_alerts(self, services: Sequence[Service]) -> list[Service]:
        """Returns the services with one alert per failed guest: its own, or its unit's if the spec manages the unit."""
        if not any(row.failing for row in services):
            return list(services)
        adopted = self._adopted_names("unit")
        explained = self._guests.explained_units() - adopted.keys()
        rows = []
        for row in services:
            is_duplicate = row.name in explained if row.kind == "unit" else row.guest_unit in adopted
            rows.append(msgspec.structs.replace(row, failing=False) if is_duplicate else row)
        return rows

    def brief(self, failed: Report[Service]) -> Report[Row]:
        """Lists this node's daemons plus the services in `failed`, without measuring CPU or memory use."""
        daemons = self._failing.evaluate(self._daemon_services(), time.monotonic(), ())
        return Report(self._client_rows([*daemons, *failed.rows]), unread=failed.unread)

    async def states(self) -> Report[Row]:
        """Lists the loaded units, containers and guests for counting. Only the name and state of each unit are read."""
        units, containers, guests = await asyncio.gather(
            self._users.states(self._units.states()), self.containers.rows(), self._guests.rows()
        )
        rows = self._client_rows([*units.rows, *containers.rows, *guests.rows])
        return Report(rows, unread=[*units.unread, *containers.unread, *guests.unread])

    async def active(self) -> list[Service] | None:
        """Returns the units, containers and guests that aren't stopped, except for those that the spec manages.

        Returns None if systemd doesn't respond. Containers come from the last poll, because querying Podman would start
        its API service.
        """
        units = await self._users.states(self._units.cached_states())
        if not units.rows and not all(each.is_absent for each in units.unread):
            return None
        return [
            row
            for row in (*units.rows, *self.containers.last_rows(), *self._guests.last_rows())
            if row.state != "stopped" and self.daemon_of(FoundService(row.kind, row.name)) is None
        ]

    def _client_rows(self, services: Iterable[Service]) -> list[Row]:
        """Converts services to rows for clients: adds the node's fields and the ports, and drops internal fields."""
        rows = [
            {**self._node_fields, **msgspec.to_builtins(row), "ports": [*row.ports, *self.ports.of(row.name)]}
            for row in services
        ]
        for row in rows:
            for field in INTERNAL_FIELDS:
                del row[field]
        return rows

    async def processes(self, query: Query) -> Report[ListedProcess]:
        """Lists the processes that use most CPU time or memory."""
        limit = min(LIMIT if query.limit is None else query.limit, LIMIT_MAX)
        scan = await self._processes.sample()

        def weight(process: Process) -> tuple[float, float]:
            cpu = scan.cpu.get(process.pid, 0.0)
            memory = process.private + process.shared
            return (memory, cpu) if query.by == "mem" else (cpu, memory)

        selected = [process for process in scan.processes.values() if query.pid in (None, process.pid)]
        largest = sorted(selected, key=weight, reverse=True)[:limit]
        unread = await self.containers.refresh_names({each.container for each in largest if each.container})
        await self._guests.rows()
        owners = self.owners(scan)
        rows = [
            ListedProcess(
                pid=process.pid,
                user=user_of(process.uid),
                cpu=round(scan.cpu.get(process.pid, 0.0), 4),
                mem_bytes=process.private + process.shared,
                since_ms=age_ms(process.start),
                command=command_of(process.pid),
                service=owners.service_of(process),
                start_ticks=process.start,
                **self._node_fields,
            )
            for process in largest
        ]
        truncation: OwnExtras = {CUT: {self.node: limit}} if len(selected) > limit else {}
        notes = [HIDEPID_NOTE] if _hides_processes(scan) else []
        return Report(rows, notes, truncation, unread)

    def owners(self, scan: ProcessScan) -> ProcessOwners:
        """Maps each process in `scan` to its service. Uses cached container names, so no engine is queried."""
        daemons = self._daemon_services()
        return ProcessOwners(scan, self.containers.names, daemons, self._adopted(), self._guests.last_rows())

    async def failed_units(self, *, is_unchanged: bool = False) -> list[Service]:
        """Returns the units that have failed or crashed recently.

        Pass `is_unchanged` if no unit has started or stopped since the last call, so that cached failures are reused.
        """
        system = self._units.failed(is_unchanged=is_unchanged)
        failed = await self._users.failed(system, is_unchanged=is_unchanged)
        return self._failing.evaluate(failed, time.monotonic(), ("unit",))

    async def failed_containers(self, *, force: bool = True, watched: Collection[Path] = ()) -> list[Service]:
        """Returns the containers that crashed, or whose health check fails. See `Containers.failed` for the arguments."""
        failed = await self.containers.failed(force=force, watched=watched)
        return self._failing.evaluate(failed, time.monotonic(), ("container",))

    async def failed_guests(self, *, force: bool = True) -> list[Service]:
        """Returns the guests that should be running but aren't, or that have a note."""
        return self._failing.evaluate(await self._guests.failed(force=force), time.monotonic(), ("guest",))

    async def close(self) -> None:
        await self._guests.close()

    def moved_guests(self) -> set[str]:
        """Returns the ids of the guests that have migrated to another host, as of the last reading."""
        return self._guests.moved()

    def guest_in(self, cgroup: str) -> str | None:
        """Returns the label of the guest that has this cgroup, or None."""
        return next((row.label for row in self._guests.last_rows() if row.cgroup == cgroup), None)

    def unread(self, request: str | None = "failed") -> list[UnreadSource]:
        """Returns the service managers that couldn't be read at the last attempt.

        `request` names the systemd query to consider, such as "failed" for the list of failed units. None considers all
        queries.
        """
        return [
            *self._units.unread(request),
            *self._users.unread(request),
            *self.containers.unread(),
            *self._guests.unread(),
        ]

    def sources(self) -> list[str]:
        """Returns the names of the service managers that have responded at least once."""
        return [
            *self._units.sources(),
            *self._users.sources(),
            *self.containers.sources(),
            *self._guests.sources(),
        ]

    async def update_port_owners(self, starts: object = None) -> None:
        """Updates the map from monitored ports to their services, if a new socket listens on such a port.

        `starts` is an opaque value that changes whenever a service starts.
        """
        if not self.ports.is_due(starts, time.monotonic()):
            return
        if await asyncio.to_thread(self.ports.has_new_sockets):
            await self._learn_port_owners()

    async def _learn_port_owners(self) -> None:
        scan = await self._processes.sample(cpu=False)
        owners = self.owners(scan)
        service_by_pid = {pid: owners.service_of(process) for pid, process in scan.processes.items()}
        await asyncio.to_thread(self.ports.learn, service_by_pid)

    async def published_containers(self) -> tuple[list[Container], Sequence[UnreadSource]]:
        """Returns the running containers that publish ports on the host, and the engines that didn't respond."""
        listed = await self.containers.rows()
        names = (row.name for row in listed.rows if row.ports and row.state == "running" and not row.ago_ms)
        containers = await asyncio.gather(*map(self.containers.find, names))
        return [container for container in containers if container is not None], listed.unread

    async def container_at(self, path: str) -> str | None:
        """Returns the name of the container that owns a path in an engine's storage, or None."""
        return await self.containers.owner_of(path)

    async def container_name(self, container_id: str) -> str | None:
        """Returns the name of the container with this id; None if it has gone."""
        await self.containers.rows()
        return self.containers.names.get(container_id)

    @property
    def are_units_due(self) -> bool:
        """True if systemd should be polled now, even if no unit has started or stopped."""
        return self._units.is_due or self._users.is_due

    @property
    def has_guests(self) -> bool:
        return self._guests.has_hypervisor

    def user_buses(self) -> list[Bus]:
        """Returns the systemd address of each lingering user, as of the last poll."""
        return self._users.buses()

    async def find(self, args: ServiceArgs) -> FoundService:
        """Resolves `NAME` or `KIND:NAME` to a unit, container or guest, as `ServiceLookup.find` does."""
        return await self._lookup.find(args)

    async def find_any(self, args: ServiceArgs) -> FoundService:
        """Resolves a name to a daemon, unit or container, trying daemons first.

        The name of a daemon that manages an existing unit or container resolves to that unit or container.
        """
        adopted = self._adopted_by(args.plain)
        if adopted is not None:
            return adopted
        if args.plain in {row["name"] for row in self._daemons()}:
            return FoundService("daemon", args.plain)
        return await self.find(args)

    def _adopted_by(self, name: str) -> FoundService | None:
        for (kind, service), daemon in self._adopted().items():
            if daemon == name:
                return FoundService("unit" if kind == "unit" else "container", service)
        return None

    def daemon_of(self, service: FoundService) -> str | None:
        """Returns the name of the daemon in the spec that manages this service, or None."""
        return self._adopted().get((service.kind, service.name))

    async def canonical_name(self, args: ServiceArgs) -> str:
        """Returns the name that a signed operation has to use: a daemon's plain name, or `KIND:NAME` for others.

        An unknown or ambiguous name is returned unchanged; the operation is then refused with the reason.
        """
        plain = args.plain
        if plain in {row["name"] for row in self._daemons()}:
            return plain
        try:
            found = await self.find(args)
        except Refused as error:
            logger.debug("can't resolve a service name: %s", error.code)
            return args.name
        return self.daemon_of(found) or found.key

    async def check(self, verb: str, service: FoundService) -> None:
        """Raises Refused if a service is protected from starts and stops, or the agent's user may not control it."""
        if service.kind == "guest":
            return
        user = self._users.manager_of(service.name)
        if user is not None:
            raise user.control_refusal(service.name, self.node)
        if service.kind == "unit":
            await check_controllable(verb, service.name, own_unit(), self.node)
            return
        container = await self.containers.find(service.name)
        if container is not None:
            check_not_own(container)

    @cached_property
    def container_control(self) -> ContainerControl:
        """Starts and stops containers. Imported at first use, because most agents only monitor them."""
        return ContainerControl(self.containers, self.node, self._control_unit)

    async def control(self, verb: str, service: FoundService) -> Outcome:
        """Applies an operator's command to a service, and returns (result, state, reason)."""
        if service.kind == "guest":
            return await self._guests.control(verb, service.name)
        if service.kind == "unit":
            result, state, reason = await self._control_unit(verb, service.name)
        else:
            result, state, reason = await self.container_control.control(verb, service.name)

        ports = await self._checked_ports(service) if verb == "stop" and result != "failed" else []
        if ports:
            outcome = reason or f"{service.name} is {state}"
            port_list = " or ".join(map(str, ports))
            reason = f"{outcome}; any check of its port {port_list} will alert, unless you run `qd checks pause NAME`"
        return result, state, reason

    async def _checked_ports(self, service: FoundService) -> list[int]:
        """Returns the ports of a service that a check monitors. Only port numbers are compared, not the check's host."""
        ports = set(self.ports.of(service.name))
        if service.kind == "container" and self.ports.wanted:
            container = await self.containers.find(service.name)
            ports.update(container.published_ports if container else ())
        return sorted(ports.intersection(self.ports.wanted))

    async def _control_unit(self, verb: str, name: str) -> Outcome:
        return await self._units.control(verb, name, own_unit(), self.node)

    async def find_log(self, name: str) -> FoundService:
        """Finds the unit or container whose log `qd logs NAME` shows.

        Raises Refused `unknown` if nothing has that name, or if the named daemon never ran.

        `name` may also be the daemon in the spec that manages the unit or container.
        """
        plain = name.removeprefix("daemon:")
        adopted = self._adopted_by(plain)
        if adopted is not None:
            return adopted
        if plain in {row["name"] for row in self._daemons()}:
            raise Refused("unknown", f"{plain}: no output on {self.node}; it never ran")
        task = self.containers.log_container(name.removeprefix("container:"))
        if task is not None:
            return FoundService("container", task)
        service = await self.find(ServiceArgs(name))
        if service.kind == "guest":
            raise Refused("unknown", f"{service.title}: {NO_GUEST_LOG}")
        return service

    async def read_log(self, service: FoundService, query: LogQuery) -> AsyncGenerator[SentLine]:
        """Yields the log lines of a unit or container that match `query`, oldest first."""
        if service.kind == "unit":
            manager = self._users.manager_of(service.name) or self._units
            lines = manager.read_log(service.name, query)
        else:
            # Line numbers count from the oldest line, so a query by number has to read the log from its start.
            since_ms = query.since_ms if query.from_line is None else None
            all_lines = self.containers.read_log(service.name, query.lines_to_read, query.follow, since_ms)
            lines = select_lines(all_lines, query)
        async with contextlib.aclosing(lines):
            async for line in lines:
                yield line


def visibility_notes(scan: ProcessScan, container_names: Mapping[str, str]) -> list[str]:
    """Returns warnings about the containers and processes that the agent lacks the permission to list.

    `container_names` maps the id of each accessible container to its name.
    """
    users = set()
    for process in scan.processes.values():
        if process.container and process.container not in container_names:
            user_manager = re.match(r"user@(\d+)\.", process.unit or "")
            if user_manager:
                users.add(int(user_manager[1]))
    users.discard(os.geteuid())

    notes = []
    # A root agent gets this note from engine discovery, which also finds exited containers.
    if users and os.geteuid() != 0:
        notes.append(other_users_note(users))
    if _hides_processes(scan):
        notes.append(HIDEPID_NOTE)
    return notes


def _hides_processes(scan: ProcessScan) -> bool:
    """Returns True if /proc hides other users' processes (`hidepid`). The scan then lacks pid 1."""
    return 1 not in scan.processes and not machine().is_simulated


def _daemon_service(row: OwnDaemon, stopped_by: Callable[[str], str | None]) -> Service:
    """Converts a row of `qd daemons` to a `Service`."""
    state = str(row.get("state"))
    hold_reason = row.get("held_back")
    return Service(
        name=str(row["name"]),
        kind="daemon",
        state=DAEMON_STATES.get(state, "stopped"),
        reason=row.get("reason") or hold_reason or None,
        since_ms=row.get("age_ms"),
        pid=row.get("pid"),
        restarts=row.get("restarts"),
        enabled=row.get("intent") == "run" and hold_reason != STOPPED_ON_HOST and not stopped_by(row["name"]),
        health=row.get("health"),
    )
