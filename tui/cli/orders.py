"""`qd orders`: commands that wait for hosts that are away."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from discovery.errors import Refused
from discovery.levels import if_old
from tui.cli.common import Scope, document, out, run, say, scoped
from tui.cli.mesh_client import attach_in_mesh
from tui.cli.send_op import report, send_op
from tui.ops.find_by_id import find_id, ids_like

if TYPE_CHECKING:
    from tui.client.client import Client

KEYS = ("id", "op", "node", "by", "made_at_ms", "until_ms", "state")
WITHDRAW = "withdraw_order"


@click.group(invoke_without_command=True)
@scoped()
@click.pass_context
def orders(ctx: click.Context, scope: Scope) -> None:
    """List commands that wait for hosts that are away, and those that were carried out.

    `qd cordon`, `qd uncordon`, `qd drain`, `qd maintenance` and `qd update` can wait for a host with --when-back.

    \b
    Example:
      qd orders
    """
    if ctx.invoked_subcommand is None:
        run(_list(scope))


async def _list(scope: Scope) -> None:
    async with await attach_in_mesh(scope) as client:
        rows = await read_orders(client)
    if scope.json:
        document([{**{key: row.get(key) for key in KEYS}, **row} for row in rows])
    elif rows:
        out(_table(rows))
    else:
        say("no orders")


async def read_orders(client: Client) -> list[dict[str, Any]]:
    """Returns the orders of the client's mesh, newest first."""
    try:
        rows = (await client.ask("orders")).get("rows")
    except Refused as why:
        raise if_old(why, client.name) from why
    return [row for row in rows if isinstance(row, dict)] if isinstance(rows, list) else []


def _table(rows: Sequence[Mapping[str, Any]]) -> str:
    from agent.core.views.formatting import date
    from tui.cli.text_table import table

    now_ms = time.time() * 1000
    return table(
        ["ID", "NODE", "STATE", "COMMAND", "BY", "GIVEN", "UNTIL", "REASON"],
        [
            [
                str(row["id"]),
                str(row["node"]),
                str(row["state"]),
                str(row["op"]).replace("_", " "),
                str(row["by"]),
                date(row["made_at_ms"]),
                date(row["until_ms"]) if row["until_ms"] > now_ms else "",
                str(row.get("reason") or ""),
            ]
            for row in rows
        ],
    )


@orders.command("withdraw")
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@scoped("timeout")
def withdraw(scope: Scope, ids: tuple[str, ...]) -> int:
    """Withdraw commands that still wait for a host.

    ID: as `qd orders` shows it, or its beginning or end.

    \b
    Example:
      qd orders withdraw 01K5RZ2M
    """
    return run(_withdraw(scope, ids))


async def _withdraw(scope: Scope, ids: Sequence[str]) -> int:
    from tui.ops.sender import Target

    async with await attach_in_mesh(scope) as client:
        rows = await read_orders(client)
        ops = []
        for row in (_named(text, rows) for text in dict.fromkeys(ids)):
            about = row["node"] if scope.json else f"{row['op'].replace('_', ' ')} for {row['node']}"
            ops.append((Target.agent(client, about), {"order": row["id"]}))
        return report(scope, "withdraw", await send_op(scope, WITHDRAW, ops))


def _named(text: str, rows: Sequence[Mapping[str, Any]]) -> Mapping[str, Any]:
    """Returns the waiting order with this id, or with this beginning or end of it. Refused `unknown`, `ambiguous`, or
    `ended`."""
    found = {str(row["id"]): row for row in rows}
    waiting = ids_like(text, (key for key, row in found.items() if row["state"] == "waiting"))
    row = found[find_id(text, waiting or found, "order", "qd orders")]
    if row["state"] != "waiting":
        raise Refused("ended", f"{text}: can't be withdrawn, because it is {row['state']}")
    return row
