"""The --when-back option, which queues a command for offline hosts to run when they return."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import click

from agent.text.quantities import duration_ms
from discovery.errors import Refused
from tui.cli.send_op import send_op
from tui.cli.targets import selects_group
from tui.exit_codes import USAGE, Fail, as_usage_error
from tui.ops.op_result import SUCCESS_RESULTS, OpResult
from tui.ops.scope import Scope
lazy from tui.keys.signers import Fields
lazy from tui.ops.sender import Target, TargetResolver

WHEN_BACK_HINT = "add --when-back to queue the command until the host is back"
DEFAULT_UNTIL = "7d"


def when_back_options(command: Callable[..., Any]) -> Any:
    """Adds --when-back and --until to a command.

    The command receives both as `order_ms`: the time until a queued op expires, or None without --when-back.
    """

    def wrapped(*, when_back: bool, until: int | None, **params: Any) -> Any:
        if until is not None and not when_back:
            raise Fail(USAGE, "--until requires --when-back")
        order_ms = None
        if when_back:
            order_ms = duration_ms(DEFAULT_UNTIL) if until is None else until
        return command(order_ms=order_ms, **params)

    functools.update_wrapper(wrapped, command)
    until_option = click.option(
        "--until",
        callback=_parse_until_ms,
        metavar="DURATION",
        help=f"With --when-back: how long the command waits for a node. Default: {DEFAULT_UNTIL}.",
    )
    when_back_option = click.option(
        "--when-back",
        is_flag=True,
        help="Queue the command for offline nodes. A returning node runs the command before starting daemons. `qd orders` "
        "lists queued commands.",
    )
    return when_back_option(until_option(wrapped))


def _parse_until_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    with as_usage_error(f"--until {value}"):
        return None if value is None else max(1, duration_ms(value))


async def split_offline(resolver: TargetResolver, selectors: Sequence[str]) -> tuple[list[str], list[Target]]:
    """Returns (remaining, offline): the selectors that don't name an offline node, and the named offline nodes."""
    remaining = []
    offline = {}
    await resolver.primary_client()
    for selector in selectors:
        if selects_group(selector):
            remaining.append(selector)
            continue
        try:
            target = await resolver.offline_target(selector)
            offline[target.id] = target
        except Refused:  # The node is online or unknown, which the normal selection handles.
            remaining.append(selector)
    return remaining, list(offline.values())


async def queue_orders(
    scope: Scope, verb: str, away: Sequence[Target], fields: Fields, within_ms: int
) -> list[OpResult]:
    """Queues the op for each offline node, and returns one result per node. A queued op has the state `waiting`."""
    order = {"op": verb, "args": fields, "within_ms": within_ms}
    ops = [(node.agent(node.client), {"node": node.id, "name": node.name, **order}) for node in away]
    results = await send_op(scope, "order", ops)
    for node, result in zip(away, results, strict=True):
        result |= {**node.named_in(result), "op": verb}
        if result["result"] in SUCCESS_RESULTS:
            result |= {"result": "accepted", "state": "waiting"}
    return results
