"""Tests of the command line's promises about ops: their effect, exit status and events."""

import json
import re
import signal
import subprocess
from pathlib import Path

import pytest

from tests.fleet.cli_contract import (
    LINE,
    RESULT,
    QdTerminal,
    assert_keys,
    assert_one_line_error,
    run_op,
    start_extra_node,
)
from tests.fleet.cli_contract import fleet as fleet
from tests.fleet.harness import Fleet
from tests.needs import need
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


def test_drain_resume_and_dry_run_do_what_they_say(fleet: Fleet) -> None:
    node = start_extra_node(fleet, "worked-on")
    shown = fleet.qd_json("drain", "worked-on", "--via", "gate", "--dry-run")[0]
    assert_keys(shown, RESULT)
    assert shown["op_id"] is None and shown["result"] is None and not node.of("control.received")
    result = run_op(fleet, "drain", "worked-on", "--via", "gate", "--deadline", "90s", "--wait", "draining")
    assert (result["op"], result["route"], result["state"]) == ("drain", "direct", "draining")
    assert result["result"] in ("done", "accepted") and abs(result["skew_ms"]) < 2000
    row = fleet.rows("gate")["worked-on"]
    assert (row["state"], row["cordoned"]) == ("draining", True)
    assert run_op(fleet, "resume", "worked-on", "--via", "gate", "--wait", "alive")["state"] == "alive"
    assert run_op(fleet, "resume", "worked-on", "--via", "worked-on")["route"] == "local"
    wait_until(lambda: node.trail == ["joining", "alive", "draining", "alive"], "the log has the resume")
    sent = fleet.agents["gate"].of("control.sent", op_id=result["op_id"])
    received = node.of("control.received", op_id=result["op_id"])
    assert len(sent) == len(received) == 1 and received[0]["by"]
    fleet.agents["bee-1"].wait("node.changed", node="worked-on", frm="draining", to="alive")
    changed = [
        e["to"]
        for e in fleet.qd_json("events", "--via", "bee-1")
        if e["node"] == "worked-on" and e["kind"] == "node.changed"
    ]
    assert changed[-2:] == ["draining", "alive"]
    node.stop()


def test_wait_ends_for_the_node_that_answers_a_laptop(fleet: Fleet, tmp_path: Path) -> None:
    nodes = [start_extra_node(fleet, name) for name in ("answers", "beside")]
    fleet.converged(nodes)
    reach = ("--via", fleet.addr(nodes[0]), "--operator-key", str(fleet.home / "config" / "operator_ed25519"))
    rows = fleet.qd_json("drain", "answers", "beside", "--wait", "drained", *reach, home=tmp_path)
    assert [(row["target"], row["wait"]["reached"]) for row in rows] == [("answers", True), ("beside", True)]
    for node in nodes:
        node.stop()


def test_update_keeps_id_process_and_the_trail_that_events_tell(fleet: Fleet) -> None:
    node = start_extra_node(fleet, "updated")
    before, pid = fleet.rows("gate")["updated"], node.pid
    result = run_op(fleet, "update", "updated", "--via", "gate", "--wait", "alive")
    assert (result["result"], result["state"]) == ("accepted", "updating") and result["reason"]
    after = fleet.rows("gate")["updated"]
    assert (after["id"], after["addr"], after["state"]) == (before["id"], before["addr"], "alive")
    assert node.running and node.pid == pid
    events = fleet.qd_json("events", "--via", "updated")
    trail = [e["to"] for e in events if e["kind"] == "node.state_changed" and e["node"] == "updated"]
    assert trail == ["joining", "alive", "updating", "joining", "alive"] == node.trail
    assert [e["reason"] for e in events if e["kind"] == "node.stopping"] == ["update"]
    assert [e["at_ms"] for e in events] == sorted(e["at_ms"] for e in events)
    node.stop()


def test_killed_node_is_gone_as_left_and_a_second_kill_says_since_when(fleet: Fleet) -> None:
    node = start_extra_node(fleet, "doomed")
    result = run_op(fleet, "kill", "doomed", "--via", "gate", "--wait", "gone")
    assert (result["op"], result["result"], result["state"]) == ("kill", "done", "leaving")
    fleet.agents["bee-1"].wait("node.evicted", node="doomed")
    assert node.wait_exit() == 0 and "doomed" not in fleet.rows("bee-1")
    assert node.of("node.stopping")[0]["reason"] == "control_op"
    for other in ("gate", "bee-1", "bee-2"):
        assert fleet.agents[other].wait("node.evicted", node="doomed")["source"] == "left"
    for words in (("kill", "doomed"), ("node", "doomed"), ("nodes", "--via", "doomed")):
        done = fleet.qd(*words, *(() if "--via" in words else ("--via", "gate")))
        assert done.returncode == 3 and re.search(r"left \d+ s ago", done.stderr), done.stderr
    again = run_op(fleet, "kill", "doo", "--via", "gate", status=3)
    assert again["result"] == "unreachable" and again["target"] == "doo"
    assert not (fleet.home / "run" / "alpha.doomed.json").exists()


def test_several_targets_end_with_the_highest_status_and_the_whole_array(fleet: Fleet) -> None:
    first, second = start_extra_node(fleet, "first"), start_extra_node(fleet, "second")
    done = fleet.qd("kill", "first", "nobody", "second", "--via", "gate", "--json")
    assert done.returncode == 2, done.stderr
    results = json.loads(done.stdout)
    for result in results:
        assert_keys(result, RESULT)
    assert {r["target"]: r["result"] for r in results} == {
        "first": "done",
        "second": "done",
        "nobody": "refused",
    }
    assert LINE.fullmatch(done.stderr) and "nobody" in done.stderr
    assert first.wait_exit() == second.wait_exit() == 0


def test_wait_that_times_out_is_status_five(fleet: Fleet) -> None:
    node = start_extra_node(fleet, "patient")
    done = fleet.qd("drain", "patient", "--via", "gate", "--wait", "dead", "--timeout", "3s", "--json")
    assert done.returncode == 5 and json.loads(done.stdout)[0]["result"] in ("done", "accepted")
    assert LINE.fullmatch(done.stderr)
    node.stop()


def test_unauthorised_operator_is_status_four_and_the_node_lives(fleet: Fleet, tmp_path: Path) -> None:
    key = tmp_path / "stranger"
    need("ssh-keygen")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    result = run_op(fleet, "kill", "bee-2", "--via", "gate", "--operator-key", str(key), status=4)
    assert result["result"] == "refused" and result["reason"]
    assert fleet.agents["bee-2"].running
    heard = fleet.agents["bee-2"].wait("control.received", op_id=result["op_id"])
    assert result["reason"].startswith(heard["reason"]), "the answer adds what to do"


def test_op_on_a_terminal_asks_unless_yes_is_given(fleet: Fleet) -> None:
    node = start_extra_node(fleet, "asked-for")
    terminal = QdTerminal(fleet, "drain", "asked-for", "--via", "gate")
    terminal.until("continue?")
    terminal.type("n\n")
    assert terminal.status() == 1 and not node.of("control.received")
    assert QdTerminal(fleet, "drain", "asked-for", "--via", "gate", "--yes").status() == 0
    assert node.wait("node.state_changed", to="draining")
    assert QdTerminal(fleet, "resume", "asked-for", "--via", "gate", "--json").status() == 0
    node.stop()


def test_stopped_node_is_passed_over_named_unreachable_dead_as_silent_and_back(fleet: Fleet) -> None:
    node = start_extra_node(fleet, "asleep")
    node.signal(signal.SIGSTOP)
    assert_one_line_error(fleet.qd("nodes", "--via", "asleep"), 3)
    result = run_op(fleet, "kill", "asleep", "--via", "gate", "--timeout", "700ms", status=3)
    assert result["result"] in ("unreachable", "unknown")
    row = wait_until(lambda: (r := fleet.rows("gate")["asleep"])["state"] == "dead" and r, "it to be dead")
    assert row["evidence"].keys() == {"kind", "by", "text"} and row["evidence"]["kind"] == "silent"
    assert isinstance(row["evidence"]["by"], list) and row["cpu"] is None
    event = fleet.agents["gate"].wait("node.changed", node="asleep", to="dead")
    assert event["source"] == "silent"
    node.signal(signal.SIGCONT)
    fleet.agents["gate"].wait("node.changed", node="asleep", frm="dead")
    node.stop()


def test_crashed_node_is_dead_as_exited(fleet: Fleet) -> None:
    node = start_extra_node(fleet, "crashed", "--suspicion-ms", "120000")
    wait_until(
        lambda: all(fleet.rows(o)["crashed"]["rtt_ms"] for o in ("gate", "bee-1", "bee-2")), "answers from it"
    )
    node.signal(signal.SIGKILL)
    for other in ("gate", "bee-1", "bee-2"):
        assert fleet.agents[other].wait("node.changed", node="crashed", to="dead")["source"] == "exited"
    row = fleet.rows("gate")["crashed"]
    assert row["state"] == "dead" and row["evidence"]["kind"] == "exited" and len(row["evidence"]["by"]) >= 2
    done = fleet.qd("kill", "crashed", "--via", "gate", "--timeout", "3", "--json")
    assert done.returncode == 3 and json.loads(done.stdout)[0]["result"] == "unreachable"


def test_login_with_an_unknown_key_is_an_event(fleet: Fleet, tmp_path: Path) -> None:
    addr = json.loads((fleet.home / "run" / "gamma.dee.json").read_text())["addr"]
    assert fleet.qd("init", "--mesh", "other", home=tmp_path).returncode == 0
    assert_one_line_error(fleet.qd("nodes", "--via", addr, home=tmp_path), 4)
    assert fleet.agents["dee"].wait("login.refused")["reason"]


@pytest.mark.soak
def test_dead_node_is_shown_for_a_minute_and_then_evicted(tmp_path: Path) -> None:
    with Fleet(tmp_path / "home") as fleet:
        fleet.init()
        a, b = fleet.boot("a", "b")
        b.signal(signal.SIGKILL)
        dead = a.wait("node.changed", node="b", to="dead")
        gone = a.wait("node.evicted", 90.0, node="b")
        assert gone["source"] == "exited" and 55_000 < gone["at_ms"] - dead["at_ms"] < 75_000
        page = fleet.qd_json("node", "b", "--via", "a")
        assert (page["node"]["state"], page["node"]["evidence"]["kind"]) == ("dead", "exited")
        fleet.qd("forget", "b", "--via", "a")
        assert "b" not in {row["name"] for row in fleet.qd_json("nodes", "--all", "--via", "a")}
