"""`qd forget`: removes permanently offline nodes, with a signed entry in the mesh's replicated admin log."""

import click

from agent.spec.selector import ALL_HOSTS
from tui.cli.commands.access.operators import check_theft_options, keep_option, since_option
from tui.cli.common import print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.send_op import report, send_op
from tui.cli.targets import require_names, resolve_targets
from tui.exit_codes import OK, USAGE, Fail
from tui.ops.op_result import SUCCESS_RESULTS, blank_result
from tui.ops.scope import Scope
lazy from tui.cli.commands.access.stolen import lock_out_hosts
lazy from tui.client.dial.nearby_agents import forget_host
lazy from tui.ops.sender import Target, unlisted_target

VERB = "forget"


@click.command(cls=QdCommand)
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...")
@click.option(
    "--stolen",
    is_flag=True,
    help="Lock out compromised NODEs, even if they are online. This ends their membership and revokes the operator keys "
    "stored on NODEs. Any access granted with those keys is revoked too. Requires the admin role.",
)
@keep_option
@since_option
@scoped("dry_run", "yes", "timeout")
def forget(
    scope: Scope, nodes: tuple[str, ...], stolen: bool, keep: tuple[str, ...], since: str | None
) -> int:
    """Remove permanently offline NODEs from all lists.

    Other nodes may then run the daemons that were stopped there. NODEs stay members, so they could still
    come back. To end their membership, add --stolen or use `qd undeploy`.

    \b
    Example:
      qd forget web-3
    """
    require_names(VERB, nodes)
    since_ms = check_theft_options(VERB, stolen, keep, since)
    if stolen:
        return run_async(lock_out_hosts(scope, nodes, keep, since_ms))
    return run_async(_forget(scope, nodes))


async def _forget(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Removes the named offline nodes from their mesh and from this machine's known hosts. Returns the exit status."""
    incarnations: dict[str, int] = {}
    async with scope.resolver() as resolver:

        async def resolve(text: str) -> Target:
            client, node = await resolver.resolve_offline(text)
            # Other commands read `all` as every host, so it must not select a node whose name only resembles it.
            if text == ALL_HOSTS and node["name"] != text:
                raise Fail(USAGE, f"{VERB} {text}: takes node names; for {node['name']}, write its full name")
            incarnations[node["id"]] = node["incarnation"]
            return unlisted_target(node, client)

        offline, unresolved = await resolve_targets(resolver, VERB, nodes, resolve)
        names = [node.name for node in offline]
        if scope.options["dry_run"]:
            if scope.json:
                planned = [{**blank_result(VERB, name), "dry_run": True} for name in names]
                print_json([*(name.result for name in unresolved), *planned])
            else:
                print_text("\n".join([f"would forget {name}" for name in names] + ["nothing was sent"]))
            return max((name.status for name in unresolved), default=OK)

        # An offline node can't receive the operation, so it goes to the connected agent.
        ops = [
            (
                Target.agent(node.client),
                {"node": node.id, "name": node.name, "incarnation": incarnations[node.id]},
            )
            for node in offline
        ]
        results = await send_op(scope, VERB, ops, f"forget {', '.join(names)}?")

    for node, result in zip(offline, results, strict=True):
        # Report the result under the forgotten node, instead of the agent that executed the operation.
        result |= {**node.named_in(result), "state": None}
        if result["result"] in SUCCESS_RESULTS:
            forget_host(scope.home, node.id)
    return report(scope, VERB, results, unresolved)
