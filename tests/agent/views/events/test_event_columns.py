"""Tests of the signs before events."""

from typing import Any

import pytest

from agent.views.events.event_columns import event_lead
from agent.views.events.event_rows import EventRow
from agent.views.tables.table import CellContext


@pytest.mark.parametrize(
    ("kind", "fields", "sign"),
    [
        ("daemon.started", {}, "▪"),
        ("daemon.exited_cleanly", {}, "▪"),
        ("daemon.crashed", {}, "✕"),
        ("daemon.killed", {}, "!"),
        ("alert.firing", {}, "✕"),
        ("alert.over", {}, "▪"),
        ("alert.failed", {}, "!"),
        ("chains.damaged", {}, "✕"),
        ("something.new", {}, "▪"),
        ("something.failed", {}, "!"),
        ("node.changed", {"to": "dead"}, "✕"),
        ("node.changed", {"to": "alive"}, "●"),
        ("control.received", {"op": "run", "result": "done", "status": 0}, "▪"),
        ("control.received", {"op": "run", "result": "done", "status": 100}, "!"),
        ("control.received", {"op": "drain", "result": "refused", "reason": "role"}, "!"),
        (
            "control.received",
            {"op": "drain", "result": "accepted", "reason": "exit 1 is being repaired"},
            "▪",
        ),
    ],
)
def test_sign_of_an_event_shows_its_gravity(kind: str, fields: dict[str, Any], sign: str) -> None:
    assert event_lead(EventRow({"kind": kind, **fields}, 0), CellContext())[0][0] == sign
