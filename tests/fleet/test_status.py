"""Tests of `qd status` with real agents."""

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

CRASHING = """
[[daemon]]
name = "broken"
command = ["/bin/sh", "-c", "echo no such table >&2; exit 3"]
on = "node=a"
"""


def test_status_is_well_until_a_daemon_crashes_and_hosts_die(fleet: Fleet, tmp_path: Path) -> None:
    a, b, c = fleet.boot("a", "b", "c")

    def trouble() -> dict[str, dict[str, Any]]:
        done = fleet.qd("status", "--json", "--via", "a")
        status = json.loads(done.stdout)
        assert (status["hosts"], status["well"]) == (3, not status["trouble"])
        assert done.returncode == (1 if status["trouble"] else 0)
        return {each["subject"]: each for each in status["trouble"]}

    wait_until(lambda: not trouble(), "a status without trouble")
    wait_until(
        lambda: fleet.qd("status").stdout.splitlines()[0] == "3 hosts: all healthy", "the same in words"
    )

    (tmp_path / "spec.toml").write_text(CRASHING)
    assert fleet.qd("apply", str(tmp_path / "spec.toml"), "--yes").returncode == 0
    crashed = wait_until(lambda: trouble().get("broken"), "the daemon's trouble")
    assert (crashed["node"], crashed["mesh"]) == ("a", "alpha") and "broken on a" in crashed["text"]

    b.signal(signal.SIGKILL)
    c.signal(signal.SIGKILL)
    wait_until(lambda: {fleet.rows(a)[name]["state"] for name in "bc"} == {"dead"}, "both deaths")
    found = trouble()
    assert [(found[name]["node"], found[name]["text"].split()[:2]) for name in "bc"] == [
        ("b", ["b", "dead"]),
        ("c", ["c", "dead"]),
    ]
    done = fleet.qd("status", "--via", "a")
    assert done.returncode == 1 and done.stdout.splitlines()[1].startswith("  2 nodes dead: ")


def test_failed_job_is_one_problem_beside_its_alert_and_once_in_doctor(fleet: Fleet, tmp_path: Path) -> None:
    fleet.boot("a", "b")
    (tmp_path / "spec.toml").write_text('[[alert]]\nname = "job failed"\nfor = 0\n')
    assert fleet.qd("apply", str(tmp_path / "spec.toml"), "--yes").returncode == 0
    fleet.qd("run", "--rolling", "a", "--", "false")
    wait_until(lambda: [row["state"] for row in fleet.qd_json("alerts")] == ["firing"], "its alert")
    trouble = json.loads(fleet.qd("status", "--json").stdout)["trouble"]
    assert [each["subject"] for each in trouble] == ["job false"]
    assert fleet.qd("doctor").stdout.count("false: failed, 0/1 hosts done") == 1
