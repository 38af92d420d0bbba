"""Tests which alert `qd ack` and `qd alerts show` select if a name is also the start of an alert's id."""

from collections.abc import Iterator

import pytest

from agent.system.home import Home
from tests.tui.cli.run_qd import Qd
from tests.tui.fake_agent import CannedAgent

ALERTS = [
    {"id": "db01", "node": "web", "subject": "nginx.service", "state": "firing"},
    {"id": "ca02", "node": "web", "subject": "backup", "state": "firing"},
    {"id": "dc13", "node": "web", "subject": "mail", "state": "firing"},
    {"id": "1004", "node": "db", "subject": "postgresql.service", "state": "firing"},
    {"id": "2005", "node": "web", "subject": "ca.service", "state": "firing"},
    {"id": "3006", "node": "dc1", "subject": "dc1", "state": "over"},
    {"id": "4007", "node": "web", "subject": "1004", "state": "firing"},
]


@pytest.fixture(autouse=True)
def agent_with_alerts(home: Home) -> Iterator[None]:
    async def alerts(link, params):
        yield {"rows": [{"name": "failed", "mesh": "alpha", **alert} for alert in ALERTS]}

    agent = CannedAgent(home, "alpha.gateway.aaaaaa")
    agent.more_methods = {"alerts": alerts}
    with agent:
        yield


@pytest.mark.parametrize(
    ("text", "alert_id"),
    [("db", "1004"), ("ca", "2005"), ("db0", "db01"), ("1004", "1004")],
    ids=["host before prefix", "service before prefix", "prefix", "id before subject"],
)
def test_full_id_wins_over_a_name_and_a_name_over_an_id_prefix(qd: Qd, text: str, alert_id: str) -> None:
    assert qd.json("ack", text)[0]["target"] == alert_id
    assert qd.json("alerts", "show", text)["id"] == alert_id


def test_name_whose_alert_has_just_resolved_selects_no_other_alert(qd: Qd) -> None:
    assert qd("ack", "dc1") != 0 and "dc1: no such alert" in qd.err
    assert qd.json("alerts", "show", "dc1")["id"] == "3006"
