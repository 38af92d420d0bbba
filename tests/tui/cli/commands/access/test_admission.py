"""Tests of `qd rotate-key`."""

import click
import pytest

from tests.tui.cli.run_qd import Qd, one_line
from tests.tui.fake_agent import CannedAgent


@pytest.mark.parametrize("retire", ["0", "500ms", "8d"])
def test_grace_period_out_of_range_is_refused(qd: Qd, agent: CannedAgent, retire: str) -> None:
    assert qd("rotate-key", "--retire", retire) == 2
    assert "retire" in one_line(qd.err) and agent.ops == []


def test_declined_rotation_names_its_effect_and_sends_nothing(qd: Qd, home, monkeypatch) -> None:
    async def keys(link, params):
        members = [{"name": "db", "state": "alive"}, {"name": "nas", "state": "dead"}]
        return {"generation": 1, "stage": "settled", "waiting_for": [], "members": members}

    asked = []
    monkeypatch.setattr("tui.cli.common.on_terminal", lambda: True)
    monkeypatch.setattr(click, "confirm", lambda text, **_: asked.append(text))
    agent = CannedAgent(home, "web")
    agent.more_methods["keys"] = keys
    with agent:
        assert qd("rotate-key") == 1
    assert "mesh alpha: web and 1 other nodes get a new key; signed as SHA256:" in qd.err
    assert asked == ["replace the key?"] and agent.ops == []
