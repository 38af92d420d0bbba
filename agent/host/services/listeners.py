"""Finds the TCP ports that the services and containers of this host offer, with their addresses and programs."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from agent.host.services.container_state import mapping
from agent.host.services.containers import Container
from agent.host.services.host_services import HostServices, ProcessOwners
from agent.host.services.listening_ports import PROXIES, Bound, ListeningPorts
from agent.host.services.process_table import Process, ProcessScan, command_of, scan_processes
from agent.process.system.addresses import is_numeric
from discovery.wording import some_names

EVERY_ADDRESS = ("0.0.0.0", "::")
SYSTEMD = "systemd"
"""Service of a socket that only systemd holds. A connection to it starts a service."""
_AGENT = re.compile(r"(?:^|[ /])qd-agent(?: |$)")
_USER_MANAGER = re.compile(r"user@\d+\.service")


class Listener(NamedTuple):
    """One port of one service."""

    service: str
    port: int
    addresses: tuple[str, ...]
    programs: frozenset[str] = frozenset()
    """Names of the processes that listen, and of a container's image."""
    inner_port: int | None = None
    """The port inside a container."""


async def read_listeners(services: HostServices) -> tuple[list[Listener], list[str]]:
    """Returns the ports below the kernel's range for random ones, except those of agents. Also returns notes on
    what is missing."""
    containers, unread = await services.published_containers()
    scan = ProcessScan(0.0, await asyncio.to_thread(scan_processes), {})
    found, others, high = await asyncio.to_thread(
        find_listeners, ListeningPorts(), scan.processes, services.owners(scan), containers
    )
    why = "no service is known to listen there" + ", and this agent isn't root" * bool(os.geteuid())
    notes = [
        *(each.text for each in unread),
        *_left_out(list(map(str, others)), why),
        *_left_out(high, "in the kernel's range for random ports; check a fixed one by hand"),
    ]
    return found, notes


def _left_out(ports: Sequence[str], why: str) -> list[str]:
    return [f"left out port{'s' * (len(ports) > 1)} {some_names(ports, 10)}: {why}"] if ports else []


def find_listeners(
    ports: ListeningPorts,
    processes: Mapping[int, Process],
    owners: ProcessOwners,
    containers: Sequence[Container],
) -> tuple[list[Listener], list[int], list[str]]:
    """Returns the listeners by port, the ports of all else but agents, and the services' ports in the kernel's range for
    random ones, in words. It blocks."""
    holders: dict[Bound, list[Process]] = {}
    oldest: dict[str | None, int] = {}
    for process in sorted(processes.values(), key=lambda process: process.start):
        oldest.setdefault(owners.service_of(process), process.pid)
        for bound in ports.held_by(process.pid):
            holders.setdefault(bound, []).append(process)

    def service_of(process: Process) -> str | None:
        name = owners.service_of(process)
        if name is None or _USER_MANAGER.fullmatch(name) or ports.program(process.pid) in PROXIES:
            return None
        return name if ports.has_session_of(process.pid, oldest[name]) else None

    found = [each for container in containers for each in _published(container, ports, holders)]
    published, others = {(address, each.port) for each in found for address in each.addresses}, set()
    for bound in ports.seen_by(os.getpid()):
        held = holders.get(bound, [])
        if published & {(bound.address, bound.port), ("0.0.0.0", bound.port)}:
            continue
        if any(each.pid == os.getpid() or _AGENT.search(command_of(each.pid)) for each in held):
            continue
        service = next(filter(None, map(service_of, held)), None)
        if service is None and [each.pid for each in held] == [1] and ports.program(1) == SYSTEMD:
            service = SYSTEMD
        programs = frozenset(ports.program(each.pid) for each in held)
        if service is None:
            others.add(bound.port)
        else:
            found.append(Listener(service, bound.port, (bound.address,), programs))
    merged: dict[tuple[int, str], Listener] = {}
    for each in found:
        first = merged.setdefault((each.port, each.service), each)
        merged[each.port, each.service] = first._replace(
            addresses=tuple(sorted({*first.addresses, *each.addresses}))
        )
    listeners = [each for _, each in sorted(merged.items()) if each.port < ports.first_random]
    high = [f"{port} of {service}" for port, service in sorted(merged) if port >= ports.first_random]
    return listeners, sorted(port for port in others if port < ports.first_random), high


def _published(
    container: Container, ports: ListeningPorts, holders: Mapping[Bound, list[Process]]
) -> Iterator[Listener]:
    """Yields the TCP ports of the host that lead into a container. The kernel may forward them without any socket."""
    image = str(mapping(container.details.get("Config")).get("Image"))
    image = image.partition("@")[0].rpartition("/")[2].partition(":")[0]
    inside = ports.seen_by(container.pid) if container.pid else []
    for key, bindings in mapping(mapping(container.details.get("NetworkSettings")).get("Ports")).items():
        inner, _, protocol = key.partition("/")
        if protocol != "tcp" or not inner.isdecimal() or not isinstance(bindings, list):
            continue
        held = (each for bound in inside if bound.port == int(inner) for each in holders.get(bound, ()))
        programs = frozenset({image, *(ports.program(each.pid) for each in held)})
        for binding in map(mapping, bindings):
            port, address = str(binding.get("HostPort")), str(binding.get("HostIp") or "0.0.0.0")
            if port.isdecimal() and int(port) and is_numeric((address, 0)):
                yield Listener(container.name, int(port), (address,), programs, int(inner))
