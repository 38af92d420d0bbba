"""`qd alerts`, `qd ack`, `qd silence`: list alerts, acknowledge them, mute them for a while."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from discovery.errors import QuarterdeckError, Refused
from discovery.levels import too_old
from tui.cli.common import Scope, document, must_confirm, out, run, say, scoped
from tui.cli.fleet import tell_silent, with_promised_keys
from tui.cli.node_ops import exit_status, print_result, printed_row, reason_field
from tui.exit_codes import FAILED, OK, USAGE, Fail

if TYPE_CHECKING:
    from agent.core.views.locator import Locator
    from tui.client.client import Client
    from tui.ops.sender import TargetResolver

KEYS = ("id", "name", "mesh", "node", "subject", "text", "state", "since_ms", "told_at_ms", "by")
"""Keys of each alert that `qd alerts` always prints, before any others."""
TEST_S = 80.0
LISTED = 8


@click.command()
@click.option("--test", "name", metavar="NAME", help="Send a test of alert NAME to all its contacts.")
@scoped()
def alerts(scope: Scope, name: str | None) -> int:
    """List alerts: firing, acknowledged, silenced and over, with their age and who was notified.

    \b
    Example:
      qd alerts
    """
    return run(_alerts(scope) if name is None else _test(scope, name))


async def _alerts(scope: Scope) -> int:
    from agent.core.views.locator import Locator
    from agent.core.views.registry import VIEWS
    from tui.cli.text_table import view_table

    async with await scope.attach() as client:
        answer = await all_alerts(scope, client)
    rows = [with_promised_keys(row, KEYS) for row in answer["rows"]]
    view = VIEWS["alerts"]
    if scope.json:
        document(view.select_documents(rows, Locator("alerts")))
    elif rows:
        out(view_table(view.text_table(rows, Locator("alerts"))))
    else:
        out("no alerts")
    tell_silent(answer)
    return OK


async def all_alerts(scope: Scope, client: Client) -> dict[str, Any]:
    """Returns the alerts of all meshes that the agent sees. Other meshes of this home are asked themselves."""
    answer = await client.alerts(scope.mesh)
    if scope.mesh is None and scope.via is None:
        for other in await _of_home(scope, {client.mesh, *(str(row.get("mesh")) for row in answer["rows"])}):
            async with other:
                with contextlib.suppress(QuarterdeckError):
                    answer["rows"] += (await other.alerts(other.mesh))["rows"]
    return answer


async def _of_home(scope: Scope, known: set[str]) -> list[Client]:
    from tui.client.connect import attach_entry

    found: dict[str, Client] = {}
    for entry in scope.home.running():
        if entry.mesh not in known and entry.mesh not in found:
            with contextlib.suppress(QuarterdeckError):
                found[entry.mesh] = await attach_entry(scope.home, entry, scope.operator_key)
    return list(found.values())


async def _test(scope: Scope, name: str) -> int:
    async with await scope.attach() as client:
        if scope.mesh not in (None, client.mesh):
            raise Fail(
                USAGE,
                f"alerts --test: {client.name} is a node of mesh {client.mesh}; name a node of {scope.mesh} with --via",
            )
        answer = await client.call("test_alert", {"name": name}, TEST_S)
    failed = answer.get("failed") if isinstance(answer, dict) else None
    errors = dict(failed) if isinstance(failed, dict) else {}
    by = answer.get("node") if isinstance(answer, dict) else None
    if scope.json:
        about = {"id": "test", "name": name, "mesh": client.mesh, "subject": "test", "state": "firing"}
        document([with_promised_keys({**about, "by": by, "failed": errors}, KEYS)])
    elif not errors:
        out(f"{name}: test sent to all contacts by {by}")
    for receiver, why in errors.items():
        say(f"{receiver}: {by} could not send the test: {why}")
    return FAILED if errors else OK


reason_option = click.option(
    "--reason", metavar="TEXT", help="Why. It is shown beside the alert, with your name."
)


@click.command()
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@reason_option
@scoped("yes", "timeout")
def ack(scope: Scope, ids: tuple[str, ...], reason: str | None) -> int:
    """Acknowledge alerts: you take care of them, and no more reminders are sent while they last.

    ID: as `qd alerts` shows it, or its beginning.

    \b
    Example:
      qd ack k3f9a2
    """
    return run(_ack(scope, ids, reason_field("ack", reason)))


async def _ack(scope: Scope, ids: Sequence[str], reason: Mapping[str, str]) -> int:
    from tui.ops.sender import TargetResolver

    async with TargetResolver(scope.home, scope.via, scope.mesh, scope.operator_key, say) as resolver:
        client = await resolver.first()
        rows = (await all_alerts(scope, client))["rows"]
        chosen: dict[str, list[dict[str, Any]]] = {}
        for text in dict.fromkeys(ids):
            row = _meant(text, rows)
            chosen.setdefault(str(row["mesh"]), []).append(row)
        names = ", ".join(f"{row['name']}: {row['subject']}" for found in chosen.values() for row in found)
        _ask(scope, f"ack {names}?")
        results = []
        for mesh, found in chosen.items():
            result = await _send(
                scope, resolver, "ack", mesh, {"ids": [row["id"] for row in found], **reason}
            )
            results += [{**result, "target": row["id"]} for row in found]
    return _ended(scope, "ack", results)


def _meant(text: str, rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Returns the alert whose id begins with `text`. Refused `unknown`, `ambiguous`."""
    exact = [row for row in rows if row.get("id") == text]
    found = exact or [row for row in rows if text and str(row.get("id")).startswith(text)]
    if not found:
        raise Refused("unknown", f"{text}: no such alert; `qd alerts` lists them")
    if len(found) > 1:
        raise Refused("ambiguous", f"{text}: {', '.join(str(row['id']) for row in found[:8])}")
    return dict(found[0])


@click.command()
@click.argument("locator", nargs=-1, required=True, metavar="LOCATOR")
@click.option(
    "--for",
    "lasting",
    metavar="DURATION",
    required=True,
    help="For how long, such as 30m or 2h. 0 ends a silence.",
)
@reason_option
@scoped("yes", "timeout")
def silence(scope: Scope, locator: tuple[str, ...], lasting: str, reason: str | None) -> int:
    """Mute one alert, or all alerts about what LOCATOR selects, for some time.

    LOCATOR: the id of an alert, whose silence ends with it; or a filter for nodes, daemons or meshes, as `qd view --help`
    explains, or the names of alerts.

    \b
    Example:
      qd silence --for 2h k3f9a2xy
      qd silence --for 2h fleet tag.rack=3
    """
    return run(_silence(scope, " ".join(locator), lasting, reason_field("silence", reason)))


async def _silence(scope: Scope, text: str, lasting: str, reason: Mapping[str, str]) -> int:
    from agent.alerts.alert_silence import alert_locator
    from agent.core.quantities import duration_ms
    from agent.core.spec.alert_rules import VIEWS
    from agent.core.views.registry import LocatorError, parse_locator
    from tui.ops.sender import TargetResolver

    try:
        locator = parse_locator(text)
    except LocatorError as why:
        raise Fail(
            USAGE, f"silence {text!r}: {why.text}, at character {why.pos + 1}; see `qd view --help`"
        ) from why
    if locator.view not in (*VIEWS, "alerts"):
        raise Fail(
            USAGE,
            f"silence {text!r}: alerts can't be about {locator.view}; use a filter for fleet, daemons "
            "or meshes, or `alerts NAME`",
        )
    try:
        for_ms = duration_ms(lasting)
    except ValueError as why:
        raise Fail(USAGE, f"silence: --for {lasting}: {why}") from why
    async with TargetResolver(scope.home, scope.via, scope.mesh, scope.operator_key, say) as resolver:
        client = await resolver.first()
        mesh = scope.mesh or (locator.mesh if locator.view != "meshes" else None) or client.mesh
        alert = await _alert_of(scope, client, text)
        target = text
        if alert is not None:
            mesh = str(alert["mesh"])
            target = alert_locator(alert["id"], str(alert["name"]), str(alert["subject"]))
            if not for_ms:
                target = alert.get("silence") or target
            say(f"silence: {alert['name']}: {alert['subject']}" + ("" if for_ms else f": ends {target}"))
        elif for_ms and locator.view in ("fleet", "map"):
            say(f"silence: selects {await _covered(client, mesh, locator)}")
        _ask(
            scope,
            f"mute alerts about {text} in mesh {mesh} for {lasting}?"
            if for_ms
            else f"end the silence of {text}?",
        )
        result = await _send(
            scope, resolver, "silence", mesh, {"locator": target, "for_ms": for_ms, **reason}
        )
    return _ended(scope, "silence", [{**result, "target": text}])


async def _alert_of(scope: Scope, client: Client, text: str) -> dict[str, Any] | None:
    """Returns the alert with this id; None if the text is a filter."""
    if not text.isalnum():
        return None
    rows = (await all_alerts(scope, client))["rows"]
    return next((dict(row) for row in rows if row.get("id") == text and row.get("state") != "over"), None)


async def _covered(client: Client, mesh: str, locator: Locator) -> str:
    """Names the nodes that a locator matches now, as a short filter can match more than expected."""
    from agent.core.views.registry import VIEWS
    from tui.client.all_nodes import all_nodes

    rows = (await all_nodes(client, mesh))["rows"]
    names = [row.name for row in VIEWS["fleet"].select_rows(rows, locator)]
    more = f" and {len(names) - LISTED} more" if len(names) > LISTED else ""
    return f"{', '.join(names[:LISTED])}{more}" if names else "no node at the moment"


def _ask(scope: Scope, question: str) -> None:
    if must_confirm(scope.more["yes"], scope.json) and not click.confirm(question, err=True):
        raise Fail(FAILED, "not confirmed; nothing was sent")


async def _send(
    scope: Scope, resolver: TargetResolver, verb: str, mesh: str, fields: dict[str, Any]
) -> dict[str, Any]:
    """Signs an op that concerns a whole mesh. A node of that mesh commits it to the admin chain."""
    from tui.keys.signers import find_signer
    from tui.ops.sender import OpSender

    client = await resolver.first()
    target, name = client.id, client.name
    if mesh != client.mesh:
        up = [
            r
            for r in await client.nodes(mesh)
            if r.get("state") in ("alive", "degraded") and not r.get("expired")
        ]
        if not up:
            raise Refused("unknown_mesh", f"mesh {mesh}: {client.name} sees no running node of it")
        first = min(up, key=lambda row: (row.get("kind") != "gateway", str(row.get("name"))))
        target, name = str(first["id"]), str(first["name"])
    signer = await find_signer(scope.home, scope.operator_key)
    result = await OpSender(client, signer).act(
        verb, target, {"fields": fields}, scope.more["timeout"] / 1000
    )
    if result["code"] == "unknown_op":
        result["reason"] = too_old(name)
    return {**result, "id": target, "mesh": mesh, "state": None}


def _ended(scope: Scope, verb: str, results: Sequence[dict[str, Any]]) -> int:
    for result in results:
        print_result(scope, verb, result, str(result["target"]))
    if scope.json:
        document([printed_row(result) for result in results])
    return max(map(exit_status, results), default=OK)
