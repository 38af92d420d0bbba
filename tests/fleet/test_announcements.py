"""Tests that a sender of alerts which has stopped asking hears of a change that only another host knows."""

import sys
from pathlib import Path

import pytest

from tests.fleet import calm_agent
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

SPEC = """
[[check]]
name = "backup"
heartbeat = "1d"

[[alert]]
name = "check failed"
to = ["{receiver}"]
"""


def test_calm_sender_reports_the_beginning_and_end_that_a_host_announces(
    fleet: Fleet, tmp_path: Path
) -> None:
    agents = [fleet.agent("sender"), fleet.agent("keeper")]
    for agent in agents:  # the one that has run longest sends
        agent.argv = [sys.executable, "-P", calm_agent.__file__, str(tmp_path), *agent.argv[1:]]
        agent.start().wait("node.ready")
    fleet.converged(agents)
    with AlertReceiver() as receiver:
        (tmp_path / "spec.toml").write_text(SPEC.format(receiver=receiver.url))
        assert fleet.qd("apply", str(tmp_path / "spec.toml"), "--yes").returncode == 0
        wait_until((fleet.home / "state/alpha/keeper/heartbeats/socket").exists, "the keeper takes reports")
        wait_until(lambda: fleet.qd("heartbeat", "backup", "--via", "keeper").returncode == 0, "a good run")
        for job, word in (("false", "firing"), ("true", "over")):
            wait_until((tmp_path / "calm").exists, "the sender stops asking")
            fleet.qd("heartbeat", "backup", "--via", "keeper", "--", job)
            receiver.wait("backup", word)
