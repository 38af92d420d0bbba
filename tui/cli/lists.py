"""Asks the right agents for a list, and prints it with what is missing. Also the commands that do nothing else."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

import click
import msgspec

from agent.core.lists.chains import CHAINS
from agent.core.lists.changes import CHANGES
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.failures import FAILURES
from agent.core.lists.hardware import HARDWARE
from agent.core.lists.list_spec import ListSpec, R
from agent.core.lists.listing import AWAY, NAMED, ROWS_PER_NODE, Listing, Query
from agent.core.lists.operators import OPERATORS
from agent.core.lists.services import SERVICES
from agent.core.lists.unwatched import UNWATCHED
from agent.core.restrictions import METHOD_EFFECTS, Effect
from discovery.errors import Refused
from tui.cli.common import print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.list_arguments import list_arguments
from tui.cli.mesh_choice import is_for_script
from tui.cli.mesh_client import connect_to_mesh, known_meshes, tell_hidden
from tui.cli.row_selection import ListArguments, RowSelection, own_node, whole_mesh
from tui.client.failure_history import fetch_failure_history
from tui.client.reconnect import optional_request, retry_on_lost_link
from tui.exit_codes import NOT_AUTHORISED, OK, UNREACHABLE, refusal_status
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from tui.client.client import Client

Ask = Callable[["Client", tuple[str, ...] | None], Awaitable[Listing[R]]]
"""Asks one agent about the nodes with these ids, or about all."""
ONE_MESH_FOR_SCRIPTS = ("contacts", "secrets", "specs", "operators")
"""Lists that cover one mesh in a pipe and with --json, as scripts written for 0.5.0 expect."""


@retry_on_lost_link
async def read_list(
    scope: Scope, spec: ListSpec[R], nodes: Sequence[str] = (), /, **query: object
) -> Listing[R]:
    """Returns a list for all nodes, or for those that the names and filters in `nodes` select. `query` has fields of
    `Query`."""
    wanted = msgspec.structs.replace(Query(mesh=scope.mesh), **query)

    async def ask(client: Client, ids: tuple[str, ...] | None) -> Listing[R]:
        request = msgspec.structs.replace(wanted, nodes=ids)
        if spec is FAILURES and request.recovered:
            return (await fetch_failure_history(client, request)).of_type(spec.row)
        return await client.fetch(spec, request)

    if nodes:
        effect = METHOD_EFFECTS.get(spec.own_method.name)
        return await _ask_each(scope, nodes, ask, own_mesh=spec.other_meshes is None, effect=effect)
    if spec.other_meshes is not None:
        return await collect(scope, nodes, ask, wanted.mesh, asks_again=spec.asks == "hosts")
    has_one_mesh = wanted.mesh is not None or (spec.name in ONE_MESH_FOR_SCRIPTS and is_for_script(scope))
    async with await (connect_to_mesh(scope, wanted.mesh) if has_one_mesh else scope.attach()) as client:
        return await ask(client, None)


async def collect(
    scope: Scope, nodes: Sequence[str], ask: Ask[R], mesh: str | None, *, asks_again: bool = True
) -> Listing[R]:
    """Asks all nodes, or the selected ones. `asks_again`: nodes of other meshes that gave no answer are asked through an
    agent of their own mesh."""
    if nodes:
        return await _ask_each(scope, nodes, ask)
    async with await scope.attach() as client:
        if mesh is not None:
            await known_meshes(client, mesh)
        found = await ask(client, None)
        if not found.rows:
            await tell_hidden(client, mesh)
        names = found.missing.names if asks_again else []
        rows = await client.nodes() if names else []
        asked = await client.mesh_names()
    forwarded = {row.name: row.id for row in rows if row.name in names and row.mesh not in asked}
    if forwarded:
        with contextlib.suppress(Refused):  # such as a node that has left since: it stays missing
            more = await _ask_each(scope, list(forwarded.values()), ask)
            found.missing = found.missing.without(forwarded)
            return Listing.join(found, more)
    return found


async def _ask_each(
    scope: Scope, nodes: Sequence[str], ask: Ask[R], *, own_mesh: bool = False, effect: Effect | None = None
) -> Listing[R]:
    """Asks about the selected nodes, each through an agent of its own mesh if there is one. `own_mesh`: only such an agent
    can answer, and it knows of nodes that are gone, too. A filter skips the nodes that refuse `effect`."""
    from tui.cli.targets import select_for_reading

    async with scope.resolver() as resolver:
        selected = await select_for_reading(resolver, nodes, scope.mesh, effect, gone_too=own_mesh)
        targets = {target.id: target for target in selected}
        ids: dict[Client, list[str]] = {}
        for target in targets.values():
            if own_mesh and target.mesh != target.client.mesh:
                why = f"only nodes of its mesh {target.mesh} have this information; name one with --via"
                raise Refused("unknown_mesh", f"{target.name}: {why}")
            ids.setdefault(target.client, []).append(target.id)
        listings = await asyncio.gather(*(ask(client, tuple(each)) for client, each in ids.items()))
    gone = [
        target.name for target in targets.values() if target.state in ("dead", "leaving") and not own_mesh
    ]
    found = Listing.join(*listings, {"silent": gone})
    found.notes = [note for note in found.notes if note.code != AWAY]  # selected ones are named as silent
    return found


async def daemons_and_trouble(
    client: Client, mesh: str | None, *, usage: bool = True, every: bool = False
) -> Listing:
    """Returns all daemons, and the units and containers that have a problem; with `every`, the healthy ones too."""
    from agent.core.lists.services import gaps_of, with_services

    found, services = await client.fetch(DAEMONS, Query(mesh=mesh, all=True)), Listing()
    with optional_request():  # 0.1.0 knows only daemons
        services = await client.fetch(SERVICES, Query(mesh=mesh, usage=usage, all=every))
    return Listing.join(with_services(found, services.rows), gaps_of(services))


def sort_rows(listing: Listing[R], key: Callable[[R], float]) -> None:
    """Sorts the rows by a key of their structs. The rows keep their wire form, which `--json` prints."""
    pairs = sorted(zip(listing.typed_rows(), listing.rows, strict=True), key=lambda pair: key(pair[0]))
    listing.rows = [row for _, row in pairs]


def filter_rows(listing: Listing[R], is_kept: Callable[[R], bool]) -> None:
    """Removes each row for whose struct `is_kept` returns False. The other rows keep their wire form."""
    pairs = zip(listing.typed_rows(), listing.rows, strict=True)
    listing.rows = [row for typed, row in pairs if is_kept(typed)]


def print_list(
    scope: Scope,
    spec: ListSpec,
    found: Listing,
    selection: RowSelection,
    *,
    by_name: bool = True,
    empty: str = "",
) -> int:
    """Prints the selected rows, and on stderr what is missing. If hosts were selected, and `by_name` is set, it returns 3
    for one without an answer, and 4 for one that denies it. `empty` is a line for stderr in place of an empty table."""
    from tui.cli.text_table import list_table

    by_name = by_name and bool(selection.hosts)
    has_no_match = selection.print_if_none_match(scope, found.rows)
    found.rows = selection.keep(found.rows)
    if has_no_match:
        pass
    elif scope.json:
        print_json(found.rows)
    elif by_name and found.missing.names and not found.rows:
        pass  # nobody has said that there are none
    elif empty and not found.rows:
        print_notice(empty)
    else:
        print_text(list_table(spec.name, found.rows, with_mesh=_has_mesh_column(scope, spec, found)))
    # An unnamed host could accept a key that the list of operators doesn't show.
    most_names = len(found.notes) if spec is OPERATORS else NAMED
    return say_missing(found, by_name=by_name, most_names=most_names)


def _has_mesh_column(scope: Scope, spec: ListSpec, found: Listing) -> bool | None:
    """Returns True if a table gets the column MESH, False if it loses it, and None if its view decides."""
    if is_for_script(scope):
        # Piped columns stay as in 0.5.0, where these lists had the rows of one mesh.
        return False if spec.other_meshes is None else None
    meshes = {*found.more_by_mesh, *(row.get("mesh") for row in found.rows)}
    return True if len(meshes) > 1 else None


def say_missing(found: Listing, *, by_name: bool = False, most_names: int = NAMED) -> int:
    """Says on stderr what a list lacks. Returns the exit status, as `print_list` does."""
    for line in found.lines(most_names):
        print_notice(line)
    denied = any(refusal_status(why.code) == NOT_AUTHORISED for why in found.missing.refused.values())
    return OK if not by_name or not found.missing.names else NOT_AUTHORISED if denied else UNREACHABLE


def list_command(
    spec: ListSpec, about: str = "", *, refresh: str = "", arguments: ListArguments | None = None
) -> click.Command:
    """Returns the command of a list that has no options of its own. With `refresh` it has that flag, with this help."""
    hosts_of = whole_mesh if spec.asks == "nobody" else None
    time_key = "at_ms" if "at_ms" in spec.fields else ""
    noun = spec.name if spec.name.endswith("s") else "rows"
    arguments = arguments or ListArguments(spec.name, hosts_of, time_key, noun=noun)

    def command(scope: Scope, selection: RowSelection, refresh: bool = False) -> int:
        limit = ROWS_PER_NODE if selection.is_filtered else None
        found = run_async(read_list(scope, spec, selection.hosts, refresh=refresh, limit=limit))
        return print_list(scope, spec, found, selection)

    command.__doc__ = f"{about or f'List {spec.about}.'}\n\n\b\nExample:\n  qd {spec.command_name}"
    decorated = scoped()(list_arguments(arguments)(command))
    if refresh:
        decorated = click.option("--refresh", is_flag=True, envvar="QD_REFRESH", help=refresh)(decorated)
    return click.command(spec.command_name, cls=QdCommand)(decorated)


hardware = list_command(
    HARDWARE,
    "Show the health of drives (SMART), RAID arrays, pools and temperature sensors. Problems come first.",
    refresh="Take new readings now, without waking sleeping disks.",
)
unwatched = list_command(
    UNWATCHED,
    "List monitoring gaps, where a failure would go unnoticed: systemd or a container engine that doesn't "
    "respond, a check without a result, or a contact that can't be notified.\n\n"
    "LOST: the item was monitored before. After 15 minutes this is a problem, and the `not watched` alert fires.",
)
chains = list_command(
    CHAINS,
    "List the chains and stored files of a mesh, and which nodes have copies.\n\nA chain is a log that is "
    "replicated on several nodes. `qd put` stores files.",
    arguments=ListArguments(CHAINS.name, lambda row: row.get("holders") or ()),
)


@click.command(cls=QdCommand)
@scoped(
    "all",
    all="With --json: include daemons that should run and don't, and those of dead nodes; their `state` is null. "
    "The table always includes them.",
)
@list_arguments(ListArguments(DAEMONS.name, own_node))
def daemons(scope: Scope, selection: RowSelection) -> int:
    """List all daemons: the programs that the spec runs, with their state and health.

    \b
    Example:
      qd daemons
    """
    found = run_async(read_list(scope, DAEMONS, all=scope.options["all"] or not scope.json))
    return print_list(scope, DAEMONS, found, selection)


@click.command(cls=QdCommand)
@click.option(
    "--skip",
    type=click.IntRange(0, 10**6),
    default=0,
    metavar="N",
    envvar="QD_SKIP",
    help="Skip the newest N changes of each host. A host lists up to 2,000 at a time.",
)
@scoped()
@list_arguments(ListArguments(CHANGES.name, time_key="at_ms", default_since="24h"))
def changes(scope: Scope, selection: RowSelection, skip: int) -> int:
    """Show what changed on hosts, oldest first: packages, files in /etc, systemd units, and what operators did.

    It also shows new kernels, network addresses, disks, and images of containers. Changes are kept for 30 days, also those
    of dead hosts.

    \b
    Example:
      qd changes web-1 --since 2h
    """
    since_ms = selection.since_ms and max(0, selection.since_ms)
    found = run_async(read_list(scope, CHANGES, selection.hosts, since_ms=since_ms, skip=skip))
    sort_rows(found, lambda change: change.at_ms)
    return print_list(scope, CHANGES, found, selection, by_name=False)


@click.command(cls=QdCommand)
@scoped(
    "all",
    all="Include recovered services and checks that went down, which otherwise appear only on a terminal.",
)
@list_arguments(ListArguments(FAILURES.name, time_key="at_ms"))
def failures(scope: Scope, selection: RowSelection) -> int:
    """List recent failures on all nodes, including dead ones.

    \b
    Example:
      qd failures --since 1h
    """
    with_history = scope.options["all"] or not is_for_script(scope)
    found = run_async(read_list(scope, FAILURES, selection.hosts, recovered=with_history))
    return print_list(scope, FAILURES, found, selection)
