"""Tests of the meshes that a console joins."""

import pytest

from agent.system.home import Home
from tests.tui.fake_agent import CannedAgent, home_with_meshes
from tui.cli.commands.interactive.first_start import meshes_to_join
from tui.exit_codes import Fail


def test_console_joins_one_running_mesh_or_each_mesh_where_none_runs(home: Home) -> None:
    home_with_meshes(home.root, "beta")
    assert meshes_to_join(home, None) == ["alpha", "beta"]
    with CannedAgent(home, "beta.gateway.aaaaaa", mesh="beta"):
        assert meshes_to_join(home, None) == ["beta"]
        assert meshes_to_join(home, "alpha") == ["alpha"]
        with pytest.raises(Fail, match="mesh gamma: not known on this machine, which has alpha, beta"):
            meshes_to_join(home, "gamma")
