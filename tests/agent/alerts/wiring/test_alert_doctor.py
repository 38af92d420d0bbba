"""Tests the verdict of `qd doctor` on alerting."""

from agent.alerts.route.receivers import Receivers
from agent.alerts.wiring.alert_doctor import check_alerting, check_coverage
from agent.spec.alert_rules import ReceiverNeeds
from agent.spec.spec_file import AlertSpec


def test_failed_deliveries_are_a_warning_but_a_contact_that_two_other_hosts_have_is_not(tmp_path):
    failures = dict.fromkeys("xy", "a: no route")
    [row] = check_alerting([], {"x": 2}, Receivers(tmp_path), [ReceiverNeeds(("b",))], failures)
    assert (row["ok"], row["text"]) == (None, "2 notifications not sent to a: no route")


def test_old_rule_whose_coverage_is_unchanged_is_no_warning():
    assert check_coverage([AlertSpec(name="dead", when="fleet state:dead")], ()) == []
