"""Routes through real agents and `qd`: refusal, preview, escalation, and hours that outlast the sender."""

import signal
from datetime import UTC, datetime

import pytest

from tests.agent.alerts.route.test_timetable import route
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet
from tests.fleet.test_alerts import add_contact, alerts
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


def test_alerts_follow_their_routes_across_a_failover(fleet: Fleet) -> None:
    def apply(*words, **dba_keys):
        path = fleet.home / "fleet.toml"
        path.write_text(
            '[[alert]]\nname = "host down"\nfor = 0\nseverity = "warning"\n'
            + route(["dba"], on="tag.role=db", **dba_keys)
            + route(["boss"], on="node=a", after="1s")
            + route(["dba"], on="node=a")
            + route(["boss"], on="tag.role=db", after="1h")
        )
        return fleet.qd("apply", str(path), *words)

    def row_of_db():
        return next((row for row in alerts(fleet) if row["node"] == "db"), {})

    hour = datetime.now(UTC).hour
    later = {"hours": f"{(hour + 3) % 24}:00-{(hour + 4) % 24}:00", "timezone": "UTC"}
    with AlertReceiver() as dba, AlertReceiver() as boss:
        [sender] = fleet.boot("a")  # The agent that started first sends.
        [standby] = fleet.boot("b")
        [db] = fleet.boot("db", flags=("--tag", "role=db"))
        fleet.converged([sender, standby, db])
        add_contact(fleet, "dba", dba.url, "--no-test")
        refused = apply("--dry-run")
        assert refused.returncode == 2 and "qd contacts add boss URL" in refused.stderr
        add_contact(fleet, "boss", boss.url, "--no-test", "--no-builtin")
        applied = apply("--yes", **later)
        assert applied.returncode == 0, applied.stderr
        assert "dba would lose the hours" in applied.stderr and "no contact covers" in applied.stderr

        db.signal(signal.SIGKILL)
        wait_until(lambda: row_of_db().get("upcoming"), "the alert waits", 60)
        row = row_of_db()
        assert [(each["to"], each["escalation"]) for each in row["upcoming"]] == [
            ("dba", False),
            ("boss", True),  # a warning escalates an hour after its first delivery
        ]
        assert (row["severity"], row["notified"]) == ("warning", [])
        db.start()
        wait_until(lambda: row_of_db().get("state") == "over", "the alert resolves", 60)
        fleet.converged([sender, standby, db])

        sender.signal(signal.SIGKILL)
        dba.wait("a is dead")
        boss.wait("a is dead")
        assert not dba.of("db is dead", "info")
        assert apply("--yes").returncode == 0
        assert dba.wait("db is dead", "info")["title"].startswith("summary: ")
        assert not dba.of("db is dead") and not boss.of("db is dead")
