"""Tests of the command line's promises about names: of commands, nodes, homes and consoles, and where they can be
set."""

import base64
import json
import re
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from tests.fleet.cli_contract import assert_one_line_error, run_op
from tests.fleet.cli_contract import fleet as fleet
from tests.fleet.harness import BIN, Agent, Fleet

pytestmark = pytest.mark.fleet


@pytest.mark.parametrize("command", ["qd", "quarterdeck"])
def test_version_prints_quarterdeck_number_and_build(command: str) -> None:
    done = subprocess.run([BIN / command, "--version"], capture_output=True, text=True)
    assert done.returncode == 0 and re.fullmatch(
        r"quarterdeck \d+\.\d+\.\d+ \(build [0-9a-f]{12}\)\n", done.stdout
    )


def test_agent_never_imports_textual(fleet: Fleet) -> None:
    for command in ([BIN / "qd-agent"], [BIN / "qd", "agent"]):
        done = subprocess.run(
            [
                sys.executable,
                "-X",
                "importtime",
                *command,
                "--home",
                fleet.home,
                "--mesh",
                "alpha",
                "--self-check",
            ],
            capture_output=True,
            text=True,
            env=fleet.env,
        )
        assert done.returncode == 0 and "agent.node.node" in done.stderr, done.stderr[-300:]
        assert not re.search(r"\| +(textual|rich)\b", done.stderr)


def test_node_id_is_the_little_endian_integer_of_the_first_eight_key_bytes(fleet: Fleet) -> None:
    for path in (fleet.home / "run").glob("*.json"):
        entry = json.loads(path.read_text())
        assert {"pid", "start", "id", "kind", "addr"} <= entry.keys()
        assert path.name == f"{entry['mesh']}.{entry['name']}.json"
        line = (fleet.home / "state" / entry["mesh"] / entry["name"] / "identity_ed25519.pub").read_text()
        pub = base64.b64decode(line.split()[1])[-32:]
        assert entry["id"] == format(int.from_bytes(pub[:8], "little"), "016x")
        assert Path(f"/proc/{entry['pid']}").exists()


def test_node_without_a_name_is_called_mesh_kind_and_six_of_its_id(fleet: Fleet) -> None:
    found = fleet.qd_json("spawn", "--mesh", "gamma", "--kind", "my-kind-1")
    assert found["name"] == f"gamma.my-kind-1.{found['id'][:6]}"
    assert (fleet.home / "state" / "gamma" / "my-kind-1").is_dir()
    again = fleet.qd("agent", "--mesh", "gamma", "--kind", "my-kind-1")
    assert "another --name" in assert_one_line_error(again, 2)
    assert run_op(fleet, "kill", found["name"], "--mesh", "gamma")["result"] == "done"
    assert fleet.qd("agent", "--mesh", "alpha", "--name", "gate").returncode == 2


def test_node_is_meant_by_name_id_or_unique_prefix_of_either(fleet: Fleet) -> None:
    gate = fleet.rows("gate")["gate"]["id"]
    for text in ("gate", "ga", gate, gate[:9]):
        assert fleet.qd_json("node", text, "--via", "bee-1")["node"]["name"] == "gate"
        assert fleet.qd_json("node", "bee-1", "--via", text)["answered_by"] == "gate"


def test_environment_and_file_say_what_flags_may_say(fleet: Fleet, tmp_path: Path) -> None:
    assert fleet.qd("init", "--mesh", "alpha", home=tmp_path).returncode == 0
    config = tmp_path / "config" / "config.toml"
    config.write_text('via = "nobody"\nmesh = "alpha"\nkind = "registry"\ntag = ["zone=file"]\n')
    env = {"QD_KIND": "broker", "QD_TAG": "zone=a rack=7", "QD_JOIN": "127.0.0.1:9 127.0.0.1:10"}
    env |= {"QD_SUSPICION_MS": "1234", "QD_LOG": "json", "QD_PORT": "0", "QD_HOME": str(tmp_path)}
    agent = Agent(
        fleet, "x", "alpha", "broker", [str(BIN / "qd"), "agent", "--name", "x"], {**fleet.env, **env}
    ).start()
    try:
        agent.wait("node.ready")
        assert fleet.qd("nodes", home=tmp_path).returncode == 2, "via of the file"
        (row,) = fleet.qd_json("nodes", home=tmp_path, QD_VIA="x")
        assert (row["kind"], row["tags"]) == ("broker", {"zone": "a", "rack": "7"})
        (row,) = fleet.qd_json("nodes", "--via", "x", home=tmp_path, QD_VIA="nobody")
        assert row["name"] == "x", "the flag beats both"
    finally:
        agent.stop()
    assert "KIND" in assert_one_line_error(fleet.qd("agent", "--mesh", "alpha", QD_KIND="No Kind"), 2)
    config.write_text("suspicion_mss = 1\n")
    assert "suspicion_ms" in assert_one_line_error(fleet.qd("nodes", home=tmp_path), 2)


def test_without_a_home_things_live_in_the_xdg_directories(fleet: Fleet, tmp_path: Path) -> None:
    folders = {"XDG_CONFIG_HOME": "c", "XDG_STATE_HOME": "s", "XDG_RUNTIME_DIR": "r"}
    env = {k: v for k, v in fleet.env.items() if k != "QD_HOME"} | {
        k: str(tmp_path / v) for k, v in folders.items()
    }
    (tmp_path / "r").mkdir(mode=0o700)
    argv = [BIN / "qd", "init", "--mesh", "alpha"]
    assert subprocess.run(argv, env=env, capture_output=True).returncode == 0
    keys = [p for p in (tmp_path / "c" / "quarterdeck").rglob("*") if p.is_file() and p.suffix != ".pub"]
    assert {"mesh.key", "backbone.key", "authorized_operators"} <= {p.name for p in keys}
    assert all(stat.S_IMODE(p.stat().st_mode) == 0o600 for p in keys)
    agent = Agent(
        fleet, "x", "alpha", "compute", [str(BIN / "qd-agent"), "--mesh", "alpha", "--log", "json"], env
    ).start()
    try:
        agent.wait("node.ready")
        assert (tmp_path / "s" / "quarterdeck" / "alpha" / "compute" / "identity_ed25519").exists()
        assert len(list((tmp_path / "r" / "quarterdeck").glob("alpha.*.json"))) == 1
        done = subprocess.run([BIN / "qd", "nodes", "--json"], env=env, capture_output=True, text=True)
        assert len(json.loads(done.stdout)) == 1
    finally:
        agent.stop()


def test_consoles_take_the_first_free_place(fleet: Fleet) -> None:
    argv = fleet.agent("unused", mesh="gamma", kind="console").argv
    del fleet.agents["unused"]
    at = argv.index("--name")
    consoles = [
        Agent(fleet, str(n), "gamma", "console", argv[:at] + argv[at + 2 :], fleet.env) for n in range(2)
    ]
    try:
        for console in consoles:
            console.start().wait("node.ready")
        state = fleet.home / "state" / "gamma"
        assert {p.name for p in state.glob("console*")} == {"console", "console-2"}
    finally:
        for console in consoles:
            console.stop()
