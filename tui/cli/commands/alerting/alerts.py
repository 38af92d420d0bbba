"""`qd alerts` and `qd ack`: list alerts, and acknowledge them."""

import logging
import shutil
import sys
from collections.abc import Sequence

import click

from agent.protocol.api.alerts import TEST_ALERT, AlertTestRequest
from agent.protocol.lists.alerts import ALERTS, ListedAlert
from agent.protocol.lists.contacts import CONTACTS, GAP, NO_CONTACT, AlertGap
from agent.protocol.lists.defects import DATA_LOSS, DATA_LOSS_ACK, DEFECTS, REVOKED_KEY, ack_id
from agent.protocol.lists.listing import Listing, Query
from agent.text.suggested_commands import with_mesh_option
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused
from tui.cli.common import is_terminal, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.list_arguments import ListGroup, list_arguments
from tui.cli.lists import print_list, report_missing
from tui.cli.mesh_choice import choose_mesh, mesh_choices, report_omitted_meshes
from tui.cli.preview import confirm_mesh_operation
from tui.cli.row_selection import ListArguments, RowSelection, own_node
from tui.cli.send_op import reason_field, reason_option, report, send_op
from tui.client.dial.reconnect import retry_on_lost_link
from tui.exit_codes import FAILED, OK, USAGE, Fail
from tui.ops.scope import Scope, print_notice
lazy from agent.views.drawing.spans import line_text
lazy from agent.views.filters.locator import Locator
lazy from agent.views.lists.alerts import VIEW, AlertRow
lazy from tui.client.client import Client
lazy from tui.keys.signers import Fields
lazy from tui.model.alerting.alert_page import NO_DECISIONS, alert_page
lazy from tui.ops.alert_rules import fetch_rules, rules_toml
lazy from tui.ops.op_result import OpResult
lazy from tui.ops.prepare import AlertOperation
lazy from tui.ops.sender import Target, target_of

logger = logging.getLogger(__name__)

TEST_TIMEOUT_S = 80.0
AMBIGUOUS_SHOWN_MAX = 8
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
        return run_async(_print_rules(scope))
    return run_async(
        _list_alerts(scope, selection)
        if name is None
        else _send_test(choose_mesh(scope, changes=False), name)
    )


@retry_on_lost_link
async def _list_alerts(scope: Scope, selection: RowSelection) -> int:
    async with await scope.attach() as client:
        listing = await all_alerts(scope, client)
        if not listing.rows:
            await _warn_if_alerts_are_off(scope, client)
    listing.rows = [row.fields for row in VIEW.select_rows(listing.rows, Locator("alerts"))]
    return print_list(scope, ALERTS, listing, selection)


async def _warn_if_alerts_are_off(scope: Scope, client: Client) -> None:
    with log_and_ignore(logger, "listing the contacts", QuarterdeckError):
        listing = await client.fetch(CONTACTS, Query(mesh=scope.mesh))
        for mesh, extras in (listing.more_by_mesh or {"": listing.more}).items():
            if AlertGap.read(extras.get(GAP)) == NO_CONTACT:
                advice = "`qd contacts add NAME URL` adds one"
                text = f"alerts are off until a contact receives them; {advice}, and `qd status` shows the current problems"
                print_notice(f"mesh {mesh}: {with_mesh_option(text, mesh)}" if mesh else text)


async def all_alerts(scope: Scope, client: Client) -> Listing[ListedAlert]:
    """Returns the alerts of `--mesh`, or of all meshes."""
    return await client.fetch(ALERTS, Query(mesh=scope.mesh))


@alerts.command("show")
@click.argument("alert", metavar="ID")
@scoped()
def show(scope: Scope, alert: str) -> int:
    """Show the timeline of one alert, and why each contact was or wasn't notified.

    ID: an id from `qd alerts` or a prefix of one, or the affected host, check or service.

    \b
    Example:
      qd alerts show k3f9a2
    """
    return run_async(_show(scope, alert))


@retry_on_lost_link
async def _show(scope: Scope, text: str) -> int:
    async with await scope.attach() as client:
        row = await _explained_row(scope, client, text)
    alert = AlertRow(row, 0.0)
    if scope.json:
        print_json(row.data)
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


async def _explained_row(scope: Scope, client: Client, text: str) -> ListedAlert:
    """Returns the alert that `text` selects, with the details that explain its history and notifications.

    The details need a second request, and are missing if the alert disappears between the two requests.
    """
    listed = await all_alerts(scope, client)
    try:
        alert = find_alert(text, listed.rows, or_resolved=True)
    except Refused:
        report_missing(listed)  # A host that didn't respond may have the alert.
        raise
    explained = await client.fetch(ALERTS, Query(mesh=alert.mesh, name=alert.id))
    report_missing(explained)
    # A pending alert may have ended since the first request.
    rows = (*explained.rows, *listed.rows)
    return next(row for row in rows if (row.mesh, row.id) == (alert.mesh, alert.id))


def _require_own_mesh(scope: Scope, client: Client, flag: str) -> None:
    if scope.mesh not in (None, client.mesh):
        raise Fail(
            USAGE,
            f"alerts {flag}: {client.name} is a node of mesh {client.mesh}; name a node of {scope.mesh} with --via",
        )


@retry_on_lost_link
async def _print_rules(scope: Scope) -> int:
    async with await scope.attach() as client:
        _require_own_mesh(scope, client, "--rules")
        report_omitted_meshes(scope, client.mesh)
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


async def _send_test(scope: Scope, name: str) -> int:
    async with await scope.attach() as client:
        _require_own_mesh(scope, client, "--test")
        response = await client.call(TEST_ALERT, AlertTestRequest(name=name), TEST_TIMEOUT_S)
    failed = response.get("failed")
    errors = dict(failed) if isinstance(failed, dict) else {}
    skipped = response["skipped"]
    sender = response.get("node")
    if scope.json:
        test_alert = {"id": "test", "name": name, "mesh": client.mesh, "subject": "test", "state": "firing"}
        print_json([ALERTS.complete({**test_alert, "by": sender, "failed": errors, "skipped": skipped})])
    elif not errors:
        contacts = (", ".join(response["sent"]) or "no contact") if skipped else "all contacts"
        print_text(f"{name}: test sent to {contacts} by {sender}")
    for contact, reason in skipped.items():
        print_notice(f"{contact}: not tested, because {reason}")
    for receiver, reason in errors.items():
        print_notice(f"{receiver}: {sender} could not send the test: {reason}")
    if "code" in response:
        raise Refused(
            response["code"],
            f"alert {name}: its `run` was refused; it needs a running host that may run programs",
        )
    return FAILED if errors else OK


@click.command(cls=QdCommand)
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@reason_option
@scoped("yes", "timeout")
def ack(scope: Scope, ids: tuple[str, ...], reason: str | None) -> int:
    """Acknowledge firing alerts to stop their reminders.

    ID: an id from `qd alerts` or a prefix of one, or the affected host, check or service. `data-loss` accepts
    that a host has lost stored data, and `revoked-key` that a revoked key has changed a host.

    \b
    Example:
      qd ack k3f9a2
    """
    if ids in ((DATA_LOSS,), (REVOKED_KEY,)):
        return run_async(_ack_defect(scope, ids[0], reason_field("ack", reason)))
    return run_async(_ack(scope, ids, reason_field("ack", reason)))


async def _ack_defect(scope: Scope, subject: str, reason: Fields) -> int:
    """Acknowledges the reported defects named `subject`. If none is listed, DATA_LOSS dismisses damaged-file reports."""
    async with await scope.attach() as client:
        rows = (await client.fetch(DEFECTS, Query(mesh=scope.mesh, brief=True))).rows
        acks = {(str(row.mesh), ack_id(subject, row.node_id)) for row in rows if row.subject == subject}
        if not acks and subject == REVOKED_KEY:
            raise Refused("unknown", f"{subject}: no running host reports the use of a revoked key")
        ops = [
            (await committing_node(client, mesh), {"ids": [stored_id], **reason})
            for mesh, stored_id in sorted(acks or {(scope.mesh or client.mesh, DATA_LOSS_ACK)})
        ]
        results = await send_op(scope, "ack", ops)
    return report(scope, "ack", [{**result, "target": subject, "state": None} for result in results])


async def _ack(scope: Scope, ids: Sequence[str], reason: Fields) -> int:
    async with await scope.attach() as client:
        rows = (await all_alerts(scope, client)).rows
        selected: dict[str, list[ListedAlert]] = {}
        for text in dict.fromkeys(ids):
            row = find_alert(text, rows)
            selected.setdefault(str(row.mesh), []).append(row)

        # One op acknowledges all selected alerts of a mesh.
        ops = []
        alert_rows: list[AlertRow] = []
        for mesh, mesh_alerts in selected.items():
            receiver = await committing_node(client, mesh)
            ops.append((receiver, {"ids": [row.id for row in mesh_alerts], **reason}))
            alert_rows.extend(map(alert_row, mesh_alerts))
        first_receiver, _ = ops[0]
        await confirm_mesh_operation(scope, AlertOperation("ack", alert_rows), first_receiver, "acknowledge?")
        mesh_results = await send_op(scope, "ack", ops)

    results: list[OpResult] = []
    for result, mesh_alerts in zip(mesh_results, selected.values(), strict=True):
        for row in mesh_alerts:
            results.append({**result, "target": row.id, "state": None})
    return report(scope, "ack", results)


def alert_row(alert: ListedAlert) -> AlertRow:
    return AlertRow(alert, 0.0)


def find_alert(text: str, rows: Sequence[ListedAlert], *, or_resolved: bool = False) -> ListedAlert:
    """Returns the one alert that `text` selects by id, id prefix or subject.

    With `or_resolved`, a subject without a current alert selects the alert that resolved last.
    Raises Refused (`unknown` or `ambiguous`) unless exactly one alert matches.
    """
    matches = _alerts_with_id(text, rows) or current_alerts_about(text, rows)
    if not matches and or_resolved:
        resolved = [row for row in rows if _has_subject(row, text)]
        matches = sorted(resolved, key=lambda row: row.since_ms or 0)[:1]
    if not matches:
        raise Refused("unknown", f"{text}: no such alert; `qd alerts` lists them")
    if len(matches) > 1:
        labels = ", ".join(f"{row.id} (mesh {row.mesh})" for row in matches[:AMBIGUOUS_SHOWN_MAX])
        raise Refused("ambiguous", f"{text}: matches the alerts {labels}; specify one id")
    return matches[0]


def _alerts_with_id(text: str, rows: Sequence[ListedAlert]) -> list[ListedAlert]:
    """Returns the alerts whose id is `text`, or else starts with it, unless `text` names some alert's host or subject."""
    exact = [row for row in rows if row.id == text]
    # A short name such as `db` can be the start of an unrelated alert's id.
    is_name = any(_has_subject(row, text) or row.node == text for row in rows)
    if exact or is_name:
        return exact
    return [row for row in rows if text and row.id.startswith(text)]


def current_alerts_about(text: str, rows: Sequence[ListedAlert]) -> list[ListedAlert]:
    """Returns the unresolved alerts about the host, check or service `text`.

    If some of the alerts caused a notification, the others are omitted.
    """
    current = [row for row in rows if row.state != "over"]
    matches = [row for row in current if _has_subject(row, text)]
    if not matches:
        matches = [row for row in current if row.node == text]
    notified = [row for row in matches if row.told_at_ms]
    return notified or matches


def _has_subject(row: ListedAlert, text: str) -> bool:
    return row.subject in (text, f"{text}.service")


async def committing_node(client: Client, mesh: str) -> Target:
    """Returns the node that should record a mesh-wide change, such as a silence, in the replicated admin log.

    This is the connected agent if it belongs to `mesh`, and otherwise a running node of `mesh`, preferably a gateway.
    """
    client = await client.closest_to(mesh)
    if mesh == client.mesh:
        return Target.agent(client)
    running = [
        row for row in await client.nodes(mesh) if row.state in ("alive", "degraded") and not row.expired
    ]
    if not running:
        raise Refused("unknown_mesh", f"mesh {mesh}: {client.name} sees no running node in that mesh")
    return target_of(min(running, key=lambda row: (row.kind != "gateway", row.name)), client)
