"""The rules that are in force for a spec and the contacts of its mesh."""

import pytest

from agent.alerts.evaluate.matchers import RuleMatcher, can_never_fire
from agent.spec.alert_rules import AlertRule
from agent.spec.builtin_alerts import BUILTIN, JOB_ALERT, active_rules, omitted_contact_warnings
from agent.spec.parser import read_spec
from agent.spec.spec_file import AlertSpec
from discovery.errors import LocalError

DISK = AlertSpec(name="disk", when="fleet disk>90")
FAILING = AlertSpec(name="failing", when="failures", run=["/bin/page"])
DOWN = AlertSpec(name="down", when="fleet state:dead", to=["oncall"])
CONTACTS = {"phone": 7_000, "mail": 5_000}


def host_down(keys: str) -> list[AlertSpec]:
    return read_spec(f'[[alert]]\nname = "host down"\n{keys}').alert


def names(rules: list[AlertRule]) -> list[str]:
    return [rule.name for rule in rules]


def test_job_without_a_majority_is_reported_to_those_who_hear_of_dead_nodes() -> None:
    *rest, added = active_rules([DISK, FAILING, DOWN])
    assert names(rest) == ["disk", "failing", "down"]
    assert (added.name, added.to, added.run) == (JOB_ALERT.name, ["oncall"], [])
    assert active_rules([DISK, FAILING])[-1].run == ["/bin/page"]
    assert JOB_ALERT.name in names(active_rules([DOWN], CONTACTS))


def test_mesh_without_contacts_has_only_the_rules_of_its_spec() -> None:
    own = AlertSpec(name="patching", when="jobs state:failed", to=["ops"])
    no_pauses = read_spec(f'[[alert]]\nname = "{JOB_ALERT.name}"\nenabled = false').alert
    for alerts in ([], [DISK], [DOWN, own]):
        assert names(active_rules(alerts)) == [alert.name for alert in alerts]
    assert names(active_rules([DOWN, *no_pauses])) == ["down"]


def test_built_in_alerts_go_to_all_contacts_from_the_first_on() -> None:
    rules = active_rules([], CONTACTS)
    assert names(rules) == list(BUILTIN)
    assert all((rule.to, rule.builtin, rule.since_ms) == (["mail", "phone"], True, 5_000) for rule in rules)
    assert [rule.to for rule in active_rules([], any_contact=True)] == [[]] * len(BUILTIN)


@pytest.mark.parametrize("rule", BUILTIN.values(), ids=BUILTIN)
def test_built_in_alert_is_an_ordinary_rule(rule: AlertRule) -> None:
    assert RuleMatcher(rule, "alpha").view == rule.when.split()[0] and not can_never_fire(rule)


@pytest.mark.parametrize(
    ("keys", "expected", "is_left_out"),
    [
        ('for = "5m"', ("fleet state:dead", "5m", ["mail", "phone"], [], True), False),
        ("for = 0", ("fleet state:dead", 0, ["mail", "phone"], [], True), False),
        ('when = "fleet db"', ("fleet db", "30s", ["mail", "phone"], [], True), False),
        ("to = []", ("fleet state:dead", "30s", [], [], True), False),
        ('run = ["page"]', ("fleet state:dead", "30s", ["mail", "phone"], ["page"], True), False),
        ('when = "fleet db"\nto = ["phone"]', ("fleet db", 0, ["phone"], [], False), True),
        ('when = "fleet db"\nrun = ["page"]', ("fleet db", 0, [], ["page"], False), True),
        ('when = "fleet db"\nto = ["mail", "phone"]', ("fleet db", 0, ["mail", "phone"], [], False), False),
    ],
)
def test_alert_with_a_built_in_name_changes_or_replaces_it(
    keys: str, expected: object, is_left_out: bool
) -> None:
    (rule,) = (rule for rule in active_rules(host_down(keys), CONTACTS) if rule.name == "host down")
    assert (rule.when, rule.for_, rule.to, rule.run, rule.builtin) == expected
    assert ["leaves out mail" in line for line in omitted_contact_warnings([rule], CONTACTS)] == [
        True
    ] * is_left_out


def test_changed_built_in_alert_is_in_force_without_a_contact() -> None:
    (rule,) = active_rules(host_down('run = ["page"]'))
    assert (rule.when, rule.for_, rule.to) == ("fleet state:dead", "30s", [])


def test_enabled_false_turns_any_alert_off() -> None:
    own = AlertSpec(name="disk", when="fleet disk>90", to=["oncall"], enabled=False)
    assert names(active_rules([own, *host_down("enabled = false")], CONTACTS)) == list(BUILTIN)[1:]


def test_alert_without_when_is_refused_with_the_built_in_names() -> None:
    with pytest.raises(LocalError, match=r"alert host dwon: no `when`; .* host down, service failed"):
        read_spec('[[alert]]\nname = "host dwon"\nenabled = false')
