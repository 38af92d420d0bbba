"""`qd alerts show` with real agents, asked through a node that isn't the sender."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.agent.alerts.route.test_timetable import route
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet
from tests.fleet.test_alerts import add_contact, alerts
from tests.waiting import eventually, wait_until

pytestmark = pytest.mark.fleet

RULES = """
[[alert]]
name = "tagged"
when = "fleet tag.mark=yes"
for = 0

[[alert]]
name = "slow"
when = "fleet name=a"
for = "1h"
to = ["phone"]
"""
TIME = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d"


def test_another_node_shows_the_decision_for_each_contact(fleet: Fleet, tmp_path: Path) -> None:
    def show(*words: str) -> str:
        done = fleet.qd("alerts", "show", *words, "--via", fleet.addr(other))
        assert done.returncode == 0, done.stderr
        return done.stdout

    with AlertReceiver() as receiver:
        [sender] = fleet.boot("a")  # The agent that started first sends.
        [other] = fleet.boot("b")
        fleet.converged([sender, other])
        for name in ("phone", "boss", "dba"):
            add_contact(fleet, name, f"{receiver.url}/{name}", "--no-test")
        spec = tmp_path / "fleet.toml"
        spec.write_text(
            RULES
            + route(["phone"], alerts=["tagged"])
            + route(["boss"], alerts=["tagged"], after="1h")
            + route(["dba"], alerts=["tagged"], on="node=a")
        )
        assert fleet.qd("apply", str(spec), "--yes").returncode == 0
        assert fleet.qd("tag", "b", "mark=yes", "--yes").returncode == 0
        [alert] = wait_until(lambda: [row for row in alerts(fleet) if row["told_at_ms"]], "it is sent")
        assert (alert["by"], alert["decisions"]) == ("a", None)

        page = show(alert["id"][:5])
        assert re.search(rf"^{TIME}  fired$", page, re.MULTILINE), page
        assert re.sub(TIME, "TIME", page).splitlines()[-3:] == [
            "boss   held      until TIME (a route escalates it later: route 2)",
            "dba    left out  route 3: `on` doesn't match",
            "phone  sent      at TIME (route 1)",
        ]
        assert "phone  held      until it has lasted for 60 min" in show("a")  # the pending alert

        key = tmp_path / "key"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "eye", "-f", key], check=True)
        assert fleet.qd("operators", "grant", f"{key}.pub", "--role", "observe", "--via", "b").returncode == 0
        observer = ("--via", fleet.addr(other), "--operator-key", str(key))
        row = fleet.qd_json("alerts", "show", alert["id"], *observer)
        assert [each["decision"] for each in row["decisions"]] == ["held", "left_out", "sent"]
        assert receiver.url not in str(row)

        assert fleet.qd("tag", "b", "mark=no", "--yes").returncode == 0

        @eventually
        def _() -> None:
            page = show("b")
            assert "the resolution has reached phone" in page
            assert "boss   left out  held for as long as it lasted" in page

        unknown = fleet.qd("alerts", "show", "no-such")
        assert unknown.returncode != 0 and "no such alert" in unknown.stderr
        assert fleet.qd("alerts", "--rules", "show", "b").returncode == 2
