"""Tests that the alerts of earlier releases continue where their last notifier stopped."""

from copy import deepcopy

import msgspec
import pytest

from agent.alerts.records.alert_record import Alert
from agent.chain.hlc import Position
from agent.migrations.records import upgrade_alerts
from discovery.identity import id_text
from tests.agent.alerts.deliver.test_delivery import BACK, BOTH, after_death

N2 = id_text(2)
OF_0_2_0 = {
    "id": "old",
    "name": "host down",
    "row": N2,
    "subject": "n2",
    "node_id": N2,
    "text": "n2 is dead",
    "began_ms": 1,
    "told_ms": 2,
    "owed": True,
}


def upgraded(alert):
    body = {"alerts": [deepcopy(alert)]}
    upgrade_alerts(body)
    return body


@pytest.mark.parametrize(
    ("fields", "titles"),
    [
        ({}, []),
        ({"cause": "dead"}, []),
        ({"cause": "dead", "left": ["b"], "word": "firing"}, ["b: host down: n2"]),
    ],
)
def test_only_waiting_receivers_get_the_alert_and_all_get_its_resolution(fields, titles):
    mesh = after_death(BOTH)
    mesh.known_alerts.apply(Position(mesh.now.ms, 0, 1, 1), upgraded(OF_0_2_0 | fields))
    assert mesh.titles() == titles
    mesh.change("alive", 2)
    assert mesh.titles() == [BACK, "b: over: host down: n2"]


@pytest.mark.parametrize(
    ("fields", "cause"), [({}, "dead"), ({"row": "api"}, ""), ({"text": "n2 is degraded"}, "")]
)
def test_only_the_death_of_the_host_becomes_the_cause(fields, cause):
    [alert] = upgraded(OF_0_2_0 | fields)["alerts"]
    assert msgspec.convert(alert, Alert).cause == cause


@pytest.mark.parametrize("fields", [{"notified": {"a": 2}}, {"told_ms": None}])
def test_current_alert_is_unchanged(fields):
    alert = OF_0_2_0 | {"state": "degraded", "text": "api is dead"} | fields
    assert upgraded(alert) == {"alerts": [alert]}


@pytest.mark.parametrize(
    ("name", "writer", "is_kept"),
    [("check warning", {}, False), ("check warning", {"level": 8}, True), ("my rule", {}, True)],
)
def test_0_7_0_cannot_resolve_an_alert_of_a_rule_that_it_lacks(name, writer, is_kept):
    end = "shop is no longer watched after 12 min: its alert was removed from the spec"
    body = {"alerts": [OF_0_2_0 | {"name": name, "over_ms": 3, "removed": True, "end": end}], **writer}
    upgrade_alerts(body)
    assert bool(body["alerts"]) == is_kept
