"""Converts the bodies of signed records."""

import re
from typing import Any

LEVEL_0_6 = 6
LEVEL_0_8 = 8
VALUES_PER_SLOT = 5
FULLY_MEASURED = b"\xff"
RULES_OF_0_8 = ("check warning", "data lost", "revocation refused", "revoked key used")


def pin_meaning(body: dict[str, Any]) -> None:
    """Flags a silence or spec record from an earlier release, so that its filters keep their original meaning.

    Before 0.6.0, filters had no wildcards, lists of tag values or tags of a row's host, and `mesh down` was not a built-in
    alert. Since then, these records include the feature level of the node that committed them. For the changes in 0.8.0,
    see `spec_selectors`.
    """
    # Only the level counts, not marks that the writer has set.
    body.pop("is_literal", None)
    body.pop("unknown_builtins", None)
    body.pop("has_old_selectors", None)
    level = body.get("level")
    if isinstance(level, int) and level >= LEVEL_0_8:
        return
    if body.get("verb") == "apply":
        body["has_old_selectors"] = True
    if isinstance(level, int) and level >= LEVEL_0_6:
        return
    if body.get("verb") == "silence":
        body["is_literal"] = True
    elif body.get("verb") == "apply":
        body["unknown_builtins"] = ("mesh down",)


def add_exit_status(body: dict[str, Any]) -> None:
    """Adds a command's exit status to its result. Up to 0.3.0, only the reason had it."""
    if body.get("op") == "run" and "status" not in body:
        found = re.fullmatch(r"exit (\d+)", body.get("reason") or "")
        if found:
            body["status"] = int(found[1])


def add_coverage_masks(body: dict[str, Any]) -> None:
    """Marks the hours and days of a load rollup as fully measured. Up to 0.2.0, rollups didn't record gaps."""
    for series in ("hours", "days"):
        slots = len(body.get(series, b"")) // VALUES_PER_SLOT
        body[f"in_{series}"] = body.get(f"in_{series}", b"").rjust(slots, FULLY_MEASURED)


def add_turn_time(body: dict[str, Any]) -> None:
    """Adds `turn_ms`, a host's working time on a job, to a report from 0.3.0 or 0.4.0, estimated from its timestamps."""
    if body.get("turn_ms") is None:
        body["turn_ms"] = max(0, body["at_ms"] - body["began_ms"])


def upgrade_alerts(body: dict[str, Any]) -> None:
    """Converts an alerts record from a release before 0.8.0, which is recognised by its missing `level` field."""
    if "level" in body:
        return
    body["alerts"] = [alert for alert in body.get("alerts") or () if not _ends_unknown_rule(alert)]
    for alert in body["alerts"]:
        _add_deliveries(alert)
        _add_cause(alert)


def _ends_unknown_rule(alert: dict[str, Any]) -> bool:
    """Returns True if a 0.7.0 node wrongly resolved this alert because it didn't know the alert's built-in rule.

    When it sends the notifications, such a node treats the rules that 0.8.0 added as removed from the spec.
    """
    return alert["name"] in RULES_OF_0_8 and alert.get("end", "").endswith(
        "its alert was removed from the spec"
    )


def _add_deliveries(alert: dict[str, Any]) -> None:
    """Converts an old alert's list of receivers to `notified_except`.

    Up to 0.3.0, a record listed the receivers that still needed a notification (`left`), and its kind (`word`).
    """
    if alert.get("told_ms") is not None and alert.get("notified") is None:
        waiting = alert.get("left", []) if alert.get("word") == "firing" else []
        alert.setdefault("notified_except", [*alert.get("covered", []), *waiting])


def _add_cause(alert: dict[str, Any]) -> None:
    """Sets `cause` on an alert about a dead host from 0.2.0, which stated the cause only in the alert's text."""
    is_about_host = alert["row"] == alert.get("node_id")
    if is_about_host and alert.keys().isdisjoint(("cause", "state")) and " is dead" in alert.get("text", ""):
        alert["cause"] = "dead"
