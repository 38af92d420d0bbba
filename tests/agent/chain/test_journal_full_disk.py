"""A journal on a disk that can't be written: what has to be sure is refused, and all else waits for room."""

import asyncio
from pathlib import Path

import pytest

from agent.chain import Journal
from agent.chain.journal import journal_log
from discovery.errors import LocalError, Refused
from tests.agent.chain.journals import ME, OP, Failing, kinds, reserve
from tests.agent.chain.journals import path as path


def test_full_disk_refuses_durable_writes_and_changes_nothing(path: Path, caplog) -> None:
    with Journal(path, ME) as journal:
        journal.append_blocking("a")
        journal._file.writer.db = broken = Failing(journal._file.writer.db)
        for write in (
            lambda: journal.append_blocking("b"),
            lambda: reserve(journal),
            journal.next_incarnation,
        ):
            with pytest.raises(Refused) as caught:
                write()
            assert caught.value.code == "journal_full"
        assert journal.counters["append_failed"] == 3
        assert caplog.text.count(f"can't write {path}: ") == 1
        assert journal.get("incarnation") is None
        broken.failing = False
        assert journal.find_op(OP) is None
        journal.append_blocking("c")
        assert journal.head.id == 2
        assert journal.verify().ok
        assert kinds(journal) == ["a", "c"]
    with Journal(path, ME) as journal:
        assert journal.next_incarnation() == 1


def test_full_disk_never_fails_a_plain_append_and_what_waited_is_kept_for_later(path: Path) -> None:
    async def scenario() -> None:
        with Journal(path, ME) as journal:
            journal._file.writer.db = broken = Failing(journal._file.writer.db)
            for n in range(5):
                journal.append("event", {"n": n})
            assert journal.flush() is False
            assert journal.counters["append_failed"] == 1
            broken.failing = False
            assert journal.flush() is True
            assert [r.body for r in journal.tail(9)] == [{"n": n} for n in range(5)]
            assert journal.verify().ok

    asyncio.run(scenario())


def test_full_disk_for_long_keeps_memory_bounded_and_the_chain_whole(path: Path) -> None:
    async def scenario() -> None:
        with Journal(path, ME) as journal:
            journal.append_blocking("kept")
            journal._file.writer.db = broken = Failing(journal._file.writer.db)
            journal.append("finds the disk full")
            assert not journal.flush()
            for n in range(journal_log.PENDING_MAX + 500):
                journal.append("event", {"n": n})
            assert journal.counters["append_dropped"] == journal_log.PENDING_MAX
            assert journal.counters["append_failed"] < 10
            broken.failing = False
            journal.append_blocking("after")
            assert journal.verify().ok
            assert kinds(journal, 1) == ["after"]

    asyncio.run(scenario())


def test_place_that_cannot_be_made_is_a_local_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(LocalError, match="journal"):
        Journal(tmp_path / "file" / "journal.db", ME)


def test_real_full_file_system_refuses_and_recovers(path: Path) -> None:
    with Journal(path, ME) as journal:
        journal.append_blocking("a")
        limit = int(journal._file.writer.db.execute("PRAGMA page_count").fetchone()[0])
        journal._file.writer.db.execute(f"PRAGMA max_page_count = {limit}")
        with pytest.raises(Refused, match="full"):
            for _ in range(200):
                journal.append_blocking("big", {"x": "y" * 2000})
        journal._file.writer.db.execute("PRAGMA max_page_count = 100000")
        journal.append_blocking("after")
        assert journal.verify().ok
