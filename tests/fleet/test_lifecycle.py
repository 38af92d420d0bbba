"""Tests of the node lifecycle with real agents on loopback: a node joins, leaves, dies or is stopped, and the others
show it."""

import json
import os
import shutil
import signal
import sys
from pathlib import Path

import pytest

from tests.fleet.harness import Fleet
from tests.free_port import free_port
from tests.waiting import eventually, wait_until

pytestmark = pytest.mark.fleet


@pytest.mark.main_path
def test_agents_of_one_home_find_each_other(fleet: Fleet) -> None:
    a, b, c = fleet.boot("a", "b", "c")
    for one in (a, b, c):
        one.wait("node.state_changed", to="alive")

        @eventually
        def _(one=one):
            rows = fleet.rows(one)
            assert {name: row["state"] for name, row in rows.items()} == dict.fromkeys("abc", "alive")
            assert rows[one.name]["source"] == "self"

        assert one.trail == ["joining", "alive"]


def test_agent_alone_is_alive_at_once_and_says_why(fleet: Fleet) -> None:
    only = fleet.agent("only").start()
    event = only.wait("node.state_changed", to="alive")
    assert event["reason"] == "no other node is known"
    ready = only.wait("node.ready")
    assert ready["steps"][0]["step"] == "keys"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_signal_is_a_goodbye_seen_as_left_everywhere(fleet: Fleet, number: int) -> None:
    a, b, c = fleet.boot("a", "b", "c", flags=("--suspicion-ms", "120000"))
    c.signal(number)
    assert c.wait_exit() == 0
    for one in (a, b):
        gone = one.wait("node.evicted", node="c")
        assert gone["source"] == "left"
        assert not one.of("node.changed", node="c", to="dead")
    assert c.trail == ["joining", "alive", "leaving"]
    assert c.of("node.stopping")[0]["reason"] == "signal"
    assert "c" not in fleet.rows(a)


@pytest.mark.main_path
def test_sigkill_is_dead_as_exited_with_its_witnesses(fleet: Fleet) -> None:
    a, b, c = fleet.boot("a", "b", "c", flags=("--suspicion-ms", "120000"))
    c.signal(signal.SIGKILL)
    for one in (a, b):
        assert one.wait("node.changed", node="c", to="dead")["source"] == "exited"

    @eventually
    def _() -> None:
        row = fleet.rows(a)["c"]
        assert row["state"] == "dead"
        assert row["evidence"]["kind"] == "exited"
        assert set(row["evidence"]["by"]) == {"a", "b"}
        assert "a" in row["evidence"]["text"] and row["cpu"] is None


def test_sigkill_among_two_needs_only_the_other_one(fleet: Fleet) -> None:
    a, b = fleet.boot("a", "b", flags=("--suspicion-ms", "120000"))
    b.signal(signal.SIGKILL)
    assert a.wait("node.changed", node="b", to="dead")["source"] == "exited"


def test_sigstop_is_dead_as_silent_and_alive_again_after_sigcont(fleet: Fleet) -> None:
    a, b, c = fleet.boot("a", "b", "c", flags=("--suspicion-ms", "1500"))
    c.signal(signal.SIGSTOP)
    for one in (a, b):
        assert one.wait("node.changed", node="c", to="dead")["source"] == "silent"
    row = fleet.rows(a)["c"]
    assert row["evidence"]["kind"] == "silent" and "no answer for" in row["evidence"]["text"]
    c.signal(signal.SIGCONT)
    for one in (a, b):
        one.wait("node.changed", node="c", frm="dead", to="alive")
    assert not [e for e in c.events if e["kind"] == "node.changed" and e["to"] == "dead"], (
        "a pause accuses nobody"
    )
    assert not a.of("node.changed", to="dead", source="exited")


def test_restarted_node_comes_back_under_the_same_id_with_a_higher_incarnation(fleet: Fleet) -> None:
    a, b = fleet.boot("a", "b")
    before = fleet.rows(a)["b"]
    b.signal(signal.SIGKILL)
    a.wait("node.changed", node="b", to="dead")
    b.start()
    a.wait("node.changed", node="b", frm="dead")
    after = wait_until(lambda: (r := fleet.rows(a)["b"])["state"] == "alive" and r, "b alive again")
    assert after["id"] == before["id"]
    assert after["incarnation"] > before["incarnation"]


def test_node_that_comes_late_hears_of_everybody_from_one_seed(fleet: Fleet) -> None:
    a, *_ = fleet.boot("a", "b", "c", "d")
    late = fleet.agent("late", join=a).start()
    for name in ("a", "b", "c", "d"):
        late.wait("node.joined", node=name)


def test_stdin_of_a_console_node_that_ends_is_a_goodbye(fleet: Fleet) -> None:
    import subprocess

    a = fleet.agent("a").start()
    a.wait("node.ready")
    console = fleet.agent("desk", "--stdin-goodbye", kind="console")
    read, write = os.pipe()
    console.process = subprocess.Popen(console.argv, stdin=read, stderr=subprocess.PIPE, env=console.env)
    os.close(read)
    a.wait("node.joined", node="desk")
    os.close(write)
    assert a.wait("node.evicted", node="desk")["source"] == "left"
    _, log = console.process.communicate(timeout=60)
    assert b'"console_exit"' in log


def test_new_node_knows_how_long_others_have_had_their_state(fleet: Fleet) -> None:
    a, b = fleet.boot("a", "b")
    wait_until(lambda: fleet.rows(a)["b"]["since_ms"] > 3_000, "b has been alive for a while")
    c = fleet.agent("c").start()
    fleet.converged([a, b, c])
    wait_until(lambda: min(fleet.rows(c)[n]["since_ms"] - fleet.rows(c)["c"]["since_ms"] for n in "ab") > 2_000,
             "c was told since when")  # fmt: skip


def test_copy_of_a_disk_does_not_start_while_the_original_runs(fleet: Fleet, tmp_path: Path) -> None:
    a = fleet.agent("a").start()
    a.wait("node.ready")
    with Fleet(tmp_path / "copy") as copy:
        shutil.copytree(fleet.home, copy.home, dirs_exist_ok=True)
        (copy.home / "run" / "alpha.a.json").unlink()
        second = copy.agent("a").start()
        assert second.wait_exit() != 0
        wait_until(lambda: any("with the same key" in line for line in second.lines), "it says why")
    assert a.running


def test_node_that_was_restored_from_a_snapshot_goes_on_and_others_keep_its_records(
    fleet: Fleet, tmp_path: Path
) -> None:
    a, b = fleet.boot("a", "b")
    folder = fleet.home / "state/alpha/b"
    b.stop()
    snapshot = shutil.copytree(folder, tmp_path / "snapshot")

    def work() -> None:
        fleet.converged([a, b.start()])
        for verb in ("cordon", "uncordon"):
            assert fleet.qd(verb, "b", "--via", "b", "--yes").returncode == 0

    def a_gets(text: str) -> None:
        copies = (fleet.home / "state/alpha/a").glob
        wait_until(
            lambda: any(text.encode() in f.read_bytes() for f in copies("chains.db*")), f"a has {text!r}"
        )

    def record(text: str) -> None:
        assert fleet.qd("run", "b", "--yes", "--", "true", text).returncode == 0
        a_gets(text)

    work()
    record("before the restore")
    b.stop()
    shutil.rmtree(folder)
    snapshot.rename(folder)
    work()
    a_gets("other nodes hold other records")  # what b wrote before it noticed stays with it
    record("since the restore")
    for name in "ab":
        checks = json.loads(fleet.qd("doctor", "--via", name, "--json").stdout)["checks"]
        assert {check["ok"] for check in checks if check["what"] in ("chains", "journal")} == {True}, checks


def test_former_address_of_a_node_is_not_taken_for_a_duplicate(fleet: Fleet) -> None:
    a = fleet.agent("a", "--port", str(free_port())).start()
    a.wait("node.ready")
    a.stop()
    a.argv += ["--advertise", "127.0.0.2"]
    a.start()
    a.wait("node.ready")
    assert fleet.rows(a)["a"]["addr"].startswith("127.0.0.2:")


WITH_A_DEFECT = """
import sys
from pathlib import Path
from agent.cli import main
from agent.programs.reconciler.snapshot import SnapshotBuilder

begun, build = Path(sys.argv.pop(1)), SnapshotBuilder.build

def build_until_it_begins(self):
    if begun.exists():
        raise ZeroDivisionError("no snapshot")
    return build(self)

SnapshotBuilder.build = build_until_it_begins
main()
"""
"""The program of an agent whose event loop raises an error once a file exists."""


def test_agent_whose_loop_dies_of_a_defect_says_goodbye_and_ends_with_status_one(
    fleet: Fleet, tmp_path: Path
) -> None:
    begun = tmp_path / "begun"
    a, b = fleet.agent("a"), fleet.agent("b")
    b.argv = [sys.executable, "-P", "-c", WITH_A_DEFECT, str(begun), *b.argv[1:]]
    fleet.converged([a.start(), b.start()])
    begun.touch()
    assert b.wait_exit() == 1
    b.wait(
        "node.defect", reason="ZeroDivisionError: no snapshot"
    )  # a part that takes a snapshot may fail before
    assert a.wait("node.evicted", node="b")["source"] == "left"
