"""Connects to the mesh that a command names: only a mesh's own nodes read and change what the mesh keeps."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import TYPE_CHECKING

from discovery.errors import Refused, Unreachable
from discovery.wording import some_names
from tui.cli.mesh_choice import say_omitted
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from agent.core.api.meshes import MeshInfo
    from agent.core.lists.nodes import ListedNode
    from tui.client.client import Client


async def attach_in_mesh(scope: Scope) -> Client:
    """Returns a client of the agent that answers for `--mesh`. Refused `unknown_mesh` if `--via` names a node of another
    mesh, which would act on its own mesh."""
    if scope.via is None:
        return await connect_to_mesh(scope)
    client = await scope.attach()
    if scope.mesh not in (None, client.mesh):
        await client.close()
        raise Refused(
            "unknown_mesh",
            f"mesh {scope.mesh}: {client.name} is a node of mesh {client.mesh} and has no data for that mesh; "
            "name one of its nodes with --via",
        )
    return client


async def connect_to_mesh(scope: Scope, mesh: str | None = None) -> Client:
    """Returns a client of one mesh: `mesh`, else `--mesh`, else the first that answers. In the last case it names the
    others on stderr."""
    from tui.client.attach_meshes import switch_to_mesh

    scope = replace(scope, mesh=mesh or scope.mesh)
    client = await scope.attach_across()
    try:
        await switch_to_mesh(client, scope.mesh or client.mesh)
    except BaseException:
        await client.close()
        raise
    say_omitted(scope, client.mesh)
    return client


async def default_mesh(client: Client, command: str) -> str:
    """Returns the first mesh that accepts the operator. Its outage must not move a command to another site."""
    errors = client.mesh_errors()
    for mesh in await client.mesh_names():
        if mesh == client.mesh:
            break
        if isinstance(errors.get(mesh), Unreachable):
            raise Unreachable(f"{command}: the default mesh {mesh} doesn't respond; name a mesh with --mesh")
    return client.mesh


async def attach_to_meshes(scope: Scope) -> Client:
    """Returns a client of `--mesh`, or of all meshes: for a command that finds its mesh by an id."""
    return await (scope.attach() if scope.mesh is None else attach_in_mesh(scope))


async def attach_to_keeper(scope: Scope) -> Client:
    """Returns a client of a host that can store a file: the node that answers if it is one, or was named with --via; else
    another node of its mesh."""
    from tui.client import attach
    from tui.client.all_nodes import list_all_nodes
    from tui.client.mesh_dialer import MeshDialer

    client = await attach_in_mesh(scope)
    if scope.via is not None or attach.given_client is not None:
        return client
    async with contextlib.AsyncExitStack() as unless_returned:
        unless_returned.push_async_callback(client.close)
        if client.read_only_reason:
            raise Unreachable(client.read_only_reason)
        hosts = [row for row in await list_all_nodes(client, client.mesh) if row.is_host]
        keepers = [row for row in hosts if _takes_files(row)]
        is_one = any(row.id == client.id for row in keepers or hosts)
        if is_one or not hosts:
            unless_returned.pop_all()
            return client
    if not keepers:
        raise Unreachable(f"mesh {client.mesh}: no host can store a file now; `qd nodes --all` shows why")
    return await MeshDialer(scope.home, scope.operator_key).connect_to_one_of(client.mesh, keepers)


def _takes_files(row: ListedNode) -> bool:
    in_service = row.state in ("alive", "degraded") and row.maintenance in (
        None,
        "active",
        "recovery",
    )
    return in_service and row.max_role in (None, "admin")


async def known_meshes(client: Client, mesh: str | None) -> list[MeshInfo]:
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
            print_notice(
                f"mesh {mesh}: its {total} node{'s are' if total != 1 else ' is'} hidden from mesh {client.mesh}; "
                f"add the key of {client.mesh} to authorized_meshes on a node of {mesh}, or get a role there"
            )


def _is_silent(row: ListedNode) -> bool:
    return row.evidence is not None and row.evidence.kind == "silent"


async def tell_split(scope: Scope, client: Client, mesh: str) -> None:
    """Names on stderr the hosts that may run beyond a split of the mesh, and may have got a newer spec there: those that
    are silent, and those that this machine knows and the agent has never met."""
    from tui.client.all_nodes import list_all_nodes
    from tui.keys.known_hosts import KnownHosts

    rows = [row for row in await list_all_nodes(client, mesh) if row.is_host]
    names = {row.name for row in rows if _is_silent(row)}
    names |= {host.name for host in KnownHosts(scope.home).of(mesh)} - {row.name for row in rows}
    if names:
        print_notice(
            f"{client.name} can't reach {some_names(sorted(names))}: if the mesh is split, a newer spec may be "
            f"active there; check with `qd apply --show --via {min(names)}`"
        )
