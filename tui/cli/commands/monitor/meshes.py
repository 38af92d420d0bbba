"""`qd meshes`: lists the meshes, and forgets one that is gone."""

import logging

import click

from discovery.errors import QuarterdeckError, Refused, Unreachable
from tui.cli.common import needs_confirmation, print_json, print_text, run_async, scoped
from tui.cli.list_arguments import ListGroup, list_arguments
from tui.cli.mesh_client import known_meshes
from tui.cli.row_selection import ListArguments, RowSelection, whole_mesh
from tui.cli.send_op import print_failure, printed_row, require_yes, send_op
from tui.client.dial.reconnect import retry_on_lost_link
from tui.exit_codes import NOT_AUTHORISED, OK
from tui.ops.op_result import OpResult, blank_result, outcome_of
from tui.ops.scope import Scope, print_notice
from tui.prompts import Confirmation
lazy from agent.views.fleet.meshes import ListedMesh
lazy from tui.cli.text_table import meshes_table
lazy from tui.client import attach
lazy from tui.client.client import Client
lazy from tui.client.meshes.attach_meshes import MeshesUnreachable
lazy from tui.client.meshes.mesh_config import read_mesh_config
lazy from tui.client.meshes.mesh_requests import request_from_meshes
lazy from tui.keys.known_hosts import KnownHosts
lazy from tui.ops.sender import Target

logger = logging.getLogger(__name__)

FORGET = "forget_mesh"


@click.group(cls=ListGroup)
@scoped()
@list_arguments(ListArguments("meshes", whole_mesh))
@click.pass_context
def meshes(ctx: click.Context, scope: Scope, selection: RowSelection) -> None:
    """List all known meshes, with their problems.

    \b
    Example:
      qd meshes
    """
    if ctx.invoked_subcommand is None:
        run_async(_list_meshes(scope, selection))


@retry_on_lost_link
async def _list_meshes(scope: Scope, selection: RowSelection) -> None:
    async with await scope.attach() as client:
        rows = await known_meshes(client, scope.mesh)
    if selection.print_if_none_match(scope, rows):
        return
    rows = selection.keep(rows)
    if scope.json:
        no_publisher = dict.fromkeys(("id", "name", "addr"))
        print_json([{**row, "publisher": no_publisher} if row.get("expired") else row for row in rows])
    else:
        print_text(meshes_table(rows))


@meshes.command("forget")
@click.argument("name")
@scoped("yes", "timeout", mesh="Mesh that receives the command. Default: all other meshes.")
def forget(scope: Scope, name: str) -> int:
    """Stop reporting the mesh NAME as down, on this machine and in the meshes that watch it.

    Requires the operate role in each of those meshes. No key is deleted, and NAME is watched again when it returns.

    \b
    Example:
      qd meshes forget shop
    """
    results = run_async(_forget(scope, name))
    statuses = [print_failure("meshes forget", f"{name} in mesh {each['mesh']}", each) for each in results]
    forgotten_in = [
        f"in mesh {each['mesh']}" for each, status in zip(results, statuses, strict=True) if status == OK
    ]
    # A key that may only observe must not hide an outage, even from its own machine.
    is_denied = NOT_AUTHORISED in statuses and not forgotten_in
    if not is_denied and _is_configured(scope, name):
        KnownHosts(scope.home).forget_mesh(name)
        forgotten_in.append("on this machine")
    if scope.json:
        print_json([printed_row(each) for each in results])
    elif forgotten_in:
        print_text(
            f"mesh {name}: forgotten {', '.join(forgotten_in)}; it will be monitored again if it returns"
        )
    return max(statuses, default=OK)


def _is_configured(scope: Scope, name: str) -> bool:
    return attach.ssh_session_client is None and name in KnownHosts(scope.home).meshes()


async def _forget(scope: Scope, name: str) -> list[OpResult]:
    """Asks the other meshes to stop monitoring the mesh `name`, and returns the result of each request."""
    try:
        client = await scope.attach_across(quiet=True)
    except Unreachable as outage:
        if scope.via is not None or not _is_configured(scope, name):
            raise
        logger.debug("no agent responds; forgetting mesh %s only on this machine", name)
        _confirm(scope, name)
        watchers = [scope.mesh] if scope.mesh is not None else read_mesh_config(scope.home).names
        errors = outage.errors if isinstance(outage, MeshesUnreachable) else {}
        return [_unsent_result(name, mesh, errors.get(mesh, outage)) for mesh in watchers if mesh != name]
    async with client:
        watchers = await _watchers(scope, client, name)
        _confirm(scope, name)
        await scope.signer()  # Prompt for a passphrase once, before the parallel requests.
        responses = await request_from_meshes(watchers, lambda mesh: _forget_in(scope, client, mesh, name))
    return [result for results in responses.results.values() for result in results]


async def _watchers(scope: Scope, client: Client, name: str) -> list[str]:
    """Returns the other meshes that may be monitoring the mesh `name`, and so must be told to forget it.

    Warns if `name` is still running. Raises Refused (`unknown_mesh`) if neither the agent nor this machine knows it.
    """
    # The names stay unchanged, because the requests are addressed with them.
    listed = [ListedMesh.decode(row, clean_text=False) for row in await client.meshes()]
    rows = {row.mesh: row for row in listed}
    is_known_locally = _is_configured(scope, name) or name in scope.home.meshes()
    if name not in rows and not is_known_locally:
        raise Refused(
            "unknown_mesh", f"mesh {name}: not known, or already forgotten; known meshes: {', '.join(rows)}"
        )
    if name in rows and not rows[name].expired:
        print_notice(
            f"mesh {name} is still running, so it will be monitored again immediately; `qd undeploy` removes its hosts"
        )
    if scope.mesh is not None or scope.via is not None:
        # --mesh and --via limit the command to one mesh.
        candidates = [scope.mesh or client.mesh]
    else:
        # Skip meshes without hosts. If a mesh reports no host count, use its node count.
        candidates = [mesh for mesh, row in rows.items() if (row.hosts or row.nodes or {}).get("total")]
    return [mesh for mesh in candidates if mesh != name]


def _confirm(scope: Scope, name: str) -> None:
    if needs_confirmation(scope):
        require_yes(Confirmation("meshes forget", f"stop reporting mesh {name} as down?"))


async def _forget_in(scope: Scope, client: Client, mesh: str, name: str) -> list[OpResult]:
    try:
        watcher = await client.in_mesh(mesh)
    except QuarterdeckError as error:
        return [_unsent_result(name, mesh, error)]
    return await send_op(scope, FORGET, [(Target.agent(watcher, name), {"name": name})])


def _unsent_result(name: str, mesh: str, error: QuarterdeckError) -> OpResult:
    return {**blank_result(FORGET, name), **outcome_of(error, sent=False), "mesh": mesh}
