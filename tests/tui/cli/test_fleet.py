"""Tests of the commands for daemons, failures, logs and admin ops, against an agent with fixed answers."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from agent.system.home import Home
from tests.tui.cli.run_qd import RESULT_KEYS, Qd, one_line
from tests.tui.console.fake_lists import daemon, failure
from tests.tui.fake_agent import CannedAgent
from tui.cli.mesh_client import report_hidden_nodes

DAEMON_KEYS = {
    *("name", "node", "mesh", "state", "health", "reason", "saturation", "restarts", "until_ms", "pid"),
    "age_ms",
}
FAILURE_KEYS = {
    *("at_ms", "age_ms", "node", "mesh", "source", "action", "target", "reason", "retry_after_ms"),
    "from_replica",
}


def test_daemons_json_has_every_promised_key_and_silent_nodes_are_on_stderr(
    agent: CannedAgent, qd: Qd
) -> None:
    agent.daemons = [{"name": "web", "node": "alpha.broker.b1", "status": "up"}]
    agent.silent = ["alpha.compute.c1"]
    [found] = qd.json("daemons")
    assert set(found) >= DAEMON_KEYS and found["status"] == "up" and found["pid"] is None
    assert "no response from 1 host: alpha.compute.c1" in qd.err


def test_confirm_names_each_host_on_which_an_unknown_change_may_wait(agent: CannedAgent, qd: Qd) -> None:
    assert qd("confirm", "k3f9a2xy") != 0
    assert "no response from 1 host: web-1; pending changes there will be rolled back" in qd.err
    assert "web-2 refused: too many calls (busy); pending changes there will be rolled back" in qd.err
    assert "web-3 runs another version" in qd.err and "no such change is awaiting" in qd.err


def test_daemons_table_is_trouble_first_and_safe_to_print(agent: CannedAgent, qd: Qd) -> None:
    bad = daemon("bad", "alpha.b.1", 1, state="backing_off", until_ms=20_000, reason="exit \x1b[31m1")
    agent.daemons = [daemon("web", "alpha.b.1", 1), bad]
    assert qd("daemons") == 0
    lines = qd.out.splitlines()
    assert lines[1].startswith("↻ bad") and "restarts in 0:20" in lines[2] and "\x1b" not in qd.out
    assert qd("daemons", "--mesh", "nosuch") == 2
    agent.daemons = []
    assert qd("daemons") == 0 and qd.out == "no daemons\n"


def test_failures_come_newest_first_and_view_prints_the_same(agent: CannedAgent, qd: Qd) -> None:
    agent.failures = [failure(9, "start_daemon", "web"), failure(3, "pull_replica", "orders")]
    assert [set(f) >= FAILURE_KEYS for f in qd.json("failures")] == [True, True]
    assert qd("failures") == 0
    assert qd.out.index("pull_replica") < qd.out.index("start_daemon")
    assert [f["target"] for f in qd.json("view", "failures action:start")] == ["web"]
    agent.daemons = [daemon("web", "alpha.b.1", 1)]
    assert [d["name"] for d in qd.json("view", "daemons", "sort:-restarts")] == ["web"]


def test_daemons_that_run_nowhere_are_told_to_people_and_in_json_when_all_are_asked_for(
    agent: CannedAgent, qd: Qd
) -> None:
    agent.daemons = [daemon("web", "alpha.broker.b1", 1)]
    why = "no node can run it: web1 is dead"
    agent.absent = [
        {
            "name": "redis",
            "mesh": "alpha",
            "state": None,
            "last_state": None,
            "wanted": 1,
            "placed": 0,
            "reason": why,
        }
    ]
    assert qd("daemons") == 0
    assert "0 of 1" in qd.out and why in qd.out
    assert [d["name"] for d in qd.json("daemons")] == ["web"]
    absent = qd.json("daemons", "--all")[1]
    assert (absent["name"], absent["state"], absent["age_ms"]) == ("redis", None, None)
    assert {"last_state", "age_ms"} <= absent.keys()


def test_logs_of_a_daemon_are_an_object_a_line(agent: CannedAgent, qd: Qd) -> None:
    agent.daemons = [daemon("web", "alpha.broker.b1", 1)]
    agent.lines = [{"at_ms": n, "line": f"line {n}\x1b[2J"} for n in range(5)]
    assert qd("logs", "alpha.broker.b1/web", "--json", "--limit", "2") == 0
    reported = [json.loads(line) for line in qd.out.splitlines()]
    line = {"at_ms": 3, "node": "alpha.broker.b1", "daemon": "web", "line": "line 3\x1b[2J", "kept_by": None}
    assert reported[0] == line
    assert len(reported) == 2 and agent.asked_logs[-1]["follow"] is False
    assert qd("logs", "alpha.broker.b1/web") == 0
    assert len(qd.out.splitlines()) == 5 and "\x1b" not in qd.out
    assert qd("logs", "alpha.broker.b1/web", "--follow") == 3, "who told them has gone"
    assert agent.asked_logs[-1].pop("ticket")["signature"], "the log is another host's"
    assert agent.asked_logs[-1] == {
        "node": "b1" * 8,
        "daemon": "web",
        "limit": 2_048,
        "follow": True,
        "grouped": True,
    }
    assert qd("logs", "alpha.broker.b1/nosuch") == 2 and "no such daemon" in one_line(qd.err)
    assert qd("logs", "alpha.broker.b1/") == 2
    lines = qd.json("view", "logs from:alpha.broker.b1/web line:4")
    assert [line["line"] for line in lines] == ["line 4"]
    assert qd("view", "logs") == 2 and "from:NODE/NAME" in one_line(qd.err)
    agent.events = [
        {"at_ms": 1, "kind": "daemon.started", "node": "alpha.broker.b1", "daemon": "web"},
        {"at_ms": 2, "kind": "node.joined", "node": "alpha.compute.c1", "to": "joining"},
    ]
    lines = qd.json("view", "logs from:alpha.broker.b1")
    assert [line["line"].split("  [")[0] for line in lines] == ["web started", "alpha.compute.c1  joined"]


def test_long_log_line_is_printed_whole(agent: CannedAgent, qd: Qd) -> None:
    agent.daemons = [daemon("web", "alpha.broker.b1", 1)]
    agent.lines = [{"at_ms": 1, "line": 5000 * "7"}]
    assert qd("logs", "alpha.broker.b1/web") == 0 and 5000 * "7" in qd.out


ADMIN = (
    (["cordon"], "cordon", "cordon"),
    (["uncordon"], "uncordon", "uncordon"),
    (["maintenance", "exit"], "maintenance_exit", "exit_maintenance"),
    (["restart-daemons"], "restart_daemons", "restart_all_daemons"),
    (["clear-avoid"], "clear_avoid", "clear_avoid_list"),
    (["invalidate-placement"], "invalidate_placement", "invalidate_placement"),
)


def test_admin_command_sends_its_op_and_a_dry_run_none(agent: CannedAgent, qd: Qd) -> None:
    for words, verb, wire in ADMIN:
        assert main_of(qd, words, "alpha.compute.c1", "--json") == 0
        [result] = json.loads(qd.out)
        assert set(result) >= RESULT_KEYS and (result["op"], result["result"]) == (verb, "done")
        assert (agent.ops[-1]["op"], agent.ops[-1]["args"]) == (wire, {})
        assert main_of(qd, words, "alpha.compute.c1", "--dry-run") == 0
        assert "nothing was sent" in qd.out
    assert len(agent.ops) == len(ADMIN)


def main_of(qd: Qd, words: list[str], *more: str) -> int:
    """Runs a command of one or two words, and puts `--home` after them."""
    from tui.cli.program import main

    qd._capfd.readouterr()
    status = main([*words, "--home", str(qd._home.root), *more])
    qd.out, qd.err = qd._capfd.readouterr()
    return status


def test_maintenance_enter_carries_its_deadline_and_names_what_stops(agent: CannedAgent, qd: Qd) -> None:
    enter = ["maintenance", "enter"]
    assert main_of(qd, enter, "alpha.compute.c1", "--deadline", "30m") == 0
    assert agent.ops[0]["args"] == {"deadline_ms": 1_800_000}
    agent.rows[-1]["daemons"] = {"running": 2, "total": 2}
    assert main_of(qd, enter, "alpha.compute.c1", "--dry-run") == 0
    assert "Put 1 host into maintenance" in qd.out and "2 daemons stop" in qd.out
    assert main_of(qd, ["maintenance"], "alpha.compute.c1") == 2


@pytest.mark.parametrize("command", [["drain"], ["maintenance", "enter"]])
def test_taking_a_node_out_says_how_long_it_is_muted(agent: CannedAgent, qd: Qd, command: list[str]) -> None:
    assert main_of(qd, command, "alpha.compute.c1", "--dry-run") == 0
    assert "Alerts are muted for an hour, except for disks and hardware." in qd.out
    assert main_of(qd, command, "alpha.compute.c1", "--dry-run", "--for", "3h") == 0
    assert "Alerts are muted for 3h" in qd.out
    assert main_of(qd, command, "alpha.compute.c1", "--yes") == 0
    assert "Alerts are muted for an hour" in qd.err


def test_drop_replicas_takes_one_node_and_its_chains(agent: CannedAgent, qd: Qd) -> None:
    [result] = qd.json("drop-replicas", "alpha.compute.c1", "orders", "users", "orders")
    assert result["op"] == "drop_replicas" and agent.ops[0]["args"] == {"chains": ["orders", "users"]}
    assert qd("drop-replicas", "alpha.compute.c1") == 2
    assert qd("drop-replicas", "alpha.compute.c1", "a\nb") == 2 and len(agent.ops) == 1


def test_wait_sees_maintenance_states_and_ends_when_it_has_failed(agent: CannedAgent, qd: Qd) -> None:
    def stands(state: str, reason: str | None = None) -> Any:
        def took(op: dict[str, Any]) -> dict[str, Any]:
            agent.rows[-1] |= {"maintenance": state, "reason": reason}
            return {"op_id": op["op_id"], "result": "accepted", "state": "draining"}

        return took

    agent.on_op = stands("maintenance")
    enter = ["maintenance", "enter"]
    assert main_of(qd, enter, "alpha.compute.c1", "--wait", "maintenance") == 0
    agent.rows[-1]["maintenance"] = "active"
    agent.on_op = stands("drain_failed", "slow still runs")
    assert main_of(qd, enter, "alpha.compute.c1", "--wait", "maintenance", "--timeout", "60s") == 1
    assert "drain_failed: slow still runs" in one_line(qd.err)


def test_long_wait_prints_the_nodes_reason_once(agent: CannedAgent, qd: Qd) -> None:
    reason = "entering maintenance: 1 chain held (model)"
    agent.rows[-1] |= {"state": "draining", "maintenance": "entering_maintenance", "reason": reason}
    options = ("--wait", "maintenance", "--timeout", "11s")
    assert main_of(qd, ["maintenance", "enter"], "alpha.compute.c1", *options) == 5
    assert qd.err.count(f"alpha.compute.c1: waiting; {reason}\n") == 1


def test_empty_images_list_claims_no_containers_only_if_it_is_complete(home: Home, qd: Qd) -> None:
    notes: list[dict[str, str]] = []

    async def images(*_: object) -> AsyncIterator[dict[str, Any]]:
        yield {"rows": [], "notes": notes}

    agent = CannedAgent(home, "nas")
    agent.more_methods["images"] = images
    with agent:
        assert (qd("images"), qd.out) == (0, "no running containers\n")
        notes.append({"node": "nas", "text": "podman: access denied"})
        assert (qd("images"), qd.out) == (0, "")
    assert qd.err == "no containers found, but the list is incomplete:\nnas: podman: access denied\n"


@pytest.mark.parametrize(("total", "shown", "reported"), [(3, 0, True), (3, 3, False), (0, 0, False)])
def test_mesh_that_shows_none_of_its_nodes_is_told_as_such(
    capsys: pytest.CaptureFixture[str], total: int, shown: int, reported: bool
) -> None:
    class Viewer:
        mesh = "alpha"

        async def meshes(self) -> list[dict[str, Any]]:
            return [{"mesh": "alpha", "nodes": {"total": 1}}, {"mesh": "beta", "nodes": {"total": total}}]

        async def nodes(self, mesh: str) -> list[dict[str, Any]]:
            return [{}] * shown if mesh == "beta" else []

    asyncio.run(report_hidden_nodes(cast(Any, Viewer()), "beta"))
    assert ("hidden from mesh alpha; add the key of alpha" in capsys.readouterr().err) is reported
    asyncio.run(report_hidden_nodes(cast(Any, Viewer()), None))
    assert not capsys.readouterr().err


def test_view_of_daemons_tells_people_of_failed_units_too(home: Home, qd: Qd) -> None:
    nginx = {"kind": "unit", "name": "nginx.service", "node": "alpha.b.1", "node_id": "1", "state": "failed"}

    async def services(link: Any, params) -> Any:
        yield {"rows": [nginx], "silent": ["beta.b.2"], "answered_by": "alpha.b.1"}

    agent = CannedAgent(home, "alpha.b.1")
    agent.more_methods = {"services": services}
    agent.daemons = [daemon("web", "alpha.b.1", 1)]
    with agent:
        assert qd("view", "daemons") == 0 and "nginx.service" in qd.out and "web" in qd.out
        assert "no response from 1 host: beta.b.2" in qd.err, "its failed units may be missing"
        assert [row["name"] for row in qd.json("view", "daemons")] == ["web"]
        assert [row["name"] for row in qd.json("view", "services")] == ["nginx.service", "web"]


def test_view_goes_by_the_names_that_the_console_takes(agent: CannedAgent, qd: Qd) -> None:
    agent.daemons = [daemon("web", "alpha.broker.b1", 1)]
    assert qd.json("view", "nodes") == qd.json("view", "fleet") != []
    assert [row["name"] for row in qd.json("view", "pods", "name:web")] == ["web"]
    assert qd("view", "pods nmae:web") == 2 and "at character 6;" in one_line(qd.err)
    assert qd.json("view", '"pods"') == [], "in quotes it is a word to look for"
