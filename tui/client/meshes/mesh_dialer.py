"""Connects to one mesh: at a local agent, at a known host, or at a node that the mesh directory lists."""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from agent.protocol.lists.nodes import ListedNode
from agent.system.home import Home
from discovery.errors import QuarterdeckError, Refused, Unreachable
from tui.client.client import Client, PrintLine
from tui.client.dial.stored_access import Origin
from tui.client.meshes.mesh_agent import AgentChooser
from tui.client.meshes.mesh_config import MeshConfig, local_agents, read_mesh_config
from tui.keys.known_hosts import KnownHost, KnownHosts
lazy from tui.client.dial.any_host import attach_any
lazy from tui.client.dial.mesh_relay import MeshRelay, host_of_row

logger = logging.getLogger(__name__)

CANDIDATES_MAX = 4
"""Maximum number of a mesh's published nodes to try before the mesh counts as unreachable."""
type OpenClients = Callable[[], Sequence[Client]]


@dataclass
class MeshDialer:
    """Reads the mesh configuration and opens connections, so that `MeshConnections` needs no I/O of its own."""

    home: Home
    operator_key: Path | None
    print_line: PrintLine = lambda line: None
    greeted: set[str] = field(default_factory=set)
    """Meshes in which a remote agent sent its protocol greeting during the latest connection attempt."""

    def read_config(self) -> MeshConfig:
        return read_mesh_config(self.home)

    def known_hosts(self, mesh: str) -> list[KnownHost]:
        return KnownHosts(self.home).of(mesh)

    async def connect(self, mesh: str, open_clients: OpenClients) -> Client:
        """Connects to a node of `mesh`.

        The existing connections from `open_clients` are used to look up unknown meshes, and as relays.
        """
        self.greeted.discard(mesh)
        has_local_agent = any(entry.mesh == mesh for entry in local_agents(self.home, mesh))
        if not has_local_agent and mesh not in KnownHosts(self.home).meshes():
            logger.debug("mesh %s: no local agent or known host; looking it up in the directory", mesh)
            return await self._connect_by_directory(mesh, open_clients)
        on_greeting = partial(self.greeted.add, mesh)
        chooser = AgentChooser(self.home, self.operator_key, self.print_line, open_clients, on_greeting)
        client = await chooser.attach(mesh)
        if client.mesh != mesh:
            await client.close()
            raise Unreachable(f"mesh {mesh}: none of its agents on this machine responds")
        return client

    async def connect_to_one_of(self, mesh: str, rows: Sequence[ListedNode]) -> Client:
        """Connects to any of the nodes that `rows` describes, preferring local agents, then known hosts."""
        ids = {row.id for row in rows}
        entries = [entry for entry in self.home.running() if entry.id in ids]
        if entries:
            error = f"mesh {mesh}: none of its agents on this machine responds"
            chooser = AgentChooser(self.home, self.operator_key, self.print_line)
            return await chooser.first_local(entries, lambda: error)
        known_hosts = [host for host in self.known_hosts(mesh) if host.id in ids]
        return await self._connect_to_hosts(mesh, known_hosts or _hosts_of_rows(mesh, rows), list)

    async def _connect_by_directory(self, mesh: str, open_clients: OpenClients) -> Client:
        """Connects to `mesh` at an address obtained from the already connected agents of other meshes."""
        names: set[str] = set()
        for client in open_clients():
            try:
                directory = {str(row.get("mesh")): row for row in await client.meshes()}
                names.update(directory)
                if mesh not in directory or directory[mesh].get("expired"):
                    continue
                running = [row for row in await client.nodes(mesh) if row.is_up]
            except QuarterdeckError as error:
                logger.debug("mesh %s: no directory from %s: %s", mesh, client.name, error)
                continue
            publisher = directory[mesh].get("publisher")
            publishers = [ListedNode.decode(dict(publisher))] if publisher else []
            hosts = _hosts_of_rows(mesh, [*publishers, *running])
            return await self._connect_to_hosts(mesh, hosts, open_clients)

        if names and mesh not in names:
            known = ", ".join(sorted(names))
            raise Refused("unknown_mesh", f"mesh {mesh}: not known here; known meshes: {known}")
        raise Unreachable(f"mesh {mesh}: no running node is known")

    async def _connect_to_hosts(self, mesh: str, hosts: Sequence[KnownHost], relays: OpenClients) -> Client:
        if not hosts:
            raise Unreachable(f"mesh {mesh}: no running node is known")
        relay = MeshRelay(self.home, self.operator_key, mesh, relays)
        # The hosts aren't stored: looking at a mesh must not change which meshes later commands cover.
        return await attach_any(
            self.home,
            hosts,
            self.operator_key,
            {mesh},
            origin=Origin.REPORTED,
            has_partial_view=True,
            relay=relay,
            on_greeting=lambda: self.greeted.add(mesh),
        )


def _hosts_of_rows(mesh: str, rows: Sequence[ListedNode]) -> list[KnownHost]:
    hosts = (host_of_row(mesh, row) for row in rows)
    by_id = {host.id: host for host in hosts if host is not None}
    return list(by_id.values())[:CANDIDATES_MAX]
