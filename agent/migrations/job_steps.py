"""Converts the progress reports of rolling jobs."""

from __future__ import annotations

from typing import Any


def add_turn_time(body: dict[str, Any]) -> None:
    """Estimates a host's working time, which 0.3.0 and 0.4.0 didn't report, from the times of the report."""
    if body.get("turn_ms") is None:
        body["turn_ms"] = max(0, body["at_ms"] - body["began_ms"])
