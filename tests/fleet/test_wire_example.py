"""Tests of the example client for our protocol: it reads a real agent and imports nothing from this project."""

import ast
import json
import subprocess
import sys
from pathlib import Path

import pytest

from agent.system.home import Home
from tests.fleet.harness import Fleet

EXAMPLE = Path(__file__).parents[2] / "examples" / "wire.py"

pytestmark = pytest.mark.fleet


def test_client_in_asyncssh_and_msgpack_alone_reads_an_agent(fleet: Fleet) -> None:
    agent = fleet.agent("web1").start()
    agent.wait("node.ready")
    home = Home.open(fleet.home)
    run_file, key = home.run_file("alpha", "web1"), home.client_key_file

    def ask(*words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, str(EXAMPLE), str(run_file), str(key), *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, cwd="/")

    assert json.loads(ask("hello").stdout)["name"] == "web1"
    (page,) = (json.loads(line) for line in ask("nodes", '{"mesh": "alpha"}').stdout.splitlines())
    assert [row["name"] for row in page["rows"]] == ["web1"]
    refused = ask("no_such_method")
    assert refused.returncode == 1 and "unknown_method" in refused.stderr


def test_example_client_imports_nothing_of_this_project() -> None:
    found = {
        name.split(".")[0]
        for node in ast.walk(ast.parse(EXAMPLE.read_text()))
        for name in (
            [alias.name for alias in node.names]
            if isinstance(node, ast.Import)
            else [node.module or ""]
            if isinstance(node, ast.ImportFrom)
            else []
        )
    }
    assert found - sys.stdlib_module_names == {"asyncssh", "msgpack"}
