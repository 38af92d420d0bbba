"""`qd reach`: which hosts can connect to an address, and where that fails."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, TypedDict

import click

from agent.core.api.reach import ReachRow
from discovery.errors import Refused
from discovery.wording import some_names
from tui.cli.common import complete_node_names, is_terminal, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.targets import select_targets
from tui.exit_codes import FAILED, NOT_AUTHORISED, OK, UNREACHABLE, USAGE, Fail
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from tui.client.client import Client
    from tui.ops.sender import Target, TargetResolver

KEYS = ("node", "result", "address", "took_ms", "detail")
NO_ANSWER = ("silent", "gone")
"""Codes of rows of nodes that did not answer."""
GONE_STATES = ("dead", "leaving")
NAMED = 5


class NotProbed(TypedDict, total=False):
    """The row of a node that got no request. The row lacks the keys of a probe's result."""

    node: str
    node_id: str
    mesh: str
    detail: str | None
    code: str
    result: None
    address: None
    addresses: None
    took_ms: None


NodeResult = ReachRow | NotProbed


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
    from agent.core.ops.endpoint import parse_endpoint
    from discovery.errors import LocalError

    try:
        parse_endpoint(endpoint)
    except LocalError as error:
        raise Fail(USAGE, f"reach {error}") from error
    return run_async(_reach(scope, endpoint, selectors))


async def _reach(scope: Scope, endpoint: str, words: Sequence[str]) -> int:
    from tui.ops.sender import TargetResolver

    async with TargetResolver(
        scope.home, scope.via, scope.mesh, scope.operator_key, print_notice
    ) as resolver:
        selection = await select_targets(
            resolver, "reach", words, scope.mesh, acts=bool(words), in_all_meshes=True
        )
        targets = selection.targets
        if not words:
            targets = [
                t
                for t in targets
                if t.state not in GONE_STATES and (t.row is None or t.row.kind != "console")
            ]
        rows = await _check_from(resolver, targets, endpoint)
    rows += [
        NotProbed(node=row["target"], detail=row["reason"], code="gone") for _, _, row in selection.missed
    ]
    rows.sort(key=_trouble_first)
    if scope.json:
        print_json([{**dict.fromkeys(KEYS), **row} for row in rows])
    else:
        print_text(_table(rows))
        for line in summary(rows):
            print_notice(line)
    return max([_status(row) for row in rows] + [status for _, status, _ in selection.missed], default=OK)


async def _check_from(resolver: TargetResolver, targets: Sequence[Target], endpoint: str) -> list[NodeResult]:
    """Returns a row for each target. Nodes are asked through an agent of their own mesh."""
    rows: list[NodeResult] = [
        _unasked(t, "gone", f"this node is {t.state}") for t in targets if t.state in GONE_STATES
    ]
    asked: dict[int, tuple[Client, dict[str, Target]]] = {}
    for target in [await resolver.near(t) for t in targets if t.state not in GONE_STATES]:
        if target.client.mesh != target.mesh:
            why = f"a node of mesh {target.mesh}; name a node of that mesh with --via"
            rows.append(_unasked(target, "other_mesh", why))
            continue
        asked.setdefault(id(target.client), (target.client, {}))[1][target.id] = target

    async def ask(client: Client, there: dict[str, Target]) -> list[NodeResult]:
        try:
            found = [row async for row in client.reach(endpoint, list(there))]
        except Refused as error:
            if len(asked) == 1:
                raise
            return [_unasked(target, error.code, error.sentence) for target in there.values()]
        seen = {row.get("node_id") for row in found}
        lost = [_unasked(t, "gone", "this node has left") for node, t in there.items() if node not in seen]
        return [*found, *lost]

    for more in await asyncio.gather(*(ask(client, there) for client, there in asked.values())):
        rows += more
    return rows


def _unasked(target: Target, code: str, reason: str) -> NotProbed:
    return {"node": target.name, "node_id": target.id, "mesh": target.mesh, "detail": reason, "code": code}


def _trouble_first(row: NodeResult) -> tuple[bool, str, str]:
    return row.get("result") == "open", str(row.get("result")), str(row.get("node"))


def _status(row: NodeResult) -> int:
    if row.get("result") == "open":
        return OK
    return (
        UNREACHABLE
        if row.get("code") in NO_ANSWER
        else NOT_AUTHORISED
        if row.get("code") in ("max_role", "role")
        else FAILED
    )


def _table(rows: Sequence[NodeResult]) -> str:
    from agent.core.formatting import UNKNOWN, finite_number, rtt
    from tui.cli.text_table import table

    colours = [
        "green" if row.get("result") == "open" else "red" if row.get("result") else "yellow" for row in rows
    ]
    cells = [
        [
            str(row.get("node")),
            str(row.get("result") or "not checked").replace("_", " "),
            str(row.get("address") or UNKNOWN),
            rtt(finite_number(row.get("took_ms"))),
            str(row.get("detail") or ""),
        ]
        for row in rows
    ]
    titles = ["NODE", "RESULT", "ADDRESS", "TIME>", "DETAIL"]
    if is_terminal(sys.stdout) and len({row.get("mesh") for row in rows} - {None}) > 1:
        titles.append("MESH")
        cells = [[*line, str(row.get("mesh") or UNKNOWN)] for line, row in zip(cells, rows, strict=True)]
    return table(titles, cells, colours) if cells else "no nodes"


def summary(rows: Sequence[NodeResult]) -> list[str]:
    """Says from how many hosts the address is open, and which of them have other addresses for its name than most."""
    if len(rows) < 2:
        return []
    lines = [f"open from {sum(row.get('result') == 'open' for row in rows)} of {len(rows)} nodes"]
    found = {str(row.get("node")): tuple(sorted(map(str, row.get("addresses") or ()))) for row in rows}
    usual = Counter(addresses for addresses in found.values() if addresses).most_common(1)
    others: dict[tuple[str, ...], list[str]] = {}
    for node, addresses in found.items():
        if addresses and addresses != usual[0][0]:
            others.setdefault(addresses, []).append(node)
    for addresses, nodes in others.items():
        lines.append(
            f"{some_names(nodes, NAMED)}: the name resolves to {', '.join(addresses)} there, "
            f"and {', '.join(usual[0][0])} on most nodes"
        )
    return lines
