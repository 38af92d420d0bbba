"""Tests that `qd failures` names the changes before a failure."""

from typing import Any

from tui.cli.text_table import list_table


def test_each_trouble_has_the_nearest_change_once_below_the_table() -> None:
    row: dict[str, Any] = {
        "node": "web-1",
        "source": "unit",
        "target": "greet.service",
        "reason": "exit status 1",
    }
    hint = "libgreet 1.0 → 1.1, 24 seconds before"
    rows = [
        {**row, "at_ms": 1, "changed": hint},
        {**row, "at_ms": 2, "changed": hint},
        {**row, "target": "other"},
    ]
    lines = list_table("failures", rows).split("\n")
    assert lines[4:] == [f"possible cause of greet.service on web-1: {hint}"]
