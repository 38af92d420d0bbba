"""Tests that a host which was away obeys its orders before it starts a daemon."""

import signal
from pathlib import Path
from typing import Any

import pytest

from docs.json_keys import keys_of
from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

SPEC = '[[daemon]]\nname = "web"\ncommand = ["sleep", "1000"]\nall = true\n'


def orders(fleet: Fleet) -> dict[str, dict[str, Any]]:
    """Returns the orders by their command."""
    return {row["op"]: row for row in fleet.qd_json("orders", "--via", "a")}


def test_host_obeys_its_orders_before_it_starts_a_daemon(fleet: Fleet, tmp_path: Path) -> None:
    a, b = fleet.boot("a", "b")
    fleet.converged([a, b])
    (tmp_path / "spec").write_text(SPEC)
    assert fleet.qd("apply", str(tmp_path / "spec"), "--via", "a").returncode == 0
    b.wait("daemon.started")
    b.signal(signal.SIGTERM)
    b.wait_exit()
    wait_until(lambda: "b" not in fleet.rows("a"), "b has left")

    (row,) = fleet.qd_json("drain", "b", "--via", "a")
    assert row["result"] == "unreachable" and "--when-back" in row["reason"]
    (row,) = fleet.qd_json("drain", "b", "--when-back", "--reason", "new disk", "--via", "a")
    assert (row["result"], row["state"], row["op"], row["target"]) == ("accepted", "waiting", "drain", "b")
    done = fleet.qd("cordon", "b", "--when-back", "--until", "1h", "--via", "a")
    assert done.returncode == 0 and "waiting" in done.stdout
    assert "; when it is back: drain by " in fleet.qd("nodes", "--all", "--via", "a").stdout
    found = orders(fleet)
    assert {verb: order["state"] for verb, order in found.items()} == {
        "drain": "waiting",
        "cordon": "waiting",
    }
    assert found["cordon"].keys() == keys_of("orders").keys()
    assert found["cordon"]["until_ms"] - found["cordon"]["made_at_ms"] == 3_600_000
    assert fleet.qd("orders", "withdraw", found["cordon"]["id"], "--via", "a").returncode == 0
    assert fleet.qd("orders", "withdraw", found["cordon"]["id"], "--via", "a").returncode == 1

    b.start()
    b.wait("order.obeyed", op="drain", result="done")
    wait_until(lambda: orders(fleet)["drain"]["state"] == "done", "the order is done")
    assert orders(fleet)["cordon"]["state"] == "withdrawn"

    def is_seen_draining() -> bool:
        seen = fleet.rows("a").get("b", {})
        planned = seen.get("planned") or {}
        return seen.get("state") == "draining" and planned.get("reason") == "new disk"

    wait_until(is_seen_draining, "a sees b draining, with the order's reason")
    assert not b.of("daemon.started")
    audit = [(row["op"], row["target"], row["subject"]) for row in fleet.qd_json("audit", "--via", "a")]
    assert ("order", "a", "drain for b") in audit and ("drain", "b", None) in audit
    assert "drain" in [row["subject"] for row in fleet.qd_json("changes", "b", "--via", "a")]
    assert fleet.qd("resume", "b", "--via", "a").returncode == 0
    b.wait("daemon.started")


def test_orders_end_when_their_host_is_forgotten(fleet: Fleet) -> None:
    _, b = fleet.boot("a", "b")
    b.signal(signal.SIGTERM)
    b.wait_exit()
    wait_until(lambda: "b" not in fleet.rows("a"), "b has left")
    fleet.qd_json("drain", "b", "--when-back", "--via", "a")
    assert fleet.qd("forget", "b", "--via", "a").returncode == 0
    order = orders(fleet)["drain"]
    assert order["state"] == "withdrawn" and "forgotten or replaced its host" in order["reason"]
