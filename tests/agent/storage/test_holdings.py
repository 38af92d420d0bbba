"""Holdings of a mesh: announcements, deltas, leaders, replica counts, and the events for the engine."""

import itertools
import random
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.programs.reconciler.fold import fold
from agent.programs.reconciler.inputs import Blob, PlacementIntent, ReplicaLeader, ReplicaUpdate, Tick
from agent.programs.reconciler.state import EngineState
from agent.storage.holdings import (
    DELTA_CHANGES_MAX,
    DEPARTED_EXPIRY_MS,
    MISSING_EXPIRY_MS,
    Change,
    Holdings,
    HoldingsAnnouncement,
    Item,
    OwnHoldings,
    decode_announcement,
    decode_summary,
)
from discovery.errors import RemoteError

ME = 100
KEY: Any = ("artifact", "model")


def item(
    name: str = "model", hash: str = "aa", count: int = 2, at_ms: int = 1, kind: Any = "artifact"
) -> Item:
    return Item(kind, name, hash, 10, count, at_ms, "")


class Mesh:
    """Holdings as this node sees them, with the announcements of other nodes."""

    def __init__(self) -> None:
        self.fold = Holdings(ME)
        self.owns: dict[int, OwnHoldings] = {ME: OwnHoldings(1)}
        self.live = {ME}

    def holds(self, node: int, *items: Item) -> Mesh:
        own = self.owns.setdefault(node, OwnHoldings(1))
        for one in items:
            own.add(one)
        return self.reported(node)

    def drops(self, node: int, name: str = "model", kind: Any = "artifact") -> Mesh:
        self.owns[node].remove(kind, name)
        return self.reported(node)

    def reported(self, node: int) -> Mesh:
        self.live.add(node)
        self.fold.update_liveness(self.live, (), 0)
        if node == ME:
            self.fold.update_own(self.owns[ME])
        elif not self.fold.apply_announcement(node, self.owns[node].announcement(self.fold.version(node))):
            assert self.fold.apply_announcement(node, self.owns[node].announcement())
        return self

    def events(self) -> list[Any]:
        return self.fold.take_events()


# --- what the engine hears


def test_artifact_with_count_is_reported_as_chain() -> None:
    mesh = Mesh().holds(7, item()).holds(ME, item())
    assert mesh.events() == [
        PlacementIntent("model", 2),
        ReplicaUpdate("model", "added", 7),
        ReplicaUpdate("model", "added", ME, leader=ME),
    ]
    assert mesh.events() == []


def test_artifact_without_count_is_reported_as_blob() -> None:
    mesh = Mesh().holds(7, item(count=0))
    assert mesh.events() == [Blob("model", "added", 7)]
    assert mesh.drops(7).events() == [Blob("model", "removed", 7)]


def test_blob_becomes_chain_when_count_is_known_and_back() -> None:
    mesh = Mesh().holds(7, item(count=0)).holds(8, item(count=0))
    mesh.events()
    mesh.fold.set_replica_counts({KEY: 3})
    assert mesh.events() == [
        Blob("model", "removed", 7),
        Blob("model", "removed", 8),
        PlacementIntent("model", 3),
        ReplicaUpdate("model", "added", 7),
        ReplicaUpdate("model", "added", 8, leader=8),
    ]
    mesh.fold.set_replica_counts({})
    assert mesh.events() == [
        ReplicaUpdate("model", "removed", 7),
        ReplicaUpdate("model", "removed", 8, leader=None),
        PlacementIntent("model", None),
        Blob("model", "added", 7),
        Blob("model", "added", 8),
    ]


def test_leader_that_drops_its_copy_causes_one_event() -> None:
    mesh = Mesh().holds(7, item()).holds(9, item())
    mesh.events()
    assert mesh.drops(9).events() == [ReplicaUpdate("model", "removed", 9, leader=7)]


def test_missing_leader_is_replaced_and_still_counts_as_holder() -> None:
    mesh = Mesh().holds(7, item()).holds(9, item())
    mesh.events()
    mesh.fold.update_liveness({7}, (), 5_000)
    assert mesh.events() == [ReplicaLeader("model", 7)]
    assert mesh.fold.holders(KEY) == [7, 9] and mesh.fold.live_holders(KEY) == [7]
    mesh.fold.update_liveness({7, 9}, (), 6_000)
    assert mesh.events() == [ReplicaLeader("model", 9)]


def test_item_without_live_holder_has_no_leader() -> None:
    mesh = Mesh().holds(9, item())
    mesh.events()
    mesh.fold.update_liveness((), (), 0)
    assert mesh.events() == [ReplicaLeader("model", None)]


@pytest.mark.parametrize(("left", "after_ms"), [((9,), DEPARTED_EXPIRY_MS), ((), MISSING_EXPIRY_MS)])
def test_departed_node_stops_counting_after_expiry(left: tuple[int, ...], after_ms: int) -> None:
    mesh = Mesh().holds(7, item()).holds(9, item())
    mesh.events()
    mesh.fold.update_liveness({7}, left, 1_000)
    mesh.fold.update_liveness({7}, left, 1_000 + after_ms - 1)
    assert mesh.events() == [ReplicaLeader("model", 7)]
    mesh.fold.update_liveness({7}, left, 1_000 + after_ms)
    assert mesh.events() == [ReplicaUpdate("model", "removed", 9)]
    assert mesh.fold.version(9) is None


def test_node_that_returns_before_expiry_stays_holder() -> None:
    mesh = Mesh().holds(7, item()).holds(9, item())
    mesh.fold.update_liveness({7}, {9}, 1_000)
    mesh.fold.update_liveness({7, 9}, (), DEPARTED_EXPIRY_MS)
    mesh.fold.update_liveness({7, 9}, (), 3 * DEPARTED_EXPIRY_MS)
    assert mesh.fold.live_holders(KEY) == [7, 9]


def test_later_version_counts_only_its_own_holders() -> None:
    mesh = Mesh().holds(7, item()).holds(9, item())
    mesh.events()
    mesh.holds(8, item(hash="bb", at_ms=2, count=5))
    assert mesh.fold.outdated_holders(KEY) == [7, 9]
    assert mesh.events() == [
        PlacementIntent("model", 5),
        ReplicaUpdate("model", "added", 8),
        ReplicaUpdate("model", "removed", 7),
        ReplicaUpdate("model", "removed", 9, leader=8),
    ]


def test_later_version_on_dead_nodes_does_not_hide_earlier_one() -> None:
    mesh = Mesh().holds(7, item()).holds(8, item(hash="bb", at_ms=2))
    mesh.fold.update_liveness({7}, (), 0)
    current = mesh.fold.current(KEY)
    assert current is not None and current.hash == "aa" and mesh.fold.leader(KEY) == 7
    mesh.fold.update_liveness({7, 8}, (), 0)
    assert mesh.fold.leader(KEY) == 8


def test_spec_count_without_holders_is_reported_until_spec_changes() -> None:
    mesh = Mesh()
    mesh.fold.set_replica_counts({KEY: 3})
    assert mesh.events() == [PlacementIntent("model", 3)]
    mesh.fold.set_replica_counts({})
    assert mesh.events() == [PlacementIntent("model", None)]


# --- announcements


def test_announcement_is_delta_or_full_list_for_node_too_far_behind() -> None:
    own, fold_ = OwnHoldings(1), Holdings(ME)
    for at in range(10):
        own.add(item(f"a{at}"))
    assert fold_.apply_announcement(7, own.announcement())
    own.remove("artifact", "a3")
    reported = own.announcement(fold_.version(7))
    assert reported.since == 10 and len(reported.changes) == 1
    assert fold_.apply_announcement(7, reported) and len(fold_.items_of(7)) == 9
    for at in range(DELTA_CHANGES_MAX + 1):
        own.add(item(f"b{at}"))
    assert own.announcement(fold_.version(7)).since is None
    assert own.announcement((1, own.number + 1)).since is None, "a version that never was"
    assert own.announcement((2, 1)).since is None, "of another process"


def test_delta_for_other_version_is_not_applied() -> None:
    own, fold_ = OwnHoldings(1), Holdings(ME)
    own.add(item("a"))
    first = own.announcement()
    own.add(item("b"))
    own.add(item("c"))
    gap = own.announcement((1, 2))
    assert fold_.apply_announcement(7, first)
    assert not fold_.apply_announcement(7, gap)
    assert fold_.apply_announcement(7, own.announcement()) and len(fold_.items_of(7)) == 3


def test_older_announcement_is_ignored_and_new_incarnation_replaces_all_items() -> None:
    old, fold_ = OwnHoldings(1), Holdings(ME)
    old.add(item("a"))
    late = old.announcement()
    old.add(item("b"))
    assert fold_.apply_announcement(7, old.announcement()) and fold_.apply_announcement(7, late)
    assert len(fold_.items_of(7)) == 2
    assert fold_.apply_announcement(7, OwnHoldings(2).announcement()) and fold_.items_of(7) == []


def test_announcement_with_wrong_digest_is_rejected() -> None:
    own, fold_ = OwnHoldings(1), Holdings(ME)
    own.add(item("a"))
    forged = msgspec.structs.replace(own.announcement(), digest="0" * 32)
    assert not fold_.apply_announcement(7, forged)
    assert fold_.counters["bad_digest"] == 1 and fold_.version(7) is None
    assert fold_.apply_announcement(7, own.announcement())


def test_summary_shows_if_known_holdings_are_current() -> None:
    own, fold_ = OwnHoldings(1), Holdings(ME)
    own.add(item("a"))
    fold_.apply_announcement(7, own.announcement())
    note = decode_summary(msgspec.to_builtins(own.summary()))
    assert note is not None and fold_.is_current(7, note)
    own.add(item("b"))
    assert not fold_.is_current(7, own.summary()) and not fold_.is_current(8, own.summary())


@pytest.mark.parametrize(
    "body",
    [
        None,
        {},
        [],
        [[1, 1], "aa", None],
        [[1], "aa", None, []],
        [[1, 1], 5, None, []],
        [[1, 1], "aa", "x", []],
        [[1, 1], "aa", None, [[["disk", "x"], False]]],
        [[1, 1], "aa", None, [[["artifact", "x\n"], False]]],
        [[1, 1], "aa", None, [[["artifact", "x", "../.."], False]]],
        [[1, 1], "aa", None, [[["artifact", "x", "aa", -1], False]]],
        [[1, 1], "a" * 40, None, []],
    ],
)
def test_invalid_announcement_raises_remote_error_and_invalid_summary_is_none(body: Any) -> None:
    with pytest.raises(RemoteError):
        decode_announcement(body)
    assert decode_summary(body) is None or body == []


# --- properties

names = st.sampled_from(["a", "b", "c"])
nodes = st.sampled_from([ME, 3, 7, 200])
steps = st.lists(
    st.one_of(
        st.tuples(st.just("add"), nodes, names, st.sampled_from(["aa", "bb"]), st.integers(0, 3)),
        st.tuples(st.just("remove"), nodes, names),
        st.tuples(st.just("live"), st.sets(nodes)),
        st.tuples(st.just("restart"), nodes),
        st.tuples(st.just("lose"), nodes),
        st.tuples(st.just("spec"), st.dictionaries(names, st.integers(1, 4), max_size=2)),
    ),
    max_size=25,
)


def play(moves: list[Any], told_late: bool) -> tuple[Holdings, EngineState]:
    """Applies the moves to holdings and engine. With `told_late` the engine gets all events at the end."""
    holdings, engine = Holdings(ME), EngineState(ME)
    owns = {node: OwnHoldings(1) for node in (ME, 3, 7, 200)}
    clock = itertools.count(1)
    holdings.update_liveness(owns, (), 0)

    def hear(node: int) -> None:
        if not holdings.apply_announcement(node, owns[node].announcement(holdings.version(node))):
            assert holdings.apply_announcement(node, owns[node].announcement())

    for move in moves:
        match move:
            case ("add", node, name, hash, count):
                owns[node].add(item(name, hash, count, {"aa": 1, "bb": 2}[hash]))
                hear(node)
            case ("remove", node, name):
                owns[node].remove("artifact", name)
                hear(node)
            case ("live", alive):
                holdings.update_liveness(alive, (), 0)
            case ("restart", node):
                fresh = OwnHoldings(owns[node].incarnation + 1)
                for held in owns[node].held.items.values():
                    fresh.add(held)
                owns[node] = fresh
                hear(node)
            case ("lose", node):
                hear(node)
            case ("spec", counts):
                holdings.set_replica_counts({("artifact", name): count for name, count in counts.items()})
        if not told_late:
            for event in holdings.take_events():
                fold(engine, msgspec.structs.replace(event, at_ms=next(clock)))
    for event in holdings.take_events():
        fold(engine, msgspec.structs.replace(event, at_ms=next(clock)))
    fold(engine, Tick(at_ms=next(clock)))
    return holdings, engine


@given(steps)
@pytest.mark.slow
def test_engine_state_matches_holdings_however_late_events_arrive(moves: list[Any]) -> None:
    holdings, engine = play(moves, told_late=False)
    _, late = play(moves, told_late=True)
    for state in (engine, late):
        chains = {str(k): (set(c.holders), c.leader) for k, c in state.chains.items() if c.holders}
        blobs = {str(k): set(v) for k, v in state.blobs.items()}
        assert not chains.keys() & blobs.keys(), "never both at once"
        for name in ("a", "b", "c"):
            key: Any = ("artifact", name)
            holders = set(holdings.holders(key))
            if holdings.replica_count(key) is None:
                assert blobs.get(name, set()) == holders and name not in chains
            else:
                assert chains.get(name, (set(), None)) == (
                    (holders, holdings.leader(key)) if holders else (set(), None)
                )
                assert name not in blobs
    assert engine.desired.counts == late.desired.counts


@given(st.lists(st.tuples(st.booleans(), names), max_size=40), st.randoms(use_true_random=False))
def test_deltas_in_any_order_lead_to_same_holdings_as_full_list(
    moves: list[tuple[bool, str]], rnd: random.Random
) -> None:
    own, fold_ = OwnHoldings(1), Holdings(ME)
    printed: list[HoldingsAnnouncement] = [own.announcement()]
    for add, name in moves:
        changed = own.add(item(name)) if add else own.remove("artifact", name)
        if changed:
            printed.append(own.announcement((1, rnd.randrange(own.number))))
    rnd.shuffle(printed)
    for reported in printed:
        fold_.apply_announcement(7, reported)
    if not fold_.is_current(7, own.summary()):
        assert fold_.apply_announcement(7, own.announcement())
    assert {held.key for held in fold_.items_of(7)} == set(own.held.items)
    assert isinstance(printed[0].changes, list) and all(isinstance(c, Change) for c in printed[0].changes)
