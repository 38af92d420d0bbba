"""A journal on a slow disk: only durable writes wait, and the chain stays whole whatever happens meanwhile."""

import asyncio
import contextlib
import random
from pathlib import Path

import pytest

from agent.chain import Journal
from agent.chain.journal import journal_log
from agent.chain.journal.journal import read_facts
from discovery.errors import Refused
from tests.agent.chain.journals import ME, OP, Failing, accept, kinds
from tests.agent.chain.journals import path as path
from tests.stuck_writer import stuck_writer


def test_stuck_disk_delays_only_durable_writes(path: Path) -> None:
    async def scenario() -> None:
        with Journal(path, ME) as journal:
            await accept(journal)
            with stuck_writer():
                journal.set_incarnation(7)
                journal.append("event")
                journal.finish_op(OP, {"result": "done"}, at_ms=2000)
                durable = asyncio.create_task(journal.set_durably("tags", {"a": "b"}))
                await journal.catch_up()
                await asyncio.sleep(60)
                assert not durable.done() and journal.get("tags") is None
                assert journal.get("incarnation") == 7 and read_facts(path) == {}
                assert journal.find_op(OP).result == {"result": "done"}
                assert kinds(journal) == ["control.op", "event", "control.result"]
            await durable
            assert read_facts(path) == {"incarnation": 7, "tags": {"a": "b"}}
            assert journal.committed == journal.head

    asyncio.run(scenario())


def test_urgent_fact_that_the_disk_refuses_is_reported_once_and_synced_later(path: Path) -> None:
    async def scenario() -> None:
        with Journal(path, ME) as journal:
            refusals: list[Refused] = []
            journal.on_refused = refusals.append
            writer = journal._file.writer
            writer.db = disk = Failing(writer.db)
            journal.set_incarnation(7)
            await asyncio.sleep(60)
            assert len(refusals) == 1
            disk.failing = False
            await asyncio.sleep(60)
            assert read_facts(path) == {"incarnation": 7} and writer.synchronous == "FULL"

    asyncio.run(scenario())


def test_stuck_disk_for_long_keeps_memory_bounded(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_log, "BACKLOG_MAX", 100)

    async def scenario() -> None:
        with Journal(path, ME) as journal:
            with stuck_writer():
                for _ in range(250):
                    journal.append("event")
                assert len(journal.tail(1000)) <= 100
            await journal.commit()
            assert journal.verify().ok
            assert journal.committed.id + journal.counters["append_dropped"] == 250

    asyncio.run(scenario())


@pytest.mark.parametrize("seed", range(5))
def test_overlapping_writes_on_a_failing_disk_keep_exactly_what_was_not_refused(
    path: Path, seed: int
) -> None:
    rng = random.Random(seed)
    kept: set[str] = set()

    async def append_durably(journal: Journal, kind: str) -> None:
        with contextlib.suppress(Refused):
            await journal.append_durably(kind)
            kept.add(kind)

    async def scenario() -> None:
        with Journal(path, ME) as journal:
            journal._file.writer.db = disk = Failing(journal._file.writer.db)
            for turn in range(10):
                disk.failing = rng.random() < 0.5
                with stuck_writer():
                    for step in range(rng.randrange(6)):
                        kind = f"{turn}.{step}"
                        if rng.random() < 0.5:
                            durable.append(asyncio.create_task(append_durably(journal, kind)))
                        else:
                            journal.append(kind)
                            kept.add(kind)
                        await asyncio.sleep(rng.choice((0, 1)))
                await asyncio.gather(*durable)
            disk.failing = False

    durable: list[asyncio.Task[None]] = []
    asyncio.run(scenario())
    with Journal(path, ME) as journal:
        assert sorted(kinds(journal)) == sorted(kept)
        assert journal.verify().ok and not journal.problems


def test_read_after_a_commit_writes_nothing_to_the_mapped_index(path: Path) -> None:
    index = Path(f"{path}-shm")
    with Journal(path, ME) as journal:
        for number in range(3):
            journal.append_blocking("note", {"number": number})
            before = index.read_bytes()
            assert journal.tail(1)[0].body == {"number": number}
            assert index.read_bytes() == before
