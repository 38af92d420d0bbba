"""Upgrades the alerts that 0.2.0 and 0.3.0 wrote to the chain `alerts`."""

from __future__ import annotations

from typing import Any


def upgrade_alerts(body: dict[str, Any]) -> None:
    for alert in body.get("alerts") or ():
        _add_deliveries(alert)
        _add_cause(alert)


def _add_deliveries(alert: dict[str, Any]) -> None:
    """Up to 0.3.0, a record listed the receivers that still needed a notification (`left`), and its kind (`word`)."""
    if alert.get("told_ms") is not None and alert.get("notified") is None:
        waiting = alert.get("left", []) if alert.get("word") == "firing" else []
        alert.setdefault("notified_except", [*alert.get("covered", []), *waiting])


def _add_cause(alert: dict[str, Any]) -> None:
    """In 0.2.0, only the text said that an alert's host was dead."""
    is_about_host = alert["row"] == alert.get("node_id")
    if is_about_host and alert.keys().isdisjoint(("cause", "state")) and " is dead" in alert.get("text", ""):
        alert["cause"] = "dead"
