"""Tests of the choice between several meshes."""

import pytest

from tests.tui.cli.run_qd import Qd, one_line
from tests.tui.fake_agent import CannedAgent, home_with_meshes


@pytest.mark.parametrize("words", [("rotate-key",), ("secrets", "remove", "db"), ("cordon", "all")])
def test_script_that_changes_a_whole_mesh_has_to_name_it(tmp_path, capfd, words):
    home = home_with_meshes(tmp_path / "two", "alpha", "beta")
    qd = Qd(home, capfd)
    with CannedAgent(home, "web") as agent, CannedAgent(home, "db", mesh="beta"):
        assert qd(*words) == 2
    assert "name one with --mesh" in one_line(qd.err) and agent.ops == []
