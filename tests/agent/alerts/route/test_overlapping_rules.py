"""What an operator does with one alert never keeps the alert of another rule from a contact."""

import pytest

from agent.alerts.silence.alert_silence import alert_locator
from agent.chain.admin.admin_state import Acked, AdminState, Silence
from agent.spec.builtin_alerts import routed_rules
from agent.spec.parser import read_spec
from tests.agent.alerts.one_sender import about, rule
from tests.agent.alerts.route.test_timetable import (
    EVENING,
    EVENING_MS,
    fail_service_of_shop,
    firing,
    route,
    routed,
    skip_to,
)
from tests.agent.alerts.test_check_matches import check, on
from tests.agent.alerts.test_ends_and_holds import unit
from tests.manual import block_with

GIB = 1 << 30
FULL = "disk full: /srv on n2"
BLOG = '[[check]]\nname = "blog"\nurl = "http://blog.test/"\n'


def fill(mesh, percent):
    state = "full" if percent >= 90 else "ok"
    disk = {"mount": "/srv", "state": state, "used": percent / 100, "size_bytes": 100 * GIB}
    mesh.disks = [disk | {"free_bytes": (100 - percent) * GIB, **about(2)}]


def ack(mesh, name):
    mesh.tracker.set_admin_state(AdminState(acks={firing(mesh, name).id: Acked("ann", mesh.now.ms)}))


def silence(mesh, name):
    alert = firing(mesh, name)
    locator = alert_locator(alert.id, alert.name, alert.subject)
    mesh.tracker.set_admin_state(AdminState(silences={locator: Silence(locator, 2**45, "ann", mesh.now.ms)}))


def apply(mesh, text):
    spec = read_spec(text or "daemon = []")
    mesh.tracker.set_spec(spec, mesh.now)
    mesh.tracker.set_rules(routed_rules(spec, {"a": 0, "b": 0}, {"a", "b"}), mesh.now)


@pytest.mark.parametrize("handle", [ack, silence])
def test_full_disk_pages_and_escalates_although_its_early_warning_is_handled(handle):
    mesh = routed(rule("early", "disks used>75"), route("b", after="1m"))
    fill(mesh, 80)
    assert mesh.titles() == ["a: early: /srv on n2"]
    handle(mesh, "early")
    fill(mesh, 92)
    assert mesh.titles(130)[-2:] == [f"a: {FULL}", f"b: {FULL}"]


@pytest.mark.parametrize(("severity", "later"), [("critical", []), ("warning", [f"a: {FULL}"])])
def test_worsened_alert_replaces_only_an_alert_that_is_no_more_severe(severity, later):
    mesh = routed(rule("early", "disks used>75", severity=severity), contacts="a")
    fill(mesh, 80)
    mesh.titles()
    fill(mesh, 92)
    assert mesh.titles(70) == ["a: worse: early: /srv on n2", *later]


def test_disk_that_is_full_again_pages_although_its_early_alert_never_resolved():
    mesh = routed(rule("early", "disks used>75"), contacts="a")
    fill(mesh, 92)
    assert mesh.titles(70) == ["a: early: /srv on n2"]
    fill(mesh, 80)
    mesh.run(5)
    mesh.now_s += 3600
    fill(mesh, 92)
    assert mesh.titles(70) == [f"a: {FULL}"]


def test_worsening_is_sent_although_another_alert_had_reached_that_level_earlier():
    mesh = routed(rule("early", "disks used>75"), contacts="a")
    for percent in (100, 80, 92):
        mesh.now_s += 3600
        fill(mesh, percent)
        mesh.titles(70)
    mesh.now_s += 3600
    fill(mesh, 100)
    assert mesh.titles() == [f"a: worse: {FULL}"]


@pytest.mark.parametrize(
    ("matchers", "titles"), [({}, []), ({"checks": ["shop"]}, ["b: check failed: shop"])]
)
def test_ack_of_a_service_stops_its_checks_escalation_only_where_the_service_would_escalate(matchers, titles):
    mesh = routed(route("b", after="2m", **matchers))
    fail_service_of_shop(mesh)
    assert mesh.titles(70) == ["a: service failed: nginx.service on n2"]
    ack(mesh, "service failed")
    assert mesh.titles(130) == titles


def test_check_pages_if_the_alert_of_its_service_was_silenced_before_it_was_sent():
    mesh = routed(contacts="a")
    mesh.tracker.set_admin_state(
        AdminState(silences={"daemons": Silence("daemons", 2**45, "ann", mesh.now.ms)})
    )
    mesh.checks = [check("down", hosts=on(2))]
    mesh.daemons = [unit(ports=[443], age_ms=60_000)]
    assert mesh.titles(80) == ["a: check failed: shop"]


def test_reminders_continue_after_another_alert_has_reported_the_worsening():
    mesh = routed(rule("first", "disks used>70"), rule("second", "disks used>75", again="2m"), contacts="")
    fill(mesh, 80)
    assert len(mesh.titles()) == 2
    fill(mesh, 92)
    assert mesh.titles() == ["a: worse: first: /srv on n2"]
    assert [title.partition(": /srv")[0].rpartition(" ")[2] for title in mesh.titles(120)] == ["second"]


def test_warning_escalates_only_after_its_first_route_has_opened():
    mesh = routed(
        '[[alert]]\nname = "disk full"\nseverity = "warning"\n', route("a", **EVENING), route("b", after="1m")
    )
    fill(mesh, 92)
    assert mesh.titles(130) == []
    skip_to(mesh, EVENING_MS)
    assert mesh.titles(55) == [f"a: {FULL}"]
    assert mesh.titles(10) == [f"b: {FULL}"]


@pytest.mark.parametrize(
    ("spec", "titles"), [("", ["b: over: check failed: blog, removed"]), (BLOG, ["a: check failed: blog"])]
)
def test_check_that_loses_its_route_pages_the_other_contacts_only_if_it_stays(spec, titles):
    mesh = routed(BLOG, route("b", checks=["blog"]), route("a", on="node=n3"))
    mesh.checks = [check("down", "blog")]
    assert mesh.titles() == ["b: check failed: blog"]
    apply(mesh, spec)
    mesh.run(3)
    if not spec:
        mesh.checks = []
    assert mesh.titles(60) == titles


def test_manuals_rule_for_the_other_mounts_skips_only_the_named_mount():
    recipe = block_with('name = "other disks"').replace("nas", "n2").replace("phone", "a")
    mesh = routed(recipe, contacts="a")
    # With `disk_full = 98`, the host reports these file systems as `ok`.
    disk = {"state": "ok", "used": 0.95, "size_bytes": 100 * GIB, "free_bytes": 5 * GIB}
    mesh.disks = [
        disk | {"mount": "/media", **about(2)},
        disk | {"mount": "/media/old", **about(2)},
        disk | {"mount": "/srv", **about(3)},
    ]
    assert mesh.titles(70) == ["a: other disks: /media/old on n2"]


@pytest.mark.parametrize(("to", "is_held"), [("a", False), ("", True)])
def test_hours_hold_a_custom_rule_only_if_it_has_no_contacts_of_its_own(to, is_held):
    routes = route("a", severity="critical"), route("a", alerts=["early"], **EVENING)
    mesh = routed(rule("early", "disks used>75", to), *routes, contacts="a")
    fill(mesh, 80)
    at_once = mesh.titles(70)
    skip_to(mesh, EVENING_MS)
    in_the_evening = mesh.titles()

    notified = ["a: early: /srv on n2"]
    assert (at_once, in_the_evening) == (([], notified) if is_held else (notified, []))
