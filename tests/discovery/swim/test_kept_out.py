"""Tests how the engine keeps incompatible nodes out of its pool."""

import pytest

from discovery import wire
from discovery.lifecycle import State
from discovery.member import SignedRecord, seal_record
from discovery.swim.core import KEPT_OUT_SHOWN_S
from tests.discovery.swim.observer import ID, Observer, messages
from tests.discovery.swim.test_core import IDS, record


@pytest.fixture
def observer() -> Observer:
    """Has the members 1 and 2, at incarnation 1."""
    observer = Observer(1, 2)
    observer.swim.view.is_compatible = lambda record: record.build != "old"
    return observer


def signed(i: int, incarnation: int, build: str) -> SignedRecord:
    return seal_record(record(i, incarnation=incarnation, build=build), IDS[i].sign)


def kept_out(observer: Observer) -> list[str]:
    return [record.name for record in observer.swim.kept_out(observer.now)]


def test_newcomer_gets_no_response_and_is_listed_while_it_keeps_trying(observer: Observer) -> None:
    effects = observer.tell(3, wire.Hello(7, signed(3, 1, "old")))

    assert messages(wire.HelloAck, effects) == [] and ID[3] not in observer.swim.members
    assert kept_out(observer) == ["n3"]
    observer.run(KEPT_OUT_SHOWN_S)
    assert kept_out(observer) == []


def test_member_that_restarts_incompatible_is_removed_until_its_upgrade(observer: Observer) -> None:
    observer.tell(1, wire.Update(signed(1, 2, "old")))
    assert ID[1] not in observer.swim.members and not observer.swim.tombstones[ID[1]].has_left
    assert kept_out(observer) == ["n1"]

    observer.tell(1, wire.Hello(7, signed(1, 3, "new")))
    assert observer.member(1).state is State.ALIVE and kept_out(observer) == []


def test_upgraded_node_joins_also_with_an_incarnation_from_a_restored_disk(observer: Observer) -> None:
    observer.tell(3, wire.Hello(7, signed(3, 9, "old")))
    observer.tell(3, wire.Hello(8, signed(3, 2, "new")))
    assert observer.member(3).present and kept_out(observer) == []


@pytest.mark.parametrize(("sender", "incarnation"), [(2, 5), (1, 0)], ids=["forwarded", "delayed"])
def test_record_from_before_an_upgrade_removes_no_member(observer: Observer, sender, incarnation) -> None:
    observer.tell(sender, wire.Update(signed(1, incarnation, "old")))
    assert observer.member(1).present and observer.member(1).record.incarnation == 1
    assert kept_out(observer) == []


def test_dead_notice_from_a_node_that_is_kept_out_is_not_refuted(observer: Observer) -> None:
    observer.tell(3, wire.Hello(7, signed(3, 1, "old")), wire.DeadNotice(ID[0], 1))
    observer.run(5)
    assert observer.swim.local.record.incarnation == 1


def test_own_record_from_before_the_upgrade_is_refuted(observer: Observer) -> None:
    observer.tell(2, wire.Update(signed(0, 5, "old")))
    assert observer.swim.local.record.incarnation == 6
