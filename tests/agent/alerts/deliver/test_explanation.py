"""`qd alerts show` names the route, silence or other alert behind the outcome for each contact."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from tests.agent.alerts.one_sender import NO_ROUTE, rule
from tests.agent.alerts.route.test_overlapping_rules import ack, fill, silence
from tests.agent.alerts.route.test_timetable import (
    EVENING,
    EVENING_MS,
    fail_service_of_shop,
    firing,
    route,
    routed,
)


def explain(mesh, alert):
    contacts = dict.fromkeys("ab", SimpleNamespace(ping_ms=None, at_ms=0))
    mesh.tracker.set_admin_state(replace(mesh.tracker.state, contacts=contacts))
    return mesh.delivery.explain(mesh.known_alerts.alerts[alert.id])


def outcomes(mesh, alert):
    return {each["to"]: f"{each['decision']}: {each['reason']}" for each in explain(mesh, alert)["decisions"]}


def full_disk(*tables):
    mesh = routed(*tables)
    fill(mesh, 92)
    mesh.run(65)
    return mesh, firing(mesh, "disk full")


@pytest.mark.parametrize(
    ("spec", "outcome"),
    [
        ("", "sent: contacts without a route get all built-in alerts"),
        (route("a") + route("b"), "sent: route 2"),
        (route("b", after="1s"), "sent: escalated by route 1"),
        (route("ab", on="node=n3"), "sent: no route leads to any contact, so all get it"),
        (route("b", **EVENING), "held: it is outside the `hours` of a route: route 1"),
        (route("b", after="1h"), "held: a route escalates it later: route 1"),
        (
            route("b", severity="warning") + route("b", on="node=n3"),
            "left_out: route 1: `severity` doesn't match; route 2: `on` doesn't match",
        ),
        (route("b", alerts=["host down"]), "left_out: the contact's routes are for other `alerts`"),
        (
            '[[alert]]\nname = "disk full"\nto = ["a"]\n',
            "left_out: the rule has its own `to`, without this contact",
        ),
        ('[[alert]]\nname = "disk full"\nto = ["b"]\n', "sent: the rule's `to`"),
    ],
)
def test_outcome_names_the_route(spec, outcome):
    mesh, alert = full_disk(spec)
    assert outcomes(mesh, alert)["b"] == outcome


def test_held_notification_has_its_time():
    mesh, alert = full_disk(route("b", **EVENING))
    held = explain(mesh, alert)["decisions"][1]
    assert (held["held_until"], held["until_ms"]) == ("those hours begin", EVENING_MS)


def test_covered_alert_names_the_other_alert_also_after_it_is_closed_and_the_sender_has_changed():
    mesh = routed(route("b", after="1h"))
    fail_service_of_shop(mesh)
    mesh.run(70)
    alert, service = firing(mesh, "check failed"), firing(mesh, "service failed")
    ack(mesh, "service failed")
    mesh.run(1)
    expected = {
        "a": f"left_out: another alert has reported its cause: service failed ({service.id})",
        "b": f"left_out: it doesn't escalate, because service failed ({service.id}) was sent instead, and is acknowledged",
    }
    assert outcomes(mesh, alert) == expected
    mesh.checks = mesh.daemons = []
    mesh.run(30)
    mesh.restart()
    assert mesh.known_alerts.alerts[alert.id].is_closed
    assert outcomes(mesh, alert)["a"] == expected["a"]


def test_alert_that_resolved_during_a_hold_names_the_hold():
    mesh, alert = full_disk(route("b", after="1h"))
    fill(mesh, 50)
    mesh.run(5)
    assert (
        outcomes(mesh, alert)["b"]
        == "left_out: held for as long as it lasted: a route escalates it later: route 1"
    )


def test_silence_and_failed_delivery_are_named():
    mesh = routed(rule("early", "disks used>75", "ab"))
    mesh.failing["b"] = NO_ROUTE
    fill(mesh, 80)
    mesh.run(5)
    alert = firing(mesh, "early")
    assert outcomes(mesh, alert)["b"] == "held: not delivered: no route"
    silence(mesh, "early")
    mesh.run(1)
    assert outcomes(mesh, alert)["b"] == "held: silenced: ann has silenced this alert"


def test_timeline_lists_the_steps_in_order():
    mesh, alert = full_disk(route("b", after="1h"))
    ack(mesh, "disk full")
    mesh.run(1)
    fill(mesh, 50)
    mesh.run(5)
    assert [each["text"] for each in explain(mesh, alert)["timeline"]] == [
        "the problem began",
        "fired",
        "last notified a",
        "acknowledged by ann",
        "resolved",
        "the resolution has reached a",
    ]
