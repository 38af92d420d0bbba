"""Tests which failed runs of a heartbeat fire an alert although no poll saw them."""

import pytest

from agent.spec.alert_rules import AlertRule
from tests.agent.alerts.one_sender import Mesh
from tests.agent.alerts.test_check_matches import check, on


def after_failure(age_s=0, rule_age_s=10**6, builtin=True, **fields):
    mesh = Mesh()
    poll_ms = mesh.now.ms + 1000
    mesh.rules = [
        AlertRule(
            name="job",
            when="checks state:down",
            to=["a"],
            builtin=builtin,
            since_ms=poll_ms - rule_age_s * 1000,
        )
    ]
    mesh.restart()
    failure = {"at_ms": poll_ms - age_s * 1000, "reason": "exit status 7", **on(2)[0]}
    mesh.checks = [
        check(**{"state": "up", "kind": "heartbeat", "hosts": on(2), "last_failure": failure, **fields})
    ]
    mesh.run(1)
    return mesh


@pytest.mark.parametrize(
    ("situation", "fires"),
    [
        ({"age_s": 43_200}, True),
        ({"age_s": 43_201}, False),
        ({"age_s": 600, "builtin": False}, True),
        ({"age_s": 601, "builtin": False}, False),
        ({"age_s": 11, "rule_age_s": 10}, False),
    ],
)
def test_failure_fires_only_if_it_is_recent_and_newer_than_the_rule(situation, fires):
    assert bool(after_failure(**situation).known_alerts.alerts) == fires


def test_alert_describes_the_failed_run_and_is_not_repeated_after_a_failover():
    mesh = after_failure(since_ms=900_000, failure_lines=["locked"])
    (_, failed), _ = mesh.notifications(3)
    assert "exit status 7" in failed.text
    assert "locked" in failed.text
    assert (failed.fields["node"], failed.fields["since_ms"]) == ("n2", 0)
    mesh.restart()
    assert mesh.titles(3) == []


def test_heartbeat_that_is_down_is_described_by_its_current_reason():
    [alert] = after_failure(state="down", reason="no run today").known_alerts.all_firing()
    assert "no run today" in alert.text
