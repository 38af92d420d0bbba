"""Tests that hosts undo by themselves what nobody confirms, and keep what is confirmed."""

import json
import re
import signal
import socketserver
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from docs.json_keys import keys_of
from tests.fleet.harness import Agent, Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


class Greeter(socketserver.TCPServer):
    """Stands in for sshd: greets so many further connections, and closes the others without a word."""

    greetings = 1_000

    def finish_request(self, request: Any, client_address: Any) -> None:
        self.greetings -= 1
        if self.greetings >= 0:
            request.sendall(b"SSH-2.0-test\r\n")


@pytest.fixture(scope="module")
def sshd() -> Iterator[Greeter]:
    with Greeter(("127.0.0.1", 0), socketserver.BaseRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory, sshd: Greeter) -> Iterator[Fleet]:
    """Returns a fleet with two agents, which all tests in this file share."""
    with Fleet(tmp_path_factory.mktemp("two") / "home", QD_SSH_PORT=str(sshd.server_address[1])) as fleet:
        fleet.init()
        fleet.converged(fleet.boot("a", "b"))
        yield fleet


def waiting(fleet: Fleet) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = fleet.qd_json("confirm", "--dry-run", "--via", "a")
    return rows


def stored(agent: Agent) -> list[Path]:
    """Returns what the host keeps to undo changes."""
    return list((agent.fleet.home / "state" / agent.mesh / agent.name / "unconfirmed").glob("*"))


@pytest.mark.main_path
def test_confirmed_copy_stays_and_no_other_is_taken_until_then(two: Fleet, tmp_path: Path) -> None:
    new, old = tmp_path / "app.conf", tmp_path / "srv" / "app.conf"
    old.parent.mkdir()
    new.write_text("new")
    old.write_text("old")
    (row,) = two.qd_json("copy", str(new), f"b:{old.parent}/", "--confirm", "5m", "--via", "a")
    assert row["result"] == "done" and old.read_text() == "new"
    (change,) = waiting(two)
    assert (change["id"], change["node"], change["op"]) == (row["confirm_id"], "b", "copy")
    assert change.keys() == keys_of("confirm").keys() and 0 < change["left_ms"] <= 300_000
    done = two.qd("copy", str(new), f"b:{old.parent}/", "--via", "a")
    assert done.returncode == 1 and "(unconfirmed)" in done.stderr
    (kept,) = two.qd_json("confirm", row["confirm_id"], "--via", "a")
    assert (kept["node"], kept["result"]) == ("b", "done")
    assert old.read_text() == "new" and not waiting(two) and not stored(two.agents["b"])


def test_copy_whose_then_fails_is_rolled_back_before_its_deadline(two: Fleet, tmp_path: Path) -> None:
    (tmp_path / "rules").write_text("new")
    words = ("--then", f"test ! -e {tmp_path}/live", "--confirm", "5m", "--via", "a")
    (row,) = two.qd_json("copy", f"{tmp_path}/rules", f"b:{tmp_path}/live", *words)
    assert (row["code"], row["status"], row["rolled_back"], row["confirm_id"]) == (
        "then_failed",
        1,
        True,
        None,
    )
    assert not (tmp_path / "live").exists() and not waiting(two)


def test_copy_whose_then_succeeded_is_kept(two: Fleet, tmp_path: Path) -> None:
    (tmp_path / "rules").write_text("new")
    two.qd(
        "copy", f"{tmp_path}/rules", f"b:{tmp_path}/live", "--then", "true", "--confirm", "5m", "--via", "a"
    )
    assert [row["result"] for row in two.qd_json("confirm", "--via", "a")] == ["done"]


def test_change_after_which_sshd_takes_no_connection_is_kept_only_by_force(two: Fleet, sshd: Greeter) -> None:
    assert two.qd("run", "b", "--confirm", "5m", "--undo", "true", "--via", "a", "--", "true").returncode == 0
    (change,) = stored(two.agents["b"])
    assert [way[0] for way in json.loads((change / "change.json").read_text())["witness"]["ways"]] == [
        "agent",
        "sshd",
    ]
    for greetings, source in ((0, "this machine"), (1, "a")):
        sshd.greetings = greetings
        (refused,) = two.qd_json("confirm", "--via", "a")
        assert refused["code"] == "locked_out"
        assert refused["reason"].startswith(f"{source} could connect to its sshd at 127.0.0.1:")
    assert two.qd("confirm", "--force", "--via", "a").returncode == 0 and not stored(two.agents["b"])


def test_unconfirmed_changes_are_undone_also_by_an_agent_that_was_killed(two: Fleet, tmp_path: Path) -> None:
    a, b = two.agents["a"], two.agents["b"]
    made, new, old = tmp_path / "made", tmp_path / "app.conf", tmp_path / "srv" / "app.conf"
    old.parent.mkdir()
    new.write_text("new")
    old.write_text("old")
    old.chmod(0o640)
    words = ("run", "b", "--confirm", "5m", "--undo", f"rm {made}", "--via", "a", "--", "touch", str(made))
    done = two.qd(*words)
    assert done.returncode == 0 and made.exists() and "qd confirm" in done.stderr
    b.signal(signal.SIGKILL)
    b.wait_exit()
    (change,) = stored(b)
    record = change / "change.json"
    record.write_text(re.sub(r'"length_ms":\d+', '"length_ms":0', record.read_text()))  # the time is over
    done = two.qd("copy", str(new), f"a:{old.parent}/", "--confirm", "5s", "--via", "a")
    assert done.returncode == 0 and "qd confirm" in done.stderr
    b.start()
    for agent in (a, b):
        agent.wait("unconfirmed.undone")
        wait_until(lambda: not stored(agent), "nothing is kept")  # noqa: B023
    assert not made.exists() and old.read_text() == "old" and old.stat().st_mode & 0o777 == 0o640
    two.converged([a, b])
    undone = {row["target"]: row for row in two.qd_json("audit", "--via", "a") if row["op"] == "undo"}
    assert undone["b"]["reason"] == f"touch {made}: not confirmed in time, so it was undone"
    assert undone["a"]["result"] == "done" and str(old) in undone["a"]["reason"]
    assert f"touch {made}: not confirmed in time" in two.qd("confirm", "--via", "a").stderr
    assert f"undo touch {made}" in [row["subject"] for row in two.qd_json("changes", "b", "--via", "a")]


def test_host_that_does_not_answer_is_named_by_confirm_and_audit(two: Fleet) -> None:
    b = two.agents["b"]
    b.signal(signal.SIGSTOP)
    try:
        confirm, audit = two.qd("confirm", "--via", "a"), two.qd("audit", "--via", "a")
    finally:
        b.signal(signal.SIGCONT)
    assert confirm.returncode == 3 and "confirm b: nothing was confirmed there" in confirm.stderr
    assert audit.returncode == 0 and (
        "no response from 1 host: b" in audit.stderr or two.agents["a"].of("node.changed", to="dead")
    )
    wait_until(
        lambda: (row := two.rows("a")["b"])["state"] != "dead" and not row["suspect"], "a hears from b again"
    )


def test_condition_without_a_way_back_is_refused(two: Fleet) -> None:
    for words, why in (
        (("--confirm", "5m"), "--undo"),
        (("--undo", "true"), "--confirm"),
        (("--confirm", "5m", "--undo", "echo 'x"), "quot"),
        (("--confirm", "1s", "--undo", "true"), "5s"),
    ):
        done = two.qd("run", "b", *words, "--", "true")
        assert done.returncode == 2 and why in done.stderr, done.stderr
    done = two.qd("confirm", "nosuch")
    assert done.returncode == 2 and "no such change" in done.stderr
    done = two.qd(
        "run", "b", "--confirm", "5m", "--undo", "no-such-program", "--via", "a", "--", "echo", "ran"
    )
    assert done.returncode and "--undo no-such-program: no such program" in done.stdout
    assert "nothing is awaiting confirmation" in two.qd("confirm").stderr


def spec_file(path: Path, name: str) -> str:
    path.write_text(f'[[daemon]]\nname = "{name}"\ncommand = ["sleep", "1000"]\nall = true\n')
    return str(path)


def test_spec_goes_back_on_all_hosts_unless_it_is_confirmed(two: Fleet, tmp_path: Path) -> None:
    old, new = spec_file(tmp_path / "old", "old"), spec_file(tmp_path / "new", "new")
    (row,) = two.qd_json("apply", new, "--confirm", "5m", "--via", "a")
    assert row["result"] == "done" and row["confirm_id"]
    wait_until(lambda: {each["node"] for each in waiting(two)} == {"a", "b"}, "both have it")
    (refused,) = two.qd_json("apply", old, "--via", "b")
    assert (refused["result"], refused["code"]) == ("refused", "unconfirmed")
    assert two.qd("confirm", "--yes", "--via", "a").returncode == 0

    wait_until(lambda: not waiting(two), "both know that it stays")
    done = two.qd("apply", old, "--confirm", "8s", "--via", "a")
    assert done.returncode == 0 and "qd confirm" in done.stderr
    wait_until(
        lambda: two.qd("apply", "--show", "--via", "b").stdout == Path(new).read_text(),
        "the spec before is in force again",
        step_s=0.3,
    )
    wait_until(lambda: two.qd_json("specs", "--via", "b")[0]["undone"], "it is on record")


@pytest.mark.soak
def test_spec_is_not_confirmed_while_a_host_does_not_answer(two: Fleet, tmp_path: Path) -> None:
    a, b = two.agents["a"], two.agents["b"]
    (row,) = two.qd_json("apply", spec_file(tmp_path / "spec", "late"), "--confirm", "5m", "--via", "a")
    wait_until(lambda: {each["node"] for each in waiting(two)} == {"a", "b"}, "both have it")
    b.signal(signal.SIGSTOP)
    kept = two.qd_json("confirm", row["confirm_id"], "--via", "a")
    assert {each["code"] for each in kept} == {"no_answer"} and "b: no response" in kept[0]["reason"]
    b.signal(signal.SIGCONT)
    two.converged([a, b])
    wait_until(lambda: two.qd("confirm", "--yes", "--via", "a").returncode == 0, "both answer", step_s=0.2)
