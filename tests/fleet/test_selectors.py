"""Tests selectors, silences and maintenance windows through real agents and `qd`."""

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet
DAEMON = '[[daemon]]\nname = "api"\ncommand = ["sleep", "600"]\non = "node:web-*"\nall = true\n'
WINDOW = '[[silence]]\non = "tag.role:db"\nschedule = "0 * * * *"\nfor = "2h"\ntimezone = "UTC"\n'


def succeed(fleet: Fleet, *words: str) -> str:
    done = fleet.qd(*words)
    assert done.returncode == 0, done.stderr
    return done.stderr


def apply(fleet: Fleet, text: str) -> str:
    path = fleet.home / "selectors.toml"
    path.write_text(text)
    return succeed(fleet, "apply", str(path))


def wait_for_hold(fleet: Fleet, reason: str) -> None:
    wait_until(
        lambda: [row["reason"] for row in fleet.qd_json("alerts") if row["name"] == "by tag"] == [reason],
        lambda: f"{reason}: {fleet.qd_json('alerts')}",
    )


def test_script_cordons_hosts_by_wildcard_on_a_fresh_mesh(fleet: Fleet) -> None:
    for name in ("web-1", "web-2", "db-1"):
        fleet.boot(name)
    wait_until(lambda: [row["state"] for row in fleet.qd_json("nodes")] == ["alive"] * 3)
    succeed(fleet, "cordon", "node=web-*")
    wait_until(
        lambda: {row["name"] for row in fleet.qd_json("nodes") if row["cordoned"]} == {"web-1", "web-2"}
    )


def test_rule_by_tag_notifies_after_its_window_and_silence(fleet: Fleet) -> None:
    fleet.boot("web-1")
    succeed(fleet, "tag", "web-1", "role=db")
    with AlertReceiver() as receiver:
        rule = f'[[alert]]\nname = "by tag"\nwhen = "daemons tag.role=db,web name=api"\nto = ["{receiver.url}"]\n'
        assert "alert by tag covers services of 1 host: web-1" in apply(fleet, DAEMON + rule + WINDOW)
        wait_for_hold(fleet, "its host is in a maintenance window")
        assert [row["name"] for row in fleet.qd_json("view", "daemons tag.role=db")] == ["api"]
        assert fleet.qd_json("view", "daemons tag.role=web") == []

        succeed(fleet, "silence", "daemons tag.role=db", "--for", "1h")
        apply(fleet, DAEMON + rule + 'again = "1h"\n')
        wait_for_hold(fleet, "silenced")
        assert receiver.received == []
        succeed(fleet, "silence", "daemons tag.role=db", "--for", "0")
        receiver.wait("api")
