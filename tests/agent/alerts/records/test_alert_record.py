"""Tests what is known of an alert that several nodes have written."""

from itertools import permutations

import msgspec
import pytest
from msgspec.structs import replace

from agent.alerts.records.alert_record import (
    CLOSED_KEPT_MS,
    POSITIONS_KEPT_MS,
    Alert,
    KnownAlerts,
    Scope,
    causes_of,
    merge_records,
    new_alert_id,
)
from agent.chain.hlc import Position
from agent.protocol.lists.problem import CUT_OFF, DAEMON, DEAD, failing_daemon_key, host_down_key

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


def test_merged_record_has_all_steps_recoveries_and_the_latest_times() -> None:
    one = replace(
        BEGUN, told_ms=5, by="n1", notified={"a": 5, "b": 4}, ended=["a"], steps=["full"], worse_ms=3
    )
    two = replace(
        BEGUN,
        told_ms=7,
        by="n2",
        notified={"a": 2, "b": 7},
        ended=["b"],
        steps=["hung"],
        worse_ms=6,
        over_ms=9,
        end="gone",
        removed=True,
    )
    merged = replace(two, notified={"a": 5, "b": 7}, ended=["a", "b"], steps=["full", "hung"])
    for records in permutations([one, two]):
        assert known_after(*enumerate(records)).alerts == {"a1": merged}


def test_alert_closed_without_knowing_a_receiver_is_opened_again() -> None:
    closed = replace(BEGUN, told_ms=5, notified={"a": 5}, over_ms=8, told_over_ms=9)
    assert known_after((1, replace(BEGUN, told_ms=4, notified={"b": 4})), (2, closed)).unclosed()


def test_latest_alert_of_a_row_does_not_depend_on_the_order_of_records() -> None:
    later = replace(BEGUN, id="a2", began_ms=5)
    for records in permutations([BEGUN, later]):
        assert known_after(*enumerate(records)).latest(BEGUN.key) == later


def test_pruned_alert_is_not_revived_by_an_older_record() -> None:
    known = known_after((2, replace(BEGUN, over_ms=6, told_over_ms=7)))
    known.prune(2 * CLOSED_KEPT_MS)
    known.apply(Position(1, 0, 1, 1), {"alerts": [msgspec.to_builtins(BEGUN)]})
    assert (known.alerts, known.latest(BEGUN.key)) == ({}, None)


def test_pruning_keeps_undelivered_alerts_and_the_newest_closed_ones(monkeypatch) -> None:
    monkeypatch.setattr("agent.alerts.records.alert_record.CLOSED_MAX", 3)
    known = known_after((1, replace(BEGUN, id="undelivered", over_ms=1)))
    for name, over_ms in {"oldest": 2, "old": 3, "new": 4, "future": 10**6}.items():
        known.put(replace(BEGUN, id=name, over_ms=over_ms, told_over_ms=over_ms))
    known.prune(10)
    assert known.alerts.keys() == {"undelivered", "old", "new"}


@pytest.mark.parametrize(
    ("ours", "theirs", "takes_theirs"),
    [
        ({}, {"over_ms": 9, "lapsed": True, "told_over_ms": 9}, True),
        ({}, {"steps": []}, True),
        ({"over_ms": 8, "end": "ours"}, {"over_ms": 9, "end": "theirs"}, False),
        ({"told_ms": 5}, {"told_ms": 5, "notified": {"a": 5}}, True),
        ({"steps": [f"{step:02}" for step in range(64)]}, {"steps": ["z"]}, False),
    ],
)
def test_merge_takes_only_what_the_other_record_adds(ours, theirs, takes_theirs) -> None:
    merged = merge_records(replace(BEGUN, **ours), replace(BEGUN, **theirs))
    assert merged == replace(BEGUN, **(theirs if takes_theirs else ours))


def test_id_depends_on_mesh_rule_row_time_and_node() -> None:
    variants = ["mkr11", "Xkr11", "mXr11", "mkX11", "mkr21", "mkr12"]
    ids = {new_alert_id(mesh, (name, row), int(at), int(node)) for mesh, name, row, at, node in variants}
    assert [len(each) for each in ids] == [8] * 6


def test_only_a_newer_record_counts_as_a_change() -> None:
    known = KnownAlerts()
    assert known.recorded_ms(BEGUN) == 2**53
    body = {"alerts": [{"nonsense": 1}, msgspec.to_builtins(BEGUN)]}
    assert [known.apply(Position(at, 0, 1, 1), body) for at in (5, 5, 6, 4)] == [True, False, True, False]
    assert known.recorded_ms(BEGUN) == 6


def test_alerts_of_one_row_are_ordered_by_age_and_resolve_separately() -> None:
    later = replace(BEGUN, id="a0", began_ms=5)
    known = known_after((1, later), (2, BEGUN))
    assert known.firing_for(BEGUN.key) == [BEGUN, later]
    for _ in range(2):
        known.put(replace(BEGUN, over_ms=6, told_over_ms=7))
    known.prune(2 * POSITIONS_KEPT_MS)
    assert (known.all_firing(), known.latest(BEGUN.key), known.ends) == ([later], later, 1)
    assert (known.recorded_ms(later), known.recorded_ms(BEGUN)) == (1, 2**53)


@pytest.mark.parametrize(
    ("age_ms", "is_kept"), [(-120_001, False), (-120_000, True), (86_400_000, True), (86_400_001, False)]
)
def test_closed_alert_is_kept_for_a_day_after_it_resolved(age_ms, is_kept) -> None:
    known = known_after((1, replace(BEGUN, over_ms=10**6, told_over_ms=1)))
    known.prune(10**6 + age_ms)
    assert bool(known.alerts) == is_kept


@pytest.mark.parametrize(
    ("cause", "causes", "key"),
    [
        (DEAD, ["own"], host_down_key("2")),
        (CUT_OFF, ["own"], f"{CUT_OFF} 2"),
        (DAEMON, ["own"], "own"),
        (DAEMON, [], failing_daemon_key("2", "api")),
    ],
)
def test_deduplication_key_follows_the_root_cause(cause, causes, key) -> None:
    assert causes_of(replace(BEGUN, node_id="2", daemons=["api"], cause=cause, causes=causes)) == {key}


@pytest.mark.parametrize(
    ("field", "one", "other", "merged"),
    [
        ("deferred", ["b"], ["a"], ["a", "b"]),
        ("addressed", ["b"], ["a"], ["a", "b"]),
        ("addressed", None, [], []),
        ("reasons", {"a": "x"}, {"b": "y"}, {"a": "x", "b": "y"}),
        ("was_routed", False, True, True),
        ("scopes", [], [Scope("shop")], [Scope("shop")]),
        ("unmuted_ms", 3, 5, 5),
    ],
)
def test_routing_state_of_either_record_survives_a_merge(field, one, other, merged) -> None:
    for records in permutations(replace(BEGUN, **{field: value}) for value in (one, other)):
        assert getattr(merge_records(*records), field) == merged


def test_merged_reasons_prefer_the_newer_record_and_stay_within_the_limit() -> None:
    older = replace(BEGUN, reasons=dict.fromkeys(map(str, range(64)), "old"))
    reasons = merge_records(replace(BEGUN, reasons={"0": "new", "a": "new"}), older).reasons
    assert (reasons["0"], len(reasons)) == ("new", 64)


def test_pruned_alert_is_not_revived_from_the_memory_of_another_node() -> None:
    known_alerts = known_after((1, replace(BEGUN, over_ms=6, told_over_ms=7)))
    known_alerts.prune(CLOSED_KEPT_MS + 100)
    known_alerts.adopt(msgspec.to_builtins([BEGUN, {"nonsense": 1}, replace(BEGUN, id="a2")]))
    assert list(known_alerts.alerts) == ["a2"]
