"""Commands that act on nodes, one for every op: confirm, sign, send, report."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from discovery.errors import Refused
from tui.cli.common import Scope, document, must_confirm, node_names, on_terminal, out, run, say, scoped
from tui.cli.op_forecast import confirm, forecast_of, show_forecast
from tui.cli.targets import Selection, blank_row, require_names, select_targets
from tui.cli.when_back import (
    GONE_STATES,
    HINT,
    ORDERED,
    away_of,
    confirm_orders,
    leave_orders,
    names_of,
    split_away,
    when_back_options,
    with_hint,
)
from tui.exit_codes import (
    FAILED,
    OK,
    TIMED_OUT,
    UNREACHABLE,
    USAGE,
    Fail,
    error_line,
    refusal_status,
)

if TYPE_CHECKING:
    from tui.client.client import Client
    from tui.keys.signers import Signer
    from tui.ops.sender import Target


ACTING = ("dry_run", "yes", "wait", "timeout")
OF_A_DAEMON = ("running", "stopped")
"""States of a daemon that `--wait` accepts."""
CHAIN_LENGTH = 128
"""Longest name of a chain, in characters, that an op can carry."""
nodes_argument = click.argument(
    "nodes", nargs=-1, required=True, metavar="NODE...", shell_complete=node_names
)
reason_option = click.option(
    "--reason",
    metavar="TEXT",
    help="Why you do this. It is shown beside the node, with your name, until it ends.",
)

for_option = click.option(
    "--for",
    "lasting",
    metavar="DURATION",
    help="How long you expect this to take. It doesn't end by itself, but the node is then listed among those with trouble.",
)


@click.command()
@nodes_argument
@scoped(*ACTING)
def kill(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Stop the agents of NODEs, and the daemons that they run.

    The nodes leave the mesh properly, so they aren't listed as away.

    \b
    Example:
      qd kill web-1
    """
    return run(act_on_nodes("kill", scope, {}, nodes))


@click.command()
@nodes_argument
@reason_option
@for_option
@when_back_options
@scoped(
    *ACTING,
    "deadline",
    deadline="How long the daemons may take to stop or move. A node that isn't done then stays draining, and shows what "
    "is left. Default: 5m.",
)
def drain(
    scope: Scope, nodes: tuple[str, ...], reason: str | None, lasting: str | None, order_ms: int | None
) -> int:
    """Stop the daemons of NODEs and give the nodes no new work, until `qd resume`.

    Daemons that have a `count` in the spec move to other nodes. Each of them can run twice for some seconds.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd drain web-1 --wait drained
    """
    return run(act_on_nodes("drain", scope, _planned_args(scope, "drain", reason, lasting), nodes, order_ms))


def reason_field(verb: str, reason: str | None) -> dict[str, str]:
    """Returns the argument for `--reason`, if one was given."""
    from agent.core.ops.message import REASON_MAX

    if reason is None:
        return {}
    if not 0 < len(reason) <= REASON_MAX or not reason.isprintable():
        raise Fail(USAGE, f"{verb}: --reason is one line of 1 to {REASON_MAX} characters")
    return {"reason": reason}


def _planned_args(scope: Scope, verb: str, reason: str | None, lasting: str | None) -> dict[str, Any]:
    """Returns the arguments of an op that takes a node out of service."""
    from agent.core.quantities import duration_ms

    args: dict[str, Any] = {}
    fields: dict[str, Any] = {}
    if (deadline := scope.more.get("deadline")) is not None:
        args["deadline_ms"] = deadline
    fields |= reason_field(verb, reason)
    if lasting is not None:
        try:
            fields["for_ms"] = max(1, duration_ms(lasting))
        except ValueError as why:
            raise Fail(USAGE, f"{verb}: --for {lasting}: {why}") from why
    return {**args, "fields": fields} if fields else args


@click.command()
@nodes_argument
@when_back_options
@scoped(*ACTING, "at_once", timeout="How long to wait for each node.")
def update(scope: Scope, nodes: tuple[str, ...], order_ms: int | None) -> int:
    """Restart the agents of NODEs with the version that is installed on their hosts.

    Several nodes go one after the other, and the node that answers this command goes last. It stops at the first
    one that isn't healthy again within --timeout.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd update web-1 web-2
    """
    return run(act_on_nodes("update", scope, {}, nodes, order_ms))


@click.command()
@nodes_argument
@scoped(*ACTING)
def resume(scope: Scope, nodes: tuple[str, ...]) -> int:
    """End a drain: NODEs start their daemons and take new work again.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd resume web-1
    """
    return run(act_on_nodes("resume", scope, {}, nodes))


@click.command()
@nodes_argument
@reason_option
@for_option
@when_back_options
@scoped(*ACTING)
def cordon(
    scope: Scope, nodes: tuple[str, ...], reason: str | None, lasting: str | None, order_ms: int | None
) -> int:
    """Give NODEs no new work, until `qd uncordon`. What runs there continues.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd cordon web-1 --reason "new disk"
    """
    return run(
        act_on_nodes("cordon", scope, _planned_args(scope, "cordon", reason, lasting), nodes, order_ms)
    )


@click.command()
@nodes_argument
@when_back_options
@scoped(*ACTING)
def uncordon(scope: Scope, nodes: tuple[str, ...], order_ms: int | None) -> int:
    """End a cordon: NODEs take new work again.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd uncordon web-1
    """
    return run(act_on_nodes("uncordon", scope, {}, nodes, order_ms))


@click.command()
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

    enter stops the daemons of NODEs and moves their copies of chains and files to other nodes. It has failed
    if that isn't done by the deadline.

    exit starts the daemons again; it also cancels an enter that isn't done yet. The nodes are in recovery for some
    minutes, then active.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd maintenance enter web-1 --wait maintenance --timeout 10m
    """
    args = _planned_args(scope, f"maintenance {way}", reason, lasting)
    if way == "exit" and args:
        raise Fail(USAGE, "maintenance exit: has no --deadline, --reason or --for; leave them out")
    return run(act_on_nodes(f"maintenance_{way}", scope, args, nodes, order_ms))


@click.command()
@nodes_argument
@scoped(*ACTING, "at_once", timeout="How long to wait for each node.")
def restart_daemons(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Restart all daemons of NODEs, except those that wait after a crash.

    Several nodes go one after the other, and the node that answers this command goes last. It stops at the first
    one that isn't healthy again within --timeout.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd restart-daemons web-1
    """
    return run(act_on_nodes("restart_daemons", scope, {}, nodes))


@click.command()
@nodes_argument
@scoped(*ACTING)
def clear_avoid(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Clear the list of slow nodes that NODEs avoid. NODEs then judge all others again.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd clear-avoid web-1
    """
    return run(act_on_nodes("clear_avoid", scope, {}, nodes))


@click.command()
@click.argument("node", metavar="NODE", shell_complete=node_names)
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
            why = f"a chain's name is 1 to {CHAIN_LENGTH} printable characters"
            raise Fail(USAGE, f"drop-replicas {chain[:40]!r}: {why}; `qd node {node}` shows what it holds")
    return run(act_on_nodes("drop_replicas", scope, {"chains": list(dict.fromkeys(chains))}, [node]))


@click.command()
@nodes_argument
@scoped(*ACTING)
def invalidate_placement(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Choose again which nodes keep the copies of chains and files that NODEs manage.

    NODE: the name of a node, or a filter such as tag.zone=a, which selects all nodes that match.

    \b
    Example:
      qd invalidate-placement web-1
    """
    return run(act_on_nodes("invalidate_placement", scope, {}, nodes))


async def act_on_nodes(
    verb: str,
    scope: Scope,
    args: Mapping[str, Any],
    nodes: Sequence[str],
    order_ms: int | None = None,
) -> int:
    """Sends an op to the selected nodes. With `order_ms` it is left for those that are away, for that time."""
    from tui.keys.signers import choose_signer, find_signer
    from tui.model.rolling_state import ROLLING_OPS
    from tui.ops.sender import TargetResolver, act_on_all

    wanted: str | None = scope.more["wait"]
    if wanted in OF_A_DAEMON:
        raise Fail(
            USAGE,
            f"{verb}: --wait {wanted}: a state of daemons; use a state of nodes, such as alive or drained",
        )
    loop = asyncio.get_running_loop()
    until = loop.time() + scope.more["timeout"] / 1000
    if verb == "kill":
        require_names(verb, nodes)
    async with TargetResolver(scope.home, scope.via, scope.mesh, scope.operator_key, say) as resolver:
        nodes, away = (nodes, []) if order_ms is None else await split_away(resolver, nodes)
        hint = HINT if verb in ORDERED and order_ms is None else ""
        selection = Selection([], [])
        words = verb.replace("_", " ")
        if nodes:
            selection = await select_targets(resolver, words, nodes, scope.mesh, away_hint=hint)
        targets, missed = selection.targets, selection.missed
        if order_ms is not None:
            away += [away_of(target) for target in targets if target.state in GONE_STATES]
            targets = [target for target in targets if target.state not in GONE_STATES]
        in_turns = verb in ROLLING_OPS and len(targets) > 1 and not scope.more["at_once"]
        if scope.more["dry_run"]:
            forecast = await forecast_of(resolver, verb, targets, args, in_turns)
            if selection.elsewhere:
                say(selection.elsewhere)
            if away:
                say(f"{names_of(away)}: away; {words} would wait for the host")
            return show_forecast(verb, scope, targets, missed, forecast)
        signer = await find_signer(scope.home, scope.operator_key) if targets or away else None
        if away and must_confirm(scope.more["yes"], scope.json):
            confirm_orders(verb, away)
        if targets and signer is not None:
            if not (scope.more["yes"] or scope.json) and on_terminal():
                if selection.elsewhere:
                    say(selection.elsewhere)
                first = await choose_signer(signer, targets[0].client, targets[0].id, verb)
                confirm(
                    verb,
                    targets,
                    await forecast_of(resolver, verb, targets, args, in_turns),
                    first.fingerprint,
                )
                until = loop.time() + scope.more["timeout"] / 1000
            if in_turns:
                ended = await _one_by_one(verb, scope, targets, signer, args)
                until = loop.time() + scope.more["timeout"] / 1000
            else:
                ended = await act_on_all(verb, targets, signer, args, max(0.1, until - loop.time()))
        else:
            ended = []
        if order_ms is not None:
            away += [away_of(t) for t, r in zip(targets, ended, strict=True) if r["result"] == "unreachable"]
            kept = [(t, r) for t, r in zip(targets, ended, strict=True) if r["result"] != "unreachable"]
            targets, ended = [t for t, _ in kept], [r for _, r in kept]
        elif hint:
            ended = [with_hint(result) for result in ended]
        ordered: list[dict[str, Any]] = []
        if away and order_ms is not None and signer is not None:
            ordered = await leave_orders(verb, away, signer, args, order_ms, scope.more["timeout"] / 1000)
        statuses = [exit_status(result) for result in (*ended, *ordered)] + [
            status for _, status, _ in missed
        ]
        if wanted is not None:
            statuses += await _wait(scope, verb, targets, ended, wanted, until)
    results = [printed_row(result) for result in (*ended, *ordered)] + [row for _, _, row in missed]
    if scope.json:
        document(results)
    for result, target in zip(ended, targets, strict=True):
        if not in_turns:
            print_result(scope, verb, result, target.name)
    for result in ordered:
        print_result(scope, verb, result, result["target"])
    if selection.elsewhere:
        say(selection.elsewhere)
    return max(statuses, default=OK)


async def _one_by_one(
    verb: str, scope: Scope, targets: Sequence[Target], signer: Signer, args: Mapping[str, Any]
) -> list[dict[str, Any]]:
    """Acts on one node after the other, each when the last one is healthy again; the node that answers us goes last.
    Reports each result as it comes and returns them in the order of `targets`."""
    from tui.client.attach import attach
    from tui.ops.rolling import RollingOp
    from tui.ops.sender import OpSender

    clients: dict[str, Client] = {}

    async def client_for(target: Target) -> Client:
        """The one through which it was found, or another once that has gone."""
        client = clients.get(target.mesh, target.client)
        if client.closed:
            client = await attach(scope.home, scope.via, target.mesh, scope.operator_key, tell=say)
            clients[target.mesh] = client
        return client

    async def page(target: Target) -> dict[str, Any]:
        return await (await client_for(target)).node(target.id)

    async def act(target: Target, timeout_s: float) -> dict[str, Any]:
        return await OpSender(await client_for(target), signer).act(verb, target.id, args, timeout_s)

    results: dict[str, dict[str, Any]] = {}

    def ended(target: Target, result: dict[str, Any]) -> None:
        whole = {**blank_row(verb, target.name, None, None), **result}
        results[target.id] = {**whole, "target": target.name, "id": target.id, "mesh": target.mesh}
        print_result(scope, verb, results[target.id], target.name)

    turns = RollingOp(verb, page=page, act=act, timeout_s=scope.more["timeout"] / 1000, on_end=ended)
    try:
        await turns.take(sorted(targets, key=lambda target: target.is_agent))
    finally:
        for client in clients.values():
            with contextlib.suppress(Exception):
                await client.close()
    return [results[target.id] for target in targets]


async def _wait(
    scope: Scope,
    verb: str,
    targets: Sequence[Target],
    ended: Sequence[dict[str, Any]],
    wanted: str,
    until: float,
) -> list[int]:
    """Waits for the nodes that accepted the op, and stores the outcome as `wait` in each result."""
    from tui.ops.sender import wait_for

    loop = asyncio.get_running_loop()
    began = loop.time()

    async def one(target: Target, result: dict[str, Any]) -> int:
        failure = None
        try:
            reached = await wait_for(
                scope.home,
                target,
                wanted,
                until - loop.time(),
                scope.operator_key,
                restarted=verb == "update",
            )
        except Refused as why:
            reached, failure = False, why.sentence
        result["wait"] = {"state": wanted, "reached": reached, "ms": round((loop.time() - began) * 1000)}
        if failure is not None:
            result["wait"]["reason"] = failure
            click.echo(error_line(failure, FAILED, verb), err=True)
            return FAILED
        if not reached:
            text = f"{target.name}: not {wanted} within {scope.more['timeout'] / 1000:g} s"
            click.echo(error_line(text, TIMED_OUT, verb), err=True)
        return OK if reached else TIMED_OUT

    taken = [
        (t, r) for t, r in zip(targets, ended, strict=True) if r["result"] in ("done", "accepted", "unknown")
    ]
    return list(await asyncio.gather(*(one(t, r) for t, r in taken)))


def exit_status(result: Mapping[str, Any]) -> int:
    """Returns the exit status for one op's result."""
    word = result["result"]
    if word in ("done", "accepted"):
        return FAILED if result.get("well") is False else OK
    if word == "refused":
        return refusal_status(str(result.get("code")))
    return UNREACHABLE


def printed_row(result: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a result as it is printed: promised keys first, then all others."""
    from tui.ops.sender import RESULT_KEYS

    extra = {k: v for k, v in result.items() if k not in RESULT_KEYS and k != "name"}
    return {**{key: result.get(key) for key in RESULT_KEYS}, **extra}


def print_result(scope: Scope, verb: str, result: Mapping[str, Any], name: str) -> None:
    """Prints one line for a target: on stdout if it went well, else as an error on stderr."""
    from tui.cli.text_table import result_line

    skew = result.get("skew_ms")
    if isinstance(skew, int | float) and abs(skew) > 30_000:
        say(
            f"{name}: its clock is {abs(skew) / 1000:.0f} s {'ahead' if skew > 0 else 'behind'}; "
            "check the time service of its host"
        )
    status = exit_status(result)
    if status == OK:
        if not scope.json:
            back = f"; healthy again after {result['wait']['ms'] / 1000:.1f} s" if result.get("well") else ""
            out(f"{result_line({**result, 'target': name})}{back}")
        return
    why = result.get("note") or result.get("reason") or result.get("result")
    if result.get("well") is False and "wait" in result:
        why = f"{result['wait']['reason']}, {result['wait']['ms'] / 1000:.0f} s after the command"
    code = f" ({result['code']})" if result.get("code") else ""
    word = "outcome unknown: " if result["result"] == "unknown" else ""
    click.echo(error_line(f"{verb} {name}: {word}{why}{code}", status, verb), err=True)
