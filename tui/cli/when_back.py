"""The option --when-back: leaves a command for hosts that are away, which they carry out when they are back."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from agent.core.quantities import duration_ms
from discovery.errors import Refused
from discovery.levels import too_old
from tui.cli.common import say
from tui.cli.targets import is_term
from tui.exit_codes import FAILED, USAGE, Fail

if TYPE_CHECKING:
    from tui.client.client import Client
    from tui.keys.signers import Signer
    from tui.ops.sender import Target, TargetResolver

VERB = "order"
ORDERED = frozenset({"cordon", "uncordon", "drain", "maintenance_enter", "maintenance_exit", "update"})
"""Commands that can wait for a host."""
HINT = "with --when-back it is done when the host is back"
GONE_STATES = ("dead", "leaving")
DEFAULT_UNTIL = "7d"
Away = tuple["Client", Mapping[str, Any]]
"""A node that is away, `{"id", "name", "mesh"}`, and a client of its mesh."""


def when_back_options(command: Callable[..., Any]) -> Any:
    """Adds --when-back and --until to a command on nodes. It gets the time for which it waits for hosts that are away as
    `order_ms`; None without --when-back."""

    def wrapped(*, when_back: bool, until: int | None, **given: Any) -> Any:
        if until is not None and not when_back:
            raise Fail(USAGE, "--until goes with --when-back")
        order_ms = None if not when_back else duration_ms(DEFAULT_UNTIL) if until is None else until
        return command(order_ms=order_ms, **given)

    functools.update_wrapper(wrapped, command)
    until = click.option(
        "--until",
        callback=_within_ms,
        envvar="QD_UNTIL",
        metavar="DURATION",
        help=f"With --when-back: how long the command waits for a node. Default: {DEFAULT_UNTIL}.",
    )
    back = click.option(
        "--when-back",
        is_flag=True,
        envvar="QD_WHEN_BACK",
        help="If a node is away, do this when it is back, before it starts daemons. `qd orders` lists commands that wait.",
    )
    return back(until(wrapped))


def _within_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    try:
        return None if value is None else max(1, duration_ms(value))
    except ValueError as why:
        raise Fail(USAGE, f"--until {value}: {why}") from why


async def split_away(resolver: TargetResolver, words: Sequence[str]) -> tuple[list[str], list[Away]]:
    """Returns the words that name no node that is away, and the nodes that are."""
    present, away = [], dict[str, Away]()
    await resolver.first()
    for word in words:
        try:
            if is_term(word):
                raise Refused("filter", word)
            client, node = await resolver.missing(word)
            away[str(node["id"])] = (client, node)
        except Refused:
            present.append(word)
    return present, list(away.values())


def away_of(target: Target) -> Away:
    return target.client, {"id": target.id, "name": target.name, "mesh": target.mesh}


async def leave_orders(
    verb: str, away: Sequence[Away], signer: Signer, args: Mapping[str, Any], within_ms: int, timeout_s: float
) -> list[dict[str, Any]]:
    """Leaves the command for each of these nodes. Returns a result for each, as of any other command."""
    from tui.keys.signers import choose_signer
    from tui.ops.sender import OpSender

    given = {key: value for key, value in args.items() if key != "fields"} | dict(args.get("fields", {}))
    results = []
    for client, node in away:
        order = {"node": node["id"], "name": node["name"], "op": verb, "args": given, "within_ms": within_ms}
        whose = await choose_signer(signer, client, client.id, VERB)
        result = await OpSender(client, whose).act(VERB, client.id, {"fields": order}, timeout_s)
        if result["code"] == "unknown_op":
            reason = too_old(client.name, to="keep commands for hosts that are away")
            result |= {"code": "old_build", "reason": reason}
        if result["result"] in ("done", "accepted"):
            result |= {"result": "accepted", "state": "waiting"}
        results.append({**result, "op": verb, "target": node["name"], "id": node["id"], "mesh": node["mesh"]})
    return results


def with_hint(result: dict[str, Any]) -> dict[str, Any]:
    """Adds the hint to the result of a host that is away."""
    if result["result"] != "unreachable":
        return result
    return {**result, "reason": "; ".join(filter(None, (result["reason"], HINT)))}


def confirm_orders(verb: str, away: Sequence[Away]) -> None:
    """Asks whether a command may wait for these nodes. Raises unless the answer is yes."""
    names = ", ".join(str(node["name"]) for _, node in away)
    say(
        f"{names}: away; {verb.replace('_', ' ')} is done when the host is back, before it starts its daemons"
    )
    if not click.confirm("continue?", err=True):
        raise Fail(FAILED, f"{verb}: not confirmed; nothing was sent")


def names_of(away: Sequence[Away]) -> str:
    return ", ".join(str(node["name"]) for _, node in away)
