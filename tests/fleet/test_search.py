"""Tests that `qd search` finds what each node has, wherever it is."""

import pytest

from docs.json_keys import keys_of
from tests.fleet.harness import Fleet
from tests.fleet.test_chains import apply_spec_bytes
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


def test_search_finds_a_word_wherever_it_is(fleet: Fleet) -> None:
    a, b = fleet.boot("a", "b")
    fleet.converged([a, b])
    script = "echo Zebra on $QD_NODE_NAME; exec sleep 1000"
    spec = f"""
        [[daemon]]
        name = "crossing"
        command = ["sh", "-c", "{script}"]
        all = true
        [[daemon]]
        name = "zebra-broken"
        command = ["/no/such/zebra"]
        on = "node=b"
        [[alert]]
        name = "zebra"
        when = "daemons zebra-broken state:backing_off"
        to = ["json://127.0.0.1:9/"]
    """
    assert apply_spec_bytes(fleet, a, spec.encode())["result"] == "done"

    def found(*words: str) -> set[tuple[str, str | None, str]]:
        rows = fleet.qd_json("search", *words, "--via", "a")
        times = [row["at_ms"] or 0 for row in rows]
        assert times == sorted(times, reverse=True)
        assert all(row.keys() == keys_of("search").keys() for row in rows)
        return {(row["where"], row["node"], row["subject"]) for row in rows if row["where"] != "spec"}

    logs = {("log", "a", "crossing"), ("log", "b", "crossing")}
    broken = {(where, "b", "zebra-broken") for where in ("failure", "daemon", "event")}
    wait_until(lambda: found("zebra") >= logs | broken, "all hits", step_s=0.2)
    assert found("Zebra") == logs
    assert found("Zebra", "b") == {("log", "b", "crossing")}
    assert found("zebra", "--since", "2030-01-01") == set()
    assert found("apply") >= {("audit", "a", "apply")}
    (row,) = [row for row in fleet.qd_json("search", "exec sleep") if row["where"] == "spec"]
    assert row["node"] is None and row["subject"] == fleet.qd_json("specs")[0]["id"] and script in row["text"]
    assert "nothing found" in fleet.qd("search", "no such text anywhere").stdout
    assert fleet.qd("search", " ").returncode == 2
