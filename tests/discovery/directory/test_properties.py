"""Whatever a directory is told, in any order and number, it ends alike and its tables agree."""

import itertools
from typing import Any

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery import directory as d
from discovery.directory import DirectoryConfig, NodeEntry
from discovery.errors import RemoteError
from discovery.lifecycle import State
from discovery.member import Addr, Record, Vitals
from discovery.summary import SignedSummary
from tests.discovery.directory.directories import (
    ADDR,
    TTL_S,
    beta,
    entry,
    fed,
    new_directory,
    node_of,
    pub,
    summary,
)

ORDERS = st.tuples(st.integers(0, 3), st.integers(0, 3), st.integers(0, 2), st.sampled_from("ab"))


def ordered(order: tuple[int, int, int, str], **changes: Any) -> SignedSummary:
    epoch, renewal, version, publisher = order
    return summary(epoch=epoch, renewal=renewal, version=version, publisher=pub(publisher), **changes)


@settings(deadline=None)
@given(st.lists(ORDERS, min_size=1, max_size=12), st.randoms(use_true_random=False))
def test_summaries_in_any_order_and_number_end_in_the_same_listing(
    orders: list[tuple[int, int, int, str]], random: Any
) -> None:
    shuffled = orders + random.choices(orders, k=len(orders))
    random.shuffle(shuffled)
    outcomes = []
    for sequence in (orders, shuffled, sorted(orders), sorted(orders, reverse=True)):
        one = new_directory()
        for order in sequence:
            one.merge_summary(ordered(order), 1.0, 0.0)
        outcomes.append((beta(one).summary, beta(one).signed, beta(one).expires_at))
    assert all(outcome == outcomes[0] for outcome in outcomes)
    assert beta(one).summary.order == max(orders)[:2]


@settings(deadline=None)
@given(
    st.lists(
        st.tuples(st.integers(0, 2), ORDERS, st.floats(0, 8), st.floats(0, 5)),
        max_size=25,
    )
)
def test_impostors_never_change_a_pinned_mesh(
    steps: list[tuple[int, tuple[int, int, int, str], float, float]],
) -> None:
    alone, beset = fed(entry()), fed(entry())
    now = 0.0
    for who, order, age_s, pause_s in steps:
        now += pause_s
        if who:
            assert not beset.merge_summary(ordered(order, key=pub(("stranger", who))), age_s, now)
        else:
            assert alone.merge_summary(ordered(order), age_s, now) == beset.merge_summary(
                ordered(order), age_s, now
            )
        alone.wake(now)
        beset.wake(now)
        assert alone.live_summaries(now) == beset.live_summaries(now)
        views = [
            [(one.signed, one.expires_at, one.expired, one.members) for one in directory.meshes.values()]
            for directory in (alone, beset)
        ]
        assert views[0] == views[1]
    reported = [event for event in beset.drain() if not isinstance(event, d.ImpostorSeen)]
    assert reported == alone.drain()


@settings(deadline=None)
@given(
    st.lists(
        st.tuples(st.integers(0, 6), st.floats(-1, 9), st.floats(0, 7), st.booleans(), st.booleans()),
        max_size=30,
    )
)
def test_nothing_is_live_a_ttl_after_it_was_first_taken_without_newer_news(
    steps: list[tuple[int, float, float, bool, bool]],
) -> None:
    one = new_directory()
    first: dict[bytes, float] = {}
    now = 0.0
    for renewal, age_s, pause_s, late, woken in steps:
        now += pause_s
        signed = summary(renewal=renewal)
        one.merge_summary(signed, age_s, now, even_expired=late)
        if "beta" in one.meshes and beta(one).signed == signed:
            first.setdefault(signed.sig, now)
        if woken:
            one.wake(now)
        for at in (now, now + 2.9, now + TTL_S):
            for listing in one.meshes.values():
                since = at - first[listing.signed.sig]
                assert not (listing.is_live(at) and since >= TTL_S - 1e-9)
            assert len(one.live_summaries(at)) == sum(listing.is_live(at) for listing in one.meshes.values())
        for listing in one.meshes.values():
            assert listing.expired or now < listing.expires_at or not woken


ENTRIES = st.builds(
    lambda node, incarnation, version, dead: entry(
        node=node,
        incarnation=incarnation,
        version=version,
        state=State.DEAD if dead else State.ALIVE,
    ),
    st.integers(0, 5),
    st.integers(0, 2),
    st.integers(0, 2),
    st.booleans(),
)


@settings(deadline=None)
@given(
    st.lists(
        st.tuples(st.lists(ENTRIES, max_size=5), st.lists(st.integers(0, 5), max_size=3), st.booleans()),
        max_size=12,
    )
)
def test_feeds_and_goings_leave_what_a_plain_dict_would_hold(
    feeds: list[tuple[list[NodeEntry], list[int], bool]],
) -> None:
    one = fed()
    model: dict[int, NodeEntry] = {}
    shown: set[int] = set()
    for at, (entries, gone, full) in enumerate(feeds):
        one.merge_rows("beta", entries, map(node_of, gone), float(at), full=full)
        for node in map(node_of, gone):
            model.pop(node, None)
        named = {order_of(new)[0] for new in entries}
        if full:
            model = {node: held for node, held in model.items() if node in named}
        for new in entries:
            node, order = order_of(new)
            held = model.get(node)
            if full or held is None or new.record == held.record or order > order_of(held)[1]:
                model[node] = new
        changed = [event for event in one.drain() if isinstance(event, d.RowsChanged)]
        for event in changed:
            shown = (shown | set(event.changed)) - set(event.gone)
        rows = beta(one).members
        assert {node: (row.signed, row.state) for node, row in rows.items()} == {
            node: (held.record, held.state) for node, held in model.items()
        }
        assert shown == set(model)
        assert one.rows == len(model)
        assert all(one.find(node) is row for node, row in rows.items())


def order_of(one: NodeEntry) -> tuple[int, tuple[int, int]]:
    record = msgspec.msgpack.decode(one.record.blob, type=Record)
    return record.id, (record.incarnation, record.version)


@settings(deadline=None)
@given(st.binary(max_size=300), st.integers(0, 500), st.binary(max_size=3))
def test_any_bytes_are_entries_or_the_senders_fault(noise: bytes, at: int, patch: bytes) -> None:
    good = d.encode_entries([entry(), entry(node=2, vitals=Vitals(), vitals_age_ms=1)])
    for body in (noise, good[:at] + patch + good[at + len(patch) :]):
        try:
            entries = d.decode_entries(body)
        except RemoteError:
            continue
        one = fed()
        one.merge_rows("beta", entries, [], 0.0, full=False)
        assert one.rows <= len(entries)


@settings(deadline=None)
@given(st.binary(max_size=300), st.integers(0, 250), st.binary(max_size=3), st.floats(allow_nan=True))
def test_any_bytes_are_a_summary_or_are_counted(noise: bytes, at: int, patch: bytes, age_s: float) -> None:
    good = summary().blob
    for blob in (noise, good[:at] + patch + good[at + len(patch) :], b"\x91" * 800):
        one = new_directory()
        if blob != good:
            assert not one.merge_summary(SignedSummary(blob, summary().sig), age_s, 0.0)
            assert sum(one.counters.values()) == 1
            assert (dict(one.meshes), one.drain()) == ({}, [])


ANYONE: list[tuple[str, Addr | None]] = [("beta", None), ("alpha", ADDR), ("gamma", ADDR)]


@settings(deadline=None)
@given(
    st.lists(
        st.tuples(st.integers(0, 4), st.sampled_from(ANYONE), st.integers(0, 3), st.floats(0, 300)),
        max_size=40,
    )
)
def test_whatever_happens_the_tables_agree_with_each_other(
    steps: list[tuple[int, tuple[str, Addr | None], int, float]],
) -> None:
    one = new_directory(config=DirectoryConfig(max_meshes=1, max_pins=2, max_rows=3, max_impostors=1))
    listed: set[str] = set()
    now = 0.0
    for action, (mesh, addr), number, pause_s in steps:
        now += pause_s
        if action == 0:
            one.merge_summary(summary(mesh, epoch=number), 0, now, addr)
        elif action == 1:
            one.merge_summary(summary(mesh, key=pub(number), epoch=9), 0, now, addr)
        elif action == 2:
            one.merge_rows(mesh, [entry(mesh, i) for i in range(number)], [], now, full=bool(number % 2))
        elif action == 3:
            one.merge_rows(mesh, [], [node_of(number)], now, full=False)
        one.wake(now)
        for event in one.drain():
            if isinstance(event, d.MeshSeen):
                assert event.mesh not in listed
                listed.add(event.mesh)
            elif isinstance(event, d.Dropped):
                listed.remove(event.mesh)
        assert listed == set(one.meshes)
        assert one.deadline() > now
        assert one.rows == sum(len(listing.members) for listing in one.meshes.values()) <= 3
        owners = {node for listing in one.meshes.values() for node in listing.members}
        assert all(one.find(node) is not None for node in owners)
        assert all(one.find(node_of(i)) is None for i in range(4) if node_of(i) not in owners)
        for name, listing in one.meshes.items():
            assert listing.impostors is one.impostors.get(name, listing.impostors)


def test_every_pair_of_summaries_has_one_that_counts() -> None:
    orders = list(itertools.product((1, 2), (1, 2), (1, 2), "ab"))
    for old, new in itertools.product(orders, orders):
        one = new_directory()
        one.merge_summary(ordered(old), 0, 0.0)
        one.merge_summary(ordered(new), 0, 0.0)
        if old[:3] != new[:3]:
            assert beta(one).signed == ordered(max(old, new))
        else:
            assert beta(one).signed.blob == max(ordered(old).blob, ordered(new).blob)
