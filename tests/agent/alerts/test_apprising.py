"""Tests what Apprise's services get: one key for start and end of an incident, and text that stays as it is."""

from __future__ import annotations

import json
import subprocess
import sys
from types import SimpleNamespace
from typing import Any

import pytest

from agent.alerts import apprising

TEXT = "web-1: degraded: <lost+found> & more *x* @everyone"
KEY, UUID = "a" * 20, "aaaaaaaa-bbbb-cccc-dddd-eeeeeeeeeeee"
INCIDENTS = {
    f"pagerduty://{KEY}@{KEY}": ("dedup_key", "k3f9a2"),
    f"pagerduty://{KEY}@{KEY}/web/db?region=eu&action=map": ("dedup_key", "k3f9a2"),
    f"splunk://db@{KEY}": ("entity_id", "Apprise/db/k3f9a2"),
    f"victorops://db@{KEY}/rack/3": ("entity_id", "rack/3/k3f9a2"),
    f"goalerts://127.0.0.1/{UUID}": ("dedup", "k3f9a2"),
    f"ilert://{KEY}": ("alertKey", "k3f9a2"),
}
"""URL → name of the incident's key in the request, and its value."""
SHOWN = {
    "tgram://123456789:abcdefg_hijklmnop/12315544": "&lt;lost+found&gt; &amp; more *x*",
    "mailto://127.0.0.1?from=a@b.example&to=c@d.example&mode=insecure": "<lost+found> & more *x*",
    f"slack://T1JJ3T3L2/A1BRTD4JD/{KEY}abcd/#a": "&lt;lost+found&gt; &amp; more *x*",
    f"discord://4174216298/{KEY}": r"<lost+found> & more \*x\* @​everyone",
    f"mmost://127.0.0.1/{KEY}": r"<lost+found> & more \*x\* @​everyone",
    f"workflows://127.0.0.1:443/{KEY}/abc": r"\<lost\+found\> & more \*x\*",
    "json://127.0.0.1/?method=POST": "<lost+found> & more *x*",
}
"""URL → the text in the request that this service shows as TEXT."""


def requests_for(*asked: tuple[str, str], **fields: str) -> list[list[Any]]:
    """Returns the requests for (URL, type of notification)."""
    common = {"title": "host down: web-1", "body": TEXT, "id": "k3f9a2", **fields}
    given = json.dumps([{**common, "url": url, "type": kind} for url, kind in asked])
    argv = [sys.executable, "-W", "ignore", "-m", "tests.agent.alerts.sent_requests"]
    done = subprocess.run(argv, input=given, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    found: list[list[Any]] = json.loads(done.stdout)
    return found


@pytest.mark.slow
def test_end_of_an_alert_closes_the_incident_that_its_start_opened() -> None:
    kinds = ("failure", "success", "info")
    found = iter(requests_for(*((url, kind) for url in INCIDENTS for kind in kinds)))
    for url, (name, value) in INCIDENTS.items():
        start, end, test = (json.loads(next(found)[0][2]) for _ in kinds)
        assert start[name] == end[name] == test[name] == value, url
        assert (start != end) and set(test) == set(start), url


@pytest.mark.slow
def test_opsgenie_alert_is_closed_by_its_alias() -> None:
    for url, api in (
        (f"opsgenie://{UUID}?region=eu", "https://api.eu.opsgenie.com/v2/alerts"),
        (f"jira://{UUID}", "https://api.atlassian.com/jsm/ops/integration/v2/alerts"),
    ):
        ((opened, _, body, _),), ((closed, params, *_),) = requests_for((url, "failure"), (url, "success"))
        assert (opened, json.loads(body)["alias"]) == (api, "k3f9a2")
        assert (closed, params) == (f"{api}/k3f9a2/close", {"identifierType": "alias"})


@pytest.mark.slow
def test_incident_has_the_severity_and_the_host_unless_the_url_sets_them() -> None:
    labels = {"host": "db-1", "severity": "warning"}
    expected = {
        f"pagerduty://{KEY}@{KEY}": {"severity": "warning", "source": "db-1", "custom_details": labels},
        f"pagerduty://{KEY}@{KEY}/rack?severity=error": {"severity": "error", "source": "rack"},
        f"opsgenie://{UUID}": {"priority": "P3", "details": {**labels, "type": "warning"}},
        f"jira://{UUID}?priority=5": {"priority": "P5", "details": {**labels, "type": "warning"}},
        f"splunk://db@{KEY}": {"message_type": "WARNING"},
        f"goalerts://127.0.0.1/{UUID}?+host=rack": {"meta": {**labels, "host": "rack"}},
        f"ilert://{KEY}": {"labels": labels},
        f"firehydrant://{KEY}": {"level": "WARN", "annotations": labels},
        f"squadcast://{KEY}": {"tags": labels},
        f"opsimate://{KEY}@127.0.0.1": {"severity": "warning"},
        f"incidentio://{KEY}/{KEY}": {"metadata": labels},
        f"pagertree://int_{KEY[:11]}": {"meta": labels},
    }
    found = requests_for(*((url, "failure") for url in expected), **labels)
    for (url, fields), ((_, _, body, _),) in zip(expected.items(), found, strict=True):
        sent = json.loads(body)
        sent = sent.get("payload", sent)
        assert {name: sent.get(name) for name in fields} == fields, url


@pytest.mark.slow
def test_incident_of_a_test_is_closed_again() -> None:
    pagerduty = f"pagerduty://{KEY}@{KEY}"
    urls = (pagerduty, f"{pagerduty}?action=trigger", f"opsgenie://{UUID}", *INCIDENTS, f"signl4://{KEY}")
    mapped, fixed, opsgenie, *others = requests_for(
        *((url, "info") for url in urls), id="test", severity="critical"
    )
    assert [json.loads(body)["event_action"] for _, _, body, _ in mapped] == ["trigger", "resolve"]
    assert len(fixed) == 1
    assert json.loads(opsgenie[0][2])["priority"] == "P1"
    assert opsgenie[1][0].endswith("/test/close")
    assert all(opened != closed for opened, closed in others)


@pytest.mark.slow
def test_webhook_of_discord_keeps_its_thread() -> None:
    hook = f"https://discord.com/api/webhooks/4174216298/{KEY}"
    urls = (
        f"{hook}?thread_id=77",
        f"{hook}?wait=true&thread_id=77",
        f"discord://4174216298/{KEY}?thread_id=77",
    )
    found = requests_for(*((url, "failure") for url in (*urls, f"{hook}?thread=77")))
    assert [params for ((_, params, *_),) in found] == [{"thread_id": "77"}] * 4


def test_every_service_with_incidents_is_known_as_one() -> None:
    from apprise.plugins import N_MGR

    from agent.alerts.deliver.incidents import incident_key
    from agent.secrets.contact_url import INCIDENT_SERVICES

    schemes = [scheme for each in N_MGR.plugins() if incident_key(each) for scheme in each.schemas(each)]
    assert (
        "pagerduty" in schemes and [each for each in schemes if not each.startswith(INCIDENT_SERVICES)] == []
    )


@pytest.mark.slow
def test_plain_text_stays_plain_at_every_service() -> None:
    found = requests_for(*((url, "failure") for url in SHOWN))
    for (url, shown), ((_, _, body, _),) in zip(SHOWN.items(), found, strict=True):
        text = body if url.startswith("mailto") else json.dumps(json.loads(body), ensure_ascii=False)
        assert shown.replace("\\", "\\\\") in text.replace("=\n", ""), (url, text)


def test_ntfy_rings_louder_for_trouble_unless_the_url_says_otherwise() -> None:
    url = "ntfy://127.0.0.1:8090/topic"
    found = requests_for((url, "failure"), (url, "success"), (f"{url}?priority=min&tags=house", "failure"))
    assert [(headers.get("X-Priority"), headers["X-Tags"]) for ((*_, headers),) in found] == [
        ("high", "rotating_light"),
        (None, "white_check_mark"),
        ("min", "house"),
    ]


ONE_SERVICE = """
import json, sys
import apprise
from agent.alerts.apprising import plugin_of, service_of
asset = apprise.AppriseAsset()
urls = json.load(sys.stdin)
made = [service_of(url, asset) for url in urls]
assert "apprise.plugins.zulip" not in sys.modules
for url, service in zip(urls, made):
    usual = apprise.Apprise.instantiate(url, asset)
    assert (service and service.url()) == (usual and usual.url()), url
from apprise.plugins import N_MGR
assert all(plugin_of(scheme) in (None, N_MGR[scheme]) for scheme in N_MGR.schemas())
assert service_of(f"victorops://db@{20 * 'a'}", asset) is not None
"""


@pytest.mark.slow
def test_common_service_is_made_as_by_apprise_without_loading_the_others() -> None:
    urls = json.dumps([*SHOWN, "ntfys://127.0.0.1/topic", "tgram://no-token"])
    done = subprocess.run(
        [sys.executable, "-c", ONE_SERVICE], input=urls, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("scheme", "title_maxlen", "amalgamate", "char", "most"),
    [
        ("chat", 50, False, "x", 100),
        ("chat", 0, False, "x", 79),
        ("chat", 50, True, "x", 79),
        ("chat", 50, False, "&", 20),
        ("chat", 50, False, "\n", 50),
        ("chat", 50, False, "*", 50),
        ("chat", 50, False, "🔥", 50),
        ("ntfys", 50, False, "x", 3900),
        ("ntfy", 50, False, "ü", 1299),
    ],
)
def test_text_is_measured_in_its_longest_encoding(scheme, title_maxlen, amalgamate, char, most):
    service = SimpleNamespace(
        body_maxlen=100, title_maxlen=title_maxlen, overflow_amalgamate_title=amalgamate
    )
    assert apprising.fits(service, scheme, "title", apprising.escaped, char * most)
    assert not apprising.fits(service, scheme, "title", apprising.escaped, char * (most + 1))


@pytest.mark.parametrize(("limit", "text"), [(10, "0123456789"), (9, "01… (cut)"), (0, "… (cut)")])
def test_text_is_cut_to_the_longest_start_that_fits(limit, text):
    assert apprising.fitted("0123456789", lambda body: len(body) <= limit) == text


@pytest.mark.parametrize(("query", "timeouts_s"), [("", (10, 30)), ("?cto=1", (1, 2)), ("?rto=2", (1, 2))])
def test_service_hides_no_failure_and_keeps_timeouts_from_the_url(monkeypatch, query, timeouts_s):
    service = SimpleNamespace(retry=3, optional=True, socket_connect_timeout=1, socket_read_timeout=2)
    monkeypatch.setattr(apprising, "service_of", lambda url, asset: service)
    apprising._configured_service(f"ntfy://127.0.0.1/a{query}")
    assert (service.retry, service.optional) == (0, False)
    assert (service.socket_connect_timeout, service.socket_read_timeout) == timeouts_s


def test_ntfy_notification_links_to_no_external_icon():
    code = (
        "from apprise import NotifyType; from agent.alerts import apprising;"
        "print(apprising._configured_service('ntfy://127.0.0.1/a').image_url(NotifyType.INFO))"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "None\n"


@pytest.mark.parametrize(("status", "is_closed"), [(202, True), (404, False), (None, False)])
def test_incident_counts_as_closed_only_after_a_successful_response(monkeypatch, status, is_closed):
    def post(url, **options):
        assert url.endswith("/team%2Fx/close")
        assert (options["verify"], options["headers"]["Authorization"]) == (True, "GenieKey key")
        if status is None:
            raise apprising.requests.ConnectionError
        return SimpleNamespace(status_code=status)

    monkeypatch.setattr(apprising.requests, "post", post)
    service = SimpleNamespace(
        region_name="eu",
        alias="team/x",
        app_desc="",
        apikey="key",
        verify_certificate=True,
        request_timeout=30,
    )
    assert apprising.close_by_alias(service, "opsgenie", "note") == is_closed
