"""The member table: addresses, admission, tombstones, and what its watchers learn."""

from types import SimpleNamespace

import pytest

from discovery import wire
from discovery.lifecycle import State
from discovery.member import SignedRecord, Vitals
from discovery.swim import (
    Changed,
    Evicted,
    PushPull,
    Sentinels,
)
from tests.discovery.swim.observer import ID, SECOND_ADDR, Observer, messages
from tests.discovery.swim.test_core import START, addr, of, sent, update


def goodbye(i: int) -> wire.Update:
    return update(i, version=2, state=State.LEAVING)


def test_record_with_the_signature_of_a_verified_one_is_refused() -> None:
    node = Observer(1)
    node.tell(1, wire.Update(SignedRecord(update(1, version=2).record.blob, update(1).record.sig)))
    assert node.swim.counters == {"bad_record": 1}


@pytest.mark.parametrize("news", [update(1, version=2), update(3), goodbye(1)])
def test_record_is_passed_on_only_while_it_is_new(news: wire.Update) -> None:
    node = Observer(1, 2)
    node.tell(1, news)
    assert news in messages(wire.Update, node.run(1), addr(2))
    node.tell(2, news)
    assert not messages(wire.Update, node.run(1))


@pytest.mark.parametrize("state", [State.ALIVE, State.DRAINING])
def test_record_restarts_the_time_in_a_state_only_for_another_state(state: State) -> None:
    node = Observer(1)
    effects = node.tell(1, update(1, version=2, state=state))
    assert of(Changed, effects) == [Changed(node.member(1), State.ALIVE, state, incarnation=1)]
    assert node.member(1).last_seen == node.now
    node.call(node.swim.update_self, state=state)
    for row in (node.member(1), node.swim.local):
        assert (row.received, row.since) == (node.now, START if state is State.ALIVE else node.now)


def test_own_record_that_is_too_long_is_truncated_and_counted() -> None:
    node = Observer()
    tags = {f"{i:02}" + "k" * 20: "v" * 22 for i in range(16)}
    node.call(node.swim.update_self, tags=tags, reason="r" * 96)
    assert node.swim.counters == {"record_truncated": 1}


def test_member_that_moves_is_reached_only_at_its_new_address() -> None:
    node = Observer(1)
    node.tell(1, update(1, version=2, addrs=[SECOND_ADDR]))
    assert node.swim.is_member_addr(SECOND_ADDR) and not node.swim.is_member_addr(addr(1))
    assert {where for where, _ in sent(node.run(1))} == {SECOND_ADDR}


def test_address_stays_with_its_new_owner_when_the_former_leaves() -> None:
    node = Observer(1)
    node.tell(1, update(2, addrs=[addr(1)]), goodbye(1))
    assert node.swim.is_member_addr(addr(1))
    node.tell(2, goodbye(2))
    assert not node.call(node.swim.datagram_refused, addr(1))


def test_member_back_from_death_has_no_evidence_and_gets_a_push_pull() -> None:
    node = Observer(1)
    node.run_until_dead(1)
    assert of(PushPull, node.tell(1, update(1, incarnation=2, version=0))) == [PushPull(ID[1])]
    assert (node.member(1).evidence, node.member(1).evidence_by) == (None, ())
    assert not node.swim.tombstones
    node.connect(1, "refused")
    assert not node.suspects(1), "no address is proven for the new process"


def test_view_hash_depends_on_the_records_and_not_on_their_history() -> None:
    direct, winding = Observer(incarnation=2), Observer(1, 2, suspicion_fixed_s=1)
    winding.run_until_dead(1)
    winding.tell(1, goodbye(2), update(1, incarnation=2), wire.DeadNotice(ID[0], 1))
    winding.call(winding.swim.update_self)
    direct.tell(1, update(1, incarnation=2, version=2))
    assert winding.swim.view.hash != direct.swim.view.hash
    winding.tell(1, update(1, incarnation=2, version=2))
    assert winding.swim.view.hash == direct.swim.view.hash


def test_expelled_member_returns_only_when_admitted_and_with_a_higher_incarnation() -> None:
    node = Observer(1, 2)
    admitted = {ID[2]}
    gate = SimpleNamespace(
        admits=admitted.__contains__, admits_record=lambda record, *_: record.id in admitted
    )
    node.swim.admit_only(gate)
    assert of(Evicted, node.call(node.swim.expel, ID[1]))
    assert not sent(node.tell(1, wire.Hello(4, update(1, incarnation=2).record)))
    node.tell(2, update(1, incarnation=2), update(0))
    assert node.swim.counters == {"not_admitted": 2}
    admitted.add(ID[1])
    node.tell(2, update(1))
    assert ID[1] not in node.swim.members
    node.tell(2, update(1, incarnation=2))
    assert ID[1] in node.swim.present


def test_full_table_refuses_new_members_and_still_updates_known_ones() -> None:
    node = Observer(1, max_members=1)
    node.tell(1, update(2), update(1, version=2))
    assert [member.record.version for member in node.swim.members.values()] == [2]


def test_tombstones_beyond_the_limit_cost_the_oldest_without_a_row() -> None:
    node = Observer(1, max_tombstones=3)
    node.run_until_dead(1)
    node.tell(2, goodbye(2), goodbye(3), goodbye(4))
    assert set(node.swim.tombstones) == {ID[1], ID[3], ID[4]}


def test_tombstones_expire_one_after_the_other() -> None:
    node = Observer(tombstone_s=100)
    for i in (1, 2):
        node.tell(i, goodbye(i))
        node.run(70)
    assert set(node.swim.tombstones) == {ID[2]}
    node.run(31)
    assert not node.swim.tombstones


def test_watchers_get_changes_and_only_on_request_answers_and_loads() -> None:
    node = Observer(1, 2, 3, 4)
    plain, detailed = node.swim.watch_changes(), node.swim.watch_changes(vitals=True)
    assert plain == detailed == set(ID[1:5])
    plain.clear()
    detailed.clear()
    node.call(node.swim.link_responded, ID[1])
    node.tell(2, wire.Load(ID[2], 1, 1, Vitals(cpu=1)), update(3, version=2), goodbye(4), update(5))
    assert (plain, detailed) == (set(ID[3:6]), set(ID[1:6]))


def test_goodbye_with_a_live_record_is_refused() -> None:
    node = Observer(1)
    assert not sent(node.tell(1, wire.Goodbye(4, update(1, version=2).record)))
    assert node.swim.counters == {"forged_goodbye": 1}


def test_leaving_node_closes_its_sentinel_links_and_starts_nothing() -> None:
    node = Observer(1)
    swim = node.swim
    node.tell(1, wire.Hello(4, update(1).record))
    request = wire.encode_sync(wire.SyncRequest(update(2).record, [], []))
    answer = wire.encode_sync(wire.SyncResponse(update(2).record, [], []))
    assert Sentinels(()) in node.call(swim.leave)
    assert not node.call(swim.link_closed, ID[1])
    assert not node.call(swim.datagram_refused, addr(1))
    assert not node.call(swim.probe, ID[1])
    assert not node.call(swim.send_hello, ID[1])
    assert not node.call(swim.greet, node.member(1).record, over_ssh=True)
    assert not node.call(swim.request_loads)
    assert not node.call(swim.push_pull_response, request, ID[2])
    assert not node.call(swim.push_pull_merge, answer, ID[2])
    assert not node.tell(1, wire.Ping(4, ID[0], 1, 1))
    node.run(1)
    assert not node.tell(1, wire.Goodbye(4, goodbye(1).record))
