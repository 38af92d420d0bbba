"""`qd node`: prints the panels of the console's host page."""

import asyncio
import logging
import sys
import time

import click

from agent.protocol.lists.daemons import DAEMONS
from discovery.errors import LinkClosed, QuarterdeckError, Refused
from discovery.text import clean
from tui.cli.common import complete_node_names, is_terminal, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.client.dial.reconnect import retry_on_lost_link
from tui.client.host_lists import fetch_host_list
from tui.exit_codes import TIMED_OUT, Fail
from tui.ops.scope import Scope
lazy from agent.protocol.api.node_page import NodePage
lazy from agent.text.formatting import mappings
lazy from agent.views.drawing.glyphs import UNICODE
lazy from agent.views.fleet.fleet_state import Fleet
lazy from agent.views.fleet.node_row import NodeRow
lazy from tui.cli.text_table import PAGE_CELLS
lazy from tui.model.host_page.content import HostState
lazy from tui.model.host_page.details import ENGINE, HOST
lazy from tui.model.host_page.node_details import NodeDetails
lazy from tui.model.host_page.problems import has_problem
lazy from tui.model.host_page.report import HOST_LISTS, PAGE, HostReport, Source
lazy from tui.model.host_page.text_page import page_text
lazy from tui.ops.sender import TargetResolver
lazy from tui.ops.wait_for_state import wait_for_node

logger = logging.getLogger(__name__)

PAGE_ATTEMPTS = 3
"""Number of requests for a node's page. If a busy node responds late, another node returns an incomplete page."""
NODE_PAGE_DEFAULTS: dict[str, object] = {
    "node": {},
    **dict.fromkeys(("daemons", "replicas", "peers", "avoid_list", "local_maintenance", "recently_emitted")),
    **dict.fromkeys(("recent_failures", "stats", "answered_by", "age_ms", "changes", "last_seen")),
}
"""The documented keys of `qd node --json`, with the values to use if an agent omits a key."""


@click.command(cls=QdCommand)
@click.argument("node_", metavar="NODE", shell_complete=complete_node_names)
@scoped(
    "all",
    "wait",
    "timeout",
    all="Also show the agent's build, stored data, counters and peers.",
    wait="First wait until the node has this state, such as alive. Useful while a host boots.",
)
def node(scope: Scope, node_: str) -> None:
    """Show one host: its state and the reason for it, recent changes, load, disks, services, checks and patches.

    NODE: its name, its id, or a prefix of either.

    \b
    Example:
      qd node web-1
    """
    run_async(_print_node(scope, node_))


@retry_on_lost_link
async def _print_node(scope: Scope, text: str) -> None:
    async with scope.resolver() as resolver:
        state = scope.options["wait"]
        if state is not None:
            await _wait_for_state(scope, resolver, text, state)
        page = await _read_page(resolver, text)
        if scope.json:
            print_json({**NODE_PAGE_DEFAULTS, **page})
        else:
            print_text(await _page_text(resolver, page, with_agent=scope.options["all"]))


async def _wait_for_state(scope: Scope, resolver: TargetResolver, text: str, state: str) -> None:
    """Waits until a node, which may be offline, has `state`. Raises Fail on timeout, and Refused for an unknown name."""
    timeout_s = scope.options["timeout"] / 1000
    try:
        target = await resolver.resolve(text)
        client = target.client
        name = target.name
    except Refused as error:
        if error.code != "gone":
            raise
        client = await resolver.primary_client()
        name = text
    if not await wait_for_node(client, name, state, timeout_s):
        raise Fail(TIMED_OUT, f"{name}: not {state} within {timeout_s:g} s; allow more time with --timeout")


async def _read_page(resolver: TargetResolver, text: str) -> NodePage:
    """Returns the details of the node that `text` names, or its last stored details if the node is offline."""
    try:
        target = await resolver.via_own_mesh(await resolver.resolve(text))
        for _ in range(PAGE_ATTEMPTS):
            page = await target.client.node(target.id, whole_report=target.state == "dead")
            is_complete = page.get("told_by") in (None, target.name)
            if is_complete or page["node"].get("state") in (None, "dead"):
                break
            logger.debug("the page of %s came from another node, and is incomplete", target.name)
        return page
    except Refused as error:
        if error.code != "gone":
            raise
        logger.debug("the node is gone; requesting its last stored page")
        try:
            client = await resolver.primary_client()
            return await client.last(text, whole_report=True)
        except Refused:
            raise error from None


async def _page_text(resolver: TargetResolver, page: NodePage, *, with_agent: bool) -> str:
    """Returns the text of `qd node`, after fetching the host's lists. Piped output always includes the agent's details."""
    fleet = Fleet()
    fleet.fold(
        {"full": True, "rows": [page["node"]], "at_ms": 0, "gone": [], "events": [], "counters": {}}, 0.0
    )
    row = next(iter(fleet.rows.values()), None)
    if row is None:
        return "no node"
    report = await _read_report(resolver, row, page)
    host = HostState(row, report, fleet, now=0.0, wall_ms=time.time() * 1000, glyphs=UNICODE)
    is_piped = not is_terminal(sys.stdout)
    if not is_piped and has_problem(host):
        fleet.mark_problems([(row.mesh, row.name)])
    parts = (HOST, ENGINE) if with_agent or is_piped else (HOST,)
    return page_text(host, parts, PAGE_CELLS, for_scripts=is_piped)


async def _read_report(resolver: TargetResolver, row: NodeRow, page: NodePage) -> HostReport:
    """Fetches the host's checks, services and other lists, and returns them with `page`. Omits processes and logins."""
    report = HostReport(row.id)
    report.page = NodeDetails.decode(page)
    report.update(PAGE, Source(DAEMONS.decode(mappings(page.get("daemons"))), received=0.0))
    names = ["checks"]
    if row.present:  # only the host itself serves the other lists
        names += [*HOST_LISTS, "services", "failures", "patches", "images"]
    sources = await asyncio.gather(*(_read_list(resolver, row, name) for name in names))
    for name, source in zip(names, sources, strict=True):
        report.update(name, source)
    return report


async def _read_list(resolver: TargetResolver, row: NodeRow, name: str) -> Source:
    """Returns the host's rows of one list, or the reason why they are missing."""
    if name == "failures" and not is_terminal(sys.stdout):
        return Source(received=0.0)  # a script gets only the failures in the node's page
    try:
        if row.present:
            target = await resolver.via_own_mesh(await resolver.resolve(row.id))
            client = target.client
        else:
            client = await resolver.primary_client()
        listing = await fetch_host_list(client, row.id, name)
    except LinkClosed:
        raise
    except QuarterdeckError as error:
        return Source(error=clean(str(error)))
    if row.present and listing.missing.names and not listing.rows:
        return Source(error=clean("; ".join(listing.lines())))
    return Source(listing.rows, received=0.0)
