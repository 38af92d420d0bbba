"""Tests that the neighbours of a dead host know what it did last."""

from __future__ import annotations

import json
import signal
from typing import Any

import pytest

from tests.fleet.harness import Fleet, wait_for

pytestmark = pytest.mark.fleet


def test_page_of_a_dead_node_shows_its_last_report(fleet: Fleet) -> None:
    a, b, _ = fleet.boot("a", "b", "c")
    kept = fleet.home / "state" / "alpha"
    a_id = fleet.entry(a).id
    wait_for(lambda: [*kept.glob(f"*/last_copies/{a_id}/last_seen")], "the report of a")
    a.signal(signal.SIGKILL)
    wait_for(lambda: fleet.rows(b)["a"]["state"] == "dead", "the death of a")

    b.stop()
    b.start().wait("node.ready")

    def last_seen() -> Any:
        reported = fleet.qd(
            "node", "a", "--via", "c", "--json"
        ).stdout  # empty until c lists it among the missing
        seen = json.loads(reported).get("last_seen") if reported else None
        return seen if seen and seen["processes"] else None

    seen = wait_for(last_seen, "the last report of a")
    assert seen["mem"] > 0 and seen["load"] >= 0 and seen["age_ms"] >= 0 and seen["lines"] is not None
    assert {"pid", "command", "mem_bytes", "node"} <= seen["processes"][0].keys()
    assert seen["commands"] == []
