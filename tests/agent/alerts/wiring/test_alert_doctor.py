"""Tests the verdict of `qd doctor` on alerting."""

from agent.alerts.route.receivers import Receivers
from agent.alerts.wiring.alert_doctor import check_alerting
from agent.spec.alert_rules import ReceiverNeeds


def test_failed_deliveries_are_a_warning_but_a_contact_that_two_other_hosts_have_is_not(tmp_path):
    failures = dict.fromkeys("xy", "a: no route")
    [row] = check_alerting([], {"x": 2}, Receivers(tmp_path), [ReceiverNeeds(("b",))], failures)
    assert (row["ok"], row["text"]) == (None, "2 notifications not sent to a: no route")
