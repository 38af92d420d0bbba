"""Tests of `qd start`, `stop`, `restart` and `services`, against an agent with fixed answers."""

from collections.abc import Iterator
from typing import Any

import pytest

from agent.system.home import Home
from discovery.errors import Refused
from tests.tui.cli.run_qd import RESULT_KEYS, Qd, one_line
from tests.tui.console.fake_lists import daemon
from tests.tui.fake_agent import CannedAgent

NODE = "alpha.compute.c1"


@pytest.mark.parametrize("verb", ["start", "stop", "restart"])
def test_op_on_a_daemon_names_it_and_answers_as_every_op(agent: CannedAgent, qd: Qd, verb: str) -> None:
    agent.on_op = lambda op: {"op_id": op["op_id"], "result": "accepted", "state": "stopping"}
    results = qd.json(verb, f"{NODE}/web", f"{NODE}/unit:nginx.service")
    assert [set(result) >= RESULT_KEYS for result in results] == [True, True]
    assert [(r["op"], r["target"], r["result"]) for r in results] == [
        (verb, f"{NODE}/web", "accepted"),
        (verb, f"{NODE}/unit:nginx.service", "accepted"),
    ]
    sent = {(op["op"], op["args"]["name"]) for op in agent.ops}
    assert sent == {(f"{verb}_service", "web"), (f"{verb}_service", "unit:nginx.service")}


def test_dry_run_tells_what_becomes_of_the_daemon_and_sends_nothing(agent: CannedAgent, qd: Qd) -> None:
    agent.daemons = [daemon("web", NODE, 1)]
    assert qd("stop", f"{NODE}/web", "--dry-run") == 0
    assert "Stop 1 daemon" in qd.out and "stays stopped until you start it" in qd.out
    [planned] = qd.json("restart", f"{NODE}/web", "--dry-run")
    assert (planned["dry_run"], planned["blast"]) == (True, "restarts")
    assert agent.ops == []


def test_wait_is_for_the_daemon_and_ends_in_time(agent: CannedAgent, qd: Qd) -> None:
    agent.daemons = [daemon("web", NODE, 1, state="stopped")]
    [result] = qd.json("stop", f"{NODE}/web", "--wait", "stopped")
    assert result["wait"]["reached"] is True
    assert qd("start", f"{NODE}/web", "--wait", "running", "--timeout", "300ms") == 5
    assert qd("start", f"{NODE}/web", "--wait", "alive") == 2 and "is a node state" in one_line(qd.err)
    assert qd("drain", NODE, "--wait", "stopped") == 2 and "is a daemon state" in one_line(qd.err)


def test_node_of_an_earlier_build_is_told_as_such(agent: CannedAgent, qd: Qd) -> None:
    def knows_no_such_op(op: dict[str, Any]) -> dict[str, Any]:
        raise Refused("unknown_op", "'stop_service' is no op that this version knows")

    agent.on_op = knows_no_such_op
    assert qd("stop", f"{NODE}/web") == 1
    assert "`qd deploy`" in one_line(qd.err)


@pytest.mark.parametrize("words", [[], [NODE], [f"{NODE}/"], ["nosuch/web"], [f"{NODE}/disk:sda"]])
def test_target_without_daemon_name_is_bad_usage(agent: CannedAgent, qd: Qd, words: list[str]) -> None:
    assert qd("stop", *words) == 2 and agent.ops == []
    assert one_line(qd.err).startswith("qd: ")


def unit(name: str, node: str = NODE, state: str = "running", **more: Any) -> dict[str, Any]:
    return {"kind": "unit", "name": f"{name}.service", "node": node, "node_id": node, "state": state, **more}


@pytest.fixture
def hosts(home: Home) -> Iterator[list[dict[str, Any]]]:
    """Services of two hosts. Only those with trouble are in the short list."""
    rows = [
        unit("nginx"),
        unit("nginx", "web-2"),
        unit("postgresql@15-main"),
        unit("mariadb", aliases=["mysql.service"]),
    ]

    async def services(link: Any, params) -> Any:
        shown = [row for row in rows if params.get("all") or row["state"] == "failed"]
        yield {"rows": shown, "silent": [], "answered_by": NODE}

    agent = CannedAgent(home, NODE)
    agent.more_methods = {"services": services}
    with agent:
        yield rows


@pytest.mark.parametrize(
    ("word", "found"),
    [
        ("nginx", ["nginx.service", "nginx.service"]),
        ("nginx.service", ["nginx.service", "nginx.service"]),
        ("unit:nginx", ["nginx.service", "nginx.service"]),
        ("mysql", ["mariadb.service"]),
        ("postgresql", ["postgresql@15-main.service"]),
    ],
)
@pytest.mark.slow_variants
def test_service_is_found_by_its_name_on_all_hosts(
    hosts: list[dict[str, Any]], qd: Qd, word: str, found: list[str]
) -> None:
    assert [row["name"] for row in qd.json("services", word)] == found


def test_unknown_word_gets_the_nearest_service_or_node(hosts: list[dict[str, Any]], qd: Qd) -> None:
    assert qd("services", "ngin") == 2
    assert "ngin: neither a node nor a service; did you mean nginx?" in one_line(qd.err)
    assert qd("services", NODE.replace("compute", "compuet")) == 2 and f"did you mean {NODE}?" in qd.err


def test_service_is_not_declared_missing_while_systemd_is_unread(home: Home, qd: Qd) -> None:
    async def services(link: Any, params) -> Any:
        unread = {"source": "systemd", "reason": "systemd: no answer in time", "node": NODE}
        yield {"rows": [], "silent": [], "unread": [unread], "answered_by": NODE}

    agent = CannedAgent(home, NODE)
    agent.more_methods = {"services": services}
    with agent:
        assert qd("services", "worker") == 2
    assert f"worker: not found, but not all could be read: systemd on {NODE}" in qd.err


def test_healthy_fleet_is_told_by_the_number_of_its_services(hosts: list[dict[str, Any]], qd: Qd) -> None:
    assert qd("services") == 0 and qd.out == "all 4 services are running; --all lists them\n"
    hosts[0]["state"] = "stopped"
    assert qd("services") == 0 and qd.out.startswith("no service has failed: 3 running; --all lists")
    hosts[0]["state"] = "failed"
    assert qd("services") == 0 and "failed" in qd.out and "all" not in qd.out


def test_log_of_an_adopted_service_is_printed_once(home: Home, qd: Qd) -> None:
    agent = CannedAgent(home, NODE)
    node = {"node": NODE, "node_id": agent.rows[0]["id"], "state": "running"}
    rows = [
        {**node, "kind": "daemon", "name": "web"},
        {**node, "kind": "unit", "name": "nginx.service", "wanted_as": "web"},
    ]

    async def services(link: Any, params) -> Any:
        yield {"rows": rows, "silent": [], "answered_by": NODE}

    async def service_log(link: Any, params) -> Any:
        yield {"at_ms": 1, "line": "ready"}

    agent.more_methods = {"services": services, "service_log": service_log}
    with agent:
        assert qd("logs") == 0 and qd.out.count("ready") == 1
