"""Finds out if trouble in a mesh would reach nobody, for `qd deploy`, `qd doctor` and the console."""

from __future__ import annotations

from agent.alerts.alert_manager import AlertManager
from agent.core.lists.contacts import AlertGap


def find_gap(alerts: AlertManager) -> AlertGap | None:
    """Returns None if at least two hosts can send an alert to somebody."""
    senders = [alerts.count_able(name) for name, rule in alerts.spec.items() if rule.to or rule.run]
    if not senders:
        return AlertGap("no_contact")
    return None if max(senders) > 1 else AlertGap("one_sender" if max(senders) else "no_sender")
