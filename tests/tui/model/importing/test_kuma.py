import pytest

from tests.tui.model.importing.imported import SHOP, assert_commented_out, backup, checks, imported, values
from tui.model.importing.conversion import convert
from tui.model.importing.kuma import ACCEPT, Database, read_database

DNS = {"type": "dns", "hostname": "example.org", "port": 53}
PORT = {"type": "port", "hostname": "mail.example.org", "port": 465}
EQUALS = {
    "type": "expression",
    "andOr": "and",
    "variable": "record",
    "operator": "equals",
    "value": "192.0.2.1",
}
JSON = {"Content-Type": "application/json"}


@pytest.mark.parametrize(
    ("monitor", "keys"),
    [
        ({}, {}),
        ({"accepted_statuscodes": ["200-299", "401"]}, {"status": ["200-299", 401]}),
        ({"interval": 300, "timeout": 48, "maxretries": 0}, {"every": "5m", "timeout": "48s", "failures": 1}),
        ({"timeout": None}, {"timeout": "48s"}),
        ({"maxredirects": 0, "ignoreTls": True}, {"redirects": 0, "verify": False}),
        ({"type": "keyword", "keyword": "ok"}, {"contains": "ok"}),
        ({"type": "keyword", "keyword": "oops", "invertKeyword": True}, {"absent": "oops"}),
        ({"keyword": "left from another type"}, {}),
        ({"method": "POST", "body": "{}"}, {"method": "POST", "body": "{}", "count": 1, "headers": JSON}),
        (
            {"method": "PUT", "body": "a", "headers": '{"content-type": "text/csv"}'},
            {"method": "PUT", "body": "a", "count": 1, "headers": {"content-type": "text/csv"}},
        ),
        (PORT, {"url": "tcp://mail.example.org:465"}),
        (
            {**PORT, "smtpSecurity": "secure", "expiryNotification": True},
            {"url": "tls://mail.example.org:465"},
        ),
        ({"type": "ping", "hostname": "2001:db8::1"}, {"url": "ping://[2001:db8::1]"}),
        (DNS, {"url": "dns://192.0.2.53/example.org"}),
        (
            {**DNS, "port": 5353, "conditions": [EQUALS]},
            {"url": "dns://192.0.2.53:5353/example.org", "contains": "192.0.2.1"},
        ),
    ],
)
def test_monitor_becomes_the_check_that_does_the_same(monitor, keys):
    if "url" not in keys:
        keys = {**keys, "headers": {**keys.get("headers", {}), "Accept": ACCEPT}}
    assert checks(imported(backup(monitor)).text) == {"shop": {"url": SHOP, **keys}}


@pytest.mark.parametrize(
    ("monitor", "reason"),
    [
        ({"active": False}, "paused"),
        ({"upsideDown": True}, "upside down"),
        ({"type": "json-query"}, "JSON query"),
        ({"type": "real-browser"}, "browser"),
        ({"type": "docker"}, "`service failed`"),
        ({"type": "postgres"}, "tcp://HOST:PORT"),
        ({"type": "steam"}, "type steam"),
        ({"method": "DELETE"}, "send DELETE"),
        ({"authMethod": "ntlm"}, "ntlm"),
        ({"proxyId": 1}, "proxy"),
        ({"ipFamily": "ipv6"}, "ipv6"),
        ({"headers": "{oops"}, "headers are not in Kuma's JSON format"),
        ({"interval": "often"}, "`interval`"),
        ({"url": "https://"}, "no host"),
        ({**DNS, "dns_resolve_type": "MX"}, "MX records"),
        ({**DNS, "conditions": [EQUALS, EQUALS]}, "conditions"),
        ({**PORT, "smtpSecurity": "starttls", "expiryNotification": True}, "STARTTLS"),
    ],
)
def test_monitor_that_no_check_equals_is_commented_out(monitor, reason):
    assert_commented_out(imported(backup(monitor)), reason)


@pytest.mark.parametrize(
    ("monitor", "note"),
    [
        ({"maxredirects": 20}, "10 redirects, not 20"),
        ({"retryInterval": 20}, "alerts 60 s after the first failure, Kuma after 20 s"),
        ({"type": "keyword", "keyword": '"status":"ok"'}, "whitespace from JSON"),
        ({"resendInterval": 5}, "`again`"),
        ({"interval": 1}, "less often"),
        ({"headers": '{"Connection": "close"}'}, "header Connection"),
        ({**PORT, "port": 3306}, "MySQL"),
    ],
)
def test_small_difference_is_named_and_the_check_runs(monitor, note):
    conversion = imported(backup(monitor))
    assert list(checks(conversion.text)) == ["shop"]
    assert note in conversion.text and note in " ".join(conversion.remarks)


def test_login_headers_and_push_token_become_secrets():
    login = {"authMethod": "basic", "basic_auth_user": "ops", "basic_auth_pass": "hunter2"}
    headers = '{"X-Tenant": 4711, "Host": "www.example.org"}'
    push = {"name": "NAS", "type": "push", "interval": 86400, "maxretries": 10, "pushToken": "Ab3dEf6hIj"}
    conversion = imported(backup({**login, "headers": headers}, push))
    basic, tenant, token = values(conversion)
    secrets = {"Authorization": basic, "X-Tenant": tenant}
    assert [name[:-6] for name in values(conversion)] == ["shop-authorization", "shop-x-tenant", "nas-ping"]
    assert checks(conversion.text) == {
        "shop": {
            "url": SHOP,
            "headers": {"Accept": ACCEPT, "Host": "www.example.org"},
            "tls_name": "www.example.org",
            "secrets": secrets,
        },
        "nas": {"heartbeat": "1d", "grace": "10m", "token": token},
    }
    assert list(values(conversion).values()) == [b"Basic b3BzOmh1bnRlcjI=", b"4711", b"Ab3dEf6hIj"]
    assert not any(value in conversion.text for value in ("hunter2", "b3BzOmh1", "4711", "Ab3dEf6hIj"))


@pytest.mark.parametrize(("interval", "failures"), [(60, 6), (300, 2), (3600, 1)])
def test_quick_retries_never_make_a_check_ring_much_later(interval, failures):
    conversion = imported(backup({"interval": interval, "maxretries": 5, "retryInterval": 20}))
    assert checks(conversion.text)["shop"].get("failures", 2) == failures


def test_inverted_keyword_in_json_is_commented_out():
    """Kuma finds it in `{"healthy": false}`, and a check would be up."""
    monitor = {"type": "keyword", "keyword": '"healthy":false', "invertKeyword": True}
    assert_commented_out(imported(backup(monitor)), "whitespace from JSON")


GROUP = {"id": 1, "name": "All", "type": "group", "parent": 1}
MEMBER = {"id": 2, "name": "Router", "type": "ping", "hostname": "192.0.2.1", "parent": 1}
NIGHTLY = {"monitor_id": 1, "title": "Nightly", "strategy": "cron", "cron": "0 4  * * *", "duration": 1800}


def test_monitor_shares_pause_and_maintenance_of_its_group():
    conversion = convert(read_database(Database([GROUP, MEMBER], [NIGHTLY], "Europe/Berlin")))
    pause = {"schedule": "0 4 * * *", "for": "30m", "timezone": "Europe/Berlin"}
    assert checks(conversion.text)["router"]["pause"] == pause
    assert "Kuma's own time zone, assumed to be Europe/Berlin" in conversion.text
    assert_commented_out(
        convert(read_database(Database([MEMBER, {**GROUP, "active": 0}], [], "UTC"))), "paused"
    )


@pytest.mark.parametrize(
    "window",
    [
        {"strategy": "single"},
        {"end_date": "2020-01-01 00:00"},
        {"strategy": "recurring-interval", "interval_day": 3},
        {"cron": "nightly"},
    ],
)
def test_maintenance_that_is_no_pause_is_named(window):
    conversion = convert(read_database(Database([GROUP, MEMBER], [{**NIGHTLY, **window}], "UTC")))
    assert "pause" not in checks(conversion.text)["router"] and "its maintenance" in conversion.text
