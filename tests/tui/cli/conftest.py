"""Fixtures for tests of commands: a home, an agent with fixed answers, and `qd`."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.system.home import Home
from tests.tui.cli.run_qd import Qd
from tests.tui.fake_agent import CannedAgent, home_with_meshes, row


@pytest.fixture(autouse=True)
def no_settings_of_ours(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in [n for n in os.environ if n.startswith("QD_") or n == "SSH_AUTH_SOCK"]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path / "person"))
    monkeypatch.setattr(
        "tui.client.dial.connect.LOCAL_TIMEOUT_S", 10.0
    )  # a busy machine must not fail the test


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return home_with_meshes(tmp_path / "home")


@pytest.fixture
def agent(home: Home) -> Iterator[CannedAgent]:
    with CannedAgent(home, "alpha.gateway.aaaaaa") as running:
        running.rows += [
            row("alpha.broker.b1", "b1" * 8),
            row("alpha.broker.b1.copy", "b2" * 8),
            row("alpha.compute.c1", "c1" * 8, kind="compute"),
        ]
        yield running


@pytest.fixture
def qd(home: Home, capfd: pytest.CaptureFixture[str]) -> Qd:
    return Qd(home, capfd)
