"""Tests that the neighbours of a dead host know what it did last."""

import json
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
    # These agents have no systemd, so a failed unit is written into the copy.
    stored = json.loads(report[0].read_text())
    stored["failures"] = [[stored["at_ms"], "unit", "nginx.service", "exit status 7"]]
    report[0].write_text(json.dumps(stored))
    assert "nginx.service" in {row["target"] for row in fleet.qd_json("failures", "--all", "--via", "b")}
    assert "nginx.service" not in {row["target"] for row in fleet.qd_json("failures", "--via", "b")}
    b.stop()
    for copy in report[0].parents[2].glob("chains.db*"):
        copy.unlink()
    b.start().wait("node.ready")
    check_page()
