"""Connects to the mesh that a command names: only a mesh's own nodes read and change what the mesh keeps."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from discovery.errors import Refused
from tui.cli.common import Scope, say

if TYPE_CHECKING:
    from tui.client.client import Client


async def attach_in_mesh(scope: Scope) -> Client:
    """Returns a client of a node of `--mesh`. Refused `unknown_mesh` where only a node of another mesh answers, which
    would act on its own mesh."""
    client = await scope.attach()
    if scope.mesh not in (None, client.mesh):
        await client.close()
        raise Refused(
            "unknown_mesh",
            f"mesh {scope.mesh}: {client.name} is a node of mesh {client.mesh} and stores nothing of it; "
            "name one of its nodes with --via",
        )
    return client


async def connect_to_mesh(scope: Scope, mesh: str | None = None) -> Client:
    """Returns a client of a node of `mesh`, by default of `--mesh`. If a node of another mesh answers, this connects to one
    that it sees, as the console does. A session over ssh has no key for that, and stays with its node."""
    from tui.client import attach
    from tui.client.mesh_clients import MeshClients

    scope = replace(scope, mesh=mesh or scope.mesh)
    if attach.given_client is not None:
        return await attach_in_mesh(scope)
    client = await scope.attach()
    if scope.mesh is None or scope.mesh == client.mesh:
        return client
    async with client:
        await known_meshes(client, scope.mesh)
        running = [
            row for row in await client.nodes(scope.mesh) if row.get("state") not in ("dead", "leaving")
        ]
    return await MeshClients(scope.home, scope.operator_key).client(scope.mesh, running)


async def known_meshes(client: Client, mesh: str | None) -> list[dict[str, Any]]:
    """Returns rows of the meshes that the agent knows, or of the one named. Refused if the agent doesn't know that
    one."""
    rows = await client.meshes()
    if mesh is None:
        return rows
    found = [row for row in rows if row.get("mesh") == mesh]
    if not found:
        sees = ", ".join(str(row.get("mesh")) for row in rows)
        raise Refused("unknown_mesh", f"mesh {mesh}: not known to {client.name}; it knows {sees}")
    return found


async def tell_hidden(client: Client, mesh: str | None) -> None:
    """Says on stderr that a mesh has nodes but hides them, because it doesn't list our mesh as authorized."""
    for row in await client.meshes() if mesh is not None else ():
        nodes = row.get("nodes")
        total = nodes.get("total") if isinstance(nodes, dict) else None
        if row.get("mesh") == mesh != client.mesh and total and not await client.nodes(mesh):
            say(
                f"mesh {mesh}: its {total} node{'s are' if total != 1 else ' is'} hidden from mesh {client.mesh}; "
                f"add the key of {client.mesh} to authorized_meshes on a node of {mesh}"
            )
