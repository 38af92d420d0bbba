"""`qd forget`: removes missing nodes that won't come back, by one signed record each on the mesh's admin chain."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from discovery.errors import QuarterdeckError
from tui.cli.common import Scope, document, must_confirm, out, run, say, scoped
from tui.cli.node_ops import exit_status, print_result, printed_row
from tui.cli.targets import blank_row, require_names
from tui.exit_codes import FAILED, OK, UNREACHABLE, USAGE, Fail, error_line, status_of

if TYPE_CHECKING:
    from tui.client.client import Client

VERB = "forget"


@click.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...")
@scoped("dry_run", "yes", "timeout")
def forget(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Remove NODEs that are away, and that won't come back, from all lists.

    Other nodes may then run the daemons that were stopped there. The keys of NODEs stay valid, so they could still
    come back: `qd rotate-key --retire 1s` prevents that.

    \b
    Example:
      qd forget web-3
    """
    require_names(VERB, nodes)
    return run(_forget(scope, nodes))


async def _forget(scope: Scope, nodes: tuple[str, ...]) -> int:
    from tui.keys.signers import find_signer
    from tui.ops.sender import OpSender, TargetResolver

    statuses: list[int] = []
    rows: list[dict[str, Any]] = []
    async with TargetResolver(scope.home, scope.via, scope.mesh, scope.operator_key, say) as resolver:
        meant: dict[str, tuple[Client, dict[str, Any]]] = {}
        await resolver.first()
        for text in dict.fromkeys(nodes):
            try:
                client, node = await resolver.missing(text)
            except QuarterdeckError as why:
                status = status_of(why)
                if status == USAGE and len(nodes) == 1:
                    raise
                statuses.append(status)
                word = "unreachable" if status == UNREACHABLE else "refused"
                rows.append(blank_row(VERB, text, word, str(why)))
                click.echo(error_line(str(why), status, VERB), err=True)
            else:
                meant.setdefault(node["id"], (client, node))
        names = [str(node["name"]) for _, node in meant.values()]
        if scope.more["dry_run"]:
            rows += [{**blank_row(VERB, name, None, None), "dry_run": True} for name in names]
            if not scope.json:
                out("\n".join([f"would forget {name}" for name in names] + ["nothing was sent"]))
        elif meant:
            if must_confirm(scope.more["yes"], scope.json) and not click.confirm(
                f"forget {', '.join(names)}?", err=True
            ):
                raise Fail(FAILED, f"{VERB}: not confirmed; nothing was sent")
            signer = await find_signer(scope.home, scope.operator_key)
            for client, node in meant.values():
                fields = {"node": node["id"], "name": node["name"], "incarnation": node["incarnation"]}
                sender = OpSender(client, signer)
                result = await sender.act(VERB, client.id, {"fields": fields}, scope.more["timeout"] / 1000)
                result |= {"target": node["name"], "id": node["id"], "mesh": node["mesh"], "state": None}
                statuses.append(exit_status(result))
                print_result(scope, VERB, result, str(node["name"]))
                rows.append(printed_row(result))
    if scope.json:
        document(rows)
    return max(statuses, default=OK)
