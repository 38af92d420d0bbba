"""`qd alerts`, `qd ack`, `qd silence`: list alerts, acknowledge them, mute them for a while."""

from __future__ import annotations

import contextlib
import re
import shutil
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click
import msgspec

from agent.core.api.alerts import TEST_ALERT, AlertTestRequest
from agent.core.lists.alerts import ALERTS, ListedAlert
from agent.core.lists.checks import CHECKS
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import Listing, Query
from agent.spec.selector import ALL_HOSTS
from discovery.errors import Refused
from discovery.levels import HOST_FILTERS, supports, too_old
from discovery.wording import some_names
from tui.cli.common import is_terminal, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.list_arguments import ListGroup, list_arguments
from tui.cli.lists import print_list, say_missing
from tui.cli.mesh_choice import choose_mesh, mesh_choices, say_omitted
from tui.cli.preview import confirm_mesh_operation
from tui.cli.row_selection import ListArguments, RowSelection, own_node
from tui.cli.send_op import reason_field, report, send_op
from tui.cli.targets import EVERY_HOST, matches_elsewhere, means_all_hosts
from tui.client.reconnect import retry_on_lost_link
from tui.exit_codes import FAILED, OK, USAGE, Fail
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from agent.views.alerts import AlertRow
    from agent.views.locator import Locator
    from tui.client.client import Client
    from tui.keys.signers import Fields
    from tui.ops.sender import Target

TEST_S = 80.0
PIPED_CELLS = 1000
"""Width of `qd alerts show` in a pipe, where each contact has to stay on one line."""


@click.group(cls=ListGroup)
@click.option(
    "--test",
    "name",
    metavar="NAME",
    help="Send a test notification for alert NAME to the contacts that would get it now.",
)
@click.option("--rules", is_flag=True, help="Print the active rules as TOML, including the built-in ones.")
@scoped()
@list_arguments(ListArguments(ALERTS.name, own_node, "since_ms"))
@click.pass_context
def alerts(ctx: click.Context, scope: Scope, selection: RowSelection, name: str | None, rules: bool) -> int:
    """List alerts: firing, acknowledged, silenced and resolved, with their age and who was notified.

    \b
    Example:
      qd alerts
    """
    if rules and name is not None:
        raise Fail(USAGE, "alerts: --rules and --test are mutually exclusive; use only one")
    if ctx.invoked_subcommand is not None:
        if rules or name is not None:
            raise Fail(USAGE, f"alerts {ctx.invoked_subcommand}: omit --rules and --test")
        return OK
    if (rules or name is not None) and selection.is_filtered:
        raise Fail(USAGE, "alerts: --rules and --test take no hosts or filters; omit them")
    if rules:
        return run_async(_rules(scope))
    return run_async(_alerts(scope, selection) if name is None else _test(choose_mesh(scope), name))


@retry_on_lost_link
async def _alerts(scope: Scope, selection: RowSelection) -> int:
    from agent.views.alerts import VIEW
    from agent.views.locator import Locator

    async with await scope.attach() as client:
        found = await all_alerts(scope, client)
    found.rows = [dict(row) for row in VIEW.select_documents(found.rows, Locator("alerts"))]
    return print_list(scope, ALERTS, found, selection)


async def all_alerts(scope: Scope, client: Client) -> Listing[ListedAlert]:
    """Returns the alerts of `--mesh`, or of all meshes."""
    return await client.fetch(ALERTS, Query(mesh=scope.mesh))


@alerts.command("show")
@click.argument("alert", metavar="ID")
@scoped()
def show(scope: Scope, alert: str) -> int:
    """Show the timeline of one alert, and for each contact whether it was sent, held or left out, and why.

    ID: an id from `qd alerts` or a prefix of one, or the affected host, check or service.

    \b
    Example:
      qd alerts show k3f9a2
    """
    return run_async(_show(scope, alert))


@retry_on_lost_link
async def _show(scope: Scope, text: str) -> int:
    from agent.views.alerts import AlertRow
    from agent.views.spans import line_text
    from tui.model.alerting.alert_page import NO_DECISIONS, alert_page

    async with await scope.attach() as client:
        row = await _explained_row(scope, client, text)
    alert = AlertRow(row, 0.0)
    if scope.json:
        print_json(row)
        if alert.fields.decisions is None:
            print_notice(f"decisions {NO_DECISIONS}")
        return OK
    mesh_option = ""
    if mesh_choices(scope):
        print_notice(f"alert {alert.id} of mesh {alert.mesh}:")
        mesh_option = f" --mesh {alert.mesh}"
    cells = shutil.get_terminal_size().columns if is_terminal(sys.stdout) else PIPED_CELLS
    print_text("\n".join(line_text(line).rstrip() for line in alert_page(alert, 0.0, cells, mesh_option)))
    return OK


async def _explained_row(scope: Scope, client: Client, text: str) -> Row:
    """Returns the row of the alert that `text` selects, with its timeline and decisions if its sender provides them."""
    listed = await all_alerts(scope, client)
    try:
        alert = _meant(text, listed.typed_rows(), or_resolved=True)
    except Refused:
        say_missing(listed)  # A host that didn't respond may have the alert.
        raise
    explained = await client.fetch(ALERTS, Query(mesh=alert.mesh, name=alert.id))
    say_missing(explained)
    # Agents up to 0.6.0 respond with all alerts. A pending alert may have ended since the first request.
    rows = (*explained.rows, *listed.rows)
    return next(row for row in rows if (row["mesh"], row["id"]) == (alert.mesh, alert.id))


def _require_own_mesh(scope: Scope, client: Client, flag: str) -> None:
    if scope.mesh not in (None, client.mesh):
        raise Fail(
            USAGE,
            f"alerts {flag}: {client.name} is a node of mesh {client.mesh}; name a node of {scope.mesh} with --via",
        )


@retry_on_lost_link
async def _rules(scope: Scope) -> int:
    from tui.ops.alert_rules import fetch_rules, rules_toml

    async with await scope.attach() as client:
        _require_own_mesh(scope, client, "--rules")
        say_omitted(scope, client.mesh)
        rules = await fetch_rules(client)
    if scope.json:
        print_json([rule.spec_keys() | {"builtin": rule.builtin} for rule in rules])
    elif rules:
        print_text(rules_toml(rules))
    else:
        print_notice(
            f"mesh {client.mesh} has no alert rules; `qd contacts add NAME URL` enables the built-in ones"
        )
    return OK


async def _test(scope: Scope, name: str) -> int:
    async with await scope.attach() as client:
        _require_own_mesh(scope, client, "--test")
        response = await client.call(TEST_ALERT, AlertTestRequest(name=name), TEST_S)
    failed = response.get("failed")
    errors = dict(failed) if isinstance(failed, dict) else {}
    skipped = response.get("skipped") or {}
    by = response.get("node")
    if scope.json:
        about = {"id": "test", "name": name, "mesh": client.mesh, "subject": "test", "state": "firing"}
        print_json([ALERTS.complete({**about, "by": by, "failed": errors, "skipped": skipped})])
    elif not errors:
        contacts = (", ".join(response.get("sent", ())) or "no contact") if skipped else "all contacts"
        print_text(f"{name}: test sent to {contacts} by {by}")
    for contact, reason in skipped.items():
        print_notice(f"{contact}: not tested, because {reason}")
    for receiver, reason in errors.items():
        print_notice(f"{receiver}: {by} could not send the test: {reason}")
    return FAILED if errors else OK


reason_option = click.option(
    "--reason", metavar="TEXT", help="A comment that is shown beside the alert, with your name."
)


@click.command(cls=QdCommand)
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@reason_option
@scoped("yes", "timeout")
def ack(scope: Scope, ids: tuple[str, ...], reason: str | None) -> int:
    """Acknowledge alerts, which stops their reminders for as long as they fire.

    ID: an id from `qd alerts` or a prefix of one, or the affected host, check or service.

    \b
    Example:
      qd ack k3f9a2
    """
    return run_async(_ack(scope, ids, reason_field("ack", reason)))


async def _ack(scope: Scope, ids: Sequence[str], reason: Fields) -> int:
    from tui.ops.prepare import AlertOperation

    async with await scope.attach() as client:
        rows = (await all_alerts(scope, client)).typed_rows()
        chosen: dict[str, list[ListedAlert]] = {}
        for text in dict.fromkeys(ids):
            row = _meant(text, rows)
            chosen.setdefault(str(row.mesh), []).append(row)
        ops = [
            (await _node_of(client, mesh), {"ids": [row.id for row in found], **reason})
            for mesh, found in chosen.items()
        ]
        operation = AlertOperation("ack", [_alert_row(row) for found in chosen.values() for row in found])
        first_receiver, _ = ops[0]
        await confirm_mesh_operation(scope, operation, first_receiver, "acknowledge?")
        results = zip(await send_op(scope, "ack", ops), chosen.values(), strict=True)
    return report(
        scope,
        "ack",
        [{**each, "target": row.id, "state": None} for each, found in results for row in found],
    )


def _alert_row(alert: ListedAlert) -> AlertRow:
    from agent.views.alerts import AlertRow

    return AlertRow(msgspec.to_builtins(alert), 0.0)


def _meant(text: str, rows: Sequence[ListedAlert], *, or_resolved: bool = False) -> ListedAlert:
    """Returns the alert whose id begins with `text`, or else whose subject it is. Refused `unknown`, `ambiguous`.

    With `or_resolved`, a subject without a current alert selects the alert that resolved last.
    """
    exact = [row for row in rows if row.id == text]
    found = exact or [row for row in rows if text and row.id.startswith(text)] or _about(text, rows)
    if not found and or_resolved:
        resolved = [row for row in rows if _has_subject(row, text)]
        found = sorted(resolved, key=lambda row: row.since_ms or 0)[:1]
    if not found:
        raise Refused("unknown", f"{text}: no such alert; `qd alerts` lists them")
    if len(found) > 1:
        matches = ", ".join(f"{row.id} (mesh {row.mesh})" for row in found[:8])
        raise Refused("ambiguous", f"{text}: matches the alerts {matches}; specify one id")
    return found[0]


def _about(text: str, rows: Sequence[ListedAlert]) -> list[ListedAlert]:
    """Returns the alerts about a host, check or service that last. Those that were sent stand for the others."""
    current = [row for row in rows if row.state != "over"]
    found = [row for row in current if _has_subject(row, text)] or [
        row for row in current if row.node == text
    ]
    return [row for row in found if row.told_at_ms] or found


def _has_subject(row: ListedAlert, text: str) -> bool:
    return row.subject in (text, f"{text}.service")


@click.command(cls=QdCommand)
@click.argument("locator", nargs=-1, required=True, metavar="LOCATOR")
@click.option(
    "--for",
    "lasting",
    metavar="DURATION",
    required=True,
    help="Duration of the silence, such as 30m or 2h. 0 ends a silence.",
)
@reason_option
@scoped("yes", "timeout")
def silence(scope: Scope, locator: tuple[str, ...], lasting: str, reason: str | None) -> int:
    """Temporarily mute one alert, or all alerts that match LOCATOR.

    LOCATOR: the id of an alert, or the affected check or service. Such a silence ends when the alert resolves.
    LOCATOR can also be a filter for nodes, daemons or meshes, as `qd view --help` explains, or the names of alerts.

    \b
    Example:
      qd silence --for 2h k3f9a2xy
      qd silence --for 2h fleet tag.rack=3
    """
    return run_async(_silence(scope, " ".join(locator), lasting, reason_field("silence", reason)))


async def _silence(scope: Scope, text: str, lasting: str, reason: Fields) -> int:
    from agent.alerts.silence.alert_silence import alert_locator
    from agent.core.quantities import duration_ms
    from agent.spec.alert_rules import VIEWS, with_view
    from agent.views.registry import LocatorError, parse_locator
    from tui.ops.prepare import AlertOperation, MeshOperation, SilenceOperation

    try:
        locator = parse_locator(with_view(text))
    except LocatorError as error:
        raise Fail(
            USAGE, f"silence {text!r}: {error.text}, at character {error.pos + 1}; see `qd view --help`"
        ) from error
    if locator.view not in (*VIEWS, "alerts"):
        raise Fail(
            USAGE,
            f"silence {text!r}: alerts don't apply to {locator.view}; use a filter for fleet, daemons "
            "or meshes, or `alerts NAME`",
        )
    try:
        for_ms = duration_ms(lasting)
    except ValueError as error:
        raise Fail(USAGE, f"silence: --for {lasting}: {error}") from error
    async with scope.resolver() as resolver:
        client = await resolver.first()
        if text == ALL_HOSTS and await means_all_hosts(resolver, "silence", scope.mesh, acts=True):
            text = f"fleet {EVERY_HOST}"
            locator = parse_locator(text)
        named_mesh = scope.mesh or (locator.mesh if locator.view != "meshes" else None)
        named_mesh = named_mesh or await _mesh_of_host(scope, client, text)
        alert = await _alert_of(scope, client, text, named_mesh or client.mesh, locator)
        if named_mesh is None and alert is None:
            mesh = choose_mesh(scope).mesh or client.mesh
            elsewhere = (
                await matches_elsewhere(resolver, [mesh], locator, False) if locator.view == "fleet" else ""
            )
            if elsewhere:
                print_notice(elsewhere)
        else:
            mesh = named_mesh or client.mesh
        target = text
        operation: MeshOperation = SilenceOperation("filter", [text], ends_silence=not for_ms)
        if alert is not None:
            operation = AlertOperation("silence", [_alert_row(alert)], ends_silence=not for_ms)
            mesh = str(alert.mesh)
            target = alert_locator(alert.id, alert.name, str(alert.subject))
            if not for_ms:
                target = alert.silence or target
            print_notice(f"silence: {alert.name}: {alert.subject}" + ("" if for_ms else f": ends {target}"))
        elif for_ms and locator.view in ("fleet", "map"):
            print_notice(f"silence: selects {await _selection(scope, client, mesh, text, locator)}")
        if alert is None and for_ms:
            await _check_spelling(scope, client, mesh, locator)
        if for_ms:
            question = f"mute alerts about {text} in mesh {mesh} for {lasting}?"
        else:
            question = f"end the silence of {text}?"
        receiver = await _node_of(client, mesh)
        await confirm_mesh_operation(scope, operation, receiver, question)
        fields = {"locator": target, "for_ms": for_ms, **reason}
        (result,) = await send_op(scope, "silence", [(receiver, fields)])
    return report(scope, "silence", [{**result, "target": text, "state": None}])


async def _check_spelling(scope: Scope, client: Client, mesh: str, locator: Locator) -> None:
    """Guards a new silence whose filter version 0.5.0 reads differently."""
    from agent.views.host_terms import comma_warning, host_filter, reinterpreted_terms
    from agent.views.registry import VIEWS
    from tui.cli.host_filters import confirm_added_hosts
    from tui.client.all_nodes import list_all_nodes

    warning = comma_warning(locator)
    if warning:
        print_notice(f"silence: {warning}")
    schema = VIEWS[locator.view or "fleet"].schema
    if not reinterpreted_terms(locator, schema):
        return
    rows = await list_all_nodes(client, mesh)
    confirm_added_hosts(scope, "silence", host_filter(locator, schema), [row.data for row in rows])
    old = [row.name for row in rows if not row.away and not supports(row.data, HOST_FILTERS)]
    if old:
        print_notice(
            f"silence: may mute less than intended: {too_old(*old, to='read this filter in the same way')}"
        )


async def _mesh_of_host(scope: Scope, client: Client, name: str) -> str | None:
    """Returns the mesh that has a host with exactly this name, preferring the default mesh; None if none has."""
    from tui.client.all_nodes import list_all_nodes

    choices = mesh_choices(scope)
    if not choices:
        return None
    client.check_name(name)
    meshes = sorted({row.mesh for row in await list_all_nodes(client) if row.name == name})
    if len(meshes) <= 1:
        return next(iter(meshes), None)
    if client.mesh not in meshes:
        raise Refused("ambiguous", f"{name}: this host name exists in meshes {', '.join(meshes)}; add --mesh")
    meshes.remove(client.mesh)
    print_notice(f"{name}: using the node of mesh {client.mesh}; for {', '.join(meshes)} add --mesh")
    return client.mesh


async def _alert_of(
    scope: Scope, client: Client, text: str, mesh: str, locator: Locator
) -> ListedAlert | None:
    """Returns the alert with this id, or with this subject if the word selects no node; None if the text is a filter."""
    if not re.fullmatch(r"[\w@.-]+", text):
        return None
    rows = [row for row in (await all_alerts(scope, client)).typed_rows() if row.state != "over"]
    if any(row.id == text for row in rows):
        return _meant(text, rows)
    if locator.view != "fleet" or await _covered(client, mesh, locator):
        return None
    if about := _about(text, rows):
        return _meant(text, about)
    with contextlib.suppress(Refused):  # an agent of 0.3.0 has no checks
        if not (await client.fetch(CHECKS, Query(mesh=scope.mesh, name=text))).rows:
            return None
        raise Fail(
            USAGE,
            f"silence {text}: this check has no firing alert; to mute future alerts, use `checks name={text}`",
        )
    return None


async def _selection(scope: Scope, client: Client, mesh: str, text: str, locator: Locator) -> str:
    """Names the nodes that a silence selects now, and the alerts whose name or subject has its words."""
    from agent.alerts.silence.silence_matcher import search_words
    from tui.ops.alert_rules import fetch_rules

    nodes = await _covered(client, mesh, locator)
    words = search_words(text)
    found = set()
    if words:
        for row in (await all_alerts(scope, client)).typed_rows():
            if row.mesh == mesh and row.state != "over" and words.matches(row.name, str(row.subject)):
                found.add(row.name if words.matches(row.name, "") else f"{row.name}: {row.subject}")
        if mesh == client.mesh:
            with contextlib.suppress(Refused):  # An old agent can't list its rules.
                found.update(rule.name for rule in await fetch_rules(client) if words.matches(rule.name, ""))
    alerts = f"the alerts {some_names(sorted(map(repr, found)))}" if found else ""
    return ", and ".join(filter(None, (nodes, alerts))) or "no node at the moment"


async def _covered(client: Client, mesh: str, locator: Locator) -> str:
    """Names the nodes that a locator matches now, as a short filter can match more than expected."""
    from agent.views.registry import VIEWS
    from tui.client.all_nodes import list_all_nodes

    rows = await list_all_nodes(client, mesh)
    names = [row.name for row in VIEWS["fleet"].select_rows((node.data for node in rows), locator)]
    return some_names(names)


async def _node_of(client: Client, mesh: str) -> Target:
    """Returns the node that commits an op to the admin chain of a mesh."""
    from tui.ops.sender import Target, target_of

    client = await client.closest_to(mesh)
    if mesh == client.mesh:
        return Target.agent(client)
    up = [r for r in await client.nodes(mesh) if r.state in ("alive", "degraded") and not r.expired]
    if not up:
        raise Refused("unknown_mesh", f"mesh {mesh}: {client.name} sees no running node in that mesh")
    return target_of(min(up, key=lambda row: (row.kind != "gateway", row.name)), client)
