"""Tests who hears of a job without a majority, without a rule in the spec."""

from __future__ import annotations

from agent.core.spec.alert_rules import JOB_ALERT, with_job_alert
from agent.core.spec.spec_file import AlertSpec

DISK = AlertSpec(name="disk", when="fleet disk>90")
FAILING = AlertSpec(name="failing", when="failures", run=["/bin/page"])
DOWN = AlertSpec(name="down", when="fleet state:dead", to=["oncall"])


def test_job_without_a_majority_is_reported_to_those_who_hear_of_dead_nodes() -> None:
    *rest, added = with_job_alert([DISK, FAILING, DOWN])
    assert rest == [DISK, FAILING, DOWN]
    assert (added.name, added.to, added.run) == (JOB_ALERT, ["oncall"], [])
    assert with_job_alert([DISK, FAILING])[-1].run == ["/bin/page"]


def test_spec_without_receivers_or_with_its_own_rule_for_jobs_stays_as_it_is() -> None:
    own = AlertSpec(name="patching", when="jobs state:failed", to=["ops"])
    for alerts in ([], [DISK], [DOWN, own]):
        assert with_job_alert(alerts) == alerts
