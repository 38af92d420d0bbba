"""Tests which notices share a message, and what a delivery changes in an alert's record."""

import pytest
from msgspec.structs import replace

from agent.alerts.records.alert_record import Alert
from agent.alerts.route.notices import Notice, after_delivery, batch_key, name_of
from agent.alerts.route.receivers import Receiver

ALERT = Alert(id="x", name="r", row="r", subject="s", began_ms=1, batch_key="shop", text="sent")
NOTICE = Notice(ALERT, "firing", Receiver("a"))


def notice(**fields):
    return NOTICE._replace(alert=replace(ALERT, **fields))


@pytest.mark.parametrize(
    "alone",
    [
        notice(batch_key=""),
        notice(over_ms=5),
        notice(notified={"a": 1}),
        NOTICE._replace(is_worse=True),
        NOTICE._replace(receiver=Receiver("run", program=("page",))),
    ],
)
def test_notice_is_sent_alone(alone):
    assert batch_key(alone) is None


@pytest.mark.parametrize(
    "other",
    [
        notice(batch_key="blog"),
        notice(name="q"),
        notice(removed=True),
        NOTICE._replace(kind="over"),
        NOTICE._replace(receiver=Receiver("b")),
    ],
)
def test_notice_belongs_to_another_batch(other):
    assert batch_key(other) not in (None, batch_key(NOTICE))


def test_long_receiver_names_fit_into_a_record_and_stay_distinct():
    names = {name_of(Receiver("x" * 256 + end)) for end in ("", "a", "b")}
    assert [len(name) for name in names] == [256] * 3
    assert "x" * 256 in names


def test_first_delivery_stores_the_sent_text_and_keeps_a_resolution_that_came_meanwhile():
    resolved = replace(ALERT, text="other", over_ms=5, end="gone", removed=True, lapsed=True)
    expected = replace(resolved, text="sent", notified={"a": 9}, told_ms=9, by="n1")
    assert after_delivery(resolved, NOTICE, "n1", 9) == expected


def test_later_delivery_reopens_the_record():
    alert = replace(ALERT, notified={"b": 2}, covered=["a", "c"], told_ms=2, told_over_ms=5)
    expected = replace(ALERT, notified={"a": 9, "b": 2}, covered=["c"], told_ms=9, by="n1")
    assert after_delivery(alert, NOTICE, "n1", 9) == expected


def test_delivered_recovery_is_recorded_with_its_sender():
    alert = replace(ALERT, notified={"a": 2, "b": 2}, ended=["b"])
    found = after_delivery(alert, NOTICE._replace(kind="over"), "n2", 9)
    assert found == replace(alert, ended=["a", "b"], by="n2")


def test_first_delivery_keeps_what_routing_has_recorded_for_other_receivers():
    notes = {"deferred": ["b"], "addressed": ["a", "b"], "reasons": {"b": "held"}}
    delivered = after_delivery(replace(ALERT, **notes), NOTICE, "n1", 9)
    assert {key: getattr(delivered, key) for key in notes} == notes


def test_later_delivery_keeps_the_stored_text():
    alert = replace(ALERT, text="first", notified={"b": 2})
    assert after_delivery(alert, NOTICE, "n1", 9).text == "first"
