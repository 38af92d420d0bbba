"""Tests of the version trial, with the program that `qd deploy` runs on a host: a version that does not start, or
fails its self-test, is replaced by the one before. This machine is the host."""

import json
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

import pytest

from agent.mesh.admission.bootstrap import create_mesh
from agent.system.home import Home
from agent.system.install.systemd_unit import UnitPaths, unit_text
from tests.fleet.harness import BIN, copy_code
from tests.hosts.local_host import LocalHost
from tests.waiting import wait_until
from tui.deploy.installer.version_files import write_program
from tui.deploy.installer.version_trial import write_json

pytestmark = pytest.mark.fleet


def install_version(here: LocalHost, name: str, change: str) -> str:
    """Installs another version: a copy of this checkout with `change` added to the node's code. Installed packages are
    shared."""
    folder = here.code / "versions" / name
    site = folder / "lib" / f"python{sys.version_info[0]}.{sys.version_info[1]}" / "site-packages"
    node = copy_code(site) / "agent" / "node" / "node.py"
    node.write_text(node.read_text().replace("\nimport os\n", f"\nimport os\n{change}\n", 1))
    (site / "rest.pth").write_text(sysconfig.get_path("purelib") + "\n")
    (folder / "bin").mkdir()
    (folder / "bin" / "python3").symlink_to(Path(sys.executable).resolve())
    (folder / "pyvenv.cfg").write_text(f"home = {Path(sys.executable).resolve().parent}\n")
    write_program(folder / "bin" / "qd-agent", "agent.cli", here.code, name)
    return name


def last_self_test(here: LocalHost) -> Any:
    """Returns the check of `qd doctor` that shows the node's last self-test."""
    words = [here.code / "current/bin/python3", "-P", "-m", "tui.cli", "doctor", "--json"]
    done = subprocess.run([*words, "--home", here.code / "home"], capture_output=True, timeout=60)
    (check,) = [check for check in json.loads(done.stdout)["checks"] if check["what"] == "self-test"]
    return check


def check_agent_ignores_another_version(here: LocalHost, pid: int) -> None:
    """Points `current` to a version whose agent package is unusable. The running agent still loads the modules of
    `qd run`, starts its helper process, and reports that other code is installed."""

    def qd(*words: str) -> str:
        return subprocess.check_output(
            [BIN / "qd", "--home", here.code / "home", *words], text=True, timeout=60
        )

    current = here.code / "current"
    running = current.readlink()
    assert Path(f"/proc/{pid}/cmdline").read_text().startswith(f"{here.code / running}/bin/python3\0")
    broken = here.code / "versions" / install_version(here, "0-broken", "")
    for source in broken.glob("lib/*/site-packages/agent/**/*.py"):
        source.write_text("raise RuntimeError('another build')")
    current.unlink()
    current.symlink_to(broken)
    assert "hello" in qd("run", "one", "--", "echo", "hello")
    assert "authorized_operators" in qd("du", f"one:{here.code}/home/config")
    wait_until(lambda: json.loads(qd("nodes", "--json"))[0]["fresh"] is False, "the agent is outdated")
    current.unlink()
    current.symlink_to(running)


def test_failing_version_is_rolled_back_and_a_working_one_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {
        "BIND": "127.0.0.1",
        "NO_MDNS": "1",
        "CPU_BUDGET": "100",
        "MEM_BUDGET": "100",
        "IGNORE_DISKS": "*",
    }.items():
        monkeypatch.setenv(f"QD_{name}", value)
    here = LocalHost(tmp_path)
    home = Home.open(here.code / "home")
    create_mesh(home, "lab")
    place = UnitPaths(str(here.code), str(here.code / "home"), user=True)
    reported = {"mesh": "lab", "name": "one", "kind": "compute", "tags": {}}
    reported["unit"] = unit_text(["--mesh", "lab", "--name", "one"], place)

    def pid() -> int:
        return int(json.loads(home.run_file("lab", "one").read_text())["pid"])

    try:
        first = here.order("run", version=install_version(here, "1-a", ""), **reported)
        assert first["done"]["state"] == "alive", first
        seen = LocalHost(tmp_path / "another").order("stand")["done"]
        assert not seen["there"] and ("lab", "one") in [(a["mesh"], a["node"]) for a in seen["others"]]
        began = pid()
        refused = here.order(
            "run",
            version=install_version(here, "2-b", "raise RuntimeError('not today')"),
            attempt="a1",
            **reported,
        )
        assert here.order("run", version="1-a", attempt="a1", **reported)["failed"] == refused["failed"]
        assert "not today" in refused["failed"] and "rolled back to version 1;" in refused["failed"]
        assert (here.code / "current").readlink().name == "1-a" and pid() == began
        second = here.order("run", version=install_version(here, "3-c", "LATER = True"), **reported)
        assert second["done"]["build"] != first["done"]["build"] and pid() == began
        assert sorted(path.name for path in (here.code / "versions").iterdir()) == ["1-a", "3-c"]
        check_agent_ignores_another_version(here, began)
        assert here.order("self_test") == {"done": None}
        assert last_self_test(here)["ok"] is True

        (here.code / "deployed.json").write_text("")
        found = here.order("stand")["done"]
        assert found["record"]["row"]["id"] == second["done"]["id"]

        write_json(here.code / "deployed.json", {**found["record"], **reported})

        no_commands = "import agent.exec.command_monitor as monitor; monitor.__file__ = '/nowhere.py'"
        refused = here.order("run", version=install_version(here, "4-d", no_commands), **reported)
        assert "self-test failed" in refused["failed"] and "/nowhere.py" in refused["failed"]
        assert "rolled back to version 3;" in refused["failed"]
        assert here.order("stand")["done"]["row"]["build"] == second["done"]["build"]
        check = last_self_test(here)
        assert check["ok"] is None and "/nowhere.py" in check["text"] and "runs now" in check["text"]

        no_readers = "import agent.exec.self_test as test; vars(test.READER)['function'] = 'nowhere:read'"
        refused = here.order("run", version=install_version(here, "5-e", no_readers), **reported)
        assert "self-test failed" in refused["failed"] and "No module named 'nowhere'" in refused["failed"]
        assert "rolled back to version 3;" in refused["failed"]

        home.mesh_key_file("lab").write_text("")
        assert here.order("damaged_keys", version="3-c", mesh="lab")["done"] == [
            str(home.mesh_key_file("lab"))
        ]
        refused = here.order("run", version="3-c", **reported)
        assert "mesh.key" in refused["failed"] and "rolled back" not in refused["failed"]
    finally:
        assert here.order("remove") == {"done": {"there": True}}
    wait_until(lambda: not Path(f"/proc/{began}").exists(), "its process is gone")
    assert not here.code.exists()
