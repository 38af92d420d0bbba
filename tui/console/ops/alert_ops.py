"""Acknowledges and silences the selected alerts, and silences hosts and checks."""

from __future__ import annotations

from collections.abc import Sequence

from agent.alerts.silence.alert_silence import alert_locator
from agent.core.ops.message import VERBS
from agent.views.alerts import AlertRow
from agent.views.checks import CheckRow
from agent.views.locator import Locator, Term
from agent.views.node_row import NodeRow
from discovery.wording import counted
from tui.console.ops.dispatcher import OpArgs
from tui.console.ops.flow import OpFlow
from tui.console.screens.tables import selected_rows
from tui.model.blast import Forecast

DEFAULT_SILENCE = "2h"
EFFECTS = {
    "ack": "no more reminders; you are notified when it resolves",
    "silence": "no reminders until then; you are notified when it resolves",
}


def confirm_alert_op(flow: OpFlow) -> None:
    """Confirms `ack` or `silence` for the selected alerts that still fire."""
    verb = flow.verb
    alerts = [alert for alert in selected_rows(flow.view, AlertRow) if alert.state != "over"]
    if not alerts:
        flow.ctx.show_status("no firing alert is selected", "error")
        return

    def make_forecast() -> Forecast:
        age_ms = flow.age_ms(alert.received for alert in alerts)
        return forecast_alerts(verb, alerts, age_ms, flow.ctx.mesh_option(alerts[0].mesh))

    def send(duration_ms: float | None, reason: str) -> None:
        for mesh, name, args in ops_of(verb, alerts, duration_ms, reason):
            flow.dispatcher.send_to_mesh(verb, mesh, name, args)

    receivers = flow.receivers(alert.mesh for alert in alerts)
    if _ends_silences(verb, alerts):
        flow.confirm(receivers, make_forecast, send)
    else:
        duration = DEFAULT_SILENCE if verb == "silence" else None
        flow.confirm(receivers, make_forecast, send, deadline=duration, asks_reason=True)


def confirm_silence(flow: OpFlow) -> None:
    """Confirms a silence for the selected checks or hosts."""
    checks = flow.view.check_targets()
    rows: Sequence[CheckRow | NodeRow] = checks or flow.view.chosen_nodes()
    if not rows:
        flow.ctx.show_status("nothing is selected")
        return

    def send(duration_ms: float | None, reason: str) -> None:
        for row in rows:
            locator = Locator("checks" if checks else "fleet", (Term("compare", row.name, "name", "="),))
            args = _silence_args(locator.text(), duration_ms, reason)
            flow.dispatcher.send_to_mesh("silence", row.mesh, row.name, args)

    title = f"Silence {counted(len(rows), 'check' if checks else 'host')}"
    effects = [(row.name, "no notifications until then; its problems still show here") for row in rows]
    forecast = _forecast(title, effects, data_age_ms=0.0)
    receivers = flow.receivers(row.mesh for row in rows)
    flow.confirm(receivers, lambda: forecast, send, deadline=DEFAULT_SILENCE, asks_reason=True)


def forecast_alerts(
    verb: str, alerts: Sequence[AlertRow], data_age_ms: float, mesh_option: str = ""
) -> Forecast:
    """Returns the effect of the operation on each alert. `mesh_option` is appended to the suggested command."""
    count_text = counted(len(alerts), "alert")
    if _ends_silences(verb, alerts):
        effects = [(f"{alert.name}: {alert.subject}", _unsilence_effect(alert)) for alert in alerts]
        return _forecast(f"End the silence of {count_text}", effects, data_age_ms)
    summary = ""
    if verb == "silence":
        scope = f"fleet name={alerts[0].node}" if alerts[0].node else alerts[0].name
        command = f"qd silence '{scope}' --for {DEFAULT_SILENCE}{mesh_option}"
        summary = f"Later alerts are sent. To mute them too: {command}"
    effects = [(f"{alert.name}: {alert.subject}", EFFECTS[verb]) for alert in alerts]
    return _forecast(VERBS[verb].title.format(n=count_text), effects, data_age_ms, summary)


def ops_of(
    verb: str, alerts: Sequence[AlertRow], duration_ms: float | None, reason: str = ""
) -> list[tuple[str, str, OpArgs]]:
    """Returns (mesh, subject, args) of each operation: one ack per mesh, or one silence per alert."""
    if _ends_silences(verb, alerts):
        silences = {(alert.mesh, alert.silence): alert.subject for alert in alerts}
        return [(mesh, subject, _silence_args(locator, 0)) for (mesh, locator), subject in silences.items()]
    if verb == "silence":
        return [
            (alert.mesh, alert.subject, _silence_args(_locator(alert), duration_ms, reason))
            for alert in alerts
        ]
    acks = []
    for mesh in dict.fromkeys(alert.mesh for alert in alerts):
        in_mesh = [alert for alert in alerts if alert.mesh == mesh]
        subject = in_mesh[0].subject if len(in_mesh) == 1 else f"{len(in_mesh)} alerts"
        acks.append((mesh, subject, _with_reason({"ids": [alert.id for alert in in_mesh]}, reason)))
    return acks


def _forecast(
    title: str, effects: Sequence[tuple[str, str]], data_age_ms: float, summary: str = ""
) -> Forecast:
    return Forecast(
        title=title,
        lines=tuple(effects),
        warnings=(),
        danger=False,
        changes_hosts=False,
        data_age_ms=data_age_ms,
        count=len(effects),
        summary=summary,
    )


def _ends_silences(verb: str, alerts: Sequence[AlertRow]) -> bool:
    """Returns True if the silence key acts as a toggle, because all these alerts are silenced."""
    return verb == "silence" and all(alert.silence for alert in alerts)


def _unsilence_effect(alert: AlertRow) -> str:
    effect = f"silenced by {alert.operator_text()}"
    if alert.silence != _locator(alert):
        effect += f"; ends for all of: {alert.silence}"
    return effect


def _locator(alert: AlertRow) -> str:
    """Returns the locator of a silence that covers only this alert, and ends when the alert resolves."""
    return alert_locator(alert.id, alert.name, alert.subject)


def _silence_args(locator: str, duration_ms: float | None, reason: str = "") -> OpArgs:
    return _with_reason({"locator": locator, "for_ms": int(duration_ms or 0)}, reason)


def _with_reason(args: OpArgs, reason: str) -> OpArgs:
    return {**args, "reason": reason} if reason else args
