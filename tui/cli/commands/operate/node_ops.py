"""Commands that change the state of nodes, such as `qd drain`, `qd cordon` and `qd update`."""

import logging
import time
from collections.abc import Callable, Sequence
from copy import replace

import click

from tui.cli.commands.operate.when_back import (
    WHEN_BACK_HINT,
    queue_orders,
    split_offline,
    when_back_options,
)
from tui.cli.common import complete_node_names, needs_confirmation, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.preview import confirm, prepare_for, show_forecast
from tui.cli.send_op import (
    print_result,
    reason_field,
    reason_option,
    report,
    require_yes,
    send_op,
    wait_after,
)
from tui.cli.targets import Selection, require_names, select_targets
from tui.exit_codes import OK, USAGE, Fail, as_usage_error
from tui.ops.op_result import SUCCESS_RESULTS, OpResult
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.api.node_page import NodePage
lazy from agent.protocol.ops.message import VERBS
lazy from agent.text.quantities import duration_ms
lazy from tui.keys.signers import Fields
lazy from tui.model.ops.blast_radius import Forecast
lazy from tui.ops.admit_nodes import admit_after_upgrade
lazy from tui.ops.prepare import NodeOperation
lazy from tui.ops.prepare.confirmations import order_confirmation
lazy from tui.ops.prepare.forecasts import mute_text
lazy from tui.ops.rolling import RollingOp
lazy from tui.ops.sender import OpSender, Target, TargetResolver
lazy from tui.ops.wait_for_state import wait_for

logger = logging.getLogger(__name__)

OP_OPTIONS = ("dry_run", "yes", "wait", "timeout")
"""The shared options of all commands that act on nodes or services."""
DAEMON_STATES = ("running", "stopped")
"""States of a daemon that `--wait` accepts."""
CHAIN_NAME_MAX_CHARS = 128
"""Longest name of a chain, in characters, that an op can carry."""
nodes_argument = click.argument(
    "nodes", nargs=-1, required=True, metavar="NODE...", shell_complete=complete_node_names
)

for_option = click.option(
    "--for",
    "lasting",
    metavar="DURATION",
    help="Expected time out of service. An overdue node is listed as a problem, but isn't resumed automatically. "
    "A drain or maintenance mutes alerts for this long, or else for an hour.",
)


@click.command(cls=QdCommand)
@nodes_argument
@scoped(*OP_OPTIONS)
def kill(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Stop the agents of NODEs, and the daemons that they run.

    The nodes leave the mesh gracefully, so they aren't listed as away.

    \b
    Example:
      qd kill web-1
    """
    require_names("kill", nodes)
    return run_async(act_on_nodes("kill", scope, {}, nodes))


@click.command(cls=QdCommand)
@nodes_argument
@reason_option
@for_option
@when_back_options
@scoped(
    *OP_OPTIONS,
    "deadline",
    deadline="How long the daemons may take to stop or move. A node that takes longer stays in the state `draining`. "
    "Default: 5m.",
)
def drain(
    scope: Scope, nodes: tuple[str, ...], reason: str | None, lasting: str | None, order_ms: int | None
) -> int:
    """Stop the daemons of NODEs and schedule no new work there until `qd resume`.

    Daemons that have a `count` in the spec move to other nodes. With `count = 1`, a daemon stops before its
    replacement starts. Others run twice for a few seconds.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd drain web-1 --wait drained
    """
    return _take_out("drain", scope, _downtime_fields(scope, "drain", reason, lasting), nodes, order_ms)


def _take_out(verb: str, scope: Scope, fields: Fields, nodes: Sequence[str], order_ms: int | None) -> int:
    """Starts a drain or maintenance. Prints how long alerts are muted, unless a preview has already shown that."""
    status = run_async(act_on_nodes(verb, scope, fields, nodes, order_ms))
    had_preview = scope.options["dry_run"] or needs_confirmation(scope)
    if status == OK and not had_preview and not scope.json and "for_ms" not in fields:
        print_notice(mute_text(verb, None))
    return status


def _downtime_fields(scope: Scope, verb: str, reason: str | None, duration: str | None) -> Fields:
    """Returns the arguments of an op that takes a node out of service."""
    fields = reason_field(verb, reason)
    deadline = scope.options.get("deadline")
    if deadline is not None:
        fields["deadline_ms"] = deadline
    if duration is not None:
        with as_usage_error(f"{verb}: --for {duration}"):
            fields["for_ms"] = max(1, duration_ms(duration))
    return fields


@click.command(cls=QdCommand)
@nodes_argument
@when_back_options
@scoped(*OP_OPTIONS, "at_once", timeout="How long to wait for each node.")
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
    status = run_async(act_on_nodes("update", scope, {}, nodes, order_ms))
    if status == OK and not scope.options["dry_run"]:
        run_async(admit_after_upgrade(scope, scope.timeout_s))
    return status


@click.command(cls=QdCommand)
@nodes_argument
@scoped(*OP_OPTIONS)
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
@scoped(*OP_OPTIONS)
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
        act_on_nodes("cordon", scope, _downtime_fields(scope, "cordon", reason, lasting), nodes, order_ms)
    )


@click.command(cls=QdCommand)
@nodes_argument
@when_back_options
@scoped(*OP_OPTIONS)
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
    *OP_OPTIONS,
    "deadline",
    deadline="Only for enter: time limit for stopping daemons and moving data. Default: 10m.",
)
def maintenance(
    scope: Scope,
    way: str,
    nodes: tuple[str, ...],
    reason: str | None,
    lasting: str | None,
    order_ms: int | None,
) -> int:
    """Start or end maintenance, which drains NODEs and also moves their stored files and chains.

    enter stops the daemons of NODEs and moves their copies of chains and files to other nodes. It fails if that isn't
    done by the deadline.

    exit starts the daemons again; it also cancels an enter that isn't done yet. The nodes are in recovery for a few
    minutes, then active.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd maintenance enter web-1 --wait maintenance --timeout 10m
    """
    args = _downtime_fields(scope, f"maintenance {way}", reason, lasting)
    if way == "enter":
        return _take_out("maintenance_enter", scope, args, nodes, order_ms)
    if args:
        raise Fail(USAGE, "maintenance exit: takes no --deadline, --reason or --for; omit them")
    return run_async(act_on_nodes("maintenance_exit", scope, args, nodes, order_ms))


@click.command(cls=QdCommand)
@nodes_argument
@scoped(*OP_OPTIONS, "at_once", timeout="How long to wait for each node.")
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
@scoped(*OP_OPTIONS)
def clear_avoid(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Clear the list of slow peers on NODEs. Listed peers get no copies of chains and files.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd clear-avoid web-1
    """
    return run_async(act_on_nodes("clear_avoid", scope, {}, nodes))


@click.command(cls=QdCommand)
@click.argument("node", metavar="NODE", shell_complete=complete_node_names)
@click.argument("chains", nargs=-1, required=True, metavar="CHAIN...")
@scoped(*OP_OPTIONS)
def drop_replicas(scope: Scope, node: str, chains: tuple[str, ...]) -> int:
    """Remove copies of chains and files from NODE, once enough other nodes have them.

    CHAIN: the name of a chain or a stored file, as `qd node NODE` shows it.

    \b
    Example:
      qd drop-replicas web-1 notes
    """
    for chain in chains:
        if not 0 < len(chain) <= CHAIN_NAME_MAX_CHARS or not chain.isprintable():
            reason = f"a chain name must be 1 to {CHAIN_NAME_MAX_CHARS} printable characters"
            raise Fail(USAGE, f"drop-replicas {chain[:40]!r}: {reason}; `qd node {node}` shows what it holds")
    return run_async(act_on_nodes("drop_replicas", scope, {"chains": list(dict.fromkeys(chains))}, [node]))


@click.command(cls=QdCommand)
@nodes_argument
@scoped(*OP_OPTIONS)
def invalidate_placement(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Make NODEs re-evaluate which hosts should store copies of chains and files.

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
    """Selects nodes, asks for confirmation, sends the op to each node and prints the results. Returns the exit status.

    With `order_ms` (--when-back), the op is queued for offline nodes and expires after that time.
    `on_done` is called with the id of each node that completed the op.
    """
    state = scope.options["wait"]
    if state in DAEMON_STATES:
        advice = "use a node state, such as alive or drained"
        raise Fail(USAGE, f"{verb}: --wait {state}: this is a daemon state; {advice}")
    can_queue = order_ms is not None
    hint = WHEN_BACK_HINT if VERBS[verb].can_be_queued and not can_queue else ""
    async with scope.resolver() as resolver:
        selection, offline = await _select_nodes(scope, resolver, verb, nodes, hint, can_queue=can_queue)
        targets = selection.targets
        # A rolling operation handles one node at a time, and prints each result immediately.
        is_rolling = VERBS[verb].rolling and len(targets) > 1 and not scope.options["at_once"]

        if offline:
            _announce_queueing(scope, verb, [target.name for target in offline])
        if scope.options["dry_run"]:
            forecast = await _forecast(resolver, verb, selection, fields, is_rolling)
            return show_forecast(verb, scope, targets, selection.missed, forecast)
        if targets and needs_confirmation(scope):
            forecast = await _forecast(resolver, verb, selection, fields, is_rolling)
            await confirm(scope, verb, targets, forecast)

        if is_rolling:
            results = await _send_rolling(verb, scope, resolver, targets, fields)
            # Each node had its own timeout, so --wait gets a full timeout too.
            deadline_s = time.monotonic() + scope.timeout_s
        else:
            deadline_s = time.monotonic() + scope.timeout_s
            results = await send_op(scope, verb, [(target, fields) for target in targets])
        sent, to_queue = _process_results(targets, results, hint, on_done, can_queue=can_queue)

        results = [result for _, result in sent]
        if order_ms is not None:
            results += await queue_orders(scope, verb, [*offline, *to_queue], fields, order_ms)
        wait_status = await _wait_for_state(scope, verb, sent, deadline_s)

    already_printed = len(sent) if is_rolling else 0
    return max(wait_status, report(scope, verb, results, selection.missed, printed=already_printed))


async def _select_nodes(
    scope: Scope, resolver: TargetResolver, verb: str, nodes: Sequence[str], hint: str, *, can_queue: bool
) -> tuple[Selection, list[Target]]:
    """Returns (selection, offline): the nodes that get the op now, and the nodes for which the op is queued."""
    offline: list[Target] = []
    if can_queue:
        nodes, offline = await split_offline(resolver, nodes)
    if not nodes:
        return Selection([], []), offline

    command = verb.replace("_", " ")
    selection = await select_targets(
        resolver, command, nodes, scope.mesh, away_hint=hint, can_queue=can_queue
    )
    if not can_queue:
        return selection, offline

    # A filter can match offline nodes too.
    named_ids = {target.id for target in offline}
    online = []
    for target in selection.targets:
        if not target.is_offline:
            online.append(target)
        elif target.id not in named_ids:
            offline.append(target)
    return replace(selection, targets=online), offline


def _announce_queueing(scope: Scope, verb: str, offline_names: Sequence[str]) -> None:
    """Asks the user to confirm that the op is queued for the offline nodes. A dry run only prints a notice."""
    if scope.options["dry_run"]:
        print_notice(f"{', '.join(offline_names)}: away; {verb.replace('_', ' ')} would wait for the host")
    elif needs_confirmation(scope):
        require_yes(order_confirmation(verb, offline_names))


async def _forecast(
    resolver: TargetResolver, verb: str, selection: Selection, fields: Fields, is_rolling: bool
) -> Forecast:
    targets = selection.targets
    operation = NodeOperation(verb, [target.id for target in targets], fields, at_once=not is_rolling)
    return (await prepare_for(resolver, operation, targets, selection.host_filter)).forecast


def _process_results(
    targets: Sequence[Target],
    results: Sequence[OpResult],
    hint: str,
    on_done: Callable[[str], None],
    *,
    can_queue: bool,
) -> tuple[list[tuple[Target, OpResult]], list[Target]]:
    """Calls `on_done` for each completed op, and adds `hint` to the error of each unreachable node.

    Returns (sent, to_queue): the targets with their final results, and the unreachable targets if `can_queue` is set.
    """
    sent = []
    to_queue = []
    for target, result in zip(targets, results, strict=True):
        is_unreachable = result["result"] == "unreachable"
        if is_unreachable and can_queue:
            logger.debug("%s is unreachable; queueing the op instead", target.name)
            to_queue.append(target)
            continue
        if is_unreachable and hint:
            result["reason"] = "; ".join(filter(None, (result["reason"], hint)))
        if result["result"] == "done":
            on_done(target.id)
        sent.append((target, result))
    return sent, to_queue


async def _wait_for_state(
    scope: Scope, verb: str, sent: Sequence[tuple[Target, OpResult]], deadline_s: float
) -> int:
    """Waits until each node that may have accepted the op has the state of --wait. Returns the exit status."""
    state = scope.options["wait"]
    if state is None:
        return OK

    async def wait(target: Target, timeout_s: float) -> str | None:
        is_reached = await wait_for(scope, target, state, timeout_s, restarted=verb == "update")
        return None if is_reached else ""  # An empty string is a timeout without details.

    accepted = [
        (target, result) for target, result in sent if result["result"] in (*SUCCESS_RESULTS, "unknown")
    ]
    return await wait_after(scope, accepted, deadline_s, wait)


async def _send_rolling(
    verb: str, scope: Scope, resolver: TargetResolver, targets: Sequence[Target], fields: Fields
) -> list[OpResult]:
    """Sends the op to one node at a time, and waits until each node is healthy again.

    The node that this client is connected to goes last. Prints each result immediately, and returns the results in the
    order of `targets`.
    """
    signer = await scope.signer()
    results: dict[str, OpResult] = {}

    async def read_page(target: Target) -> NodePage:
        client = await resolver.connected_client(target)
        return await client.node(target.id)

    async def act(target: Target, timeout_s: float) -> OpResult:
        return await OpSender(await resolver.connected_client(target), signer).act(
            verb, target.id, fields, timeout_s
        )

    def on_end(target: Target, result: OpResult) -> None:
        results[target.id] = target.named_in(result)
        print_result(scope, verb, results[target.id])

    rolling_op = RollingOp(verb, page=read_page, act=act, timeout_s=scope.timeout_s, on_end=on_end)
    await rolling_op.run(sorted(targets, key=lambda target: target.is_agent))
    return [results[target.id] for target in targets]
