"""Tests of the command line's promises about queries: every answer has the promised keys and names the node that
answered."""

import json
import re
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from agent.rpc.nodes.read_methods import PAGE_TIMEOUT_S
from tests.fleet import preloaded
from tests.fleet.cli_contract import (
    EVENT,
    MESH,
    PAGE,
    ROW,
    STATES,
    QdTerminal,
    assert_keys,
    assert_one_line_error,
)
from tests.fleet.cli_contract import fleet as fleet
from tests.fleet.harness import BIN, Fleet
from tests.fleet.namespaces import lan
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

HEX12, HEX16 = re.compile(r"[0-9a-f]{12}"), re.compile(r"[0-9a-f]{16}")


@pytest.mark.main_path
def test_nodes_are_rows_of_the_promised_keys_and_types(fleet: Fleet) -> None:
    def own() -> dict[str, dict[str, Any]]:
        return {name: row for name, row in fleet.rows("gate").items() if row["mesh"] == "alpha"}

    rows = wait_until(
        lambda: (r := own()) and all(x["cpu"] is not None for x in r.values()) and r,
        "figures of everybody",
    )
    assert {"gate", "bee-1", "bee-2"} <= rows.keys()
    for name, row in rows.items():
        assert_keys(row, ROW)
        assert HEX16.fullmatch(row["id"]) and HEX12.fullmatch(row["build"]) and row["state"] in STATES
        assert row["mesh"] == "alpha" and row["kind"] == ("gateway" if name == "gate" else "compute")
        assert row["source"] == ("self" if name == "gate" else "gossip")
        assert all(0 <= row[key] <= 1 for key in ("cpu", "mem", "disk"))
        assert re.fullmatch(r"127\.0\.0\.1:\d+", row["addr"]) and row["maintenance"] == "active"
        assert row["daemons"] == {"running": 0, "total": 0} and row["evidence"] is None
    assert rows["gate"]["rtt_ms"] is None and rows["gate"]["last_seen_ms"] == 0


def test_node_page_meshes_events_and_view_hold_the_promised_keys(fleet: Fleet) -> None:
    for name in ("gate", "bee-1"):
        page = fleet.qd_json("node", name, "--via", "gate")
        assert_keys(page, PAGE)
        assert_keys(page["node"], ROW)
        assert page["answered_by"] == "gate"
    mesh, *others = fleet.qd_json("meshes", "--via", "gate")
    for one in (mesh, *others):
        assert_keys(one, MESH)
        assert one["publisher"].keys() == {"id", "name", "addr"}
    assert mesh["mesh"] == "alpha" and mesh["home"] is True
    assert mesh["nodes"].keys() == {"total", *STATES} and mesh["nodes"]["total"] >= 3
    events = fleet.qd_json("events", "--via", "gate")
    assert [e["at_ms"] for e in events] == sorted(e["at_ms"] for e in events)
    for event in events:
        assert_keys(event, EVENT)
    kinds = [e["kind"] for e in events if e["node"] == "gate"]
    assert "node.ready" in kinds and kinds.count("node.state_changed") == 2
    alive = fleet.qd_json("view", "fleet state:alive kind:gateway", "--via", "gate")
    assert [row["name"] for row in alive] == ["gate"]
    assert_keys(alive[0], ROW)


def test_json_log_lines_are_the_objects_of_events(fleet: Fleet) -> None:
    agent = fleet.agents["dee"]
    reported = fleet.qd_json("events", "--via", "dee")
    logged = wait_until(
        lambda: (
            len(agent.events) >= len(reported)
            and [{k: v for k, v in e.items() if k != "seen_at"} for e in agent.events]
        ),
        "as many lines as events",
    )
    assert logged[: len(reported)] == reported
    assert abs(reported[0]["at_ms"] - time.time() * 1000) < 600_000
    assert len(agent.lines) == len(agent.events), "nothing but event objects on stderr"


def test_followed_events_are_an_object_a_line(fleet: Fleet) -> None:
    argv = [BIN / "qd", "events", "--home", fleet.home, "--follow", "--json", "--via", "dee"]
    following = subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, env=fleet.env)
    assert following.stdout is not None
    assert_keys(json.loads(following.stdout.readline()), EVENT)
    following.terminate()
    following.communicate(timeout=60)


def test_mesh_shows_only_that_mesh_and_via_says_whose_view(fleet: Fleet) -> None:
    def names(*flags: str) -> set[str]:
        return {row["name"] for row in fleet.qd_json("nodes", *flags)}

    gate = json.loads((fleet.home / "run" / "alpha.gate.json").read_text())
    assert names("--mesh", "gamma", "--via", "gamma") == names("--mesh", "gamma", "--via", "dee") == {"dee"}
    wait_until(lambda: "dee" in names("--via", "alpha"), "the gateway hears of the other mesh")
    assert names("--via", "alpha") == names("--via", gate["id"][:8]) == {"gate", "bee-1", "bee-2", "dee"}
    assert fleet.qd_json("node", "bee-1", "--via", "alpha")["answered_by"] == "gate", "gateways first"
    assert fleet.qd_json("node", "dee")["answered_by"] == "dee", "another mesh of this home, without --via"


@pytest.mark.main_path
def test_doctor_is_content_and_tells_what_is_wrong(fleet: Fleet, tmp_path: Path) -> None:
    found = fleet.qd_json("doctor")
    whats = {check["what"] for check in found["checks"]}
    assert {"ports", "mDNS", "config", "clock", "code"} <= whats
    assert fleet.qd("doctor", home=tmp_path).returncode == 1, "no mesh"
    assert fleet.qd("init", "--mesh", "alpha", home=tmp_path).returncode == 0
    assert fleet.qd("doctor", home=tmp_path).returncode == 0
    (tmp_path / "config" / "backbone.key").chmod(0o644)
    done = fleet.qd("doctor", home=tmp_path)
    assert done.returncode == 1 and "chmod 600" in done.stdout


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_of_every_shell_is_a_script(fleet: Fleet, shell: str) -> None:
    done = preloaded.run([str(BIN / "qd"), "completion", shell], fleet.env, 60)
    assert done.returncode == 0 and "_QD_COMPLETE" in done.stdout


def test_colour_goes_to_terminals_that_want_it(fleet: Fleet) -> None:
    for env, coloured in (({"NO_COLOR": "1"}, False), ({"NO_COLOR": ""}, True)):
        terminal = QdTerminal(fleet, "nodes", **env)
        assert terminal.status() == 0 and "gate" in terminal.text
        assert ("\x1b[" in terminal.text) is coloured


def test_home_without_a_running_node_asks_an_agent_that_it_met_before(fleet: Fleet, tmp_path: Path) -> None:
    shutil.copytree(fleet.home / "config", tmp_path / "config")
    addr = json.loads((fleet.home / "run" / "gamma.dee.json").read_text())["addr"]
    assert_one_line_error(fleet.qd("nodes", home=tmp_path), 3)
    met = fleet.qd("nodes", "--via", addr, home=tmp_path)
    assert met.returncode == 0 and "first connection" in met.stderr
    assert fleet.qd_json("nodes", home=tmp_path)[0]["name"] == "dee"
    wait_until(
        lambda: "bee-1" in fleet.qd("nodes", "--mesh", "alpha", home=tmp_path).stdout,
        "the directory leads on",
    )
    assert fleet.qd("init", "--mesh", "empty", home=tmp_path).returncode == 0
    assert_one_line_error(fleet.qd("nodes", "--mesh", "empty", home=tmp_path), 3)


def test_home_without_a_running_node_finds_one_on_the_lan(tmp_path: Path) -> None:
    with lan(tmp_path) as net:
        one, two = net.host(), net.host()
        agent = one.agent("outside")
        agent.argv.remove("--no-mdns")
        agent.start().wait("node.ready")

        def found() -> bool:
            done = two.qd("nodes", "--json")
            return done.returncode == 0 and json.loads(done.stdout)[0]["name"] == "outside"

        wait_until(found, "the announcement of it")


def test_busy_node_is_asked_again_for_its_page_and_doctor_names_it_silent_then_dead(tmp_path: Path) -> None:
    with Fleet(tmp_path / "home", QD_SUSPICION_MS="120000") as fleet:
        fleet.init()
        one, two = fleet.boot("one", "two")
        two.signal(signal.SIGSTOP)
        assert "not checked: no response from 1 host: two" in fleet.qd("doctor", "--via", "one").stdout
        threading.Timer(PAGE_TIMEOUT_S + 1.5, two.signal, [signal.SIGCONT]).start()
        assert fleet.qd_json("node", "two", "--via", "one")["node"]["python"] is not None
        two.signal(signal.SIGKILL)
        one.wait("node.changed", node="two", to="dead")
        doctor = fleet.qd("doctor")
        assert doctor.returncode == 1 and "two: state: dead; `qd node two` shows why" in doctor.stdout
