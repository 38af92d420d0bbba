"""`qd search`: searches the events, logs, alerts and other records of all nodes for a text."""

from collections.abc import Sequence

import click

from agent.protocol.lists.listing import Listing
from tui.cli.common import complete_node_names, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.lists import collect, report_missing
from tui.cli.time_options import time_option
from tui.client.dial.reconnect import retry_on_lost_link
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.api.search import Hit
lazy from agent.rpc.logs.search_hits import HITS_MAX
lazy from agent.text.formatting import UNKNOWN, date
lazy from tui.cli.text_table import table
lazy from tui.client.client import Client
lazy from tui.model.search_results import SearchResults


@click.command(cls=QdCommand)
@click.argument("text", metavar="TEXT")
@click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=complete_node_names)
@time_option("since", "Only rows since this time")
@scoped()
def search(scope: Scope, text: str, nodes: tuple[str, ...], since: int | None) -> int:
    """Find TEXT in events, failures, signed commands, alerts, services, logs and specs, newest first.

    The search is case-insensitive unless TEXT has capital letters. At most 1000 hits are printed. NODE: the name of a
    node, or a filter such as tag.zone=a; without it all nodes are searched, each on its own host.

    \b
    Example:
      qd search "out of memory" --since 2h
    """
    if not text.strip():
        raise Fail(USAGE, "search: TEXT is empty; specify what to search for")
    return run_async(_search(scope, text, nodes, since))


@retry_on_lost_link
async def _search(scope: Scope, text: str, nodes: Sequence[str], since_ms: int | None) -> int:
    results = SearchResults()

    async def search_nodes(client: Client, ids: Sequence[str] | None) -> Listing:
        parts = [part async for part in client.search(text, since_ms, scope.mesh, ids)]
        for part in parts:
            results.add(part)
        return Listing.join(*parts)

    listing = await collect(scope, nodes, search_nodes, scope.mesh)
    if scope.json:
        print_json(results.rows)
    else:
        print_text(_hits_table(results.rows))
    status = report_missing(listing, by_name=bool(nodes))
    if results.more:
        print_notice(f"there are more than {HITS_MAX:,} matches; --since or a NODE narrows the search")
    return status


def _hits_table(rows: Sequence[Hit]) -> str:
    if not rows:
        return "nothing found"
    return table(
        ["AT", "NODE", "WHERE", "SUBJECT", "TEXT"],
        [
            [date(row["at_ms"]), row["node"] or UNKNOWN, row["where"], row["subject"], row["text"]]
            for row in rows
        ],
    )
