"""Connects to the meshes that a command or the console covers, and decides how long to wait for slow ones."""

import asyncio
import contextlib
import logging
from collections.abc import Mapping, Sequence

from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Unreachable
from tui.client.client import Client
from tui.client.meshes.mesh_config import MeshConfig
from tui.client.meshes.mesh_connections import MeshConnections
from tui.client.meshes.mesh_dialer import MeshDialer
from tui.client.meshes.multi_mesh import MultiMeshClient
from tui.client.meshes.silent_mesh import NO_RESPONSE, await_unless_mesh_down

logger = logging.getLogger(__name__)

GRACE_S = 0.5
"""Minimum time to wait for each remaining mesh after the first mesh has connected."""
SLOW_TIMEOUT_S = 12.0
"""Extra time to wait for a mesh that is presumably up. Long, so that a slow ssh login isn't reported as an outage."""


class MeshesUnreachable(Unreachable):
    """Raised when none of several meshes can be reached. `errors` has the cause for each."""

    def __init__(self, errors: Mapping[str, QuarterdeckError]) -> None:
        mesh, error = next(iter(errors.items()))
        super().__init__(f"can't log in to any mesh: mesh {mesh}: {error}")
        self.errors = dict(errors)


def as_multi_mesh(client: Client, dialer: MeshDialer, config: MeshConfig | None = None) -> MultiMeshClient:
    """Wraps the client of a single agent in a MultiMeshClient, which logs in to other meshes on demand."""
    if isinstance(client, MultiMeshClient):
        return client
    connections = MeshConnections(dialer)
    connections.add(client)
    return MultiMeshClient(connections, [client.mesh], config)


async def attach_configured(
    dialer: MeshDialer, config: MeshConfig, extra: Sequence[str] = ()
) -> MultiMeshClient:
    """Connects to the configured and the `extra` meshes concurrently, and returns as soon as any is connected.

    The remaining attempts continue in the background.
    """
    # Meshes that run in one home usually list each other's nodes, so following the first is enough.
    followed = list(dict.fromkeys([*config.local[:1], *config.deployed, *extra]))
    meshes = [*followed, *config.forgotten]
    connections = MeshConnections(dialer)
    async with contextlib.AsyncExitStack() as on_failure:
        on_failure.push_async_callback(connections.close)
        pending = {connections.start(mesh) for mesh in meshes}
        while pending and not connections.open_clients():
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for attempt in done:
                attempt.result()  # raises only for a bug

        if not connections.open_clients():
            closed = Unreachable("the connection was closed")
            errors = {mesh: connections.errors.get(mesh, closed) for mesh in followed or meshes}
            if len(errors) > 1 and any(isinstance(error, Unreachable) for error in errors.values()):
                raise MeshesUnreachable(errors)
            raise next(iter(errors.values()))
        on_failure.pop_all()
    return MultiMeshClient(connections, followed, config)


async def wait_for_meshes(client: MultiMeshClient) -> None:
    """Waits until each configured mesh has connected or failed, so that a command prints a complete result."""
    config = client.config
    if len({*config.names, *config.forgotten, *config.joined}) < 2:
        return
    meshes = dict.fromkeys([*client.followed, *config.forgotten])
    await asyncio.gather(*(_wait_for_mesh(client, mesh) for mesh in meshes))
    client.choose_primary()
    await _follow_unlisted(client)


async def _wait_for_mesh(client: MultiMeshClient, mesh: str) -> None:
    connections = client.connections
    if connections.get(mesh) is not None or mesh in connections.errors:
        return
    attempt = connections.start(mesh)
    with log_and_ignore(logger, "waiting for a mesh", Unreachable):
        await await_unless_mesh_down(connections, mesh, _wait_for_attempt(client, mesh, attempt))
    if not attempt.done():
        attempt.cancel()
        connections.fail(mesh, Unreachable(NO_RESPONSE))


async def _wait_for_attempt(client: MultiMeshClient, mesh: str, attempt: asyncio.Task[None]) -> None:
    await asyncio.wait([attempt], timeout=GRACE_S)
    if not attempt.done() and mesh in client.config.forgotten:
        row = (await client.read_directory()).get(mesh)
        if row is None or row.get("expired"):
            return  # The operator has run `qd meshes forget`, and nothing suggests that the mesh is back.
    await asyncio.wait([attempt], timeout=SLOW_TIMEOUT_S)


async def _follow_unlisted(client: MultiMeshClient) -> None:
    """Connects to each mesh that this machine has joined, if the mesh directory doesn't list that mesh's nodes."""
    others = [mesh for mesh in client.config.joined if mesh not in client.followed]
    if not others:
        return

    directory = await client.read_directory()
    unlisted = []
    for mesh in others:
        row = directory.get(mesh)
        is_isolated = row is None and mesh in client.config.local
        is_counts_only = row is not None and row.get("listed") is False and not row.get("expired")
        if is_isolated or is_counts_only:
            logger.debug("mesh %s: its nodes are not in the directory; connecting to it", mesh)
            unlisted.append(mesh)
    client.followed += unlisted
    await asyncio.gather(*(_wait_for_mesh(client, mesh) for mesh in unlisted))


async def switch_to_mesh(client: MultiMeshClient, mesh: str) -> None:
    """Logs in to a node of `mesh`, and restricts `client` to that mesh. Raises if the login fails."""
    await client.in_mesh(mesh)
    client.followed = [mesh]
    client.config = MeshConfig()
    client.is_pinned = True
    client.choose_primary()
