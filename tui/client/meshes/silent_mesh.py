"""Decides when a command stops waiting for an unresponsive mesh.

Two conditions must hold: no agent of the mesh responds to this machine, and another mesh has stopped receiving its
periodic summaries. The first alone could be a slow login, and the second alone a broken link between the sites.
"""

import asyncio
import logging
from collections.abc import Awaitable
from typing import Any

from discovery.errors import QuarterdeckError, Unreachable
from tui.client.meshes.mesh_requests import cancel_all
lazy from tui.client.meshes.mesh_connections import MeshConnections

logger = logging.getLogger(__name__)

NO_RESPONSE = "no host responded in time"
FIRST_RESPONSE_S = 3.0
"""Time that every mesh gets to respond to a new connection."""
OVERDUE_MS = 4_000
"""Age at which a mesh's periodic summary counts as overdue, because two updates are missing."""
POLL_S = 0.5


async def await_unless_mesh_down[T](connections: MeshConnections, mesh: str, request: Awaitable[T]) -> T:
    """Awaits a request to `mesh`. Cancels the request and raises Unreachable as soon as the mesh appears to be down."""
    if connections.get(mesh) is not None:
        return await request
    task = asyncio.ensure_future(request)
    silence = asyncio.create_task(_wait_until_silent(connections, mesh))
    tasks: list[asyncio.Future[Any]] = [task, silence]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            return task.result()
        logger.debug("mesh %s: no agent responds, and its summary is overdue; not waiting for it", mesh)
        raise Unreachable(NO_RESPONSE)
    finally:
        await cancel_all([each for each in tasks if not each.done()])


async def _wait_until_silent(connections: MeshConnections, mesh: str) -> None:
    has_failed_before = mesh in connections.errors
    await asyncio.sleep(POLL_S if has_failed_before else FIRST_RESPONSE_S)
    while True:
        if not connections.may_respond(mesh) and await _is_overdue(connections, mesh):
            return
        await asyncio.sleep(POLL_S)


async def _is_overdue(connections: MeshConnections, mesh: str) -> bool:
    """Returns True if the status summary that `mesh` periodically sends to other meshes is overdue.

    Uses the answer of the first connected agent that lists `mesh`.
    """
    for client in connections.open_clients():
        try:
            rows = await client.meshes()
        except QuarterdeckError as error:
            logger.debug("no directory from %s: %s", client.name, error)
            continue
        for row in rows:
            if row.get("mesh") == mesh:
                return bool(row.get("expired")) or (row.get("age_ms") or 0) > OVERDUE_MS
    return False
