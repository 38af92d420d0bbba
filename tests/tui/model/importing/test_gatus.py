import json

import pytest

from agent.spec.parser import read_spec
from tests.tui.model.importing.imported import SHOP, assert_commented_out, checks, imported, values

CONFIG = """
defaults: &defaults
  interval: 1h30m
  client: {timeout: 5s, insecure: yes, ignore-redirect: true}
  conditions: ["[STATUS] == 200"]
alerting:
  ntfy: {topic: ours, default-alert: {failure-threshold: 5}}
maintenance: {start: 23:00, duration: 1h, every: [Monday, Thursday]}
endpoints:
  - <<: *defaults
    name: no
    group: Core
    url: https://shop.example.org/
    headers:
      Authorization: Bearer ${SHOP_TOKEN}
      X-Pin: 010
      X-Price: 5$$
    alerts:
      - type: ntfy
external-endpoints:
  - {name: backup, token: a-long-token, heartbeat: {interval: 24h}}
  - {name: deploy, token: another-token}
suites:
  - {name: login, endpoints: []}
"""


def endpoint(*conditions, **keys):
    return imported(
        json.dumps({"endpoints": [{"name": "shop", "url": SHOP, "conditions": conditions, **keys}]})
    )


def test_configuration_with_anchors_defaults_and_variables_is_read_as_gatus_reads_it():
    conversion = imported(CONFIG)
    *of_headers, token = values(conversion)
    pause = {"schedule": "0 23 * * mon,thu", "for": "1h", "timezone": "UTC"}
    assert checks(conversion.text) == {
        "core-no": {
            "url": SHOP,
            "every": "90m",
            "timeout": "5s",
            "verify": False,
            "redirects": 0,
            "status": [200],
            "failures": 5,
            "pause": pause,
            "secrets": dict(zip(("Authorization", "X-Pin", "X-Price"), of_headers, strict=True)),
        },
        "backup": {"heartbeat": "1d", "grace": "1m", "token": token, "pause": pause},
    }
    assert list(values(conversion).values()) == [None, b"010", b"5$", b"a-long-token"]
    assert all(f"# From: {name}\n# Left out: " in conversion.text for name in ("deploy", "login"))


@pytest.mark.parametrize(
    ("conditions", "key", "value"),
    [
        (["[STATUS] < 400"], "status", None),
        (["[STATUS] == any(200, 429)"], "status", [200, 429]),
        (["[STATUS] >= 200", "[STATUS] <= 202", "[STATUS] != 201"], "status", [200, 202]),
        (["[STATUS] == pat(2*)"], "status", ["200-299"]),
        (["[CONNECTED] == true"], "status", ["200-599"]),
        (["[BODY] == pat(*<h1>a > b</h1>*)"], "contains", "<h1>a > b</h1>"),
        (["[BODY] != pat(*error*)"], "absent", "error"),
        (["[RESPONSE_TIME] < 300"], "timeout", "300ms"),
        (["[CERTIFICATE_EXPIRATION] > 48h"], "url", SHOP),
    ],
)
def test_condition_becomes_a_key(conditions, key, value):
    assert checks(endpoint(*conditions).text)["shop"].get(key) == value


@pytest.mark.parametrize(
    "condition",
    [
        "[BODY].status == UP",
        "[BODY] == OK",
        "[BODY] == pat(*a*b*)",
        "[BODY] == pat(*second*)",
        "len([BODY]) > 0",
        "[CONNECTED] == false",
        "[IP] == 192.0.2.1",
        "[DOMAIN_EXPIRATION] > 720h",
    ],
)
def test_condition_that_no_key_tests_comments_the_check_out(condition):
    assert_commented_out(endpoint("[BODY] == pat(*first*)", condition), condition)


def test_other_protocols_get_their_urls():
    query = {"query-name": "example.org.", "query-type": "A"}
    lookup = endpoint("[BODY] == 192.0.2.1", "[DNS_RCODE] == NOERROR", url="192.0.2.53:53", dns=query)
    assert checks(lookup.text)["shop"] == {"url": "dns://192.0.2.53/example.org", "contains": "192.0.2.1"}
    assert checks(endpoint("[CONNECTED] == true", url="icmp://example.org").text)["shop"] == {
        "url": "ping://example.org"
    }


def test_long_certificate_limit_comes_with_a_valid_rule():
    conversion = endpoint("[CERTIFICATE_EXPIRATION] > 720h")
    rule = conversion.remarks[0].partition("[[alert]] with ")[2]
    assert conversion.enabled_count == 1
    assert read_spec(f'[[alert]]\nname = "a"\nto = ["ops"]\n{rule}').alert[0].when.endswith("<30d")


def test_graphql_body_is_wrapped():
    check = checks(endpoint(method="POST", graphql=True, body="{ users { id } }").text)["shop"]
    assert (json.loads(check["body"]), check["count"]) == ({"query": "{ users { id } }"}, 1)


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"enabled": False}, "disabled"),
        ({"url": "https://${DOMAIN}/"}, "variable"),
        ({"url": "udp://example.org:53"}, "udp://"),
        ({"url": "starttls://mail.example.org:587"}, "starttls"),
        ({"url": "tcp://example.org:7", "body": "hello"}, "send a body"),
        ({"client": {"oauth2": {"client-secret": "x"}}}, "client.oauth2"),
        ({"body": "[RANDOM_STRING_8]"}, "fill in"),
        ({"interval": "soon"}, "durations"),
    ],
)
def test_endpoint_that_no_check_equals_is_commented_out(keys, reason):
    assert_commented_out(endpoint(**keys), reason)
