"""Connects a command to a node of a specific mesh, because only a mesh's own nodes can read and change its data."""

import contextlib
import logging
from dataclasses import replace

from discovery.errors import Refused, Unreachable
from discovery.wording import some_names
from tui.cli.mesh_choice import report_omitted_meshes
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.api.meshes import MeshInfo
lazy from agent.protocol.lists.nodes import ListedNode
lazy from agent.views.fleet.meshes import ListedMesh
lazy from tui.client import attach
lazy from tui.client.all_nodes import list_all_nodes
lazy from tui.client.client import Client
lazy from tui.client.meshes.attach_meshes import switch_to_mesh
lazy from tui.client.meshes.mesh_dialer import MeshDialer
lazy from tui.keys.known_hosts import KnownHosts

logger = logging.getLogger(__name__)


async def attach_in_mesh(scope: Scope) -> Client:
    """Connects to an agent of the mesh that `--mesh` names.

    Raises Refused `unknown_mesh` if `--via` names a node of another mesh, because the command would affect that mesh.
    """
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
    """Connects to `mesh`, or else to the mesh of `--mesh`, or else to the first mesh that responds.

    In the last case, a notice on stderr lists the omitted meshes.
    """
    scope = replace(scope, mesh=mesh or scope.mesh)
    client = await scope.attach_across()
    try:
        await switch_to_mesh(client, scope.mesh or client.mesh)
    except BaseException:
        await client.close()
        raise
    report_omitted_meshes(scope, client.mesh)
    return client


async def default_mesh(client: Client, command: str) -> str:
    """Returns the first configured mesh that accepts the operator.

    Raises Unreachable if an earlier mesh is down, so that an outage doesn't redirect a command to another mesh.
    """
    errors = client.mesh_errors()
    for mesh in await client.mesh_names():
        if mesh == client.mesh:
            break
        if isinstance(errors.get(mesh), Unreachable):
            raise Unreachable(f"{command}: the default mesh {mesh} doesn't respond; name a mesh with --mesh")
    return client.mesh


async def attach_to_meshes(scope: Scope) -> Client:
    """Connects to the mesh of `--mesh`, or else to all meshes. For commands that look up an id in any mesh."""
    return await (scope.attach() if scope.mesh is None else attach_in_mesh(scope))


async def attach_to_storage_host(scope: Scope) -> Client:
    """Connects to a host that can store a file. Raises Unreachable if there is none.

    Uses the node that commands connect to by default if it can store files or was named with --via. Otherwise connects to
    another host of the same mesh.
    """
    client = await attach_in_mesh(scope)
    if scope.via is not None or attach.ssh_session_client is not None:
        return client
    async with contextlib.AsyncExitStack() as cleanup:
        cleanup.push_async_callback(client.close)
        if client.read_only_reason:
            raise Unreachable(client.read_only_reason)
        hosts = [row for row in await list_all_nodes(client, client.mesh) if row.is_host]
        storage_hosts = [row for row in hosts if _can_store_files(row)]
        # If no host can store files now, a connection to any host is kept.
        is_suitable = any(row.id == client.id for row in storage_hosts or hosts)
        if is_suitable or not hosts:
            cleanup.pop_all()  # keeps the connection open for the caller
            return client
    if not storage_hosts:
        raise Unreachable(f"mesh {client.mesh}: no host can store a file now; `qd nodes --all` shows why")
    logger.debug("%s can't store files; connecting to another host", client.name)
    return await MeshDialer(scope.home, scope.operator_key).connect_to_one_of(client.mesh, storage_hosts)


def _can_store_files(row: ListedNode) -> bool:
    in_service = row.state in ("alive", "degraded") and row.maintenance in (None, "active", "recovery")
    return in_service and row.max_role in (None, "admin")


async def known_meshes(client: Client, mesh: str | None) -> list[MeshInfo]:
    """Returns the agent's mesh list, limited to `mesh` if given. Raises Refused `unknown_mesh` if that mesh isn't listed."""
    rows = await client.meshes()
    if mesh is None:
        return rows
    matches = [row for row in rows if row.get("mesh") == mesh]
    if not matches:
        mesh_names = ", ".join(str(row.get("mesh")) for row in rows)
        raise Refused("unknown_mesh", f"mesh {mesh}: not known to {client.name}; it knows {mesh_names}")
    return matches


async def report_hidden_nodes(client: Client, mesh: str | None) -> None:
    """Prints a notice if the nodes of `mesh` are hidden because that mesh hasn't authorized the client's mesh."""
    if mesh is None:
        return

    for row in map(ListedMesh.decode, await client.meshes()):
        total = row.nodes.get("total") if row.nodes else None
        is_foreign_mesh = row.mesh == mesh and mesh != client.mesh
        if is_foreign_mesh and total and not await client.nodes(mesh):
            print_notice(
                f"mesh {mesh}: its {total} node{'s are' if total != 1 else ' is'} hidden from mesh {client.mesh}; "
                f"add the key of {client.mesh} to authorized_meshes on a node of {mesh}, or get a role there"
            )


async def warn_of_partition(scope: Scope, client: Client, mesh: str) -> None:
    """Warns if the agent can't reach some hosts, as they may have a newer spec after a network partition.

    A host counts as unreachable if it stopped responding, or if it is stored on this machine but missing from the
    agent's node list.
    """
    rows = [row for row in await list_all_nodes(client, mesh) if row.is_host]
    names = {row.name for row in rows if row.evidence is not None and row.evidence.kind == "silent"}
    names |= {host.name for host in KnownHosts(scope.home).of(mesh)} - {row.name for row in rows}
    if names:
        print_notice(
            f"{client.name} can't reach {some_names(sorted(names))}: if the mesh is split, a newer spec may be "
            f"active there; check with `qd apply --show --via {min(names)}`"
        )
