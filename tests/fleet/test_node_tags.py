"""Tests of `qd tag`: the spec and all nodes see the new tags at once, and they outlive the agent."""

from pathlib import Path

import pytest

from tests.fleet.cli_contract import run_op
from tests.fleet.harness import Fleet
from tests.fleet.test_ops import add_operator, stranger_key
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

SPEC = '[[daemon]]\nname = "store"\ncommand = ["sleep", "1000"]\non = "tag.role=db"\nall = true\n'


def test_changed_tags_move_daemons_and_outlive_the_agent(fleet: Fleet) -> None:
    one, _ = fleet.boot("one", "two", flags=("--tag", "zone=a", "--tag", "rack=1"))
    (fleet.home / "spec.toml").write_text(SPEC)
    assert fleet.qd("apply", str(fleet.home / "spec.toml"), "--yes").returncode == 0
    assert run_op(fleet, "tag", "one", "role=db", "rack=2", "--untag", "zone")["result"] == "done"
    one.wait("daemon.started", daemon="store")
    wanted = {"role": "db", "rack": "2"}
    wait_until(lambda: fleet.rows("two")["one"]["tags"] == wanted, "the other node sees them")
    assert "already has these tags" in str(run_op(fleet, "tag", "one", "role=db")["reason"])
    one.stop()
    one.start().wait("daemon.started", daemon="store")
    assert fleet.rows("one")["one"]["tags"] == wanted
    assert run_op(fleet, "tag", "tag.role=db", "--untag", "role", "--via", "one")["result"] == "done"
    wait_until(lambda: fleet.rows("one")["one"]["daemons"]["running"] == 0, "its daemon has stopped")
    assert fleet.qd("tag", "one").returncode == 2 and fleet.qd("tag", "one", "a").returncode == 2


def test_operate_role_cannot_bring_a_daemon_onto_a_host(fleet: Fleet, tmp_path: Path) -> None:
    key = stranger_key(tmp_path, "helpdesk")
    add_operator(fleet, key, 'environment="QD_ROLE=operate"')
    (one,) = fleet.boot("one")
    (fleet.home / "spec.toml").write_text(SPEC)
    assert fleet.qd("apply", str(fleet.home / "spec.toml"), "--yes").returncode == 0
    wait_until(lambda: "store" in fleet.qd("apply", "--show").stdout, "the spec is in force")
    as_operate = ("--operator-key", str(key))

    refused = run_op(fleet, "tag", "one", "role=db", *as_operate, status=4)
    assert "needs role admin, because daemon store would then run on one" in refused["reason"]
    assert fleet.rows(one)["one"]["tags"] == {}

    assert run_op(fleet, "tag", "one", "role=web", *as_operate)["result"] == "done"
    assert run_op(fleet, "tag", "one", "role=db")["result"] == "done"
    one.wait("daemon.started", daemon="store")
    assert run_op(fleet, "tag", "one", "rack=3", *as_operate)["result"] == "done"
    assert run_op(fleet, "tag", "one", "--untag", "role", *as_operate)["result"] == "done"
