"""Push/pull: what is sent, wanted and merged for each difference between two tables; and notes."""

from typing import Any

import pytest
from msgspec.structs import replace

from discovery import wire
from discovery.lifecycle import Evidence, State
from discovery.swim import (
    Effect,
    PersistIncarnation,
    PushPull,
    push_pull,
)
from tests.discovery.swim.observer import ID, Observer, accusation, messages
from tests.discovery.swim.test_core import addr, of, sent, update

GOODBYE = update(1, version=2, state=State.LEAVING)


def ask(node: Observer, members: Any = (), tombs: Any = (), **fields: Any) -> wire.SyncResponse:
    """Returns the answer to a request of node 2."""
    request = wire.encode_sync(wire.SyncRequest(update(2).record, members, tombs, **fields))
    return wire.decode_response(node.swim.push_pull_response(request, ID[2], node.now))


def merge(node: Observer, records: Any = (), tombs: Any = (), **fields: Any) -> list[Effect]:
    """Merges an answer of node 2."""
    answer = wire.encode_sync(wire.SyncResponse(update(2).record, records, tombs, **fields))
    return node.call(node.swim.push_pull_merge, answer, ID[2])


def tomb(i: int = 1, age_s: int = 0, **changes: Any) -> wire.Tomb:
    return wire.Tomb(update(i, **changes).record, Evidence.SILENT, age_s, [accusation(2, target=i)])


class Notes:
    """A delegate that keeps the first note of each subject."""

    def __init__(self) -> None:
        self.held: dict[str, wire.Note] = {}

    def merge_note(self, note: wire.Note, sender: int, now: float) -> bool:
        return self.held.setdefault(note.subject, note) is note

    def local_notes(self, now: float) -> list[wire.Note]:
        return list(self.held.values())


@pytest.mark.parametrize(
    ("here", "live", "gone", "expected"),
    [
        ("alive", None, None, {"record"}),
        ("alive", (1, 0), None, {"record"}),
        ("alive", (1, 2), None, {"want"}),
        ("alive", (2, 0), None, {"want"}),
        ("alive", None, (0, False), {"record"}),
        ("alive", None, (0, True), {"record"}),
        ("alive", None, (1, False), {"check"}),
        ("alive", None, (2, False), {"check"}),
        ("alive", None, (1, True), {"want"}),
        ("unknown", (1, 1), None, {"want"}),
        ("unknown", None, (1, True), {"want"}),
        ("unknown", None, (1, False), set()),
        ("dead", None, None, {"tomb"}),
        ("dead", (1, 5), None, {"tomb"}),
        ("dead", (2, 0), None, {"want"}),
        ("dead", None, (0, False), {"tomb"}),
        ("dead", None, (1, False), set()),
        ("dead", None, (1, True), {"want"}),
        ("left", None, (1, False), {"tomb"}),
        ("left", None, (1, True), set()),
        ("left", None, (2, True), {"want"}),
    ],
)
def test_answer_for_each_difference_sends_wants_or_checks(
    here: str, live: Any, gone: Any, expected: set[str]
) -> None:
    """The requester has node 1 as `live` (incarnation, version), or as `gone` (incarnation, has left)."""
    node = Observer()
    records = {"alive": [update(1).record], "left": [GOODBYE.record]}.get(here, [])
    merge(node, records, [tomb()] if here == "dead" else [])
    answer = ask(node, [(ID[1], *live)] if live else [], [(ID[1], *map(int, gone))] if gone else [])
    checks = messages(wire.DeadNotice, node.swim.drain())
    parts = {"record": answer.records, "want": answer.wants, "tomb": answer.tombs, "check": checks}
    assert {name for name, part in parts.items() if part} == expected


def test_answer_to_an_incomplete_request_has_old_tombstones_only_of_nodes_that_it_names() -> None:
    node = Observer()
    merge(node, tombs=[tomb(1, 700), tomb(3, 700), tomb(4, 500), tomb(5, 700)])
    answer = ask(node, [(ID[1], 1, 1)], [(ID[5], 0, 0)], complete=False)
    assert answer.tombs == [tomb(1, 700), tomb(4, 500), tomb(5, 700)]
    assert tomb(3, 700) in ask(node).tombs
    assert node.swim.tombstones[ID[1]].by == (ID[2],)


def test_answer_with_too_many_wants_is_followed_by_an_own_push_pull() -> None:
    node = Observer()
    assert len(ask(node, [(other, 1, 1) for other in range(40)]).wants) == wire.WANT_MAX
    assert PushPull(ID[2]) in node.swim.drain()
    assert ID[2] in node.swim.members


@pytest.mark.parametrize(("limit", "complete"), [(2, True), (1, False)])
def test_request_has_all_recent_tombstones_and_a_sample_of_old_ones(
    limit: int, complete: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(push_pull, "_OLD_TOMBSTONES_SENT", limit)
    node = Observer()
    merge(node, [GOODBYE.record, update(2, version=7).record], [tomb(3, 700), tomb(4, 700), tomb(5)])
    request = wire.decode_request(node.swim.push_pull_request(node.now))
    assert request.members == [(ID[2], 1, 7)]
    assert request.tombs[:2] == [(ID[1], 1, 1), (ID[5], 1, 0)]
    assert (len(request.tombs), request.complete) == (2 + limit, complete)


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (b"nonsense", "malformed_sync"),
        (wire.encode_sync(wire.SyncRequest(update(3).record, [], [])), "not_its_own"),
    ],
    ids=["malformed", "of another node"],
)
def test_request_that_is_invalid_gets_an_empty_answer(body: bytes, code: str) -> None:
    node = Observer(2)
    assert node.swim.push_pull_response(body, ID[2], node.now) == b"\x90"
    assert node.swim.counters == {code: 1}


@pytest.mark.parametrize(
    "body",
    [b"\x90", wire.encode_sync(wire.SyncResponse(update(3).record, [], []))],
    ids=["empty", "of another node"],
)
def test_answer_that_is_invalid_does_not_sync_the_node(body: bytes) -> None:
    node = Observer(2)
    node.call(node.swim.push_pull_merge, body, ID[2])
    assert not node.swim.synced and ID[3] not in node.swim.members


def test_answer_that_announces_more_without_news_ends_the_exchange_and_proves_life() -> None:
    node = Observer(2)
    assert not of(PushPull, merge(node, more=True))
    assert node.swim.synced and node.member(2).last_seen == node.now


def test_merged_records_are_passed_on_except_in_the_first_push_pull() -> None:
    node = Observer(2)
    merge(node, [update(3).record])
    merge(node, [update(4).record])
    assert set(messages(wire.Update, node.run(0.1))) == {update(4)}


def test_wanted_records_are_sent_only_to_members_and_never_of_dead_ones() -> None:
    node = Observer(1, 2, 3, suspicion_fixed_s=1)
    node.tell(1, GOODBYE)
    node.run_until_dead(3)
    expected = [update(0), GOODBYE, update(2)]
    assert messages(wire.Update, merge(node, wants=ID), addr(2)) == expected
    assert messages(wire.Update, node.tell(2, wire.Want(ID)), addr(2)) == expected
    assert not messages(wire.Update, node.tell(5, wire.Want(ID)))


def test_tombstone_of_this_node_is_refuted_in_both_directions() -> None:
    node = Observer()
    assert PersistIncarnation(2) in merge(node, tombs=[tomb(0)])
    node.run(1)
    assert not of(PersistIncarnation, merge(node, tombs=[tomb(0)]))
    ask(node, tombs=[(ID[0], 2, 0)])
    assert PersistIncarnation(3) in node.swim.drain()


@pytest.mark.parametrize(
    "invalid", [replace(tomb(), evidence=Evidence.LEFT), tomb(state=State.LEAVING), tomb(mesh="beta")]
)
def test_tombstone_that_is_invalid_changes_nothing(invalid: wire.Tomb) -> None:
    node = Observer()
    merge(node, tombs=[invalid])
    assert not node.swim.tombstones and ID[1] not in node.swim.members


def test_tombstone_of_a_present_member_causes_spaced_checks() -> None:
    node = Observer(1, 2)
    effects = merge(node, tombs=[tomb()])
    assert node.suspects(1)
    assert messages(wire.DeadNotice, effects, addr(1)) and messages(wire.Ping, effects, addr(1))
    assert not messages(wire.DeadNotice, merge(node, tombs=[tomb()]))
    node.run(2.1)
    assert messages(wire.DeadNotice, merge(node, tombs=[tomb()]))


def test_views_that_keep_differing_are_compared_ever_more_rarely_until_one_changes() -> None:
    node, compared = Observer(1), []
    for second in range(13):
        if second == 8:
            node.tell(1, update(1, version=2))
        if of(PushPull, node.tell(1, wire.Ping(4, ID[0], 1, 1))):
            compared.append(second)
        node.run(1)
    assert compared == [0, 2, 6, 9, 11]


def test_notes_travel_in_both_directions_of_a_push_pull() -> None:
    node = Observer()
    node.swim.set_delegate(Notes())
    first, second = wire.Note(1, "a", b""), wire.Note(1, "b", b"")
    merge(node, notes=[first])
    assert ask(node, notes=[second]).notes == [first, second]
    assert wire.decode_request(node.swim.push_pull_request(node.now)).notes == [first, second]


def test_note_is_passed_on_with_its_growing_age_only_if_new_and_from_a_member() -> None:
    node = Observer(1)
    node.swim.set_delegate(Notes())
    node.tell(1, wire.Note(1, "a", b"", 2000))
    assert [note.age_ms for note in messages(wire.Note, node.run(1))] == [2000, 2100, 2200, 2300]
    node.tell(1, wire.Note(1, "a", b""))
    node.tell(5, wire.Note(1, "b", b""))
    assert not messages(wire.Note, node.run(1))


def test_own_notes_keep_their_age_and_replace_only_the_same_topic_and_subject() -> None:
    node = Observer(1)
    effects = node.call(node.swim.send_note, [ID[5], ID[1]], 1, "a", b"", age_s=2)
    assert sent(effects) == [(addr(1), wire.Note(1, "a", b"", 2000))]
    notes = [(1, "a", b"old"), (1, "a", b"new"), (1, "b", b""), (2, "a", b"")]
    for note in notes:
        node.call(node.swim.broadcast_note, *note, age_s=2)
    assert set(messages(wire.Note, node.run(0))) == {wire.Note(*note, 2000) for note in notes[1:]}
