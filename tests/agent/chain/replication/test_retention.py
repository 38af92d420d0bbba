"""The old end of a feed is cut and whole chains are dropped, and what stays is still believed."""

import asyncio
import contextlib
import threading
from pathlib import Path

import pytest

from agent.chain.replication.feed_reader import FetchRequest
from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.feed_writer import CHECKPOINT_COMMITS, Draft
from agent.chain.replication.group_commit import Job
from agent.chain.sqlite_file import CHECKPOINT_BYTES
from agent.chain.verify import RecordRef, RecordRun
from discovery.errors import Refused
from tests.agent.chain.feed_stores import ME, OTHER, copied, filled, numbers, opened
from tests.agent.chain.feed_stores import path as path
from tests.waiting import async_wait_until


def test_old_end_is_cut_by_size_and_age_and_what_stays_is_believed(path: Path, tmp_path: Path) -> None:
    async def scenario() -> None:
        await filled(path, 100, chain="notes")
        async with opened(path, now_ms=lambda: 1000) as mine, opened(tmp_path / "r.db", OTHER) as replica:
            assert await mine.retain("notes", keep_bytes=10**9, keep_ms=1000) == 0
            assert await mine.retain("notes", keep_bytes=10**9, keep_ms=960) == 39
            assert numbers(mine, "notes") == list(range(40, 101))
            size = mine.feeds("notes")[0].bytes
            assert await mine.retain("notes", keep_bytes=size // 2, keep_ms=10**9) > 25
            left = numbers(mine, "notes")
            assert left[-1] == 100 and mine.feeds("notes")[0].bytes <= size // 2
            assert await mine.scrub(10**6) == []
            await copied(mine, replica, "notes")
            assert numbers(replica, "notes") == left
            assert await replica.scrub(10**6) == []
        async with opened(path) as mine:
            assert mine.problems == [] and numbers(mine, "notes") == left

    asyncio.run(scenario())


def test_feed_whose_old_end_nobody_has_begins_later_and_costs_nobody_what_they_have(
    path: Path, tmp_path: Path
) -> None:
    async def scenario() -> None:
        await filled(path, 100, chain="notes")
        async with opened(path, now_ms=lambda: 100) as mine, opened(tmp_path / "r.db", OTHER) as replica:
            await replica.merge("notes", mine.fetch_spans("notes", ME.pub, [(1, 10)], 10**6), durable=False)
            await mine.retain("notes", keep_bytes=10**9, keep_ms=50)
            await copied(mine, replica, "notes")
            assert numbers(replica, "notes") == [*range(1, 11), *range(50, 101)]
            assert replica.missing("notes")[0].spans == ((11, 49),)
            lie = RecordRun(ME.pub, RecordRef(10**6, bytes(32)), [], [], [], True)
            row = mine.fetch_spans("notes", ME.pub, [(100, 100)], 10**6)[0].rows
            for parcel in (lie, RecordRun(ME.pub, RecordRef(10**6, bytes(32)), row, [], [], True)):
                await replica.merge("notes", [parcel], durable=False)
                await mine.merge("other", [parcel], durable=False)
            assert numbers(replica, "notes") == [*range(1, 11), *range(50, 101)]
            assert numbers(mine, "other") == []

    asyncio.run(scenario())


def test_admin_chain_is_never_cut_below_its_checkpoint(path: Path) -> None:
    async def scenario() -> None:
        await filled(path, 100)
        async with opened(path, now_ms=lambda: 10**9) as store:
            assert await store.retain("admin", keep_bytes=0, keep_ms=0) == 0
            assert await store.retain("admin", keep_bytes=0, keep_ms=0, floor={ME.pub: 30}) == 30
            assert numbers(store) == list(range(31, 101))
            assert await store.retain("admin", keep_bytes=0, keep_ms=0, floor={ME.pub: 1000}) == 69

    asyncio.run(scenario())


def test_chain_kept_elsewhere_is_forgotten_and_ones_own_is_not(path: Path, tmp_path: Path) -> None:
    async def scenario() -> None:
        await filled(tmp_path / "other.db", 3, OTHER, "notes")
        async with opened(path) as mine, opened(tmp_path / "other.db", OTHER) as other:
            await copied(other, mine, "notes")
            await mine.append("own", "x")
            await mine.drop("notes")
            assert mine.chains() == ["own"]
            with pytest.raises(Refused):
                await mine.drop("own")
            await copied(other, mine, "notes")
            assert numbers(mine, "notes") == [1, 2, 3]

    asyncio.run(scenario())


@contextlib.asynccontextmanager
async def one_transaction(store: FeedStore):
    """What is asked of the store in here goes into the file together."""
    begun, gate = threading.Event(), threading.Event()
    store._jobs.submit(Job(lambda: (begun.set(), gate.wait())))
    await async_wait_until(begun.is_set)
    asked = asyncio.all_tasks()
    try:
        yield
        await async_wait_until(lambda: len(store._jobs) >= len(asyncio.all_tasks() - asked))
    finally:
        gate.set()


def test_record_acknowledged_together_with_a_cut_is_there_and_its_number_is_taken(path: Path) -> None:
    async def scenario() -> None:
        async with opened(path) as store:
            await store.append_all("notes", [Draft("a", {"n": n}) for n in range(9)])
            async with one_transaction(store):
                added = asyncio.ensure_future(store.append("notes", "a", {"n": 9}))
                cut = asyncio.ensure_future(store.retain("notes", keep_bytes=0, keep_ms=10**9))
                again = asyncio.ensure_future(store.append("notes", "a", {"n": 10}))
            assert ((await added).id, await cut, (await again).id) == (10, 9, 11)
            assert numbers(store, "notes") == [10, 11]
            assert sum(feed.bytes for feed in store.feeds("notes")) == sum(
                len(blob) + len(sig) for _, blob, sig in store._rows(store.feeds("notes")[0], 1, 11)
            )
        async with opened(path) as store:
            assert numbers(store, "notes") == [10, 11] and store.problems == []

    asyncio.run(scenario())


def test_chain_dropped_and_taken_again_together_is_what_was_taken_last(path: Path, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with opened(path) as store, opened(tmp_path / "other.db", OTHER) as other:
            await other.append_all("notes", [Draft("a", {"n": n}) for n in range(5)])
            given = other.fetch("notes", [FetchRequest(OTHER.pub, store.head_of("notes", OTHER.pub))], 10**6)
            for drops in (1, 2):
                async with one_transaction(store):
                    asked = [asyncio.ensure_future(store.merge("notes", given.runs, durable=True))]
                    asked.append(asyncio.ensure_future(store.drop("notes")))
                    if drops == 1:
                        asked.append(asyncio.ensure_future(store.merge("notes", given.runs, durable=True)))
                await asyncio.gather(*asked)
                assert numbers(store, "notes") == ([1, 2, 3, 4, 5] if drops == 1 else [])
        async with opened(path) as store:
            assert numbers(store, "notes") == [] and store.problems == []

    asyncio.run(scenario())


def test_wal_is_short_again_after_a_burst(path: Path) -> None:
    async def scenario() -> None:
        async with opened(path) as store:
            await store.append_all("notes", [Draft("note", {"text": bytes(100_000)})] * 60, durable=False)
            wal = Path(f"{path}-wal")
            assert wal.stat().st_size > 2 * CHECKPOINT_BYTES
            for _ in range(CHECKPOINT_COMMITS + 1):
                await store.append("notes", "note", durable=False)
            assert wal.stat().st_size <= 2 * CHECKPOINT_BYTES

    asyncio.run(scenario())
