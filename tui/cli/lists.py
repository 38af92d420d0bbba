"""Fetches a list from the agents, and prints it with notices about hosts whose rows are missing."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, cast

import msgspec

from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.list_spec import Listed, ListSpec
from agent.protocol.lists.listing import AWAY, NOTE_NAMES_MAX, Listing, Query
from agent.protocol.lists.operators import OPERATORS
from agent.protocol.lists.services import SERVICES, ListedService
from agent.protocol.restrictions import METHOD_EFFECTS, Effect
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from tui.cli.common import print_json, print_text
from tui.cli.mesh_choice import is_for_script
from tui.cli.mesh_client import connect_to_mesh, known_meshes, report_hidden_nodes
from tui.cli.row_selection import RowSelection
from tui.client.dial.reconnect import optional_request, retry_on_lost_link
from tui.client.failure_history import fetch_failure_history
from tui.exit_codes import NOT_AUTHORISED, OK, UNREACHABLE, refusal_status
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.lists.services import service_gaps, with_services
lazy from tui.cli.targets import select_for_reading
lazy from tui.cli.text_table import list_table
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

type FetchList[Item] = Callable[["Client", tuple[str, ...] | None], Awaitable[Listing[Item]]]
"""Fetches a list from one agent, for the nodes with the given ids or for all nodes if the ids are None."""
ONE_MESH_FOR_SCRIPTS = ("contacts", "secrets", "specs", "operators")
"""Lists that cover one mesh in a pipe and with --json."""


@retry_on_lost_link
async def read_list[R: Listed](
    scope: Scope, spec: ListSpec[R], nodes: Sequence[str] = (), /, **query: object
) -> Listing[R]:
    """Fetches a list for the nodes that the names and filters in `nodes` select, or for all nodes.

    The keyword arguments are fields of `Query`.
    """
    base_query = msgspec.structs.replace(Query(mesh=scope.mesh), **query)

    async def fetch(client: Client, node_ids: tuple[str, ...] | None) -> Listing[R]:
        request = msgspec.structs.replace(base_query, nodes=node_ids)
        if spec is FAILURES and request.recovered:
            return cast(Listing[R], await fetch_failure_history(client, request))
        return await client.fetch(spec, request)

    if nodes:
        effect = METHOD_EFFECTS.get(spec.own_method.name)
        return await _fetch_for_nodes(scope, nodes, fetch, own_mesh=spec.other_meshes is None, effect=effect)
    if spec.other_meshes is not None:
        return await collect(scope, nodes, fetch, base_query.mesh, retry_missing=spec.fan_out == "hosts")
    has_one_mesh = base_query.mesh is not None or (spec.name in ONE_MESH_FOR_SCRIPTS and is_for_script(scope))
    async with await (connect_to_mesh(scope, base_query.mesh) if has_one_mesh else scope.attach()) as client:
        return await fetch(client, None)


async def collect[Item](
    scope: Scope,
    nodes: Sequence[str],
    fetch: FetchList[Item],
    mesh: str | None,
    *,
    retry_missing: bool = True,
) -> Listing[Item]:
    """Calls `fetch` for the selected nodes, or for all nodes, and returns the merged listing.

    With `retry_missing`, nodes of other meshes that didn't respond are queried again through an agent of their own
    mesh.
    """
    if nodes:
        return await _fetch_for_nodes(scope, nodes, fetch)
    async with await scope.attach() as client:
        if mesh is not None:
            await known_meshes(client, mesh)
        listing = await fetch(client, None)
        if not listing.rows:
            await report_hidden_nodes(client, mesh)
        missing_names = listing.missing.names if retry_missing else []
        rows = await client.nodes() if missing_names else []
        queried_meshes = await client.mesh_names()
    forwarded = {
        row.name: row.id for row in rows if row.name in missing_names and row.mesh not in queried_meshes
    }
    if forwarded:
        # A node may have left in the meantime. The nodes then stay listed as missing.
        with log_and_ignore(logger, "querying nodes through their own mesh", Refused):
            retried = await _fetch_for_nodes(scope, list(forwarded.values()), fetch)
            listing.missing = listing.missing.without(forwarded)
            return Listing.join(listing, retried)
    return listing


async def _fetch_for_nodes[Item](
    scope: Scope,
    nodes: Sequence[str],
    fetch: FetchList[Item],
    *,
    own_mesh: bool = False,
    effect: Effect | None = None,
) -> Listing[Item]:
    """Fetches a list for the selected nodes, querying each node through an agent of its own mesh if possible.

    Set `own_mesh` for data that agents of other meshes don't have. `nodes` may then also name nodes that have left the
    mesh. `effect` is what the query needs a node to allow, such as showing logs; filters skip nodes that forbid it.
    """
    async with scope.resolver() as resolver:
        selected = await select_for_reading(resolver, nodes, scope.mesh, effect, gone_too=own_mesh)
        targets = {target.id: target for target in selected}
        node_ids: dict[Client, list[str]] = {}
        for target in targets.values():
            if own_mesh and target.mesh != target.client.mesh:
                reason = f"only nodes of its mesh {target.mesh} have this information; name one with --via"
                raise Refused("unknown_mesh", f"{target.name}: {reason}")
            node_ids.setdefault(target.client, []).append(target.id)
        listings = await asyncio.gather(*(fetch(client, tuple(each)) for client, each in node_ids.items()))
    gone = [target.name for target in targets.values() if target.is_offline and not own_mesh]
    listing = Listing.join(*listings, {"silent": gone})
    listing.notes = [note for note in listing.notes if note.code != AWAY]  # already reported as silent
    return listing


async def fetch_daemons_and_services(
    client: Client, mesh: str | None, *, usage: bool = True, every: bool = False
) -> Listing:
    """Returns all daemons, and the units and containers that have a problem; with `every`, the healthy ones too."""
    listing = await client.fetch(DAEMONS, Query(mesh=mesh, all=True))
    services: Listing[ListedService] = Listing()
    with optional_request():  # the daemons are shown even if this fails
        services = await client.fetch(SERVICES, Query(mesh=mesh, usage=usage, all=every))
    return Listing.join(with_services(listing, services.rows), service_gaps(services))


def print_list[R: Listed](
    scope: Scope,
    spec: ListSpec,
    listing: Listing[R],
    selection: RowSelection,
    *,
    by_name: bool = True,
    empty: str = "",
) -> int:
    """Prints the selected rows, reports missing hosts on stderr, and returns the exit status.

    If hosts were selected and `by_name` is set, a host that doesn't respond or denies access makes the command fail.
    `empty` is printed on stderr instead of an empty table.
    """
    by_name = by_name and bool(selection.hosts)
    has_no_match = selection.print_if_none_match(scope, listing.rows)
    listing.rows = selection.keep(listing.rows)
    if has_no_match:
        pass  # `print_if_none_match` has printed the output.
    elif scope.json:
        print_json([row.data for row in listing.rows])
    elif by_name and listing.missing.names and not listing.rows:
        pass  # An empty table would suggest that the unreachable hosts have no rows.
    elif empty and not listing.rows:
        print_notice(empty)
    else:
        print_text(list_table(spec.name, listing.rows, with_mesh=_has_mesh_column(scope, spec, listing)))
    # An unnamed host could accept a key that the list of operators doesn't show.
    max_names = len(listing.notes) if spec is OPERATORS else NOTE_NAMES_MAX
    return report_missing(listing, by_name=by_name, max_names=max_names)


def _has_mesh_column[R: Listed](scope: Scope, spec: ListSpec, listing: Listing[R]) -> bool | None:
    """Returns True to show the MESH column, False to hide it, and None to use the view's default."""
    if is_for_script(scope):
        # Piped columns are an interface, and don't depend on the number of meshes.
        return False if spec.other_meshes is None else None
    meshes = {*listing.more_by_mesh, *(row.data.get("mesh") for row in listing.rows)}
    return True if len(meshes) > 1 else None


def report_missing(listing: Listing[Any], *, by_name: bool = False, max_names: int = NOTE_NAMES_MAX) -> int:
    """Prints notices about an incomplete listing on stderr, and returns the exit status.

    Missing hosts are an error only with `by_name`, which means that the user selected the hosts explicitly.
    """
    for line in listing.lines(max_names):
        print_notice(line)
    if not by_name or not listing.missing.names:
        return OK
    is_denied = any(
        refusal_status(refusal.code) == NOT_AUTHORISED for refusal in listing.missing.refused.values()
    )
    return NOT_AUTHORISED if is_denied else UNREACHABLE
