"""Reaches a mesh through a host of another mesh.

The relay only copies bytes. The operator logs in at the far end, so the relaying mesh gains no rights there.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from agent.protocol.api.relay import RELAY, RelayRequest
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.settings.option_parsers import host_port
from agent.system.home import Home
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Unreachable
from discovery.links import SocketStream, splice
from tui.client.client import Client
from tui.client.dial.any_host import attach_any
from tui.client.dial.routes import OpenRoute, Route, race_routes
from tui.keys.known_hosts import KnownHost, KnownHosts

logger = logging.getLogger(__name__)

RELAYS_MAX = 3
RELAY_HEAD_START_S = 0.5
TUNNEL_TIMEOUT_S = 6.0


@dataclass(eq=False)
class MeshRelay:
    """Opens connections to `mesh` that are tunnelled through a host of another mesh.

    Each tunnel ends at the node that announces `mesh` to other meshes, because the relaying host may know only that
    node's address.
    """

    home: Home
    operator_key: Path | None
    mesh: str
    open_clients: Callable[[], Sequence[Client]] = list
    """Returns the connections to tunnel through. Without any, the relay logs in at known hosts of other meshes."""

    async def open(self, hosts: Sequence[KnownHost]) -> OpenRoute:
        """Connects by relay to the node that publishes the mesh, which must be among `hosts`. Raises Unreachable."""
        carriers = [client for client in self.open_clients() if client.mesh != self.mesh]
        attempts = [partial(self._open_tunnel, carrier, hosts) for carrier in carriers]
        if not attempts:
            meshes = [mesh for mesh in KnownHosts(self.home).meshes() if mesh != self.mesh]
            attempts = [partial(self._log_in_and_open_tunnel, mesh, hosts) for mesh in meshes]
        return await race_routes(attempts[:RELAYS_MAX], RELAY_HEAD_START_S)

    async def _log_in_and_open_tunnel(self, mesh: str, hosts: Sequence[KnownHost]) -> OpenRoute:
        carrier = await attach_any(self.home, KnownHosts(self.home).of(mesh), self.operator_key, {mesh})
        try:
            opened = await self._open_tunnel(carrier, hosts)
        except BaseException:
            carrier.link.abort()
            raise

        def release() -> None:
            opened.release()
            carrier.link.abort()

        return replace(opened, release=release)

    async def _open_tunnel(self, carrier: Client, hosts: Sequence[KnownHost]) -> OpenRoute:
        publisher = await find_publisher(carrier, self.mesh)
        # Only a known host is accepted: another mesh must not decide at which node the operator logs in.
        host = next((host for host in hosts if publisher is not None and host.id == publisher.id), None)
        if host is None:
            raise Unreachable(f"{carrier.name} sees no known host of mesh {self.mesh}")
        logger.debug("mesh %s: relaying to %s through %s", self.mesh, host.name, carrier.name)
        tunnel = await carrier.link.tunnel(RELAY, RelayRequest(target=host.id), TUNNEL_TIMEOUT_S)
        client_end, tunnel_end = socket.socketpair()

        async def copy() -> None:
            with log_and_ignore(logger, "relaying a connection", QuarterdeckError, OSError):
                await splice(tunnel, SocketStream(tunnel_end))

        copying = asyncio.create_task(copy())
        return OpenRoute(Route(host, None, self), client_end, copying.cancel)


async def find_publisher(client: Client, mesh: str) -> KnownHost | None:
    """Returns the node that announces `mesh` to other meshes, or None if the agent has no current report of `mesh`."""
    for row in await client.meshes():
        if row.get("mesh") == mesh and not row.get("expired"):
            publisher = row.get("publisher")
            return host_of_row(mesh, ListedNode.decode(dict(publisher))) if publisher else None
    return None


def host_of_row(mesh: str, row: ListedNode) -> KnownHost | None:
    """Converts a node row to a KnownHost. Returns None if the row has no usable address."""
    with contextlib.suppress(ValueError):
        addr = host_port(row.addr or "")
        return KnownHost(mesh=mesh, name=row.name, id=row.id, addr=addr)
    return None
