"""Tests what Apprise's services get: one key for start and end of an incident, and text that stays as it is."""

import io
import json
import logging
import subprocess
import sys
import time
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
import requests

from agent.alerts import apprising
from agent.alerts.deliver.sessions import STORE_MAX_CHARS, STORE_PREFIX
from agent.alerts.records.send_attempt import TEST_ID, SendFailure, SendRequest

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


TOPIC = "ntfy://127.0.0.1/ann"
TOPICS = f"{TOPIC}/bob?mode=private"
PAGER = f"goalerts://127.0.0.1/{UUID}"
CHAT = f"mmost://127.0.0.1/{KEY}"


class SendingProcess:
    """Runs `apprising.main` in this process, and answers its HTTP requests."""

    def __init__(self):
        self.sys = SimpleNamespace()
        self.signal = Mock()
        self.outcomes = []
        """For each next request: an HTTP status, an exception, or None to hang until the alarm."""
        self.bodies = []

    def respond(self, request):
        self.bodies.append(json.loads(request.body or "{}"))
        outcome = self.outcomes.pop(0) if self.outcomes else 200
        if outcome is None:
            self.signal.alarm.assert_called_with(apprising.ALL_TARGETS_S)
            _, handler = self.signal.signal.call_args.args
            handler()
        if isinstance(outcome, Exception):
            raise outcome
        response = requests.Response()
        response.status_code = outcome or 200
        response.raw = io.BytesIO(b"{}")
        return response

    def run(self, url, **fields):
        """Returns the failure that the agent would read, or None."""
        given = {"title": "my_app", "body": TEXT, "type": "failure", "id": "k3f9a2", **fields}
        self.sys.stdin = io.BytesIO(msgspec.json.encode(SendRequest(url, **given)))
        self.sys.stderr = io.StringIO()
        try:
            status = apprising.main()
        except SystemExit as error:
            status = error.code
        lines = self.sys.stderr.getvalue().splitlines()
        return msgspec.json.decode(lines[-1], type=SendFailure) if status else None


@pytest.fixture
def process(monkeypatch):
    process = SendingProcess()
    monkeypatch.setattr(
        requests.Session, "send", lambda session, request, **options: process.respond(request)
    )
    # The threads of Apprise's pool end with the test. They would slow down the virtual clock of all later tests.
    monkeypatch.setattr("apprise.apprise._shared_executor", None)
    monkeypatch.setattr(apprising, "sys", process.sys)
    monkeypatch.setattr(apprising, "signal", process.signal)
    monkeypatch.setattr(apprising, "os", SimpleNamespace(_exit=sys.exit))
    monkeypatch.setattr(apprising, "trust_host_and_mozilla", Mock())
    logger = logging.getLogger("apprise")
    for name in ("handlers", "propagate", "level"):
        monkeypatch.setattr(logger, name, getattr(logger, name))
    return process


@pytest.mark.parametrize(
    ("query", "text"), [("", "my\\_app\r\n\\*x\\* @\u200ball"), ("?format=text", "my_app\r\n*x* @all")]
)
def test_markdown_chat_gets_no_markup_or_mention_unless_the_url_sets_a_format(process, query, text):
    assert process.run(CHAT + query, body="*x* @all") is None
    assert [(body["text"], body["username"]) for body in process.bodies] == [(text, "Quarterdeck")]


@pytest.mark.parametrize(("query", "is_cut"), [("", True), ("?overflow=upstream", False)])
def test_long_text_is_cut_unless_the_url_handles_overflow(process, query, is_cut):
    process.run(CHAT + query, body="x" * 20_000)
    assert [body["text"].endswith(apprising.CUT) for body in process.bodies] == [is_cut]


def test_incident_is_opened_and_closed_under_the_id_of_its_alert(process):
    for kind in ("failure", "info", "success"):
        assert process.run(PAGER, type=kind) is None
    assert [body["dedup"] for body in process.bodies] == ["k3f9a2"] * 3
    assert [body.get("action") for body in process.bodies] == [None, None, "close"]


@pytest.mark.parametrize(("severity", "kind"), [("warning", "warning"), ("critical", "failure")])
def test_incident_of_an_event_has_the_type_of_its_severity(process, monkeypatch, severity, kind):
    notify = Mock()
    monkeypatch.setattr("apprise.Apprise.notify", notify)
    process.run(PAGER, type="info", severity=severity)
    assert notify.call_args.kwargs["notify_type"] == kind
    assert notify.call_args.kwargs["body_format"] == "text"


def test_incident_that_only_its_alias_can_close_is_not_left_to_apprise(process, monkeypatch):
    monkeypatch.setattr(apprising, "CLOSED_BY_ALIAS", ("goalerts",))
    monkeypatch.setattr(apprising, "close_by_alias", Mock(return_value=False))
    assert process.run(PAGER, type="success") == SendFailure("the service rejected it")
    assert process.bodies == []


@pytest.mark.parametrize(
    ("query", "statuses", "is_sent"),
    [("", [200, 200], True), ("", [200, 500], False), ("", [500], False), ("?action=trigger", [200], True)],
)
def test_trial_incident_is_closed_after_a_pause_if_it_was_opened_and_can_be_closed(
    process, query, statuses, is_sent
):
    process.outcomes = list(statuses)
    began_s = time.monotonic()
    assert (process.run(PAGER + query, id=TEST_ID) is None) == is_sent
    assert [body.get("action") for body in process.bodies] == [None, "close"][: len(statuses)]
    assert time.monotonic() - began_s >= 4.9 * (len(statuses) - 1)


@pytest.mark.parametrize("action", ["send", "ping"])
@pytest.mark.parametrize(
    ("outcome", "failure"),
    [
        (200, None),
        (400, SendFailure("answered 400", 400)),
        (429, SendFailure("answered 429", 429)),
        (
            requests.ConnectTimeout(),
            SendFailure("no connection in time", unreached=True, never_connected=True),
        ),
    ],
)
def test_sending_process_makes_one_request_and_reports_its_outcome(process, action, outcome, failure):
    process.outcomes = [outcome]
    assert process.run(TOPIC if action == "send" else "http://127.0.0.1/ping", action=action) == failure
    assert len(process.bodies) == 1
    apprising.trust_host_and_mozilla.assert_called_once()


def test_sending_process_with_a_bug_quotes_no_url(process):
    process.outcomes = [KeyError("secret")]
    assert process.run("http://127.0.0.1/secret", action="ping") == SendFailure(
        "sending failed with KeyError"
    )


@pytest.mark.parametrize(
    ("problem", "failure"), [("", None), ("no chat", SendFailure("no chat", bad_url=True))]
)
def test_url_check_sends_nothing(process, monkeypatch, problem, failure):
    monkeypatch.setattr(apprising, "url_problem", lambda url: problem)
    assert process.run(TOPIC, action="check") == failure
    assert process.bodies == []


@pytest.mark.parametrize(
    ("method", "error"), [("connect", None), ("connect", requests.ConnectTimeout()), ("sendto", None)]
)
def test_connection_probe_exits_before_any_data_is_sent(process, monkeypatch, method, error):
    socket_type = type("Socket", (), {"connect": Mock(side_effect=error), "sendto": Mock()})

    def send(session, request, **options):
        getattr(socket_type(), method)("address")
        return process.respond(request)

    monkeypatch.setattr(apprising, "socket", SimpleNamespace(socket=socket_type))
    monkeypatch.setattr(requests.Session, "send", send)
    assert bool(process.run(TOPIC, action="connect")) == bool(error)
    assert process.bodies == []


@pytest.mark.parametrize("outcome", [500, 429, None])
def test_target_that_fails_or_hangs_is_the_only_one_to_get_the_retry(process, outcome):
    process.outcomes = [200, outcome]
    failure = process.run(TOPICS)
    assert process.run(TOPICS, done=failure.done) is None
    _, failed, retried = (body["topic"] for body in process.bodies)
    assert retried == failed
    assert failure.left_out == {"ann": "target 1", "bob": "target 2"}[failed]
    assert not failure.is_final


@pytest.mark.parametrize(
    ("outcome", "failure", "count"), [(429, SendFailure("answered 429", 429), 1), (None, None, 2)]
)
def test_first_target_ends_the_attempt_if_it_is_busy_but_not_if_it_is_slow(process, outcome, failure, count):
    process.outcomes = [outcome]
    assert process.run(TOPICS) == failure
    assert len(process.bodies) == count


@pytest.mark.parametrize(
    ("statuses", "chars", "is_kept"),
    [
        ([], STORE_MAX_CHARS, True),
        ([], STORE_MAX_CHARS + 1, False),
        ([429], 1, True),
        ([500, 500], 1, True),
        ([requests.ConnectTimeout()] * 2, 1, True),
        ([200, 403], 1, True),
        ([403, 403], 1, False),
    ],
)
def test_session_is_returned_unless_it_is_rejected_or_too_large(
    process, monkeypatch, statuses, chars, is_kept
):
    store = Mock(dump=lambda: "s" * chars)
    monkeypatch.setattr("agent.alerts.deliver.apprise_store.AppriseStore", {"saved": store}.get)
    process.outcomes = list(statuses)
    process.run(TOPICS, store="saved")
    assert (STORE_PREFIX + store.dump() in process.sys.stderr.getvalue().splitlines()) == is_kept
    assert store.end_session.called != is_kept


@pytest.mark.parametrize(("query", "is_used"), [("", True), ("?store=no", False)])
def test_store_is_used_from_the_first_message_unless_the_url_forbids_it(process, monkeypatch, query, is_used):
    install = Mock()
    monkeypatch.setattr("agent.alerts.deliver.apprise_store.AppriseStore.install", install)
    assert process.run(TOPIC + query, store="") is None
    assert install.called == is_used


@pytest.mark.parametrize(("scheme", "key"), [("discord", "thread"), ("json", "thread_id")])
def test_thread_parameter_is_renamed_only_for_a_chat_webhook(monkeypatch, scheme, key):
    monkeypatch.setattr(apprising, "service_of", lambda url, asset: SimpleNamespace(url=url))
    assert apprising._configured_service(f"{scheme}://127.0.0.1/a?wait=1&thread_id=7").url.endswith(
        f"?wait=1&{key}=7"
    )
