"""Tests of users' own chains with real agents: created by a spec, appended and read on any node, and complete after a
holder's death."""

import hashlib
import json
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from agent.protocol.lists.failures import FAILURES
from tests.fleet.harness import Agent, Fleet
from tests.fleet.test_chains import apply_spec_bytes, audit_rows, send_op
from tests.fleet.test_ops import stranger_key
from tests.raw_rpc import raw
from tests.waiting import wait_until
from tui.client.client import Client

pytestmark = pytest.mark.fleet
RECORDED = ("replicated", "local")
"""An append is answered `local` if the other holder took longer than an op waits for it. `chain_tail` then shows that both
have the record."""

NO_TIMER = ("--suspicion-ms", "120000")
SPEC = b'[[chain]]\nname = "log"\nreplicas = 2\n'


def chain_row(fleet: Fleet, at: Agent) -> dict[str, Any]:
    """Returns the chain's row of `qd chains` in that node's view, or {} if nobody holds the chain."""
    rows = fleet.ask(at, lambda client: client.ask(raw("chains"), {}))["rows"]
    found = [row for row in rows if row["name"] == "log"]
    assert len(found) <= 1, found
    return dict(found[0]) if found else {}


def chain_tail(fleet: Fleet, at: Agent, limit: int = 100) -> list[dict[str, Any]]:
    async def go(client: Client) -> list[dict[str, Any]]:
        return [row async for row in client.tail("log", limit)]

    return list(fleet.ask(at, go))


def append(fleet: Fleet, at: Agent, content: bytes) -> dict[str, Any]:
    return send_op(
        fleet, at, "append", content=content, chain="log", sha256=hashlib.sha256(content).hexdigest()
    )


def check_key_that_may_only_append(fleet: Fleet, at: Agent, folder: Path) -> None:
    """Appends with a program's own key and folder, and checks that the key may do nothing else."""
    key = stranger_key(folder, "shop")
    assert fleet.qd("operators", "grant", f"{key}.pub", "--role", "append", "--yes").returncode == 0
    (folder / "text").write_text("by a program")

    def run(*words: str) -> subprocess.CompletedProcess[str]:
        login = ("--via", fleet.addr(at), "--operator-key", str(key))
        return fleet.qd(*words, *login, home=folder / "program")

    done = wait_until(
        lambda: (d := run("append", "log", str(folder / "text"))).returncode != 4 and d, "the grant to arrive"
    )
    assert done.returncode == 0, done.stderr
    for words in (("tail", "log"), ("nodes",), ("get", "x"), ("drain", at.name)):
        refused = run(*words)
        assert refused.returncode == 4 and "the login has append" in refused.stderr, refused.stderr


def wait_for_two_holders(fleet: Fleet, at: Agent) -> dict[str, Any]:
    return dict(wait_until(lambda: (r := chain_row(fleet, at)).get("held") == 2 and r, "two nodes hold it"))


def test_chain_of_the_spec_is_appended_to_read_everywhere_and_whole_after_a_holder_died(
    fleet: Fleet, tmp_path: Path
) -> None:
    nodes = fleet.boot("a", "b", "c", flags=NO_TIMER)
    assert apply_spec_bytes(fleet, nodes[0], SPEC)["result"] == "done"
    held = wait_for_two_holders(fleet, nodes[1])
    assert (held["kind"], held["desired"]) == ("chain", 2) and held["leader"] in held["holders"]
    (away,) = (node for node in nodes if node.name not in held["holders"])
    holders = [node for node in nodes if node is not away]
    for number in range(4):
        answer = append(fleet, holders[number % 2], b"record %d\n" % number)
        assert answer["result"] == "done" and answer["recorded"] in RECORDED, answer
    refused = append(fleet, away, b"no")
    assert (refused["result"], refused["code"]) == ("refused", "not_held")
    assert all(holder.name in refused["reason"] for holder in holders)
    (tmp_path / "record").write_bytes(b"\xff\x00")
    done = fleet.qd("append", "log", str(tmp_path / "record"), "--via", away.name, "--json")
    (result,) = json.loads(done.stdout)
    assert (result["result"], result["target"]) == ("done", held["leader"]) and result["recorded"] in RECORDED
    reported = chain_tail(fleet, away)
    assert [found.get("text") for found in reported] == [*(f"record {n}\n" for n in range(4)), None]
    assert reported[4]["base64"] == "/wA=" and all(found["verified"] for found in reported)
    assert all(chain_tail(fleet, node) == reported for node in holders)
    shown = fleet.qd("tail", "log", "--json", "--via", away.name, "--limit", "2")
    assert [json.loads(line) for line in shown.stdout.splitlines()] == reported[3:]
    grown = chain_row(fleet, away)
    assert grown["records"] == 5 and grown["size"] > 0

    def appends(result: str) -> list[str]:
        return [r["op_id"] for r in audit_rows(fleet, away) if (r["op"], r["result"]) == ("append", result)]

    wait_until(lambda: len(appends("done")) == 5, "every append in the audit with its result")
    assert appends("refused") == [refused["op_id"]]
    check_key_that_may_only_append(fleet, away, tmp_path)
    reported = chain_tail(fleet, away)
    assert (reported[5]["text"], reported[5]["by"], reported[5]["verified"]) == ("by a program", "shop", True)
    dies = fleet.agents[held["leader"]]
    dies.signal(signal.SIGKILL)
    left = [node for node in nodes if node is not dies]
    for node in left:
        node.wait("node.changed", node=dies.name, to="dead")
        assert chain_tail(fleet, node) == reported


@pytest.mark.soak
def test_chain_of_a_drained_holder_moves_once_its_minute_of_settling_is_over(fleet: Fleet) -> None:
    nodes = fleet.boot("a", "b", "c", flags=NO_TIMER)
    assert apply_spec_bytes(fleet, nodes[0], SPEC)["result"] == "done"
    held = wait_for_two_holders(fleet, nodes[0])
    drained = fleet.agents[held["leader"]]
    assert append(fleet, drained, b"one")["result"] == "done"
    one, two = (node for node in nodes if node is not drained)
    assert send_op(fleet, drained, "drain")["result"] in ("done", "accepted")
    wait_until(
        lambda: set(chain_row(fleet, one).get("holders", ())) == {one.name, two.name},
        "the copy of the drained holder moved to the third node",
        100.0,
    )
    assert all([found["text"] for found in chain_tail(fleet, node)] == ["one"] for node in nodes)
    assert not [
        r
        for r in fleet.ask(drained, lambda client: client.fetch(FAILURES)).wire_form().rows
        if r["target"] == "log"
    ]
