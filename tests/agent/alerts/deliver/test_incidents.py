"""Tests the parameters that the URL of an incident service gets for one alert."""

from types import SimpleNamespace
from urllib.parse import parse_qsl

import pytest

from agent.alerts.deliver.incidents import incident_key, incident_url
from agent.alerts.records.send_attempt import SendRequest

LABELS = {"+severity": "warning", "+host": "db-1"}


def service(actions=("map",), source="default", dedup=None):
    return SimpleNamespace(
        template_args={"action": {"values": actions}, "dedup": {}},
        template_tokens={"source": {"default": "default"}},
        source=source,
        dedup=dedup,
    )


@pytest.mark.parametrize(
    ("scheme", "query", "options", "alert", "expected"),
    [
        ("pagerduty", "", {}, {}, LABELS | {"source": "db-1"}),
        ("pagerduty", "", {"source": "rack"}, {}, LABELS),
        ("pagerduty", "", {}, {"host": ""}, {"+severity": "warning"}),
        ("opsgenie", "", {}, {}, LABELS | {"priority": "3"}),
        ("jira", "", {}, {"severity": "critical"}, LABELS | {"+severity": "critical", "priority": "1"}),
        ("jira", "?Priority=5&%2Bhost=rack", {}, {}, LABELS | {"Priority": "5", "+host": "rack"}),
        ("pagertree", "", {}, {}, {"-severity": "warning", "-host": "db-1"}),
        ("splunk", "?dedup=db&action=info", {"dedup": "db"}, {}, {"dedup": "db/x", "action": "info"}),
    ],
)
def test_url_gets_a_key_for_the_alert_and_the_defaults_that_it_lacks(scheme, query, options, alert, expected):
    request = SendRequest(
        f"{scheme}://127.0.0.1{query}", id="x", **{"severity": "warning", "host": "db-1", **alert}
    )
    url = incident_url(request, service(**options), scheme)
    parameters = dict(parse_qsl(url.partition("?")[2], keep_blank_values=True))
    assert parameters == {"dedup": "x", "action": "map", **expected}


def test_service_that_cannot_close_anything_has_no_incident_key():
    assert incident_key(service(actions=("send",))) == ""
