"""`qd apply` says what a change of routes costs each contact."""

import pytest

from agent.spec.parser import read_spec
from agent.spec.placement import Candidate
from agent.spec.route_plan import MeshFacts, route_warnings
from tests.agent.alerts.route.test_timetable import EVENING_MS, SHOP, route

DB = Candidate(id=1, name="db-1", kind="compute", tags={"role": "db"})
WEB = Candidate(id=2, name="web-1", kind="compute", tags={})
MESH = MeshFacts({"a": True, "b": True}, [DB, WEB], {"shop": [WEB]}, EVENING_MS)
DAY = {"hours": "08:00-22:00", "timezone": "Europe/Berlin"}
DISK = {"alerts": ["disk full"]}


def warnings(old, new):
    return route_warnings(read_spec(SHOP + old), read_spec(SHOP + new), MESH)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, []),
        ({"on": "tag.role=db"}, ["a would lose: disk full (for web-1)"]),
        ({"on": "tag.role=bd"}, ["a would lose: disk full", "route 1: `on` matches no host now"]),
        ({"checks": ["x*"]}, ["a would lose: disk full", "route 1: `checks`: x* matches no check"]),
        ({"after": "15m"}, ["a would get only by escalation after 15 min: disk full"]),
        (DAY, ["a would lose the hours 22:00-08:00 Europe/Berlin: disk full"]),
    ],
)
def test_narrower_route_lists_the_loss(keys, expected):
    assert warnings(route("a", **DISK), route("a", **DISK, **keys)) == expected


def test_hours_that_nobody_covers_are_listed_also_for_another_season():
    spec = route("a", **DISK, **DAY) + route("b", **DISK, hours="20:00-06:00", timezone="UTC")
    assert warnings(spec, spec) == [
        "no contact covers 07:00-08:00 Europe/Berlin, so these alerts wait: disk full"
    ]


def test_route_for_a_builtin_alert_with_its_own_contacts_is_pointed_out():
    spec = route("a", **DISK) + '[[alert]]\nname = "disk full"\nto = ["b"]\n'
    [line] = warnings(spec, spec)
    assert line.startswith("route 1: alert disk full has its own `to`")
