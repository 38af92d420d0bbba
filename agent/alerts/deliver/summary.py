"""Formats the summary of the alerts that fired and resolved outside a contact's hours. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from agent.alerts.deliver.messages import digest_text, make_notification, title_of
from agent.alerts.deliver.notifiers import Notification
from agent.alerts.records.alert_record import Alert
from agent.alerts.records.notice_kinds import FIRING, RESOLVED
from discovery.wording import counted


def make_summary(alerts: Sequence[Alert], mesh: str, now_ms: int) -> Notification:
    """Returns one informational notification that lists the alerts with their causes and durations."""
    title = title_of("summary", f"{counted(len(alerts), 'alert')} resolved outside your hours")
    text = digest_text([(alert, FIRING) for alert in alerts], mesh, now_ms)
    fields = make_notification(alerts[0], RESOLVED, mesh, now_ms).fields
    return Notification(title, text, "info", {**fields, "title": title, "text": text})
