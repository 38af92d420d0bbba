"""Invalid routes are refused with their key and a fix, and severities have one order of precedence."""

import pytest

from agent.spec.alert_rules import severity_of
from agent.spec.builtin_alerts import routed_rules
from agent.spec.parser import read_spec
from discovery.errors import LocalError
from tests.agent.alerts.route.test_timetable import SHOP, route
from tests.manual import examples


def test_examples_of_the_manual_are_valid():
    for text in examples("[["):
        if "[[route]]" in text:
            assert len(read_spec(text).route) == text.count("[[route]]")


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (route(""), "`to`"),
        (route(["json://user:word@127.0.0.1/"]), "`to`: the URL contains a login"),
        (route("a", alerts=[]), "`alerts`"),
        (route("a", alerts=["disk ful"]), "`alerts`: no alert 'disk ful'; did you mean 'disk full'"),
        (route("a", hours="08:00-22:00"), "`hours`: needs a time zone"),
        (route("a", hours="08:00-24:01", timezone="UTC"), "`hours`: .* not a time range"),
        (route("a", hours="", timezone="UTC"), "`hours`: .* not a time range"),
        (route("a", hours="08:00-8:00", timezone="UTC"), "`hours`: .* at the same time"),
        (route("a", hours="08:00-22:00", timezone="Berlin"), "`timezone`: unknown time zone"),
        (route("a", after="0s"), "`after`: not between"),
    ],
)
def test_invalid_route_is_refused(spec, message):
    with pytest.raises(LocalError, match=message):
        read_spec(spec)


@pytest.mark.parametrize(
    ("name", "of_rule", "of_check", "expected"),
    [
        ("check failed", None, None, "critical"),
        ("check failed", "warning", None, "warning"),
        ("check failed", "warning", "critical", "critical"),
        ("certificate expires", None, "critical", "warning"),
        ("certificate expires", "critical", None, "critical"),
        ("slow", None, "warning", "warning"),
        ("slow", "warning", "critical", "warning"),
    ],
)
def test_severity_of_an_alert_about_a_check(name, of_rule, of_check, expected):
    text = ""
    for table, severity in ((SHOP, of_check), (f'[[alert]]\nname = "{name}"\nwhen = "checks"\n', of_rule)):
        text += table + (f'severity = "{severity}"\n' if severity else "")
    [rule] = routed_rules(read_spec(text), {}, ())
    assert severity_of(rule, ["shop"]) == expected


@pytest.mark.parametrize("chars", [64, 2048])
def test_route_takes_a_url_as_long_as_a_rule_does(chars):
    url = "json://127.0.0.1/".ljust(chars, "a")
    text = route([url])
    assert read_spec(text).route[0].to == [url]
