"""`qd services`, `qd service` and `qd top`: show the services and the processes of hosts."""

import logging
import shutil
import sys
import time
from collections.abc import Iterable, Sequence

import click

from agent.protocol.lists.host_details import DESCRIPTIONS, DescribedService
from agent.protocol.lists.listing import AWAY, CUT, Listing, Query
from agent.protocol.lists.problem import subject_on_node
from agent.protocol.lists.processes import LIMIT, LIMIT_MAX, PROCESSES, USAGE, ListedProcess, ListedUsage
from agent.protocol.lists.services import SERVICES, ListedService
from discovery.errors import Refused
from discovery.time_units import MINUTE_MS
from discovery.wording import some_names
from tui.cli.common import is_terminal, print_json, print_text, run_async, scoped
from tui.cli.completion import service_names
from tui.cli.help_layout import QdCommand
from tui.cli.list_arguments import list_arguments
from tui.cli.lists import print_list, read_list, report_missing
from tui.cli.row_selection import ListArguments, RowSelection
from tui.cli.targets import selects_group
from tui.cli.time_options import time_option
from tui.client.dial.reconnect import retry_on_lost_link
from tui.exit_codes import USAGE as USAGE_ERROR
from tui.exit_codes import Fail
from tui.model.ops.service_ref import has_kind, parse_service_ref
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.lists.services import deduplicate_services
lazy from agent.text.formatting import date
lazy from agent.views.drawing.spans import line_text
lazy from agent.views.lists.services import distinct_services, service_key
lazy from tui.model.ops.service_ref import is_named
lazy from tui.model.services.description import description_lines
lazy from tui.model.user_input.did_you_mean import suggest
lazy from tui.ops.containers import plain_service_name

logger = logging.getLogger(__name__)


@click.command(cls=QdCommand)
@scoped("all", all="Include healthy services and containers.")
@list_arguments(ListArguments("daemons", noun="services", is_own_word=has_kind))
def services(scope: Scope, selection: RowSelection) -> int:
    """List services, containers, guests and daemons on all or selected hosts. Problems come first.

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
    listing, nodes, names = await _read_services(scope, selection)
    _require_services(listing, names)
    rows = listing.rows
    if names:
        rows = [row for row in rows if any(is_named(row, name) for name in names)]
    listing.rows = sorted(rows if scope.json else distinct_services(rows), key=service_key)
    if scope.json or listing.rows:
        return print_list(scope, SERVICES, listing, selection, by_name=bool(nodes))
    return await _print_no_failures(scope, listing, nodes)


async def _read_services(
    scope: Scope, selection: RowSelection
) -> tuple[Listing[ListedService], list[str], list[str]]:
    """Returns (listing, nodes, names): the services, and the arguments split into node selectors and service names."""
    names = [word for word in selection.hosts if has_kind(word)]
    nodes = [word for word in selection.hosts if word not in names]
    include_healthy = scope.options["all"] or bool(names) or selection.is_filtered
    try:
        listing = await read_list(scope, SERVICES, nodes, all=include_healthy)
    except Refused as error:
        if error.code != "unknown":
            raise
        unknown = await _unknown_node_names(scope, nodes)
        logger.debug("%s arguments aren't nodes; treating them as service names", len(unknown))
        names += unknown
        nodes = [word for word in nodes if word not in unknown]
        listing = await read_list(scope, SERVICES, nodes, all=True)
    return listing, nodes, names


def _require_services(listing: Listing[ListedService], names: Sequence[str]) -> None:
    """Raises Refused (`unknown`) for the first name that matches no service in the listing."""
    for name in names:
        if any(is_named(row, name) for row in listing.rows):
            continue
        report_missing(listing)
        unread = _unread_names(listing)
        if unread:
            raise Refused("unknown", f"{name}: not found, but not all could be read: {some_names(unread)}")
        known_names: set[str] = set()
        for service in listing.rows:
            known_names.update(str(each).removesuffix(".service") for each in (service.name, service.node))
        raise _unknown_service(name, known_names)


def _unread_names(listing: Listing[ListedService]) -> list[str]:
    """Returns the hosts and service managers that couldn't be queried."""
    return [
        *listing.missing.names,
        *(subject_on_node(each.source, each.node) for each in listing.unread if not each.is_absent),
    ]


async def _print_no_failures(scope: Scope, listing: Listing[ListedService], nodes: Sequence[str]) -> int:
    """Prints a summary when no failed service was found, and returns the exit status.

    The summary counts the running services, or names the hosts and service managers that couldn't be queried.
    """
    if not _unread_names(listing):
        listing = Listing.join(listing, await read_list(scope, SERVICES, nodes, all=True, brief=True))
    unread = _unread_names(listing)
    if unread:
        print_text(f"no failed service is known, but not all could be read: {some_names(unread)}")
    else:
        print_text(_healthy_summary(listing.rows))
    return report_missing(listing, by_name=bool(nodes))


@retry_on_lost_link
async def _unknown_node_names(scope: Scope, words: Sequence[str]) -> list[str]:
    """Returns the arguments that are neither a filter nor the name of a known node."""

    unknown = []
    async with scope.resolver() as resolver:
        for word in words:
            try:
                if not selects_group(word):
                    await resolver.resolve(word)
            except Refused as error:
                if error.code != "unknown":
                    raise
                unknown.append(word)
    return unknown


def _unknown_service(name: str, known_names: Iterable[str]) -> Refused:
    similar = suggest(name.rpartition(":")[2], known_names)
    hint = f"did you mean {similar}?" if similar else "`qd nodes` and `qd services --all` list both"
    return Refused("unknown", f"{name}: neither a node nor a service; {hint}")


@click.command(cls=QdCommand)
@click.argument("name", metavar="HOST/NAME", shell_complete=service_names)
@scoped()
def service(scope: Scope, name: str) -> int:
    """Show one systemd unit or container: its state, definition, ports, mounts, dependencies and log files.

    Variables and credentials are shown without their values. The unit's text, command lines and log files need the
    role `operate`.

    \b
    Example:
      qd service web-1/nginx
    """
    listing = run_async(_read_description(scope, name))
    for row in listing.rows:
        if scope.json:
            print_json(row.data)
        else:
            cells = shutil.get_terminal_size().columns if is_terminal(sys.stdout) else sys.maxsize
            print_text("\n".join(map(line_text, description_lines(row, cells))))
    return report_missing(listing, by_name=True)


async def _read_description(scope: Scope, text: str) -> Listing[DescribedService]:
    reference = parse_service_ref(text)
    async with scope.resolver() as resolver:
        host = await resolver.via_own_mesh(await resolver.resolve(reference.node))
        if host.is_offline:
            return Listing.join({"silent": [host.name]})
        name = await plain_service_name(host.client, host.id, reference.name)
        try:
            listing = await host.client.fetch(DESCRIPTIONS, Query(nodes=(host.id,), name=name))
            for refusal in listing.missing.refused.values():
                raise refusal
        except Refused as error:
            raise await host.client.with_suggestion(error, reference.name, host.id) from None
    return listing


@click.command(cls=QdCommand)
@click.option(
    "--by",
    type=click.Choice(["cpu", "mem"]),
    default="cpu",
    help="Sort by CPU or memory.",
)
@time_option("at", "Show the services that were busiest at TIME, even for a dead host")
@scoped("limit", limit="How many processes to show. Default: 20.")
@list_arguments(ListArguments(PROCESSES.name))
def top(scope: Scope, selection: RowSelection, by: str, at: int | None) -> int:
    """List the processes that use the most CPU or memory, on all or selected hosts.

    \b
    Examples:
      qd top web-1 --by mem
      qd top web-1 --at 03:12
    """
    limit = LIMIT if scope.options["limit"] is None else scope.options["limit"]
    if at is not None:
        return _top_at(scope, selection, at, by, limit)
    wants_all = selection.is_filtered or limit > LIMIT_MAX
    listing = run_async(
        read_list(scope, PROCESSES, selection.hosts, by=by, limit=LIMIT_MAX if wants_all else limit)
    )
    listing.rows = PROCESSES.unique(listing.rows)
    _keep_largest(listing, selection, by, limit)
    if not wants_all:
        # The hosts truncated their lists as requested, which needs no warning.
        listing.notes = [note for note in listing.notes if note.code != CUT]
    return print_list(scope, PROCESSES, listing, selection)


def _top_at(scope: Scope, selection: RowSelection, at_ms: int, by: str, limit: int) -> int:
    """Runs `qd top --at`: prints the `limit` services that used the most CPU or memory (`by`) at `at_ms`."""
    if at_ms > time.time() * 1000 + MINUTE_MS:
        raise Fail(
            USAGE_ERROR, f"--at {date(at_ms)}: that is in the future; use a time in the past, such as 40m"
        )
    listing = run_async(read_list(scope, USAGE, selection.hosts, at_ms=max(0, at_ms)))
    end_times = {row.at_ms for row in listing.rows}
    if at_ms % MINUTE_MS == 0:
        # 03:12 means that whole minute. A host's recording intervals aren't aligned to the clock, so read two.
        first = listing
        listing = run_async(read_list(scope, USAGE, selection.hosts, at_ms=max(0, at_ms + MINUTE_MS - 1)))
        end_times |= {row.at_ms for row in listing.rows}
        listing.rows = merge_minute_samples([*first.rows, *listing.rows], at_ms + MINUTE_MS)
    _keep_largest(listing, selection, by, limit)
    listing.notes = [note for note in listing.notes if note.code != AWAY]

    if listing.rows and not scope.json:
        if len(end_times) == 1:
            print_notice(f"the minute before {date(max(end_times))}")
        elif len({row.node_id for row in listing.rows}) == 1:
            print_notice(f"the two minutes before {date(max(end_times))}")
    return print_list(scope, PROCESSES, listing, selection, empty=f"nothing was recorded at {date(at_ms)}")


def _keep_largest[Process: ListedProcess](
    listing: Listing[Process], selection: RowSelection, by: str, limit: int
) -> None:
    """Keeps the `limit` selected rows that use the most of `by`, which is `cpu` or `mem`, largest first."""
    selected = selection.keep(listing.rows)
    if not selected:
        return  # `print_list` then counts the rows that don't match
    listing.rows = selected
    if by == "mem":
        listing.rows.sort(key=lambda process: -(process.mem_bytes or 0))
    else:
        listing.rows.sort(key=lambda process: -(process.cpu or 0))
    del listing.rows[limit:]


def merge_minute_samples(samples: Sequence[ListedUsage], end_ms: int) -> list[ListedUsage]:
    """Merges per-minute usage samples into one row per service, for the minute that ends at `end_ms`.

    Memory is the peak of the samples. CPU is their average, weighted by each sample's overlap with that minute.
    """
    weights: dict[str | None, dict[int, int]] = {}
    services: dict[tuple[str | None, ...], dict[int, ListedUsage]] = {}
    for usage in samples:
        overlap_ms = max(1, MINUTE_MS - abs(usage.at_ms - end_ms))
        weights.setdefault(usage.node_id, {})[usage.at_ms] = overlap_ms
        services.setdefault((usage.node_id, usage.service, usage.command), {})[usage.at_ms] = usage

    merged = []
    for minutes in services.values():
        last = minutes[max(minutes)]
        usages = minutes.values()
        weight = weights[last.node_id]
        cpu = sum((usage.cpu or 0) * weight[usage.at_ms] for usage in usages) / sum(weight.values())
        peak_bytes = max(usage.mem_bytes or 0 for usage in usages)
        merged.append(ListedUsage.decode({**last.data, "cpu": round(cpu, 4), "mem_bytes": peak_bytes}))
    return merged


def _healthy_summary(rows: Sequence[ListedService]) -> str:
    """Returns a sentence that counts the running services, for use when no service has failed."""
    rows = deduplicate_services(rows)
    running = [service for service in rows if service.state == "running"]
    count = len(running)
    degraded = sum(service.health == "degraded" for service in running)
    if count and (degraded or count < len(rows)):
        degraded_text = f", {degraded} of them degraded" if degraded else ""
        return f"no service has failed: {count} running{degraded_text}; --all lists them, and those that are stopped"
    if not count:
        return "no services are running"
    summary = f"all {count} services are running" if count > 1 else "the only service is running"
    return f"{summary}; --all lists them"
