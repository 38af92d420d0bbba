import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.spec.parser import read_spec
from discovery.errors import LocalError
from tests.tui.model.importing.imported import SHOP, assert_commented_out, backup, checks, imported, values
from tui.model.importing.conversion import convert
from tui.model.importing.documents import read_document

WITH_KEY = {"headers": '{"X-Key": "hunter2"}'}


@pytest.mark.parametrize(
    "host",
    ["localhost", "127.0.0.1", "[::1]", "nextcloud", "host.docker.internal", "172.17.0.1", "db.prod.svc"],
)
def test_target_that_only_the_old_monitor_reaches_is_commented_out(host):
    assert_commented_out(imported(backup({"url": f"http://{host}:8080/"})), "only where the old monitor runs")


@pytest.mark.parametrize(
    "monitor",
    [
        {"url": f"{SHOP}?token=hunter2", "name": f"{SHOP}?token=hunter2"},
        {"url": "https://ops:hunter2@shop.example.org/"},
        {"method": "POST", "body": '{"password":"hunter2"}'},
    ],
)
def test_password_in_url_or_body_is_printed_nowhere(monitor):
    conversion = imported(backup(monitor))
    assert_commented_out(conversion, "seems to contain a password")
    assert "hunter2" not in conversion.text + " ".join(conversion.remarks) and "•••" in conversion.text


def test_monitor_without_a_latin_letter_is_named_after_its_url():
    conversion = imported(backup({"name": "商店", "active": False}))
    assert "# From: 商店\n" in conversion.text and conversion.remarks[0].startswith("商店: commented out")
    assert 'name = "shop.example.org"' in conversion.text


def test_second_import_adds_no_check_and_names_the_same_secrets():
    in_force = read_spec(imported(backup(WITH_KEY)).text).check
    again = convert(read_document(backup(WITH_KEY)), in_force)
    assert checks(again.text) == {} and list(values(again)) == ["shop-x-key-28104"]


PUSH = {"type": "push", "pushToken": "Ab3dEf6hIj"}


@pytest.mark.parametrize(
    ("first", "second"),
    [(WITH_KEY, {**WITH_KEY, "url": "https://example.net/"}), (PUSH, {**PUSH, "pushToken": "Zk3pQ9x_L2"})],
)
def test_monitors_of_one_title_in_two_files_share_no_secret(first, second):
    assert values(imported(backup(first))).keys().isdisjoint(values(imported(backup(second))))


def test_heartbeat_that_is_in_force_already_is_commented_out():
    in_force = read_spec(imported(backup(PUSH)).text).check
    again = convert(read_document(backup(PUSH)), in_force)
    assert checks(again.text) == {} and "already imported as check shop" in again.text


@pytest.mark.slow
def test_many_monitors_fit_into_a_spec_and_too_many_are_refused():
    usual = {"accepted_statuscodes": ["200-299"]}
    conversion = imported(backup(*({**usual, "name": f"m{at}"} for at in range(500))))
    assert len(checks(conversion.text)) == 500
    with pytest.raises(LocalError, match="more than 1000 monitors"):
        imported(backup(*[usual] * 1001))


ODD = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text()
    | st.sampled_from(["\ud800", '"\n[[daemon]]'])
)
FIELDS = (
    *(
        "name",
        "url",
        "hostname",
        "port",
        "interval",
        "timeout",
        "maxretries",
        "body",
        "keyword",
        "method",
        "headers",
    ),
    *(
        "pushToken",
        "authMethod",
        "basic_auth_user",
        "conditions",
        "client",
        "dns",
        "grace",
        "schedule",
        "tz",
        "uuid",
    ),
)


@given(
    st.dictionaries(st.sampled_from(FIELDS), ODD | st.lists(ODD, max_size=2), max_size=3),
    st.sampled_from(["keyword", "port", "dns", "push", "mqtt"]),
)
def test_any_values_give_a_valid_spec_with_one_check_at_most(fields, kind):
    row = {"name": "a", "type": kind, "url": SHOP, "grace": 60, "timeout": 60, **fields}
    for key in ("monitorList", "endpoints", "checks"):
        conversion = imported(json.dumps({key: [row]}))
        assert len(checks(conversion.text)) == conversion.enabled_count <= 1
        assert "\n[[daemon]]" not in conversion.text
