"""`qd start`, `qd stop`, `qd restart`: act on one daemon, unit or container of a node, by the same signed ops as other
commands."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

from discovery.errors import QuarterdeckError, Refused
from discovery.levels import too_old
from tui.cli.common import Scope, document, node_names, on_terminal, run, say, scoped
from tui.cli.node_ops import (
    ACTING,
    OF_A_DAEMON,
    exit_status,
    print_result,
    printed_row,
)
from tui.cli.op_forecast import confirm, show_forecast
from tui.cli.targets import resolve_targets
from tui.exit_codes import OK, TIMED_OUT, USAGE, Fail, error_line

if TYPE_CHECKING:
    from tui.keys.signers import Signer
    from tui.model.blast import Forecast
    from tui.ops.sender import Target

POLL_EVERY_S = 0.1
STEADY_S = 1.5
"""A daemon counts as running after this time: one that fails at once ran for a moment, too."""
WAIT_HELP = "Wait until each is running or stopped; at most as long as --timeout."

names_argument = click.argument(
    "names", nargs=-1, required=True, metavar="NODE/NAME...", shell_complete=node_names
)


@click.command()
@names_argument
@scoped(*ACTING, wait=WAIT_HELP)
def start(scope: Scope, names: tuple[str, ...]) -> int:
    """Start services, containers or daemons that were stopped, or that wait after a crash.

    \b
    Example:
      qd start web-1/nginx
    """
    return run(_act("start", scope, names))


@click.command()
@names_argument
@scoped(*ACTING, wait=WAIT_HELP)
def stop(scope: Scope, names: tuple[str, ...]) -> int:
    """Stop services, containers or daemons.

    A daemon stays stopped until `qd start`, also after its host restarts, and no other node takes its place.

    \b
    Example:
      qd stop web-1/nginx
    """
    return run(_act("stop", scope, names))


@click.command()
@names_argument
@scoped(*ACTING, wait=WAIT_HELP)
def restart(scope: Scope, names: tuple[str, ...]) -> int:
    """Restart services, containers or daemons, at once even if they wait after a crash.

    \b
    Example:
      qd restart web-1/nginx
    """
    return run(_act("restart", scope, names))


async def _act(verb: str, scope: Scope, names: Sequence[str]) -> int:
    from tui.keys.signers import find_signer
    from tui.model.service_ref import parse_service_ref
    from tui.ops.sender import TargetResolver

    wanted: str | None = scope.more["wait"]
    if wanted is not None and wanted not in OF_A_DAEMON:
        raise Fail(USAGE, f"{verb}: --wait {wanted}: a state of nodes; use {' or '.join(OF_A_DAEMON)}")
    loop = asyncio.get_running_loop()
    until = loop.time() + scope.more["timeout"] / 1000
    async with TargetResolver(scope.home, scope.via, scope.mesh, scope.operator_key, say) as resolver:
        called: dict[str, str] = {}
        """`NODE/NAME` as it was typed → the name that the op says: with its kind, where that is no daemon."""

        async def resolve(text: str) -> Target:
            meant = parse_service_ref(text)
            target = await resolver.resolve(meant.node)
            service = replace(target, name=f"{target.name}/{meant.name}")
            called[service.name] = meant.name
            if target.state not in ("dead", "leaving"):
                called[service.name] = await target.client.service_named(target.id, meant.name)
            return service

        targets, missed = await resolve_targets(resolver, verb, names, resolve)
        for text, status, _ in missed:
            click.echo(error_line(text, status, verb), err=True)
        if scope.more["dry_run"]:
            return show_forecast(verb, scope, targets, missed, await _foresee(verb, targets, called))
        ended: list[dict[str, Any]] = []
        if targets:
            signer = await find_signer(scope.home, scope.operator_key)
            if not (scope.more["yes"] or scope.json) and on_terminal():
                confirm(verb, targets, await _foresee(verb, targets, called), signer.fingerprint)
                until = loop.time() + scope.more["timeout"] / 1000
            left_s = max(0.1, until - loop.time())
            ended = list(
                await asyncio.gather(
                    *(_send(verb, target, called[target.name], signer, left_s) for target in targets)
                )
            )
        statuses = [exit_status(result) for result in ended] + [status for _, status, _ in missed]
        if wanted is not None:
            taken = [(t, r) for t, r in zip(targets, ended, strict=True) if exit_status(r) == OK]
            statuses += await asyncio.gather(
                *(_wait(scope, verb, t, called[t.name], r, wanted, until) for t, r in taken)
            )
    if scope.json:
        document([printed_row(result) for result in ended] + [row for _, _, row in missed])
    for result, target in zip(ended, targets, strict=True):
        print_result(scope, verb, result, target.name)
    return max(statuses, default=OK)


async def _send(verb: str, target: Target, name: str, signer: Signer, timeout_s: float) -> dict[str, Any]:
    from tui.ops.sender import OpSender

    node = target.name.partition("/")[0]
    args = {"fields": {"name": name}}
    result = await OpSender(target.client, signer).act(verb, target.id, args, timeout_s)
    if result["code"] == "unknown_op":
        result["reason"] = too_old(node)
    if result["result"] == "refused" and result["code"] == "unknown":
        why = Refused("unknown", str(result["reason"]))
        result["reason"] = (await target.client.meant(why, name, target.id)).sentence
    return {**result, "target": target.name, "id": target.id, "mesh": target.mesh}


async def _daemon(target: Target, name: str) -> Mapping[str, Any] | None:
    """Returns the row of the daemon, unit or container from its node; None if the node has none of that name."""
    from tui.model.service_ref import find_service, is_daemon

    if not is_daemon(name):
        answer = await target.client.services(None, [target.id], True)
        return find_service(name, answer["rows"])
    page = await target.client.node(target.id)
    return find_service(name, page.get("daemons"))


async def _foresee(verb: str, targets: Sequence[Target], called: Mapping[str, str]) -> Forecast:
    """Returns the forecast for each daemon, from what its node reports now."""
    from tui.model.service_ref import forecast_services, service_effect

    async def one(target: Target) -> tuple[str, str]:
        name = called[target.name]
        printed_row = f"{target.name.partition('/')[0]}/{name}"
        try:
            return printed_row, service_effect(verb, await _daemon(target, name))
        except QuarterdeckError as why:
            return printed_row, f"not known: {why}"

    return forecast_services(verb, await asyncio.gather(*map(one, targets)))


async def _wait(
    scope: Scope, verb: str, target: Target, name: str, result: dict[str, Any], wanted: str, until: float
) -> int:
    """Waits until the node reports the daemon as running or stopped, and stores the outcome as `wait`."""
    loop = asyncio.get_running_loop()
    began, reached = loop.time(), False
    since, process = began, None
    daemon: Mapping[str, Any] = {}
    while not reached and loop.time() < until:
        with contextlib.suppress(QuarterdeckError):
            daemon = await _daemon(target, name) or {"state": "stopped"}
            if daemon.get("state") != wanted or daemon.get("pid") != process:
                since, process = loop.time(), daemon.get("pid")
            steady_s = STEADY_S if wanted == "running" else 0.0
            reached = daemon.get("state") == wanted and loop.time() - since >= steady_s
        if not reached:
            await asyncio.sleep(POLL_EVERY_S)
    result["wait"] = {"state": wanted, "reached": reached, "ms": round((loop.time() - began) * 1000)}
    if not reached:
        text = f"{target.name}: not {wanted} within {scope.more['timeout'] / 1000:g} s"
        why = f" ({daemon['reason']})" if daemon.get("reason") else ""
        cure = f"see `qd logs {target.name}`, or allow more time with --timeout"
        click.echo(error_line(f"{text}{why}; {cure}", TIMED_OUT, verb), err=True)
    return OK if reached else TIMED_OUT
