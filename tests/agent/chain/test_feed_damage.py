"""Feeds that were altered or lost: no false record is believed, and what others hold is filled in again."""

import asyncio
import contextlib
import random
from pathlib import Path

import pytest

from agent.chain.replication.feed_tables import row_key
from discovery.errors import Refused
from tests.agent.chain.feed_stores import ME, OTHER, copied, filled, numbers, opened
from tests.agent.chain.feed_stores import path as path
from tests.agent.chain.journals import raw


def test_scrub_looks_at_a_share_of_all_where_that_is_more(path: Path) -> None:
    async def scenario() -> None:
        await filled(path, 200)
        with raw(path) as db:
            db.execute(
                "UPDATE records SET blob = ? WHERE id = (SELECT id FROM records ORDER BY id LIMIT 1 OFFSET 44)",
                (b"x",),
            )
        async with opened(path) as store:
            printed = [await store.scrub(1, 0.2) for _ in range(3)]
            assert [bool(problems) for problems in printed] == [False, True, False]

    asyncio.run(scenario())


def test_altered_record_is_named_set_aside_and_filled_again_by_a_replica(path: Path, tmp_path: Path) -> None:
    async def scenario() -> None:
        await filled(path)
        async with opened(path) as mine, opened(tmp_path / "replica.db", OTHER) as replica:
            await copied(mine, replica)
        with raw(path) as db:
            blob = bytearray(
                db.execute("SELECT blob FROM records WHERE id = ?", (row_key(1, 20),)).fetchone()[0]
            )
            blob[7] ^= 4
            db.execute("UPDATE records SET blob = ? WHERE id = ?", (bytes(blob), row_key(1, 20)))
        async with opened(path) as mine, opened(tmp_path / "replica.db", OTHER) as replica:
            assert numbers(mine) == [n for n in range(1, 51) if n != 20]
            await mine.flush()
            assert [(m.chain, m.writer, m.spans) for m in mine.missing()] == [("admin", ME.pub, ((20, 20),))]
            assert "record 20: not the bytes that were written" in mine.problems[0]
            assert (await mine.append("admin", "goes on")).id == 51
            for missing in mine.missing():
                parcels = replica.fetch_spans("admin", missing.writer, missing.spans, 10**6)
                await mine.merge("admin", parcels, durable=True)
            assert mine.missing() == []
            assert numbers(mine) == list(range(1, 52))
            assert await mine.scrub(10**6) == []
        with raw(path) as db:
            assert db.execute("SELECT id FROM quarantine").fetchall() == [(row_key(1, 20),)]

    asyncio.run(scenario())


@pytest.mark.slow
def test_no_flipped_byte_anywhere_in_the_file_is_ever_believed(path: Path, tmp_path: Path) -> None:
    async def scenario() -> None:
        await filled(path, 40)
        await filled(tmp_path / "more.db", 40, OTHER)
        async with opened(path) as mine, opened(tmp_path / "more.db", OTHER) as other:
            await copied(other, mine)
            await copied(mine, other)
            truth = {(s.writer, s.record.id): s.digest for s in mine.records("admin")}
            whole = mine.checksum("admin")
        assert not Path(f"{path}-wal").exists()
        original = path.read_bytes()
        dice = random.Random(11)
        named = 0
        async with opened(tmp_path / "more.db", OTHER) as other:
            for at in [16, 20, 60, 100, 105, *(dice.randrange(len(original)) for _ in range(25))]:
                copy = tmp_path / f"flip-{at}" / "chains.db"
                copy.parent.mkdir()
                altered = bytearray(original)
                altered[at] ^= 1 << dice.randrange(8)
                copy.write_bytes(altered)
                async with opened(copy) as store:
                    with contextlib.suppress(Refused):  # structure is checked once the records are
                        await store.scrub(10**6)
                    read = {(s.writer, s.record.id): s.digest for s in store.records("admin")}
                    await store.flush()
                    assert read.items() <= truth.items(), at
                    named += bool(store.problems)
                    assert read == truth or store.problems, at
                    await copied(other, store)
                    for missing in store.missing():
                        parcels = other.fetch_spans("admin", missing.writer, missing.spans, 10**6)
                        await store.merge("admin", parcels, durable=False)
                    again = {(s.writer, s.record.id): s.digest for s in store.records("admin")}
                    assert again == truth, (at, store.problems)
                    assert store.checksum("admin") == whole
        assert named > 8

    asyncio.run(scenario())


@pytest.mark.slow
def test_node_that_lost_the_end_of_its_feed_takes_no_record_before_others_were_asked(
    path: Path, tmp_path: Path
) -> None:
    async def scenario() -> None:
        await filled(path, 20)
        async with opened(path) as mine, opened(tmp_path / "replica.db", OTHER) as replica:
            await copied(mine, replica)
        path.write_bytes(b"this is no database" * 100)
        async with opened(path) as mine, opened(tmp_path / "replica.db", OTHER) as replica:
            assert mine.counters["file_replaced"] == 1
            with pytest.raises(Refused) as refused:
                await mine.append("admin", "too early")
            assert refused.value.code == "unsettled"
            await copied(replica, mine)
            await mine.confirm_own_head("admin")
            assert (await mine.append("admin", "after")).id == 21
            await copied(mine, replica)
            assert numbers(replica) == list(range(1, 22))
            assert replica.counters["forks"] == 0
        assert list(path.parent.glob("*.damaged-*"))

    asyncio.run(scenario())


@pytest.mark.parametrize("others", ["nobody", "one that had half"])
def test_lost_file_is_told_and_its_feed_goes_on_where_no_lost_record_can_be(
    path: Path, tmp_path: Path, others: str
) -> None:
    async def scenario() -> None:
        await filled(path, 20)
        async with opened(path) as store, opened(tmp_path / "other.db", OTHER) as other:
            await copied(store, other)
            await store.append("admin", "a", {"n": "only here"})
        path.write_bytes(b"")
        async with opened(path, wrote_before=True) as store, opened(tmp_path / "other.db", OTHER) as other:
            assert "empty or missing" in store.problems[0] and not store.knows_own_head("admin")
            if others != "nobody":
                await copied(other, store)
            await store.confirm_own_head("admin")
            link = await store.append("admin", "a", {"n": "after"})
            assert link.id > 1_000_000
            await copied(store, other)
            assert other.head_of("admin", ME.pub) == link and other.missing("admin") == []
            assert other.feeds("admin")[0].fork is None
        async with opened(path, wrote_before=True) as store:
            assert store.problems == [] and (await store.append("admin", "a", {})).id == link.id + 1

    asyncio.run(scenario())
