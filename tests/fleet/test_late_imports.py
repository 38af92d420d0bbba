"""Tests an agent whose files are replaced in place. test_deploy_trial.py does the same for a deployed agent."""

import sys
from pathlib import Path

import pytest

from tests.fleet.harness import Fleet, copy_code
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


def test_agent_whose_files_were_overwritten_still_loads_its_own_modules(fleet: Fleet, tmp_path: Path) -> None:
    code = copy_code(tmp_path / "code")
    agent = fleet.agent("one", "--log-level", "debug")
    agent.argv = [sys.executable, "-P", "-m", "agent.cli", *agent.argv[1:]]
    agent.env = agent.env | {"PYTHONPATH": str(code)}
    agent.start()
    wait_until(lambda: any("late imports use the copy" in line for line in agent.lines), "the copy is made")

    for source in code.rglob("*.py"):
        source.write_text("raise RuntimeError('another build')")

    assert fleet.qd("run", "one", "--", "echo", "hello").stdout == "one:\n  hello\n"
    assert "another build" in fleet.qd("update", "one").stderr
    assert fleet.rows(agent)["one"]["state"] == "alive"
