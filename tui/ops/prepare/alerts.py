"""Prepares acknowledgements and silences. Pure."""

from collections.abc import Sequence

from agent.alerts.silence.alert_silence import alert_locator
from agent.protocol.ops.message import VERBS
from agent.views.lists.alerts import AlertRow
from discovery.text import clean
from discovery.wording import counted
from tui.model.ops.blast_radius import Forecast
from tui.ops.prepare.operations import AlertOperation, FleetView, Prepared, SilenceOperation

DEFAULT_SILENCE = "2h"
EFFECTS = {
    "ack": "no more reminders; you are notified when it resolves",
    "silence": "no reminders until then; you are notified when it resolves",
}


def prepare_alert_operation(operation: AlertOperation, view: FleetView) -> Prepared:
    alerts = operation.alerts
    count_text = counted(len(alerts), "alert")
    age_ms = view.age_ms(alert.received for alert in alerts)
    if operation.ends_silence:
        effects = [(f"{alert.name}: {alert.subject}", _unsilence_effect(alert)) for alert in alerts]
        return _prepared(f"End the silence of {count_text}", effects, age_ms)
    summary = ""
    if operation.verb == "silence":
        first = alerts[0]
        scope = f"fleet name={first.node}" if first.node else first.name
        command = f"qd silence '{scope}' --for {DEFAULT_SILENCE}{view.mesh_option(first.mesh)}"
        summary = f"Later alerts are sent. To mute them too: `{command}`"
    effects = [(f"{alert.name}: {alert.subject}", EFFECTS[operation.verb]) for alert in alerts]
    return _prepared(VERBS[operation.verb].title.format(n=count_text), effects, age_ms, summary)


def prepare_silence(operation: SilenceOperation) -> Prepared:
    count_text = counted(len(operation.subjects), operation.kind)
    if operation.ends_silence:
        title = f"End the silence of {count_text}"
        effect = "notifications are sent again"
    else:
        title = f"Silence {count_text}"
        effect = "no notifications in that time; its problems are still shown"
    return _prepared(title, [(clean(subject), effect) for subject in operation.subjects], data_age_ms=0.0)


def start_fields(from_ms: float | None, now_ms: float) -> dict[str, int]:
    """Returns the argument of a `silence` op that delays its start; empty for a silence that begins now."""
    return {"after_ms": round(from_ms - now_ms)} if from_ms is not None and from_ms > now_ms else {}


def own_locator(alert: AlertRow) -> str:
    """Returns the filter text for a silence that covers only this alert, and ends when the alert resolves."""
    return alert_locator(alert.id, alert.name, alert.subject)


def _unsilence_effect(alert: AlertRow) -> str:
    if not alert.silence:
        return "is not silenced"
    effect = f"silenced by {alert.operator_text()}"
    if alert.silence != own_locator(alert):
        effect += f"; ends for all of: {alert.silence}"
    return effect


def _prepared(
    title: str, effects: Sequence[tuple[str, str]], data_age_ms: float, summary: str = ""
) -> Prepared:
    return Prepared(
        Forecast(
            title=title,
            lines=tuple(effects),
            warnings=(),
            danger=False,
            changes_hosts=False,
            data_age_ms=data_age_ms,
            count=len(effects),
            summary=summary,
        )
    )
