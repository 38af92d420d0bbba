"""Tracks the existing systemd units and containers that the spec adopts as daemons on this host.

Adopted services keep running when the agent exits, or when they are removed from the spec.
"""

from __future__ import annotations  # noqa: TID251

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from agent.spec.spec_file import DaemonSpec
from agent.system.processes.process_id import boot_id
from discovery.errors import Refused
lazy from agent.host.services.containers.container_manager import ContainerManager
lazy from agent.host.services.containers.container_services import Containers
lazy from agent.host.services.manager_watch import ServiceManager
lazy from agent.host.services.systemd.unit_manager import SystemdManager
lazy from agent.programs.adopted_service import AdoptedService, AdoptionContext, read_note
lazy from agent.programs.reconciler.inputs import DaemonLifecycle

logger = logging.getLogger(__name__)

NOTE_FILE = "adopted.json"
LEAVING_FILE = "leaving"
"""Marker file in the node's folder while `qd undeploy` drains the node. It prevents stopping any adopted service."""


@dataclass(eq=False)
class ServiceAdoption:
    """The systemd units and containers that this node manages as daemons.

    `AdoptionContext` describes the last three fields.
    """

    folder: Path
    manager: Callable[[str], ServiceManager]
    """Returns the manager for a kind of service: units or containers."""
    send_event: Callable[[DaemonLifecycle], None]
    report_problem: Callable[[str, str], None]
    on_change: Callable[[], object]

    def __post_init__(self) -> None:
        self.is_host_leaving = (self.folder.parent / LEAVING_FILE).exists
        self._services: dict[str, AdoptedService] = {}

    def set_specs(self, specs: Mapping[str, DaemonSpec]) -> None:
        """Starts managing the units and containers in `specs`, and stops managing all others, which keep running."""
        for name, service in tuple(self._services.items()):
            spec = specs.get(name)
            if spec is None or spec.adopts != service.spec.adopts:
                logger.debug("daemon %s: releasing its service", name)
                self._services.pop(name).detach("left unchanged: this node no longer manages it", forget=True)
            else:
                service.define(spec)
        for name, spec in specs.items():
            if name not in self._services and spec.adopts is not None:
                logger.debug("daemon %s: adopting its service", name)
                context = AdoptionContext(
                    self.send_event, self.report_problem, self.on_change, self.is_host_leaving
                )
                note = self.folder / name / NOTE_FILE
                self._services[name] = AdoptedService(context, spec, note, self.manager(spec.adopts[0]))

    def read_saved_states(self, specs: Mapping[str, DaemonSpec]) -> dict[str, bool]:
        """Returns, by daemon name, whether the unit or container was running when last seen since the host booted.

        Reads the state files of the previous agent process. Daemons without a matching file are omitted.
        """
        was_running = {}
        for name, spec in specs.items():
            if spec.adopts is None:
                continue
            note = read_note(self.folder / name / NOTE_FILE)
            if note is not None and note.what == ":".join(spec.adopts):
                was_running[name] = note.was == "running" and note.boot == boot_id()
        return was_running

    def release(self) -> None:
        """Stops monitoring all adopted units and containers, because the agent is exiting. They keep running."""
        for service in self._services.values():
            service.detach("left unchanged: the agent is stopping")
        self._services = {}

    @property
    def present(self) -> frozenset[str]:
        """Names of the daemons whose adopted systemd unit or container exists on this host."""
        return frozenset(name for name, service in self._services.items() if service.present)

    @property
    def running(self) -> frozenset[str]:
        """Names of the daemons whose adopted systemd unit or container is running."""
        return frozenset(name for name, service in self._services.items() if service.up)

    @property
    def hold_reasons(self) -> dict[str, str]:
        """Maps each daemon that must not be started to the reason, such as being stopped or masked on the host."""
        return {name: service.hold_reason for name, service in self._services.items() if service.hold_reason}

    def daemon_names(self) -> dict[tuple[str, str], str]:
        """Maps (kind, name on this host) to the daemon's name in the spec."""
        return {service.name_on_host: name for name, service in self._services.items() if service.present}

    def allow_start(self, name: str) -> None:
        """Lets an operator start a service that was stopped on the host. Raises Refused `failed` if it is masked."""
        service = self._services.get(name)
        if service is None:
            return
        if service.masked:
            raise Refused("failed", f"{name}: {service.hold_reason}")
        service.stopped_on_host = False
        service.unpause()

    def of(self, name: str) -> AdoptedService | None:
        return self._services.get(name)

    def all(self) -> tuple[AdoptedService, ...]:
        return tuple(self._services.values())


class ServiceManagers:
    """Creates the clients for systemd and for the container engine on first use, and caches them."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._managers: dict[str, ServiceManager] = {}

    def get(self, kind: str) -> ServiceManager:
        if kind not in self._managers:
            containers = Containers(dict, lambda name: None)
            self._managers[kind] = (
                SystemdManager(self._node) if kind == "unit" else ContainerManager(containers)
            )
        return self._managers[kind]
