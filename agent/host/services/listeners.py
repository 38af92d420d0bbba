"""Finds the ports that the services and containers of this host offer, with their addresses and programs."""

import asyncio
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from agent.host.services.containers.container_inspection import Container
from agent.host.services.containers.container_state import mapping
from agent.host.services.host_services import HostServices
from agent.host.services.listening_ports import LISTENING, PROXIES, ListeningPorts, ListeningSocket
from agent.host.services.process_owners import ProcessOwners
from agent.host.services.process_table import Process, ProcessScan, command_matches, scan_processes
from agent.protocol.lists.listing import UnreadSource
from agent.system.network.addresses import is_numeric
from agent.system.processes.machine import machine
from discovery.wording import some_names

WILDCARD_ADDRESSES = ("0.0.0.0", "::")
SYSTEMD = "systemd"
"""Service name for a socket that only systemd holds. Connecting to such a socket activates a service."""
_AGENT = re.compile(r"(?:^|[ /])qd-agent(?: |$)")
_USER_MANAGER = re.compile(r"user@\d+\.service")


class Listener(NamedTuple):
    """Port on which a service, a container or another process listens."""

    service: str
    """Empty if no service is known to listen."""
    port: int
    addresses: tuple[str, ...]
    programs: frozenset[str] = frozenset()
    """Names of the programs that hold the socket. For a container, the image name is included."""
    inner_port: int | None = None
    """Container port to which `port` is forwarded; None if the service isn't a container."""
    pid: int | None = None
    """Pid of the oldest process that holds the socket."""
    protocol: str = "tcp"
    is_agent: bool = False


async def read_all_listeners(
    services: HostServices, ports: ListeningPorts | None = None
) -> tuple[list[Listener], Sequence[UnreadSource]]:
    """Returns a listener for each TCP and UDP address of this host, and the container engines that didn't respond."""
    containers, unread = await services.published_containers()
    scan = ProcessScan(0.0, await asyncio.to_thread(scan_processes), {})
    ports = ports or ListeningPorts(protocols=LISTENING)
    owners = services.owners(scan)
    return await asyncio.to_thread(find_listeners, ports, scan.processes, owners, containers), unread


async def read_listeners(services: HostServices) -> tuple[list[Listener], list[str]]:
    """Returns the listening TCP ports for which a check can be suggested, and notes on the ports that were left out."""
    ports = ListeningPorts()
    every, unread = await read_all_listeners(services, ports)
    listeners, unowned, ephemeral = select_checkable(every, ports.first_ephemeral_port)
    reason = "no service is known to listen there"
    if os.geteuid() != 0:
        reason += ", and this agent isn't root"
    notes = [
        *(each.text for each in unread),
        *_skipped_ports_notes(list(map(str, unowned)), reason),
        *_skipped_ports_notes(
            ephemeral, "in the ephemeral port range; if a port is fixed, add its check manually"
        ),
    ]
    return listeners, notes


def _skipped_ports_notes(ports: Sequence[str], reason: str) -> list[str]:
    if not ports:
        return []
    noun = "ports" if len(ports) > 1 else "port"
    return [f"skipped {noun} {some_names(ports, 10)}: {reason}"]


def find_listeners(
    ports: ListeningPorts,
    processes: Mapping[int, Process],
    owners: ProcessOwners,
    containers: Sequence[Container],
) -> list[Listener]:
    """Returns a listener for each listening address, sorted by port. Does blocking I/O."""
    holders = _SocketHolders(ports, processes, owners)
    published: list[Listener] = []
    for container in containers:
        published += _container_listeners(container, ports, holders.by_socket)
    listeners = [*published, *_host_listeners(ports, holders, published)]
    return sorted(listeners, key=lambda each: (each.port, each.protocol, each.addresses))


def select_checkable(
    listeners: Sequence[Listener], first_ephemeral_port: int
) -> tuple[list[Listener], list[int], list[str]]:
    """Selects the listeners worth a check: not those of agents, without a service, or on ephemeral ports.

    Returns (one listener for each port and service, the ports without a service, a text `PORT of SERVICE` for each
    ephemeral port).
    """
    others = [each for each in listeners if not each.is_agent]
    merged = _merge_addresses([each for each in others if each.service])
    unowned = {each.port for each in others if not each.service and each.port < first_ephemeral_port}
    ephemeral = [f"{each.port} of {each.service}" for each in merged if each.port >= first_ephemeral_port]
    return [each for each in merged if each.port < first_ephemeral_port], sorted(unowned), ephemeral


class _SocketHolders:
    """Finds the processes that hold each listening socket, and the service to which they belong."""

    def __init__(
        self, ports: ListeningPorts, processes: Mapping[int, Process], owners: ProcessOwners
    ) -> None:
        self._ports = ports
        self._owners = owners
        self.by_socket: dict[ListeningSocket, list[Process]] = {}
        self._oldest_pid: dict[str | None, int] = {}
        for process in sorted(processes.values(), key=lambda process: process.start):
            self._oldest_pid.setdefault(owners.service_of(process), process.pid)
            for socket in ports.held_by(process.pid):
                self.by_socket.setdefault(socket, []).append(process)

    def service_of(self, holders: Sequence[Process]) -> str | None:
        """Returns the service that owns a socket, given the processes that hold the socket; None if no service does."""
        for process in holders:
            name = self._owners.service_of(process)
            if not name or _USER_MANAGER.fullmatch(name) or self._ports.program(process.pid) in PROXIES:
                continue
            # Logins and cron jobs can run in a service's cgroup, but have another audit session.
            if self._ports.is_same_session(process.pid, self._oldest_pid[name]):
                return name
        if [process.pid for process in holders] == [1] and self._ports.program(1) == SYSTEMD:
            return SYSTEMD
        return None


def _host_listeners(
    ports: ListeningPorts, holders: _SocketHolders, container_listeners: Sequence[Listener]
) -> Iterator[Listener]:
    """Yields the listeners in the agent's network namespace."""
    published = {(each.protocol, *each.addresses, each.port) for each in container_listeners}
    for socket in ports.in_namespace_of(os.getpid()):
        processes = holders.by_socket.get(socket, [])
        if published & {(socket.protocol, address, socket.port) for address in (socket.address, "0.0.0.0")}:
            continue  # already listed for its container
        if not processes and machine().is_simulated:
            continue  # a port of the real host
        # systemd keeps a socket open after it has passed it to a service.
        pids = sorted((each.pid for each in processes), key=lambda pid: pid == 1)
        yield Listener(
            holders.service_of(processes) or "",
            socket.port,
            (socket.address,),
            frozenset(map(ports.program, pids)),
            pid=next(iter(pids), None),
            protocol=socket.protocol,
            is_agent=any(pid == os.getpid() or command_matches(pid, _AGENT) for pid in pids),
        )


def _merge_addresses(listeners: Sequence[Listener]) -> list[Listener]:
    """Combines listeners with the same port and service into one with all their addresses, and sorts them by port."""
    merged: dict[tuple[int, str], Listener] = {}
    for listener in listeners:
        first = merged.setdefault((listener.port, listener.service), listener)
        merged[listener.port, listener.service] = first._replace(
            addresses=tuple(sorted({*first.addresses, *listener.addresses}))
        )
    return [listener for _, listener in sorted(merged.items())]


def _container_listeners(
    container: Container, ports: ListeningPorts, holders: Mapping[ListeningSocket, list[Process]]
) -> Iterator[Listener]:
    """Yields a listener for each port that a container publishes on the host.

    The ports come from the engine, because the kernel may forward them without a listening socket on the host.
    """
    image = str(mapping(container.details.get("Config")).get("Image"))
    image = image.partition("@")[0].rpartition("/")[2].partition(":")[0]  # without digest, registry and tag
    container_sockets = ports.in_namespace_of(container.pid) if container.pid else []
    network_settings = mapping(container.details.get("NetworkSettings"))
    for key, bindings in mapping(network_settings.get("Ports")).items():
        container_port, _, protocol = key.partition("/")
        if (
            protocol not in ports.protocols
            or not container_port.isdecimal()
            or not isinstance(bindings, list)
        ):
            continue

        listening_processes: list[Process] = []
        for socket in container_sockets:
            if (socket.protocol, socket.port) == (protocol, int(container_port)):
                listening_processes += holders.get(socket, ())
        pid = listening_processes[0].pid if listening_processes else None
        programs = frozenset({image, *(ports.program(each.pid) for each in listening_processes)})
        for address, port in _host_endpoints(bindings):
            yield Listener(container.name, port, (address,), programs, int(container_port), pid, protocol)


def _host_endpoints(bindings: Sequence[object]) -> Iterator[tuple[str, int]]:
    """Yields the host address and port of each valid port binding of a container."""
    for binding in map(mapping, bindings):
        port = str(binding.get("HostPort"))
        # An empty `HostIp` means all of the host's addresses.
        address = str(binding.get("HostIp") or "0.0.0.0")
        if port.isdecimal() and int(port) and is_numeric((address, 0)):
            yield address, int(port)
