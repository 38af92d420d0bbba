"""`qd reach`: tests from each host whether an address accepts connections."""

import asyncio
import sys
from collections import Counter
from collections.abc import Sequence

import click

from agent.protocol.lists.list_spec import Listed
from discovery.errors import LocalError, Refused
from discovery.wording import some_names
from tui.cli.common import complete_node_names, is_terminal, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.targets import select_targets
from tui.exit_codes import FAILED, NOT_AUTHORISED, OK, UNREACHABLE, USAGE, Fail
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.ops.endpoint import parse_endpoint
lazy from agent.text.formatting import UNKNOWN, rtt
lazy from tui.cli.text_table import table
lazy from tui.client.client import Client
lazy from tui.ops.sender import Target, TargetResolver

JSON_KEYS = ("node", "result", "address", "took_ms", "detail")
NO_RESPONSE_CODES = ("silent", "gone")
NAMES_SHOWN = 5


class NodeResult(Listed, frozen=True, kw_only=True):
    """One node's result of `qd reach`. A node that didn't run the connection test has a `code` instead of a `result`."""

    node: str = ""
    node_id: str | None = None
    mesh: str | None = None
    result: str | None = None
    address: str | None = None
    addresses: tuple[str, ...] = ()
    took_ms: float | None = None
    detail: str | None = None
    code: str | None = None


@click.command(cls=QdCommand)
@click.argument("endpoint", metavar="HOST:PORT|URL")
@click.argument("selectors", nargs=-1, metavar="[SELECTOR]...", shell_complete=complete_node_names)
@scoped()
def reach(scope: Scope, endpoint: str, selectors: tuple[str, ...]) -> int:
    """Check which hosts can connect to an address. Hosts with problems come first.

    HOST:PORT checks the connection. A URL also checks the certificate (tls://HOST:PORT) and the response
    (https://HOST/PATH). Each host resolves the name itself.

    SELECTOR: the name of a node, or a filter such as tag.zone=a, as for `qd run`. Default: all live nodes of your
    meshes. Requires the operate role.

    \b
    Examples:
      qd reach db.example.org:5432
      qd reach https://example.org/ web-1 web-2
    """
    try:
        parse_endpoint(endpoint)
    except LocalError as error:
        raise Fail(USAGE, f"reach {error}") from error
    return run_async(_reach(scope, endpoint, selectors))


async def _reach(scope: Scope, endpoint: str, selectors: Sequence[str]) -> int:
    async with scope.resolver() as resolver:
        selection = await select_targets(
            resolver, "reach", selectors, scope.mesh, acts=bool(selectors), in_all_meshes=True
        )
        targets = selection.targets
        if not selectors:
            live = [target for target in targets if not target.is_offline]
            targets = [target for target in live if target.row is None or target.row.kind != "console"]
        rows = await _probe_from(resolver, targets, endpoint)
    for _, missed in selection.missed:
        rows.append(NodeResult.decode({"node": missed["target"], "detail": missed["reason"], "code": "gone"}))
    # Problems come first.
    rows.sort(key=lambda row: (row.result == "open", str(row.result), row.node))
    if scope.json:
        print_json([{**dict.fromkeys(JSON_KEYS), **row.data} for row in rows])
    else:
        print_text(_table(rows))
        for line in summary(rows):
            print_notice(line)
    return max([_exit_status(row) for row in rows] + [name.status for name in selection.missed], default=OK)


async def _probe_from(resolver: TargetResolver, targets: Sequence[Target], endpoint: str) -> list[NodeResult]:
    """Probes the endpoint from each target, through an agent of the target's own mesh. Returns one row per target."""
    rows: list[NodeResult] = []
    online = []
    for target in targets:
        if target.is_offline:
            rows.append(_not_probed(target, "gone", f"this node is {target.state}"))
        else:
            online.append(await resolver.via_own_mesh(target))

    groups: dict[int, tuple[Client, dict[str, Target]]] = {}
    for target in online:
        if target.client.mesh != target.mesh:
            reason = f"a node of mesh {target.mesh}; name a node of that mesh with --via"
            rows.append(_not_probed(target, "other_mesh", reason))
            continue
        _, group = groups.setdefault(id(target.client), (target.client, {}))
        group[target.id] = target

    probes = (
        _probe_through(client, group, endpoint, raise_refusal=len(groups) == 1)
        for client, group in groups.values()
    )
    for results in await asyncio.gather(*probes):
        rows += results
    return rows


async def _probe_through(
    client: Client, targets: dict[str, Target], endpoint: str, *, raise_refusal: bool
) -> list[NodeResult]:
    """Has each target test its connection to `endpoint`, by a request through `client`. Returns the results.

    If the request is refused, every target gets that error as its result. With `raise_refusal`, the error is raised.
    """
    try:
        rows = [NodeResult.decode(row) async for row in client.reach(endpoint, list(targets))]
    except Refused as error:
        if raise_refusal:
            raise
        return [_not_probed(target, error.code, error.sentence) for target in targets.values()]
    reported_ids = {row.node_id for row in rows}
    for node_id, target in targets.items():
        if node_id not in reported_ids:
            rows.append(_not_probed(target, "gone", "this node has left"))
    return rows


def _not_probed(target: Target, code: str, reason: str) -> NodeResult:
    row = {"node": target.name, "node_id": target.id, "mesh": target.mesh, "detail": reason, "code": code}
    return NodeResult.decode(row)


def _exit_status(row: NodeResult) -> int:
    if row.result == "open":
        return OK
    if row.code in NO_RESPONSE_CODES:
        return UNREACHABLE
    if row.code in ("max_role", "role"):
        return NOT_AUTHORISED
    return FAILED


def _colour(row: NodeResult) -> str:
    if not row.result:
        return "yellow"
    return "green" if row.result == "open" else "red"


def _table(rows: Sequence[NodeResult]) -> str:
    colours = [_colour(row) for row in rows]
    cells = [
        [
            row.node,
            (row.result or "not checked").replace("_", " "),
            row.address or UNKNOWN,
            rtt(row.took_ms),
            row.detail or "",
        ]
        for row in rows
    ]
    titles = ["NODE", "RESULT", "ADDRESS", "TIME>", "DETAIL"]
    if is_terminal(sys.stdout) and len({row.mesh for row in rows} - {None}) > 1:
        titles.append("MESH")
        cells = [[*line, row.mesh or UNKNOWN] for line, row in zip(cells, rows, strict=True)]
    return table(titles, cells, colours) if cells else "no nodes"


def summary(rows: Sequence[NodeResult]) -> list[str]:
    """Returns summary lines: how many hosts can connect, and which hosts got another DNS result than the majority."""
    if len(rows) < 2:
        return []
    lines = [f"open from {sum(row.result == 'open' for row in rows)} of {len(rows)} nodes"]
    addresses_by_node = {row.node: tuple(sorted(row.addresses)) for row in rows}
    counts = Counter(addresses for addresses in addresses_by_node.values() if addresses)
    if not counts:
        return lines

    [(usual, _)] = counts.most_common(1)
    outliers: dict[tuple[str, ...], list[str]] = {}
    for node, addresses in addresses_by_node.items():
        if addresses and addresses != usual:
            outliers.setdefault(addresses, []).append(node)
    for addresses, nodes in outliers.items():
        lines.append(
            f"{some_names(nodes, NAMES_SHOWN)}: the name resolves to {', '.join(addresses)} there, "
            f"and {', '.join(usual)} on most nodes"
        )
    return lines
