"""Tests that the demo starts from a checkout under any Python, or fails with one line that says why."""

import json
import os
import shutil
import signal
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.fleet.harness import BIN
from tests.needs import OLD_PYTHON, find, need

pytestmark = pytest.mark.fleet

ROOT = Path(__file__).resolve().parents[2]


def bare_python(tmp_path: Path) -> Path:
    """Creates a Python that has only its standard library."""
    venv.EnvBuilder(symlinks=True, with_pip=False).create(tmp_path / "bare")
    return tmp_path / "bare" / "bin" / "python"


def test_demo_under_a_python_without_its_packages_goes_on_in_the_checkouts_venv(tmp_path: Path) -> None:
    need("make")
    checkout = tmp_path / "checkout"
    shutil.copytree(ROOT / "tui", checkout / "tui", ignore=shutil.ignore_patterns("__pycache__"))
    for package in ("discovery", "agent"):
        (checkout / package).symlink_to(ROOT / package)
    shutil.copy(ROOT / "demo_fleet.py", checkout)
    (checkout / "Makefile").write_text(f"setup-demo:\n\t@echo busy; ln -s {sys.prefix} .venv\n")
    argv = [bare_python(tmp_path), checkout / "demo_fleet.py"]
    for setting_up in (True, False):
        done = subprocess.run(argv, capture_output=True, text=True, stdin=subprocess.DEVNULL, cwd=tmp_path)
        assert done.returncode == 2 and "use --headless" in done.stderr, done.stderr
        assert ("busy" in done.stderr) is setting_up and done.stdout == ""


@pytest.mark.parametrize("command", [["make", "demo"], ["python3", "demo_fleet.py"]])
def test_old_python_without_uv_gets_one_line_that_says_what_to_install(
    tmp_path: Path, command: list[str]
) -> None:
    need("make", OLD_PYTHON)
    for name in (
        "discovery",
        "agent",
        "tui",
        "Makefile",
        ".python-version",
        "pyproject.toml",
        "requirements.txt",
    ):
        (tmp_path / name).symlink_to(ROOT / name)
    shutil.copy(ROOT / "demo_fleet.py", tmp_path)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/python3").symlink_to(OLD_PYTHON)
    (tmp_path / "bin/make").symlink_to(find("make"))
    env = {"PATH": str(tmp_path / "bin"), "PYTHONDONTWRITEBYTECODE": "1", "TMPDIR": str(tmp_path)}
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
    (line,) = (done.stdout + done.stderr).splitlines()
    assert done.returncode and "needs Python 3.15; install it, or install uv" in line


def test_demo_of_several_meshes_says_its_line_in_order_and_leaves_nothing(tmp_path: Path) -> None:
    (tmp_path / "tmp").mkdir()
    plan = "alpha=gateway:1,broker:1 beta=broker:2"
    kept = {k: v for k, v in os.environ.items() if not k.startswith("QD_")}
    demo = subprocess.Popen(
        [sys.executable, ROOT / "demo_fleet.py", "--headless", "--json", "--fleet", plan],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**kept, "TMPDIR": str(tmp_path / "tmp"), "QD_TAG": "zone=a"},
    )
    assert demo.stdout is not None
    try:
        ready = json.loads(demo.stdout.readline())
        assert list(ready) == ["home", "meshes", "build", "fresh", "ready_ms"]
        assert list(ready["meshes"]) == ["alpha", "beta"] and isinstance(ready["ready_ms"], int)
        nodes = [node for mesh in ready["meshes"].values() for node in mesh["nodes"]]
        assert [n["kind"] for n in nodes] == ["gateway", "broker", "broker", "broker"]
        for node in nodes:
            assert (
                list(node) == ["name", "id", "kind", "pid", "addr", "build", "fresh"]
                and node["fresh"] is True
            )
        argv = [BIN / "qd", "nodes", "--home", ready["home"], "--mesh", "beta", "--json"]
        rows = json.loads(subprocess.run(argv, capture_output=True, text=True, env=kept).stdout)
        assert {r["id"] for r in rows} == {n["id"] for n in nodes[2:]}
        assert all(r["tags"] == {"zone": "a"} for r in rows), "the environment is handed to every node"
        argv = [BIN / "qd", "kill", "--home", ready["home"], nodes[1]["name"], "--json"]
        killed = subprocess.run(argv, capture_output=True, text=True, env=kept)
        assert json.loads(killed.stdout)[0]["result"] == "done", "one operator key, admin in every mesh"
    finally:
        demo.send_signal(signal.SIGINT)
        out, err = demo.communicate(timeout=60)
    assert demo.returncode == 0 and out == "", err
    assert not list((tmp_path / "tmp").iterdir())
    assert not any(Path(f"/proc/{node['pid']}").exists() for node in nodes)
