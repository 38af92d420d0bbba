"""Records that others give are taken only where their writer signed them."""

import asyncio
import os
import random
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.chain import record
from agent.chain.record import DISPATCHED, Record, encode, record_hash, sign
from agent.chain.replication.feed_reader import FetchRequest
from agent.chain.verify import Feed, RecordRef, RecordRun, feed_genesis_hash, verify_run
from discovery.errors import Refused
from discovery.identity import Identity, id_text, verify
from tests.agent.chain.feed_stores import ME, MESH, OTHER, copied, filled, numbers, opened
from tests.agent.chain.feed_stores import path as path
from tests.agent.chain.journals import raw


def forged(identity: Identity, number: int, prev: bytes, body: dict[str, Any]) -> tuple[bytes, bytes]:
    """A record signed by its writer, made outside of any store."""
    record = Record(id=number, kind="n", emitted_at_ms=1, disposition=DISPATCHED, prev=prev, body=body)
    blob = encode(record)
    return blob, sign(record_hash(blob), identity.sign)


def test_replica_takes_a_feed_in_bounded_steps_and_is_the_same(path: Path, tmp_path: Path) -> None:
    async def scenario() -> None:
        await filled(path, 300)
        async with opened(path) as mine, opened(tmp_path / "r.db", OTHER) as replica:
            given = mine.fetch("admin", [FetchRequest(ME.pub, replica.head_of("admin", ME.pub))], 2000)
            assert given.more and 1 <= len(given.runs[0].rows) < 20
            await copied(mine, replica, limit=2000)
            assert numbers(replica) == list(range(1, 301))
            assert replica.checksum("admin") == mine.checksum("admin")
            assert await replica.scrub(10**6) == []
            again = await copied(mine, replica)
            assert again.added == 0

    asyncio.run(scenario())


def test_records_that_are_not_their_writers_are_refused_and_counted(path: Path, tmp_path: Path) -> None:
    async def scenario() -> None:
        await filled(path, 5)
        async with opened(path) as mine, opened(tmp_path / "r.db", OTHER) as replica:
            start = RecordRef(0, feed_genesis_hash(MESH, "admin", ME.pub))
            rows = mine.fetch("admin", [FetchRequest(ME.pub, start)], 10**6).runs[0].rows
            broken = [*rows[:4], (rows[4][0][:-1] + b"\x01", rows[4][1])]
            taken = await replica.merge("admin", [RecordRun(ME.pub, start, broken)], durable=False)
            assert taken.heads[ME.pub].link.id == 4 and "record 5" in taken.problems[0]
            unsigned = forged(OTHER, 5, replica.head_of("admin", ME.pub).hash, {"n": 5})
            taken = await replica.merge("admin", [RecordRun(ME.pub, start, [unsigned])], durable=False)
            assert taken.added == 0 and taken.problems
            elsewhere = await replica.merge("notes", [RecordRun(ME.pub, start, rows)], durable=False)
            assert elsewhere.added == 0 and elsewhere.diverged == [ME.pub]
            assert replica.counters["record_refused"] >= 2
            for odd in (b"", b"\x01", b"\x01\x90", os.urandom(50)):
                await replica.merge("admin", [RecordRun(ME.pub, start, [(odd, b"")])], durable=False)
            assert numbers(replica) == [1, 2, 3, 4]
            with pytest.raises(Refused) as refused:
                await replica.merge("bad\nname", [RecordRun(ME.pub, start, rows)], durable=False)
            assert refused.value.code == "bad_chain"

    asyncio.run(scenario())


def test_record_of_another_version_is_kept_out_and_named(path: Path) -> None:
    async def scenario() -> None:
        async with opened(path) as store:
            start = RecordRef(0, feed_genesis_hash(MESH, "admin", OTHER.pub))
            good = forged(OTHER, 1, start.hash, {})
            newer = bytes((9,)) + good[0][1:]
            row = (newer, sign(record_hash(newer), OTHER.sign))
            taken = await store.merge("admin", [RecordRun(OTHER.pub, start, [row])], durable=False)
            assert taken.added == 0
            assert "chain record of version 9, this build reads 1" in taken.problems[0]
            assert id_text(OTHER.id) in store.problems[0]
            assert list(store.unsupported) == [("admin", OTHER.pub)]
            await store.merge("admin", [RecordRun(OTHER.pub, start, [row])], durable=False)
            assert len(store.problems) == 1
            await store.merge("admin", [RecordRun(OTHER.pub, start, [good])], durable=False)
            assert numbers(store) == [1] and store.unsupported == {}

    asyncio.run(scenario())


def test_own_records_of_another_version_stay_for_who_reads_them_and_are_a_hole_to_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reads(*supported: int) -> None:
        monkeypatch.setattr(record, "SUPPORTED", supported)
        monkeypatch.setattr(record, "VERSION", supported[-1])

    async def scenario() -> None:
        path = tmp_path / "one.db"
        await filled(path, 2)
        reads(1, 2)
        await filled(path, 2)
        reads(1)
        async with opened(path) as store, opened(tmp_path / "two.db", OTHER) as replica:
            assert "records of" in store.problems[0] and "version 2, this build reads 1" in store.problems[0]
            assert await store.scrub() == [] and len(store.problems) == 1
            second = store.fetch_spans("admin", ME.pub, [(2, 2)], 10**6)
            with raw(path) as db:
                db.execute("UPDATE records SET blob = ? WHERE id & 15 = 2", (b"\x01altered",))
            assert numbers(store) == [1]
            await store.flush()
            await store.merge("admin", second, durable=False)
            assert numbers(store) == [1, 2], "mended beside what it can't read"
            await store.append("admin", "n", {"n": 5})
            assert numbers(store) == [1, 2, 5] and store.missing() == []
            await copied(store, replica)
            assert numbers(replica) == [1, 2, 5] and replica.missing()[0].spans == ((3, 4),)
            reads(1, 2)
            parcels = store.fetch_spans("admin", ME.pub, [(3, 4)], 10**6)
            await replica.merge("admin", parcels, durable=False)
            assert numbers(replica) == numbers(store) == [1, 2, 3, 4, 5] and replica.missing() == []
        async with opened(path) as store:
            assert store.problems == []

    asyncio.run(scenario())


def test_gap_is_taken_only_where_the_sender_says_that_it_lacks_it(path: Path, tmp_path: Path) -> None:
    async def scenario() -> None:
        await filled(path, 30)
        async with opened(path) as mine, opened(tmp_path / "r.db", OTHER) as replica:
            rows = (
                mine.fetch("admin", [FetchRequest(ME.pub, replica.head_of("admin", ME.pub))], 10**6)
                .runs[0]
                .rows
            )
            start = replica.head_of("admin", ME.pub)
            jumped = await replica.merge(
                "admin", [RecordRun(ME.pub, start, rows[:10] + rows[12:])], durable=False
            )
            assert jumped.behind == [ME.pub] and numbers(replica) == list(range(1, 11))
            reported = RecordRun(ME.pub, start, rows[:10] + rows[12:], [(11, 12)])
            assert (await replica.merge("admin", [reported], durable=False)).behind == []
            assert replica.missing()[0].spans == ((11, 12),)
            assert replica.head_of("admin", ME.pub).id == 30
        async with opened(path) as mine, opened(tmp_path / "r.db", OTHER) as replica:
            assert replica.missing()[0].spans == ((11, 12),)
            await replica.merge("admin", mine.fetch_spans("admin", ME.pub, [(11, 12)], 10**6), durable=False)
            assert replica.missing() == [] and await replica.scrub(10**6) == []

    asyncio.run(scenario())


ROWS: list[tuple[bytes, bytes]] = []
_prev = feed_genesis_hash(MESH, "admin", OTHER.pub)
for _n in range(1, 31):
    ROWS.append(forged(OTHER, _n, _prev, {"n": _n}))
    _prev = record_hash(ROWS[-1][0])


@given(order=st.randoms(use_true_random=False))
def test_parcels_cut_lost_repeated_and_altered_in_any_way_give_only_true_records_and_in_the_end_all(
    order: random.Random,
) -> None:
    beginning = RecordRef(0, feed_genesis_hash(MESH, "admin", OTHER.pub))
    feed = Feed(1, "admin", OTHER.pub, beginning, beginning)
    kept: dict[int, tuple[bytes, bytes]] = {}

    def take(first: int, rows: list[tuple[bytes, bytes]], holes: list[tuple[int, int]]) -> None:
        nonlocal feed
        parcel = RecordRun(OTHER.pub, RecordRef(first - 1, bytes(32)), rows, holes)
        weighed = verify_run(feed, parcel, kept.get, verify)
        feed = weighed.feed
        kept.update((number, (blob, sig)) for number, blob, sig, _ in weighed.rows)
        assert weighed.fork is None
        assert all(kept[n][0] == ROWS[n - 1][0] for n in kept)
        missing = {n for a, b in feed.holes for n in range(a, b + 1)}
        assert set(kept) | missing == set(range(1, feed.head.id + 1)) and not set(kept) & missing
        assert feed.head == (
            RecordRef(feed.head.id, record_hash(ROWS[feed.head.id - 1][0])) if feed.head.id else beginning
        )

    for _ in range(order.randrange(1, 8)):
        first = order.randrange(1, 31)
        numbers_ = [n for n in range(first, min(31, first + order.randrange(1, 20))) if order.random() < 0.8]
        rows = [ROWS[n - 1] for n in numbers_]
        if rows and order.random() < 0.4:
            at = order.randrange(len(rows))
            blob, sig = bytearray(rows[at][0]), rows[at][1]
            if order.random() < 0.5:
                blob[order.randrange(len(blob))] ^= 1 << order.randrange(8)
            else:
                sig = sig[:-1] + bytes((sig[-1] ^ 1,))
            rows[at] = (bytes(blob), sig)
        lacked = sorted(set(range(1, 31)) - set(numbers_))
        take(first, rows, [(n, n) for n in lacked] if order.random() < 0.7 else [])
    take(1, ROWS, [])
    assert sorted(kept) == list(range(1, 31)) and feed.holes == ()
