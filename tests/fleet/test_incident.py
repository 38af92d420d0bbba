"""Tests that `qd incident` saves what happened in a fleet, without its secrets."""

import gzip
from pathlib import Path

import pytest

from docs.json_keys import keys_of
from tests.fleet.harness import Fleet
from tests.fleet.test_chains import apply_spec_bytes
from tests.fleet.test_secrets import set_secret
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

SPEC = b"""
[[daemon]]
name = "shop"
command = ["sh", "-c", "echo ERROR: db refuses $DB_PASSWORD; exec sleep 1000"]
env = { DB_PASSWORD = "hunter2" }
on = "node=b"

[[daemon]]
name = "till"
command = ["sh", "-c", "echo no login with $DB; exec sh -c \\"sleep 1000; : $DB\\""]
secrets = { DB = "db" }
on = "node=b"

[[daemon]]
name = "busy"
command = ["sh", "-c", "seq 2500; exec sleep 1000"]
on = "node=b"
"""


@pytest.mark.main_path
def test_incident_file_has_what_happened_and_no_secret(fleet: Fleet, tmp_path: Path) -> None:
    a, b = fleet.boot("a", "b")
    fleet.converged([a, b])
    assert set_secret(fleet, "db", b"blue-Horse").returncode == 0
    assert apply_spec_bytes(fleet, a, SPEC)["result"] == "done"
    wait_until(
        lambda: "refuses hunter2" in fleet.qd("logs", "b/shop").stdout, "the log of the daemon", step_s=0.2
    )
    wait_until(lambda: "2500" in fleet.qd("logs", "b/busy").stdout, "the log of the busy daemon", step_s=0.2)
    wait_until(
        lambda: "no login with •••" in fleet.qd("logs", "b/till").stdout, "the printed secret", step_s=0.2
    )
    assert fleet.qd_json("cordon", "b")[0]["result"] == "done"
    file = str(tmp_path / "night.incident")

    written = fleet.qd_json("incident", "--since", "10m", "-o", file)
    assert written.keys() == keys_of("incident").keys() and written["file"] == file
    assert Path(file).stat().st_mode & 0o777 == 0o600
    assert "the log of b/busy: all but the last" in fleet.qd("incident", "open", file, "--json").stderr
    saved = gzip.decompress(Path(file).read_bytes()).decode()
    assert "hunter2" not in saved and "blue-Horse" not in saved and "no login with •••" in saved

    opened = fleet.qd_json("incident", "open", file)
    assert opened.keys() == keys_of("incident open").keys()
    assert opened["nodes"] == ["a", "b"] and opened["verified"] is True
    reported = {(record["node"], record["kind"]) for record in opened["records"]}
    assert reported >= {("a", "event"), ("b", "log"), ("b", "command"), ("a", "load"), ("b", "load")}
    assert {"shop: ERROR: db refuses •••", "busy: 2500"} <= {record["text"] for record in opened["records"]}
    times = [record["at_ms"] for record in opened["records"]]
    assert times == sorted(times)
