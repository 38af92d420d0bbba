"""Tests what is known of an alert that several nodes have written."""

from __future__ import annotations

from itertools import permutations

import msgspec
from msgspec.structs import replace

from agent.alerts.alert_record import CLOSED_KEPT_MS, Alert, KnownAlerts
from agent.chain.hlc import Position

BEGUN = Alert(id="a1", name="x", row="r", subject="s", began_ms=1)


def known_after(*records: tuple[int, Alert]) -> KnownAlerts:
    known_alerts = KnownAlerts()
    for at, alert in records:
        known_alerts.apply(Position(at, 0, 1, at), {"alerts": [msgspec.to_builtins(alert), {"nonsense": 1}]})
    return known_alerts


def test_records_in_any_order_give_the_newest_state() -> None:
    known_alerts = known_after((2, replace(BEGUN, text="later")), (1, BEGUN))
    assert known_alerts.alerts["a1"].text == "later"
    known_alerts.put(replace(BEGUN, over_ms=6, told_over_ms=7))
    known_alerts.prune(CLOSED_KEPT_MS + 100)
    assert known_alerts.alerts == {} and known_alerts.all_firing() == []


def test_half_of_a_split_mesh_undoes_nothing_that_the_other_has_sent() -> None:
    halves = [
        replace(BEGUN, told_ms=5, notified={"mail": 5}),
        replace(BEGUN, told_ms=6, notified={"phone": 6}),
        replace(BEGUN, over_ms=8, told_over_ms=8),
    ]
    for written in permutations(halves):
        for read in permutations(enumerate(written, 1)):
            alert = known_after(*read).alerts["a1"]
            assert (alert.notified, alert.over_ms, alert.is_closed) == ({"mail": 5, "phone": 6}, 8, False)


def test_end_that_an_agent_of_0_3_0_has_sent_closes_the_alert() -> None:
    sent = replace(BEGUN, told_ms=5, notified={"mail": 5})
    assert known_after((1, sent), (2, replace(BEGUN, told_ms=5, over_ms=8, told_over_ms=9))).unclosed() == []
