"""`qd orders`: lists and withdraws the commands that are queued for offline hosts."""

from collections.abc import Sequence

import click

from agent.protocol.lists.orders import ORDERS, ListedOrder
from discovery.errors import Refused
from tui.cli.common import run_async, scoped
from tui.cli.list_arguments import ListGroup, list_arguments
from tui.cli.lists import print_list, read_list
from tui.cli.mesh_client import attach_to_meshes
from tui.cli.row_selection import ListArguments, RowSelection, own_node
from tui.cli.send_op import report, send_op
from tui.ops.find_by_id import find_id, ids_like
from tui.ops.scope import Scope
lazy from tui.ops.sender import Target

WITHDRAW = "withdraw_order"


@click.group(cls=ListGroup)
@scoped()
@list_arguments(ListArguments(ORDERS.name, own_node, "made_at_ms"))
@click.pass_context
def orders(ctx: click.Context, scope: Scope, selection: RowSelection) -> None:
    """List commands that are queued for offline hosts, and those that have run.

    `qd cordon`, `qd uncordon`, `qd drain`, `qd maintenance` and `qd update` can wait for a host with --when-back.

    \b
    Example:
      qd orders
    """
    if ctx.invoked_subcommand is None:
        print_list(scope, ORDERS, run_async(read_list(scope, ORDERS)), selection, empty="no orders")


@orders.command("withdraw")
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@scoped("timeout")
def withdraw(scope: Scope, ids: tuple[str, ...]) -> int:
    """Withdraw commands that are still queued for a host.

    ID: an id from `qd orders`, or a prefix or suffix of one.

    \b
    Example:
      qd orders withdraw 01K5RZ2M
    """
    return run_async(_withdraw(scope, ids))


async def _withdraw(scope: Scope, ids: Sequence[str]) -> int:
    async with await attach_to_meshes(scope) as client:
        rows = (await client.fetch(ORDERS)).rows
        ops = []
        for text in dict.fromkeys(ids):
            order = _find_queued_order(text, rows)
            label = order.node if scope.json else f"{order.op.replace('_', ' ')} for {order.node}"
            mesh_client = await client.in_mesh(order.mesh or client.mesh)
            ops.append((Target.agent(mesh_client, label), {"order": order.id}))
        return report(scope, "withdraw", await send_op(scope, WITHDRAW, ops))


def _find_queued_order(text: str, rows: Sequence[ListedOrder]) -> ListedOrder:
    """Returns the queued command (order) whose id equals, starts with or ends with `text`.

    Raises Refused with the code `unknown`, `ambiguous`, or `ended` if the command is no longer queued.
    """
    by_id = {row.id: row for row in rows}
    waiting = ids_like(text, (key for key, row in by_id.items() if row.state == "waiting"))
    row = by_id[find_id(text, waiting or by_id, "order", "qd orders")]
    if row.state != "waiting":
        raise Refused("ended", f"{text}: can't be withdrawn, because it is {row.state}")
    return row
