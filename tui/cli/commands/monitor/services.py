"""`qd services`, `qd top`: services and processes on hosts, reported by each host. Names what a host can't report."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

import click

from agent.core.lists.list_spec import Row
from agent.core.lists.listing import AWAY, CUT, Listing
from agent.core.lists.problem import subject_on_node
from agent.core.lists.processes import LIMIT, LIMIT_MAX, PROCESSES, USAGE, ListedProcess, ListedUsage
from agent.core.lists.services import SERVICES
from discovery.errors import Refused
from discovery.wording import some_names
from tui.cli.common import print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.list_arguments import list_arguments
from tui.cli.lists import print_list, read_list, say_missing, sort_rows
from tui.cli.row_selection import ListArguments, RowSelection
from tui.cli.targets import selects_group
from tui.cli.time_options import time_option
from tui.client.reconnect import retry_on_lost_link
from tui.exit_codes import USAGE as WRONG_USE
from tui.exit_codes import Fail
from tui.model.ops.service_ref import has_kind
from tui.ops.scope import Scope, print_notice

MINUTE_MS = 60_000


@click.command(cls=QdCommand)
@scoped("all", all="Include healthy services and containers.")
@list_arguments(ListArguments("daemons", noun="services", is_own_word=has_kind))
def services(scope: Scope, selection: RowSelection) -> int:
    """List services, containers and daemons on all hosts, or on those of NODEs. Problems come first.

    Without --all it lists daemons, failed systemd services and containers, and those that the spec adopts.

    The name of a service shows it on each host that has it. If a node has the same name, write unit:NAME, container:NAME
    or daemon:NAME. A filter, such as project:NAME, image:NAME or state:running, also finds healthy services.

    \b
    Examples:
      qd services web-1 --all
      qd services nginx
    """
    return run_async(_services(scope, selection))


async def _services(scope: Scope, selection: RowSelection) -> int:
    from agent.views.services import distinct_services, service_key
    from tui.model.ops.service_ref import is_named

    names = [word for word in selection.hosts if has_kind(word)]
    nodes = [word for word in selection.hosts if word not in names]
    try:
        found = await read_list(
            scope, SERVICES, nodes, all=scope.options["all"] or bool(names) or selection.is_filtered
        )
    except Refused as error:
        if error.code != "unknown":
            raise
        names += (other := await _no_nodes(scope, nodes))
        nodes = [word for word in nodes if word not in other]
        found = await read_list(scope, SERVICES, nodes, all=True)
    if missing := [name for name in names if not any(is_named(row, name) for row in found.rows)]:
        say_missing(found)
        known = {
            str(name).removesuffix(".service") for row in found.typed_rows() for name in (row.name, row.node)
        }
        raise _unknown_service(missing[0], known)
    rows = [row for row in found.rows if not names or any(is_named(row, name) for name in names)]
    found.rows = sorted(rows if scope.json else distinct_services(rows), key=service_key)
    if scope.json or found.rows:
        return print_list(scope, SERVICES, found, selection, by_name=bool(nodes))
    if not found.missing.names and all(each.is_absent for each in found.unread):
        found = Listing.join(found, await read_list(scope, SERVICES, nodes, all=True, brief=True))
    unread = [
        *found.missing.names,
        *(subject_on_node(each.source, each.node) for each in found.unread if not each.is_absent),
    ]
    print_text(
        f"no failed service is known, but not all could be read: {some_names(unread)}"
        if unread
        else _all_well(found.rows)
    )
    return say_missing(found, by_name=bool(nodes))


@retry_on_lost_link
async def _no_nodes(scope: Scope, words: Sequence[str]) -> list[str]:
    """Returns the words that name no node."""
    from tui.ops.sender import TargetResolver

    found = []
    async with TargetResolver(
        scope.home, scope.via, scope.mesh, scope.operator_key, print_notice
    ) as resolver:
        for word in words:
            try:
                if not selects_group(word):
                    await resolver.resolve(word)
            except Refused as error:
                if error.code != "unknown":
                    raise
                found.append(word)
    return found


def _unknown_service(name: str, known: Iterable[str]) -> Refused:
    from tui.model.did_you_mean import suggest

    near = suggest(name.rpartition(":")[2], known)
    hint = f"did you mean {near}?" if near else "`qd nodes` and `qd services --all` list both"
    return Refused("unknown", f"{name}: neither a node nor a service; {hint}")


@click.command(cls=QdCommand)
@click.option(
    "--by",
    type=click.Choice(["cpu", "mem"]),
    default="cpu",
    envvar="QD_BY",
    help="Sort by CPU (cpu) or memory (mem).",
)
@time_option("at", "Show the services with the highest usage in that minute, even for a dead host")
@scoped("limit", limit="How many processes to show. Default: 20.")
@list_arguments(ListArguments(PROCESSES.name))
def top(scope: Scope, selection: RowSelection, by: str, at: int | None) -> int:
    """List the processes that use the most CPU or memory, on all hosts or on those of NODEs.

    \b
    Examples:
      qd top web-1 --by mem
      qd top web-1 --at 03:12
    """
    limit = LIMIT if scope.options["limit"] is None else scope.options["limit"]
    if at is not None:
        return _top_at(scope, selection, at, by, limit)
    wants_all = selection.is_filtered or limit > LIMIT_MAX
    found = run_async(
        read_list(scope, PROCESSES, selection.hosts, by=by, limit=LIMIT_MAX if wants_all else limit)
    )
    found.rows = PROCESSES.unique(found.rows)
    _keep_largest(found, selection, by, limit)
    found.notes = [note for note in found.notes if note.code != CUT or wants_all]  # else it was asked to cut
    return print_list(scope, PROCESSES, found, selection)


def _top_at(scope: Scope, selection: RowSelection, at_ms: int, by: str, limit: int) -> int:
    """Prints the services of a past minute, sorted by the metric `by`."""
    from agent.core.formatting import date

    if at_ms > time.time() * 1000 + MINUTE_MS:
        raise Fail(
            WRONG_USE, f"--at {date(at_ms)}: that is in the future; use a time in the past, such as 40m"
        )
    found = run_async(read_list(scope, USAGE, selection.hosts, at_ms=max(0, at_ms)))
    ends = {row.at_ms for row in found.typed_rows()}
    if at_ms % MINUTE_MS == 0:  # 03:12 means that whole minute, which lies across two of a host's own
        first, found = (
            found,
            run_async(read_list(scope, USAGE, selection.hosts, at_ms=max(0, at_ms + MINUTE_MS - 1))),
        )
        ends |= {row.at_ms for row in found.typed_rows()}
        found.rows = whole_minute([*first.rows, *found.rows], at_ms + MINUTE_MS)
    _keep_largest(found, selection, by, limit)
    found.notes = [note for note in found.notes if note.code != AWAY]
    if (
        found.rows
        and not scope.json
        and (len(ends) == 1 or len({row.node_id for row in found.typed_rows()}) == 1)
    ):
        print_notice(f"the {'minute' if len(ends) == 1 else 'two minutes'} before {date(max(ends))}")
    return print_list(scope, PROCESSES, found, selection, empty=f"nothing was recorded at {date(at_ms)}")


def _keep_largest(listing: Listing[ListedProcess], selection: RowSelection, by: str, limit: int) -> None:
    """Keeps the `limit` selected rows that use the most of `by`, which is `cpu` or `mem`, largest first."""
    selected = selection.keep(listing.rows)
    if not selected:
        return  # `print_list` then counts the rows that don't match
    listing.rows = selected
    if by == "mem":
        sort_rows(listing, lambda process: -(process.mem_bytes or 0))
    else:
        sort_rows(listing, lambda process: -(process.cpu or 0))
    del listing.rows[limit:]


def whole_minute(rows: Sequence[Row], end_ms: int) -> list[Row]:
    """Returns one row for each service in recorded minutes: its highest memory, and its CPU weighted by how much each of
    them overlaps the minute before `end_ms`."""
    weights: dict[str | None, dict[int, int]] = {}
    services: dict[tuple[str | None, ...], dict[int, tuple[ListedUsage, Row]]] = {}
    for usage, row in zip(USAGE.typed_rows(rows), rows, strict=True):
        overlap_ms = max(1, MINUTE_MS - abs(usage.at_ms - end_ms))
        weights.setdefault(usage.node_id, {})[usage.at_ms] = overlap_ms
        services.setdefault((usage.node_id, usage.service, usage.command), {})[usage.at_ms] = (usage, row)
    merged: list[Row] = []
    for minutes in services.values():
        last, last_row = minutes[max(minutes)]
        usages = [usage for usage, _ in minutes.values()]
        weight = weights[last.node_id]
        cpu = sum((usage.cpu or 0) * weight[usage.at_ms] for usage in usages) / sum(weight.values())
        peak_bytes = max(usage.mem_bytes or 0 for usage in usages)
        merged.append({**last_row, "cpu": round(cpu, 4), "mem_bytes": peak_bytes})
    return merged


def _all_well(rows: Sequence[Row]) -> str:
    """Returns how many services run on hosts where none is in trouble."""
    from agent.core.lists.services import once_per_host

    rows = once_per_host(rows)
    running = [service for service in SERVICES.typed_rows(rows) if service.state == "running"]
    count = len(running)
    degraded = sum(service.health == "degraded" for service in running)
    if count and (degraded or count < len(rows)):
        some = f", {degraded} of them degraded" if degraded else ""
        return f"no service has failed: {count} running{some}; --all lists them, and those that are stopped"
    if not count:
        return "no services are running"
    return f"{f'all {count} services are running' if count > 1 else 'the only service is running'}; --all lists them"
