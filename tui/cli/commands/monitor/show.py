"""The read-only commands `qd nodes`, `qd events` and `qd view`."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import click

from agent.protocol.lists import LISTS
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.list_spec import AnyRow, Row
from agent.protocol.lists.listing import Listing
from agent.protocol.lists.nodes import ListedNode, is_host_row
from discovery.wording import some_names
from tui.cli.common import print_json, print_text, run_async, scoped
from tui.cli.follow import EVENT_HISTORY_MAX, fleet_events, follow_events, is_event_visible, watch_nodes
from tui.cli.help_layout import QdCommand
from tui.cli.list_arguments import list_arguments
from tui.cli.mesh_choice import is_for_script
from tui.cli.mesh_client import known_meshes, report_hidden_nodes
from tui.cli.row_selection import ListArguments, RowSelection
from tui.client.all_nodes import all_nodes, expected_request, has_left
from tui.client.dial.reconnect import retry_on_lost_link
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.api.events import Event
lazy from agent.protocol.api.nodes import AwaySummary, ResolvedNode
lazy from agent.text.formatting import age, finite_number
lazy from agent.views.events.logs import BACKLOG, selected_sources, without_sources
lazy from agent.views.filters.locator import Locator
lazy from agent.views.lists.audit import with_names
lazy from agent.views.registry import (
    VIEW_ALIASES,
    VIEWS,
    AnyView,
    LocatorError,
    check_first_word,
    parse_typed,
)
lazy from tui.cli.commands.monitor.audit import read_audit
lazy from tui.cli.host_filters import with_hosts
lazy from tui.cli.lists import fetch_daemons_and_services, read_list, report_missing
lazy from tui.cli.text_table import events_lines, nodes_table, view_table
lazy from tui.client.client import Client
lazy from tui.model.services.compose_projects import selects_containers
lazy from tui.model.user_input.did_you_mean import suggest_correction
lazy from tui.ops.containers import find_project

NAMES_SHOWN = 8


@click.command(cls=QdCommand)
@scoped(
    "watch",
    "all",
    watch="Keep running and update the table. With --json: one object per line for each change.",
    all="Include nodes that left or died and haven't returned. Also include open consoles and workstations, "
    "which piped output always lists.",
)
@list_arguments(ListArguments("fleet", lambda row: [row.get("id")], noun="nodes"))
def nodes(scope: Scope, selection: RowSelection) -> None:
    """List the hosts of all meshes with their state and load, problems first.

    \b
    Example:
      qd nodes
    """
    run_async(watch_nodes(scope, selection) if scope.options["watch"] else _print_nodes(scope, selection))


@retry_on_lost_link
async def _print_nodes(scope: Scope, selection: RowSelection) -> None:
    with_away = scope.options["all"] or not scope.json
    expected_request.set({"mesh": scope.mesh, "all": with_away})
    async with await scope.attach() as client:
        response = await all_nodes(client, scope.mesh, away=with_away)
        rows = response["rows"]
        away = response.get("away")
        if not scope.json and not scope.options["all"]:
            away = _summarize_departed(rows)
            rows = [row for row in rows if not has_left(row)]
        if not rows:
            await report_hidden_nodes(client, scope.mesh)
        if not selection.print_if_none_match(scope, rows):
            rows = selection.keep(rows)
            if scope.json:
                print_json(rows)
            else:
                print_text(nodes_table(rows, client.own_id, scope.options["all"] or selection.is_filtered))
    if not scope.options["all"]:
        _print_away_nodes(away)


def _summarize_departed(rows: Iterable[Row]) -> AwaySummary:
    """Returns the number of hosts that have left the mesh, and the first few names."""
    departed = [ListedNode.decode(row) for row in rows if has_left(row) and is_host_row(row)]
    return {"count": len(departed), "named": [(row.name, row.since_ms) for row in departed[:NAMES_SHOWN]]}


def _print_away_nodes(away: AwaySummary | None) -> None:
    """Prints the names of the offline nodes on stderr, with the time that each has been offline."""
    if not isinstance(away, dict) or not away.get("count"):
        return
    names = [f"{name} ({age(finite_number(since))})" for name, since in away["named"]]
    print_notice(
        f"away: {some_names(names, len(names), away['count'])}; `qd nodes --all` shows when and why, `qd forget NODE` "
        "removes one that is gone for good"
    )


@click.command(cls=QdCommand)
@scoped(
    "follow",
    "limit",
    "all",
    all="Include routine mesh events. Piped output always includes them.",
    follow="Keep printing new events. With --json: one object per line.",
    limit="Print only the last N events.",
)
@list_arguments(ListArguments("events", lambda event: [event.get("id"), event.get("node")], "at_ms"))
def events(scope: Scope, selection: RowSelection) -> None:
    """Print what happened in the fleet, oldest first. With --via NODE, print only events stored on NODE.

    \b
    Example:
      qd events --limit 50
    """
    limit = scope.options["limit"]
    if scope.options["follow"]:
        run_async(follow_events(scope, selection, limit))
    else:
        run_async(_print_events(scope, selection, limit))


@retry_on_lost_link
async def _print_events(scope: Scope, selection: RowSelection, limit: int | None) -> None:
    async with await scope.attach() as client:
        await known_meshes(client, scope.mesh)
        rows = await _read_events(scope, client)
    rows = [event for event in rows if is_event_visible(scope, event)]
    if selection.print_if_none_match(scope, rows):
        return
    rows = selection.keep(rows)
    if limit is not None and limit < len(rows):
        rows = rows[len(rows) - limit :]
    if scope.json:
        print_json(rows)
    else:
        print_text(events_lines(rows))


async def _read_events(scope: Scope, client: Client) -> list[Event]:
    """Returns the events of the whole fleet or, with --via, only the events stored on that node."""
    if scope.via is None:
        return await fleet_events(client)
    return await client.events(EVENT_HISTORY_MAX)


def _of_mesh(events: list[Event], mesh: str | None) -> list[Event]:
    return events if mesh is None else [event for event in events if event.get("mesh") in (mesh, None)]


class ViewCommand(QdCommand):
    """A command whose help lists all views. The views are imported only when the help is shown."""

    def format_choices(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Views"):
            formatter.write_text(", ".join(VIEWS))


@click.command(cls=ViewCommand)
@click.argument("locator", nargs=-1, required=True)
@scoped()
def view(scope: Scope, locator: tuple[str, ...]) -> None:
    """Print any view of the console as a table, as in `qd view 'fleet cpu>80'`.

    LOCATOR: a view, such as fleet, daemons or changes, then any of these filters. A row has to match all of them.

    \b
      web             the word is somewhere in the row
      state:dead,left the column has one of these values
      cpu>80          the value is larger; also >=, <, <= and =
      since<5m        times are written as 30s, 5m or 2h
      tag.rack=3      the row's host has this tag; tag.rack=3,4 for either
      node=web-*      * in a name stands for any text
      /^web-[0-9]/    the row matches this regular expression
      !kind:console   ! in front: the filter must not match
      @lab            only this mesh
      sort:-cpu       sorts by a column; - starts with the largest

    Put everything in quotes, so that the shell leaves >, < and ! alone.

    \b
    Example:
      qd view 'fleet state:degraded cpu>80 sort:-cpu'
    """
    run_async(show_view(scope, " ".join(locator), _as_table))


def _as_table(spec: AnyView, rows: list[AnyRow], locator: Locator, own_id: str) -> str:
    return view_table(spec.text_table(rows, locator, me=own_id))


@retry_on_lost_link
async def show_view(
    scope: Scope, text: str, format_view: Callable[[AnyView, list[AnyRow], Locator, str], str]
) -> None:
    """Runs `qd view`: fetches, filters and prints the table that `text`, a view name with filters, selects.

    Without --json, the output is `format_view(view, unfiltered rows, parsed text, id of the connected agent)`. The id
    is "" for a view that is fetched as a plain list.
    """
    try:
        check_first_word(text, VIEW_ALIASES)
        locator = parse_typed(text)
    except LocatorError as error:
        raise Fail(
            USAGE, f"view {text!r}: {error.text}, at character {error.pos + 1}; see `qd view --help`"
        ) from error
    spec = VIEWS[locator.view or "fleet"]

    mesh = scope.mesh or locator.mesh
    own_id = ""
    is_plain_list = spec.name in LISTS
    if spec.name == DAEMONS.name:
        # Scripts expect the rows of `qd daemons` from `qd view daemons --json`. Otherwise the view includes units.
        is_plain_list = scope.json and text.split()[0] == DAEMONS.name
    listing: Listing[Any]
    if is_plain_list:
        with_history = spec.name == FAILURES.name and not is_for_script(scope)
        query = locator.query(mesh).params()
        listing = await read_list(scope, LISTS[spec.name], **query, recovered=with_history)
    else:
        async with await scope.attach() as client:
            listing = await _read_view(scope, client, locator, mesh)
            own_id = client.id
    report_missing(listing)

    if locator.view == "logs":
        locator = without_sources(locator)  # as a filter, a project's name wouldn't match its containers
    locator = await with_hosts(scope, locator, spec.schema)
    rows = listing.rows
    matching = spec.select_documents(rows, locator)
    hint = None if matching else suggest_correction(spec, rows, locator)
    if hint:
        print_notice(f"view: {hint}")
    if scope.json:
        print_json(matching)
    else:
        print_text(format_view(spec, rows, locator, own_id))


async def _read_view(scope: Scope, client: Client, locator: Locator, mesh: str | None) -> Listing[Any]:
    """Fetches the rows for `qd view`, for the views that need custom requests, such as fleet, logs or audit."""
    if locator.view in ("fleet", "map"):
        include_offline = locator.view == "fleet"
        response = await all_nodes(client, mesh, away=include_offline)
        return _listing_of(response["rows"])
    if locator.view == "logs":
        return _listing_of(await _read_log_lines(client, locator))
    # This also validates `mesh` for all views below: it raises Refused if the mesh is unknown.
    meshes = await known_meshes(client, mesh)
    match locator.view:
        case "meshes":
            return _listing_of(meshes)
        case "events":
            return _listing_of(_of_mesh(await _read_events(scope, client), mesh))
        case "daemons":
            # On a terminal, a filter searches all services, as in the console. In a script, it only narrows.
            is_search = bool(locator.terms or locator.sort) and not is_for_script(scope)
            listing = await fetch_daemons_and_services(
                client, mesh, every=is_search or selects_containers(locator)
            )
        case "audit":
            records, listing = await read_audit(scope, client, mesh)
            names = {row.id: row.name for row in await client.nodes()}
            listing.rows = [dict(record) for record in with_names(records, names)]
        case other:
            raise LookupError(f"no source for the view {other}")
    if not listing.rows:
        await report_hidden_nodes(client, mesh)
    return listing


def _listing_of(rows: Iterable[Mapping[str, object]]) -> Listing:
    return Listing([dict(row) for row in rows])


async def _read_log_lines(client: Client, locator: Locator) -> list[Row]:
    """Returns the last lines of every log that the locator's `from:` names, each with its source."""
    names = selected_sources(locator)
    if not names:
        raise Fail(
            USAGE, "view logs: no log specified; use from:NODE/NAME, or from:NODE for the events of a node"
        )
    logs: dict[tuple[str, str], list[Row]] = {}
    for name in names:
        node, _, daemon = name.partition("/")
        target = await client.resolve(node)
        containers = await find_project(client, target["id"], daemon) if daemon else []
        services = [f"container:{container.name}" for container in containers] or [daemon]
        for service in services:
            if (target["id"], service) not in logs:
                logs[target["id"], service] = await _last_lines(client, target, service)
    return [line for lines in logs.values() for line in lines]


async def _last_lines(client: Client, node: ResolvedNode, service: str) -> list[Row]:
    """Returns the last lines of a service's log or, without a service, the node's last events."""
    source = {"node_id": node["id"], "node": node["name"], "mesh": node.get("mesh"), "daemon": service}
    name = node["name"]
    if service:
        name = f"{name}/{service}"
        lines = [{**item, **source} async for item in client.daemon_log(node["id"], service, BACKLOG)]
    else:
        lines = [{**source, "event": event} for event in await client.events(BACKLOG, node["id"])]
    if len(lines) == BACKLOG:
        print_notice(
            f"{name}: only its last {BACKLOG} lines are searched; `qd logs {name} --since 1h` prints more"
        )
    return lines
