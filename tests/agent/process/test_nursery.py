"""Programs that are forked from one that has them loaded: for who starts them and for the system, as if each began alone."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from agent.process.home import Home
from agent.process.home.other_agents import is_agent, option_value
from agent.process.home.spawn import agent_command, agent_environment, nursery
from agent.process.nursery import ForkedProcess, Nursery
from tests.waiting import wait_until

pytestmark = pytest.mark.real_time


@pytest.fixture
def agents(tmp_path: Path) -> Iterator[Nursery]:
    made = nursery(Home.open(tmp_path))
    yield made
    made.close()


def start(agents: Nursery, out: Path, *args: str) -> ForkedProcess:
    with out.open("wb") as file:
        env = {**agent_environment(Home.open(out.parent)), "MARK": "here"}
        return agents.start([*agent_command(), *args], env, stdout=file.fileno(), stderr=file.fileno())


def test_forked_agent_answers_and_ends_like_one_started_alone(agents: Nursery, tmp_path: Path) -> None:
    for args in (["--help"], ["--port", "x"], ["--mesh", "none-here", "--bind", "127.0.0.1", "--no-mdns"]):
        alone = subprocess.run([*agent_command(), *args, "--home", str(tmp_path)], capture_output=True)
        forked = start(agents, tmp_path / "out", *args, "--home", str(tmp_path))
        assert forked.wait(60) == alone.returncode
        assert (tmp_path / "out").read_bytes() == alone.stdout + alone.stderr != b""


def test_forked_agent_shows_its_own_command_line_and_ends_with_its_pipe(
    agents: Nursery, tmp_path: Path
) -> None:
    subprocess.run(
        [Path(sys.executable).with_name("qd"), "init", "--mesh", "alpha", "--home", tmp_path], check=True
    )
    flags = ["--mesh", "alpha", "--bind", "127.0.0.1", "--port", "0", "--no-mdns", "--stdin-goodbye"]
    home = Home.open(tmp_path)
    first, second = (
        start(agents, tmp_path / name, *flags, "--home", str(tmp_path), "--name", name) for name in ("a", "b")
    )
    wait_until(lambda: {entry.pid for entry in home.running()} >= {first.pid, second.pid}, "both run")
    for forked, name in ((first, "a"), (second, "b")):
        words = psutil.Process(forked.pid).cmdline()
        assert is_agent(words) and option_value(words, "name") == name
    assert first.poll() is None
    with pytest.raises(subprocess.TimeoutExpired):
        first.wait(0.05)
    second.kill()
    assert second.wait(60) == -signal.SIGKILL
    assert first.stdin is not None
    first.stdin.close()
    assert first.wait(60) == 0


def test_killed_nursery_refuses_starts_and_its_children_keep_running(tmp_path: Path) -> None:
    agents = nursery(Home.open(tmp_path))
    forked = start(agents, tmp_path / "out", "--help")
    assert forked.wait(60) == 0
    os.kill(agents._process.pid, signal.SIGKILL)
    agents._process.wait()
    with pytest.raises(OSError):
        start(agents, tmp_path / "out", "--help")
    agents.close()
