"""Polls the services whose logs are open, so that the Logs view can show their state and act on them."""

import logging
from collections.abc import Callable, Sequence

from agent.protocol.api.logs import JOURNAL
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.listing import Query
from agent.protocol.lists.services import SERVICES, with_services
from agent.views.events.logs import LogSource
from agent.views.lists.daemons import DaemonRow, Daemons
from discovery.error_log import log_and_continue
from tui.console.context import ConsoleContext
from tui.console.polls.fleet_poll import Poll
from tui.model.ops.service_ref import has_kind
from tui.model.services.compose_projects import ProjectRow, expand_projects, group_by_project
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

EVERY_S = 5.0
MAX_AGE_S = 3 * EVERY_S
"""An older state counts as unknown."""


class LogServices(Poll):
    """Polls the state of the services whose logs are open."""

    def __init__(self, ctx: ConsoleContext, on_update: Callable[[], None]) -> None:
        super().__init__(ctx.now)
        self._ctx = ctx
        self._on_update = on_update
        self._sources: list[LogSource] = []
        self._services: dict[str, DaemonRow] = {}
        """By the key of their log."""

    def follow(self, sources: Sequence[LogSource]) -> None:
        """Sets which logs are open, and polls the state of their services if the polling interval has passed."""
        sources = [
            source for source in sources if source.daemon and not source.daemon.startswith(("run:", "/"))
        ]
        if sources != self._sources:
            self.stop()
            self._sources = sources
            known = self._ctx.daemons.rows
            self._services = {source.key: known[source.key] for source in sources if source.key in known}
        client = self._ctx.session.client
        if client is not None and sources:
            self.run(EVERY_S, lambda: self._refresh(client))

    def find(self, source: LogSource) -> DaemonRow | None:
        """Returns the service or Compose project that writes a log, or None if there is no recent data about it."""
        service = self._services.get(source.key)
        if service is None or self._ctx.now() - service.received > MAX_AGE_S:
            return None
        return service

    def targets(self) -> list[DaemonRow]:
        """Returns the services that an operation in the Logs view acts on: those with an open log, on live hosts.

        A service without recent data gets a placeholder row that has no state.
        """
        targets = []
        for source in self._sources:
            host = self._ctx.fleet.rows.get(source.node_id)
            if host is None or not host.present:
                continue
            service = self.find(source)
            if service is not None:
                targets.append(service)
            elif source.daemon != JOURNAL:
                targets.append(_unreported(source, self._ctx.now()))
        return expand_projects(targets)

    async def _refresh(self, client: Client) -> None:
        for mesh in sorted({source.mesh for source in self._sources}):
            with log_and_continue(logger, "reading the services of open logs"):
                await self._refresh_mesh(client, mesh)
        self._on_update()

    async def _refresh_mesh(self, client: Client, mesh: str) -> None:
        sources = [source for source in self._sources if source.mesh == mesh]
        nodes = tuple({source.node_id for source in sources})
        names = {source.daemon.removeprefix("unit:") for source in sources}
        units = tuple(
            {name if name.endswith(".service") else f"{name}.service" for name in names if ":" not in name}
        )
        daemons = await client.fetch(DAEMONS, Query(mesh=mesh, nodes=nodes, all=True))
        services = await client.fetch(
            SERVICES, Query(mesh=mesh, nodes=nodes, all=True, usage=False, units=units)
        )
        rows = group_by_project(Daemons.read(with_services(daemons, services.rows).rows, self._ctx.now()))
        for source in sources:
            matches = [row for row in rows if _writes(row, source)]
            if matches:
                self._services[source.key] = min(matches, key=_precedence)


def _writes(service: DaemonRow, source: LogSource) -> bool:
    names = (service.op_name, service.name)
    return service.node_id == source.node_id and (
        source.daemon in names or f"{source.daemon}.service" in names
    )


def _precedence(service: DaemonRow) -> tuple[bool, bool]:
    """Sort key for services with the same name: Quarterdeck daemons first, Compose projects last, as in the CLI."""
    return isinstance(service, ProjectRow), service.kind != "daemon"


def _unreported(source: LogSource, now: float) -> DaemonRow:
    kind, name = source.daemon.split(":", 1) if has_kind(source.daemon) else ("daemon", source.daemon)
    data = {"kind": kind, "name": name, "node": source.node, "node_id": source.node_id, "mesh": source.mesh}
    return DaemonRow(data, now)
