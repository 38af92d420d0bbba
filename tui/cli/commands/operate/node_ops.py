"""Commands that act on nodes, one for every op: confirm, sign, send, report."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import click

from tui.cli.commands.operate.when_back import GONE_STATES, HINT, leave_orders, split_away, when_back_options
from tui.cli.common import complete_node_names, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.preview import confirm, prepare_for, show_forecast
from tui.cli.send_op import (
    needs_confirmation,
    print_result,
    reason_field,
    report,
    require_yes,
    send_op,
    wait_after,
)
from tui.cli.targets import Selection, require_names, select_targets
from tui.exit_codes import OK, USAGE, Fail
from tui.ops.op_result import TAKEN, OpResult
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from agent.core.api.node_page import NodePage
    from tui.keys.signers import Fields
    from tui.model.ops.blast_radius import Forecast
    from tui.ops.sender import Target, TargetResolver


ACTING = ("dry_run", "yes", "wait", "timeout")
OF_A_DAEMON = ("running", "stopped")
"""States of a daemon that `--wait` accepts."""
CHAIN_LENGTH = 128
"""Longest name of a chain, in characters, that an op can carry."""
nodes_argument = click.argument(
    "nodes", nargs=-1, required=True, metavar="NODE...", shell_complete=complete_node_names
)
reason_option = click.option(
    "--reason",
    metavar="TEXT",
    help="A comment that is shown beside the node, with your name, while the node is in this state.",
)

for_option = click.option(
    "--for",
    "lasting",
    metavar="DURATION",
    help="Expected duration. After this time the node is listed as a problem, but its state doesn't change.",
)


@click.command(cls=QdCommand)
@nodes_argument
@scoped(*ACTING)
def kill(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Stop the agents of NODEs, and the daemons that they run.

    The nodes leave the mesh gracefully, so they aren't listed as away.

    \b
    Example:
      qd kill web-1
    """
    return run_async(act_on_nodes("kill", scope, {}, nodes))


@click.command(cls=QdCommand)
@nodes_argument
@reason_option
@for_option
@when_back_options
@scoped(
    *ACTING,
    "deadline",
    deadline="How long the daemons may take to stop or move. A node that misses the deadline stays draining, and shows "
    "the remaining work. Default: 5m.",
)
def drain(
    scope: Scope, nodes: tuple[str, ...], reason: str | None, lasting: str | None, order_ms: int | None
) -> int:
    """Stop the daemons of NODEs and schedule no new work there until `qd resume`.

    Daemons that have a `count` in the spec move to other nodes. Each of them can run twice for a few seconds.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd drain web-1 --wait drained
    """
    return run_async(
        act_on_nodes("drain", scope, _planned_args(scope, "drain", reason, lasting), nodes, order_ms)
    )


def _planned_args(scope: Scope, verb: str, reason: str | None, lasting: str | None) -> Fields:
    """Returns the arguments of an op that takes a node out of service."""
    from agent.core.quantities import duration_ms

    fields = reason_field(verb, reason)
    if (deadline := scope.options.get("deadline")) is not None:
        fields["deadline_ms"] = deadline
    if lasting is not None:
        try:
            fields["for_ms"] = max(1, duration_ms(lasting))
        except ValueError as error:
            raise Fail(USAGE, f"{verb}: --for {lasting}: {error}") from error
    return fields


@click.command(cls=QdCommand)
@nodes_argument
@when_back_options
@scoped(*ACTING, "at_once", timeout="How long to wait for each node.")
def update(scope: Scope, nodes: tuple[str, ...], order_ms: int | None) -> int:
    """Restart the agents of NODEs with the version that is installed on their hosts.

    To install the upgrades of a host's own packages, use `qd patch`.

    Nodes are processed one at a time, ending with the node that handles this command. The command stops at the first
    node that isn't healthy again within --timeout.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd update web-1 web-2
    """
    return run_async(act_on_nodes("update", scope, {}, nodes, order_ms))


@click.command(cls=QdCommand)
@nodes_argument
@scoped(*ACTING)
def resume(scope: Scope, nodes: tuple[str, ...]) -> int:
    """End a drain: NODEs start their daemons and accept new work again.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd resume web-1
    """
    return run_async(act_on_nodes("resume", scope, {}, nodes))


@click.command(cls=QdCommand)
@nodes_argument
@reason_option
@for_option
@when_back_options
@scoped(*ACTING)
def cordon(
    scope: Scope, nodes: tuple[str, ...], reason: str | None, lasting: str | None, order_ms: int | None
) -> int:
    """Stop scheduling new work on NODEs until `qd uncordon`. Running work continues.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd cordon web-1 --reason "new disk"
    """
    return run_async(
        act_on_nodes("cordon", scope, _planned_args(scope, "cordon", reason, lasting), nodes, order_ms)
    )


@click.command(cls=QdCommand)
@nodes_argument
@when_back_options
@scoped(*ACTING)
def uncordon(scope: Scope, nodes: tuple[str, ...], order_ms: int | None) -> int:
    """End a cordon: NODEs accept new work again.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd uncordon web-1
    """
    return run_async(act_on_nodes("uncordon", scope, {}, nodes, order_ms))


@click.command(cls=QdCommand)
@click.argument("way", metavar="enter|exit", type=click.Choice(["enter", "exit"]))
@nodes_argument
@reason_option
@for_option
@when_back_options
@scoped(
    *ACTING,
    "deadline",
    deadline="Only for enter: how long stopping and moving may take. Default: 10m.",
)
def maintenance(
    scope: Scope,
    way: str,
    nodes: tuple[str, ...],
    reason: str | None,
    lasting: str | None,
    order_ms: int | None,
) -> int:
    """Put NODEs into maintenance (enter), or take them out of it (exit).

    enter stops the daemons of NODEs and moves their copies of chains and files to other nodes. It fails if that isn't
    done by the deadline.

    exit starts the daemons again; it also cancels an enter that isn't done yet. The nodes are in recovery for a few
    minutes, then active.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd maintenance enter web-1 --wait maintenance --timeout 10m
    """
    args = _planned_args(scope, f"maintenance {way}", reason, lasting)
    if way == "exit" and args:
        raise Fail(USAGE, "maintenance exit: takes no --deadline, --reason or --for; omit them")
    return run_async(act_on_nodes(f"maintenance_{way}", scope, args, nodes, order_ms))


@click.command(cls=QdCommand)
@nodes_argument
@scoped(*ACTING, "at_once", timeout="How long to wait for each node.")
def restart_daemons(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Restart all daemons of NODEs, except those in backoff after a crash.

    Nodes are processed one at a time, ending with the node that handles this command. The command stops at the first
    node that isn't healthy again within --timeout.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd restart-daemons web-1
    """
    return run_async(act_on_nodes("restart_daemons", scope, {}, nodes))


@click.command(cls=QdCommand)
@nodes_argument
@scoped(*ACTING)
def clear_avoid(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Clear the list of slow nodes that NODEs avoid. NODEs then re-evaluate all other nodes.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd clear-avoid web-1
    """
    return run_async(act_on_nodes("clear_avoid", scope, {}, nodes))


@click.command(cls=QdCommand)
@click.argument("node", metavar="NODE", shell_complete=complete_node_names)
@click.argument("chains", nargs=-1, required=True, metavar="CHAIN...")
@scoped(*ACTING)
def drop_replicas(scope: Scope, node: str, chains: tuple[str, ...]) -> int:
    """Remove copies of chains and files from NODE, once enough other nodes have them.

    CHAIN: the name of a chain or a stored file, as `qd node NODE` shows it.

    \b
    Example:
      qd drop-replicas web-1 notes
    """
    for chain in chains:
        if not 0 < len(chain) <= CHAIN_LENGTH or not chain.isprintable():
            why = f"a chain name must be 1 to {CHAIN_LENGTH} printable characters"
            raise Fail(USAGE, f"drop-replicas {chain[:40]!r}: {why}; `qd node {node}` shows what it holds")
    return run_async(act_on_nodes("drop_replicas", scope, {"chains": list(dict.fromkeys(chains))}, [node]))


@click.command(cls=QdCommand)
@nodes_argument
@scoped(*ACTING)
def invalidate_placement(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Recalculate which nodes store the copies of chains and files that NODEs manage.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd invalidate-placement web-1
    """
    return run_async(act_on_nodes("invalidate_placement", scope, {}, nodes))


async def act_on_nodes(
    verb: str,
    scope: Scope,
    fields: Fields,
    nodes: Sequence[str],
    order_ms: int | None = None,
    on_done: Callable[[str], None] = lambda node: None,
) -> int:
    """Sends an op to the selected nodes. With `order_ms` it is left for those that are away, for that time. `on_done` gets
    the id of each node that has carried it out."""
    from agent.core.ops.message import VERBS
    from tui.ops.sender import wait_for

    wanted: str | None = scope.options["wait"]
    if wanted in OF_A_DAEMON:
        raise Fail(
            USAGE,
            f"{verb}: --wait {wanted}: this is a daemon state; use a node state, such as alive or drained",
        )
    if verb == "kill":
        require_names(verb, nodes)

    async def reach(target: Target, left_s: float) -> str | None:
        key, restarted = scope.operator_key, verb == "update"
        return (
            None if await wait_for(scope.home, target, str(wanted), left_s, key, restarted=restarted) else ""
        )

    async with scope.resolver() as resolver:
        nodes, away = (nodes, []) if order_ms is None else await split_away(resolver, nodes)
        hint = HINT if VERBS[verb].can_be_queued and order_ms is None else ""
        selection, words = Selection([], []), verb.replace("_", " ")
        if nodes:
            selection = await select_targets(
                resolver,
                words,
                nodes,
                scope.mesh,
                away_hint=hint,
                confirm_with=scope,
                can_queue=order_ms is not None,
            )
        targets = selection.targets
        if order_ms is not None:
            named_ids = {target.id for target in away}
            away += [each for each in targets if each.state in GONE_STATES and each.id not in named_ids]
            targets = [target for target in targets if target.state not in GONE_STATES]
        in_turns = VERBS[verb].rolling and len(targets) > 1 and not scope.options["at_once"]
        absent = ", ".join(target.name for target in away)
        if scope.options["dry_run"]:
            if away:
                print_notice(f"{absent}: away; {words} would wait for the host")
            forecast = await _forecast(resolver, verb, targets, fields, in_turns, selection)
            return show_forecast(verb, scope, targets, selection.missed, forecast)
        if away and needs_confirmation(scope):
            later = f"{absent}: away; {words} will run when the host is back, before it starts its daemons"
            require_yes(verb, "continue?", later)
        if targets and needs_confirmation(scope):
            forecast = await _forecast(resolver, verb, targets, fields, in_turns, selection)
            await confirm(scope, verb, targets, forecast)
        until = time.monotonic() + scope.timeout_s
        if in_turns:
            ended = await _one_by_one(verb, scope, resolver, targets, fields)
            until = time.monotonic() + scope.timeout_s
        else:
            ended = await send_op(scope, verb, [(target, fields) for target in targets])
        sent = []
        for target, result in zip(targets, ended, strict=True):
            if result["result"] == "unreachable" and order_ms is not None:
                away.append(target)
                continue
            if result["result"] == "unreachable" and hint:
                result["reason"] = "; ".join(filter(None, (result["reason"], hint)))
            if result["result"] == "done":
                on_done(target.id)
            sent.append((target, result))
        ordered = [] if order_ms is None else await leave_orders(scope, verb, away, fields, order_ms)
        taken = [each for each in sent if each[1]["result"] in (*TAKEN, "unknown")]
        waited = OK if wanted is None else await wait_after(scope, taken, until, reach)
    results = [*(result for _, result in sent), *ordered]
    return max(waited, report(scope, verb, results, selection.missed, printed=len(sent) * in_turns))


async def _forecast(
    resolver: TargetResolver,
    verb: str,
    targets: Sequence[Target],
    fields: Fields,
    in_turns: bool,
    selection: Selection,
) -> Forecast:
    from tui.ops.prepare import NodeOperation

    operation = NodeOperation(verb, [target.id for target in targets], fields, at_once=not in_turns)
    return (await prepare_for(resolver, operation, targets, selection.host_filter)).forecast


async def _one_by_one(
    verb: str, scope: Scope, resolver: TargetResolver, targets: Sequence[Target], fields: Fields
) -> list[OpResult]:
    """Acts on one node after the other, each when the last one is healthy again; the node that answers us goes last.
    Reports each result as it comes and returns them in the order of `targets`."""
    from tui.ops.rolling import RollingOp
    from tui.ops.sender import OpSender

    signer = await scope.signer()
    results: dict[str, OpResult] = {}

    async def page(target: Target) -> NodePage:
        return await (await resolver.reach(target)).node(target.id)

    async def act(target: Target, timeout_s: float) -> OpResult:
        return await OpSender(await resolver.reach(target), signer).act(verb, target.id, fields, timeout_s)

    def ended(target: Target, result: OpResult) -> None:
        results[target.id] = target.named_in(result)
        print_result(scope, verb, results[target.id])

    turns = RollingOp(verb, page=page, act=act, timeout_s=scope.timeout_s, on_end=ended)
    await turns.take(sorted(targets, key=lambda target: target.is_agent))
    return [results[target.id] for target in targets]
