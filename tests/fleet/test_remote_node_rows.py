"""Tests of one node's view of another one: its most serious problem first, its events, and its daemons after its
death."""

import json
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.fleet.harness import BIN, Fleet
from tests.raw_rpc import raw
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

SPEC = """
[[daemon]]
name = "ailing"
command = ["sleep", "3600"]
on = "node=two"
health = { exec = ["false"], interval_s = 0.2, timeout_s = 1 }

[[daemon]]
name = "redis"
command = ["sleep", "3600"]
on = "node=two"
"""


def test_problems_events_and_daemons_of_a_node_are_shown_before_and_after_its_death(
    fleet: Fleet, tmp_path: Path
) -> None:
    one, two = fleet.boot("one", "two", flags=("--mem-budget", "1"))
    path = tmp_path / "fleet.toml"
    path.write_text(SPEC)
    assert fleet.qd_json("apply", str(path), "--via", "one")[0]["result"] == "done"

    def grave_first() -> bool:
        reason = fleet.rows(one)["two"]["reason"] or ""
        return reason.startswith("daemon ailing") and "memory over 1 %" in reason

    wait_until(grave_first, "the daemon's trouble before the host's load", 40)

    def has_start_event() -> bool:
        others = fleet.ask(one, lambda client: client.ask(raw("others_events"), {}))["events"]
        return ("two", "daemon.started", "redis") in {(e["node"], e["kind"], e.get("daemon")) for e in others}

    wait_until(has_start_event, "one has collected the start of redis on two")

    argv = [str(BIN / "qd"), "events", "--home", str(fleet.home), "--follow", "--json", "--via", "one"]
    with subprocess.Popen([*argv, "--limit", "1"], stdout=subprocess.PIPE, text=True) as following:
        assert following.stdout is not None
        first: dict[str, Any] = json.loads(following.stdout.readline())
        assert fleet.qd_json("update", "one", "--via", "two")[0]["result"] == "accepted"
        reported = [first]
        while reported[-1]["kind"] != "node.ready" or reported[-1]["at_ms"] <= first["at_ms"]:
            reported.append(json.loads(following.stdout.readline()))
        following.send_signal(signal.SIGTERM)
    assert len({json.dumps(event) for event in reported}) == len(reported)

    wait_until(
        lambda: fleet.rows(one).get("two", {}).get("rtt_ms") is not None, "the new process has met two"
    )
    two.signal(signal.SIGKILL)
    wait_until(lambda: fleet.rows(one)["two"]["state"] == "dead", "two is dead")

    def redis_rows() -> list[dict[str, Any]]:
        rows = fleet.qd_json("daemons", "--all", "--via", "one")
        return [row for row in rows if row["name"] == "redis"]

    rows = wait_until(lambda: len(found := redis_rows()) == 2 and found, "redis is missing")
    assert [row["state"] for row in rows] == [None, None]
    missing, known = sorted(rows, key=lambda row: row["node"] is not None)
    assert (missing["wanted"], missing["placed"]) == (1, 0) and "two is dead" in missing["reason"]
    assert (known["node"], known["last_state"]) == ("two", "running") and known["age_ms"] >= 0
    assert fleet.qd_json("daemons", "--via", "one") == []
