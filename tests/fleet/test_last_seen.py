"""Tests that the neighbours of a dead host know what it did last."""

from __future__ import annotations

import signal

import pytest

from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


def test_page_of_a_dead_node_shows_its_last_report_after_a_restart_and_without_its_chain(
    fleet: Fleet,
) -> None:
    a, b = fleet.boot("a", "b")
    a_id = fleet.entry(a).id
    report = wait_until(
        lambda: [*fleet.home.glob(f"state/alpha/*/last_copies/{a_id}/last_seen")], "the report of a"
    )
    a.signal(signal.SIGKILL)
    wait_until(lambda: fleet.rows(b)["a"]["state"] == "dead", "the death of a")

    def check_page() -> None:
        seen = fleet.qd_json("node", "a", "--via", "b")["last_seen"]
        assert seen["mem"] > 0 and seen["load"] >= 0 and seen["age_ms"] >= 0 and seen["lines"] is not None
        assert {"pid", "command", "mem_bytes", "node"} <= seen["processes"][0].keys()
        assert seen["commands"] == []
        assert seen["failures"] is not None

    check_page()
    b.stop()
    for copy in report[0].parents[2].glob("chains.db*"):
        copy.unlink()
    b.start().wait("node.ready")
    check_page()
