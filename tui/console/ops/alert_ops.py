"""Acknowledges and silences the selected alerts, and silences hosts and checks."""

import time
from collections.abc import Sequence

from agent.text.quantities import YEAR_MS
from agent.views.filters.locator import Locator, Term
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.alerts import AlertRow
from agent.views.lists.checks import CheckRow
from tui.console.ops.dispatcher import OpArgs
from tui.console.ops.flow import OpFlow
from tui.console.screens.tables import selected_rows
from tui.ops.prepare import AlertOperation, Prepared, SilenceOperation
from tui.ops.prepare.alerts import DEFAULT_SILENCE, own_locator, start_fields


def confirm_alert_op(flow: OpFlow) -> None:
    """Opens the dialog that confirms acknowledging or silencing the selected alerts that are still firing."""
    verb = flow.verb
    alerts = [alert for alert in selected_rows(flow.view, AlertRow) if alert.state != "over"]
    if not alerts:
        flow.ctx.show_status("no firing alert is selected", "error")
        return

    def send(_prepared: Prepared, duration_ms: float | None, reason: str) -> None:
        for mesh, name, args in ops_of(verb, alerts, duration_ms, reason):
            flow.dispatcher.send_to_mesh(verb, mesh, name, args)

    operation = AlertOperation(verb, alerts, _ends_silences(verb, alerts))
    begins_silence = verb == "silence" and not operation.ends_silence
    flow.confirm_operation(
        flow.receivers(alert.mesh for alert in alerts),
        lambda: operation,
        send,
        deadline=DEFAULT_SILENCE if begins_silence else None,
        max_deadline_ms=YEAR_MS,
        asks_reason=not operation.ends_silence,
    )


def confirm_silence(flow: OpFlow) -> None:
    """Opens the dialog that confirms silencing the alerts of the selected checks or hosts."""
    checks = flow.view.check_targets()
    rows: Sequence[CheckRow | NodeRow] = checks or flow.view.chosen_nodes()
    if not rows:
        flow.ctx.show_status("nothing is selected")
        return

    start: OpArgs = {}

    def set_start(from_ms: float) -> None:
        nonlocal start
        start = start_fields(from_ms, time.time() * 1000)

    def send(_prepared: Prepared, duration_ms: float | None, reason: str) -> None:
        for row in rows:
            locator = Locator("checks" if checks else "fleet", (Term("compare", row.name, "name", "="),))
            args = _silence_args(locator.text(), duration_ms, reason)
            flow.dispatcher.send_to_mesh("silence", row.mesh, row.name, {**args, **start})

    operation = SilenceOperation("check" if checks else "host", [row.name for row in rows])
    flow.confirm_operation(
        flow.receivers(row.mesh for row in rows),
        lambda: operation,
        send,
        deadline=DEFAULT_SILENCE,
        max_deadline_ms=YEAR_MS,
        asks_reason=True,
        set_start=set_start,
    )


def ops_of(
    verb: str, alerts: Sequence[AlertRow], duration_ms: float | None, reason: str = ""
) -> list[tuple[str, str, OpArgs]]:
    """Returns the operations that acknowledge or silence `alerts`, each as (mesh, display name, arguments).

    Acknowledging takes one operation per mesh, and silencing one per alert.
    """
    if _ends_silences(verb, alerts):
        silences = {(alert.mesh, alert.silence): alert.subject for alert in alerts}
        return [(mesh, subject, _silence_args(locator, 0)) for (mesh, locator), subject in silences.items()]
    if verb == "silence":
        return [
            (alert.mesh, alert.subject, _silence_args(own_locator(alert), duration_ms, reason))
            for alert in alerts
        ]
    acks = []
    for mesh in dict.fromkeys(alert.mesh for alert in alerts):
        in_mesh = [alert for alert in alerts if alert.mesh == mesh]
        subject = in_mesh[0].subject if len(in_mesh) == 1 else f"{len(in_mesh)} alerts"
        acks.append((mesh, subject, _with_reason({"ids": [alert.id for alert in in_mesh]}, reason)))
    return acks


def _ends_silences(verb: str, alerts: Sequence[AlertRow]) -> bool:
    """Returns True if a `silence` action should unsilence the alerts, because all are already silenced."""
    return verb == "silence" and all(alert.silence for alert in alerts)


def _silence_args(locator: str, duration_ms: float | None, reason: str = "") -> OpArgs:
    return _with_reason({"locator": locator, "for_ms": int(duration_ms or 0)}, reason)


def _with_reason(args: OpArgs, reason: str) -> OpArgs:
    return {**args, "reason": reason} if reason else args
