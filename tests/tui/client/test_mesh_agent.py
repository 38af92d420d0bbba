"""Tests of the advice for a machine on which no agent runs."""

from pathlib import Path

import pytest

from agent.process.home import Home
from tests.tui.fake_agent import home_with_meshes
from tui.client.mesh_agent import no_agent_text


def test_backup_is_suggested_only_if_the_keys_are_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Other tests run agents on this machine.
    monkeypatch.setattr("agent.process.home.other_agents.other_agents", lambda home: [])
    empty = Home.open(tmp_path / "empty")
    assert no_agent_text(empty, "start one").endswith(f"restore {empty.config} from a backup")
    with_keys = home_with_meshes(tmp_path / "home")
    assert no_agent_text(with_keys, "start one") == "no agent runs on this machine; start one"
