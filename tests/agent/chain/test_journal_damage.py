"""A journal that was altered, cut or replaced: the damage is named once, set aside, and the node goes on."""

import asyncio
import sqlite3
from pathlib import Path

import pytest

from agent.chain import Journal
from agent.chain.journal import journal_tables, journal_writer
from agent.chain.replication.feed_reader import FetchRequest
from agent.chain.replication.journal_feed import JournalFeed
from agent.chain.verify import RecordRef
from discovery.errors import LocalError, Refused
from discovery.identity import Identity
from tests.agent.chain.journals import ME, OP, OTHER, Failing, accept, kinds, raw, reserve
from tests.agent.chain.journals import path as path


def filled(path: Path, count: int = 100) -> None:
    with Journal(path, ME) as journal:
        journal.next_incarnation()
        for n in range(count):
            journal.append("event", {"n": n})


def flip(path: Path, number: int) -> None:
    with raw(path) as db:
        blob = bytearray(db.execute("SELECT blob FROM records WHERE id = ?", (number,)).fetchone()[0])
        blob[-1] ^= 1
        db.execute("UPDATE records SET blob = ? WHERE id = ?", (bytes(blob), number))


def test_altered_record_is_named_set_aside_and_the_chain_goes_on(path: Path) -> None:
    filled(path)
    flip(path, 90)
    with Journal(path, ME) as journal:
        assert journal.problems == ["journal record 90: its bytes don't fit the writer's signature"]
        printed = journal.tail(1)[0]
        assert printed.kind == "chain.damage"
        assert printed.body == {
            "first": 90,
            "last": 90,
            "reason": "its bytes don't fit the writer's signature",
        }
        journal.append_blocking("after")
        report = journal.verify()
        assert report.ok, report.damage
        assert report.records == 99 + 2
    with raw(path) as db:
        assert db.execute("SELECT id FROM quarantine").fetchall() == [(90,)]
    with Journal(path, ME) as journal:
        assert journal.problems == []
        assert journal.next_incarnation() == 2


@pytest.mark.parametrize(
    ("statement", "seq", "reason"),
    [
        ("UPDATE records SET blob = x'' WHERE id = 100", 100, "zero bytes"),
        ("UPDATE records SET blob = 7 WHERE id = 100", 100, "not bytes"),
        ("UPDATE records SET sig = x'00' WHERE id = 99", 99, "signature"),
        ("DELETE FROM records WHERE id = 99", 99, "missing"),
        ("DELETE FROM records WHERE id > 97", 98, "missing at the end"),
        ("UPDATE records SET id = 777 WHERE id = 100", 777, "it calls itself record 100"),
        (
            "UPDATE records SET id = 9223372036854775807 WHERE id = 100",
            2**63 - 1,
            "it calls itself record 100",
        ),
        ("UPDATE records SET id = -5 WHERE id = 100", 100, "missing at the end"),
        ("UPDATE records SET id = 1000000000 WHERE id = 50", 50, "missing"),
        ("DELETE FROM records WHERE id IN (96, 98)", 98, "missing"),
        ("DELETE FROM records WHERE id BETWEEN 94 AND 96", "94–96", "missing"),
        ("DELETE FROM records WHERE id > 20", "21–100", "missing at the end"),
        ("DELETE FROM records", "1–100", "missing at the end"),
    ],
)
def test_torn_or_missing_record_is_named_once_and_the_journal_lives(
    path: Path, statement: str, seq: int | str, reason: str
) -> None:
    filled(path)
    with raw(path) as db:
        db.execute(statement)
    with Journal(path, ME) as journal:
        assert any(f"record {seq}" in p and reason in p for p in journal.problems), journal.problems
        journal.append_blocking("after")
        assert 100 < journal.head.id < 110
        assert journal.verify().ok, journal.verify().damage
    with Journal(path, ME) as journal:
        assert journal.problems == []
        assert kinds(journal, 1) == ["after"]


def test_new_gaps_on_both_sides_of_an_old_damage_are_both_named(path: Path) -> None:
    filled(path)
    flip(path, 92)
    Journal(path, ME).close()
    with raw(path) as db:
        db.execute("DELETE FROM records WHERE id BETWEEN 90 AND 94")
    with Journal(path, ME) as journal:
        assert journal.problems == ["journal record 90–91: missing", "journal record 93–94: missing"]
        assert journal.verify().ok


def test_damage_far_from_the_end_is_found_by_a_full_check_and_repaired(path: Path) -> None:
    filled(path, 300)
    flip(path, 3)
    with Journal(path, ME) as journal:
        assert journal.problems == []
        report = journal.verify()
        assert [(d.seq, d.present) for d in report.damage] == [(3, True)]
        journal.verify(repair=True)
        assert journal.verify().ok
        assert journal.problems


def fourth_from(other: Path, writer: Identity, kind: str, path: Path) -> None:
    """Puts the fourth record of another journal, made here, in the place of this one's."""
    with Journal(other, writer) as journal:
        for n in range(5):
            journal.append(kind, {"n": n})
    with raw(other) as db:
        row = db.execute("SELECT blob, sig FROM records WHERE id = 4").fetchone()
    with raw(path) as db:
        db.execute("UPDATE records SET blob = ?, sig = ? WHERE id = 4", row)


def test_record_of_another_writer_in_the_file_is_named(path: Path, tmp_path: Path) -> None:
    filled(path, 5)
    fourth_from(tmp_path / "theirs.db", OTHER, "event", path)
    with Journal(path, ME) as journal:
        assert "record 4" in journal.problems[0]


def test_own_record_of_another_time_in_its_place_breaks_the_link(path: Path, tmp_path: Path) -> None:
    filled(path, 5)
    fourth_from(tmp_path / "earlier.db", ME, "other", path)
    with Journal(path, ME) as journal:
        assert "record 4: doesn't follow record 3" in journal.problems[0]
        assert journal.verify().ok


def test_record_of_a_newer_format_is_kept_named_and_a_hole_to_others(path: Path) -> None:
    from agent.chain import record

    filled(path, 3)
    with raw(path) as db:
        blob = b"\x02" + db.execute("SELECT blob FROM records WHERE id = 3").fetchone()[0]
        sig = record.sign(record.record_hash(blob), ME.sign)
        db.execute("UPDATE records SET blob = ?, sig = ? WHERE id = 3", (blob, sig))
        db.execute(*journal_tables.put_link("head", journal_tables.RecordRef(3, record.record_hash(blob))))
    with Journal(path, ME) as journal:
        assert journal.problems == [
            "journal: chain record of version 2, this build reads 1; update this node"
        ]
        journal.append_blocking("after")
        assert journal.verify().ok
        assert [r.id for r in journal.tail(10)] == [1, 2, 4]
        feed = JournalFeed(journal, ME.pub, "node/me")
        (parcel,) = feed.fetch(
            "node/me", [FetchRequest(ME.pub, RecordRef(0, record.genesis_hash(ME.pub)))], 10**6
        ).runs
        assert [record.decode(blob).id for blob, _ in parcel.rows] == [1, 2, 4]
        assert parcel.holes == [(3, 3)] and feed.missing() == []


def test_file_that_is_no_database_is_moved_aside_and_a_new_one_begun(path: Path) -> None:
    path.parent.mkdir(parents=True)
    path.write_bytes(b"not a database, not even nearly" * 200)
    with Journal(path, ME, now_ms=lambda: 42) as journal:
        assert "journal.db.damaged-42" in journal.problems[0]
        assert (path.parent / "journal.db.damaged-42").read_bytes().startswith(b"not a database")
        assert journal.next_incarnation() == 1
        assert kinds(journal) == ["chain.damage"]
        assert journal.verify().ok
    with Journal(path, ME) as journal:
        assert journal.problems == []


def test_database_with_a_broken_page_keeps_facts_and_ops(path: Path) -> None:
    with Journal(path, ME) as journal:
        for _ in range(7):
            journal.next_incarnation()
        reserve(journal)
        journal.finish_op(OP, {"result": "done"}, at_ms=2000)
        for n in range(400):
            journal.append("event", {"n": n, "pad": "x" * 100})
    with raw(path) as db:
        root = db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'records'").fetchone()[0]
        size = db.execute("PRAGMA page_size").fetchone()[0]
    whole = bytearray(path.read_bytes())
    whole[(root - 1) * size : root * size] = b"\xff" * size
    path.write_bytes(whole)
    with Journal(path, ME) as journal:
        assert "moved to" in journal.problems[0]
        assert journal.next_incarnation() == 8
        entry = journal.find_op(OP)
        assert entry is not None
        assert entry.result == {"result": "done"}
        journal.append_blocking("after")
        assert journal.head.id > 400
        assert journal.verify().ok, journal.verify().damage


def test_file_that_is_truncated_under_its_wal_opens_at_every_length(path: Path, tmp_path: Path) -> None:
    with Journal(path, ME) as journal:
        for _ in range(6):
            journal.append("event", {"pad": "x" * 2000})  # SQLite reads overflow pages in another way
    with Journal(path, ME) as journal:
        journal.append_blocking("event", {"pad": "x" * 2000})
        files = {file.name: file.read_bytes() for file in path.parent.glob("journal.db*")}

    for length in range(1024, len(files[path.name]), 1024):
        folder = tmp_path / str(length)
        folder.mkdir()
        for name, content in files.items():
            (folder / name).write_bytes(content[:length] if name == path.name else content)
        with Journal(folder / path.name, ME) as journal:
            journal.append_blocking("after")
            assert kinds(journal)[-1] == "after"


def test_table_laid_out_otherwise_is_moved_aside(path: Path) -> None:
    path.parent.mkdir(parents=True)
    with raw(path) as db:
        db.execute("CREATE TABLE meta (empty_one)")
        db.execute("CREATE TABLE records (empty_one)")
    with Journal(path, ME) as journal:
        assert "moved to" in journal.problems[0]
        journal.append_blocking("a")
        assert journal.head.id > 2
        assert kinds(journal) == ["chain.damage", "a"] and journal.verify().ok


def test_journal_of_another_key_is_moved_aside_with_all_it_knew(path: Path) -> None:
    filled(path, 3)
    with Journal(path, OTHER) as journal:
        assert "another key" in journal.problems[0]
        assert journal.next_incarnation() == 1
        assert journal.verify().ok


def test_journal_of_a_newer_layout_is_left_alone(path: Path) -> None:
    filled(path, 3)
    with raw(path) as db:
        db.execute("UPDATE meta SET value = 9 WHERE key = 'schema'")
    before = path.read_bytes()
    with pytest.raises(LocalError, match="newer build"):
        Journal(path, ME)
    assert path.read_bytes() == before


def test_altered_meta_does_not_end_the_agent(path: Path) -> None:
    for key, value in (("schema", "zzz"), ("head", b"\xc1"), ("base", "??"), ("writer", None)):
        filled(path, 3)
        with raw(path) as db:
            db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (key, value))
        with Journal(path, ME) as journal:
            journal.append_blocking("after")
            assert journal.verify().ok, (key, journal.verify().damage)


def test_unreadable_fact_is_forgotten_and_named(path: Path) -> None:
    with Journal(path, ME) as journal:
        journal.set("cordoned", True)
        journal.set("override", {"state": "draining"})
    with raw(path) as db:
        db.execute("UPDATE facts SET value = '{' WHERE key = 'override'")
    with Journal(path, ME) as journal:
        assert journal.get("override") is None
        assert journal.get("cordoned") is True
        assert "override" in journal.problems[0]


def test_only_the_newest_damaged_files_are_kept(path: Path) -> None:
    path.parent.mkdir(parents=True)
    for n in range(6):
        path.write_bytes(b"garbage" * 100)
        Path(f"{path}-wal").unlink(missing_ok=True)
        Journal(path, ME, now_ms=lambda n=n: 100 + n).close()
    left = sorted(p.name for p in path.parent.glob("journal.db.damaged-*"))
    assert left == [f"journal.db.damaged-{n}" for n in (103, 104, 105)]


def test_last_record_replaced_by_another_of_ours_is_named(path: Path) -> None:
    from agent.chain import Record, record

    filled(path, 5)
    with raw(path) as db:
        old = record.decode(db.execute("SELECT blob FROM records WHERE id = 5").fetchone()[0])
        new = Record(id=5, kind="forged", emitted_at_ms=1, disposition=old.disposition, prev=old.prev)
        blob = record.encode(new)
        db.execute(
            "UPDATE records SET blob = ?, sig = ? WHERE id = 5",
            (blob, record.sign(record.record_hash(blob), ME.sign)),
        )
    with Journal(path, ME) as journal:
        assert journal.problems == ["journal record 5: not the record that was written"]
        assert "forged" not in kinds(journal)
        assert journal.verify().ok


def test_file_of_a_stopped_node_can_be_checked_by_another_process(path: Path) -> None:
    filled(path, 20)
    assert journal_tables.verify_file(path, ME.pub).ok
    flip(path, 7)
    report = journal_tables.verify_file(path, ME.pub)
    assert [d.name for d in report.damage] == ["7"]
    assert not journal_tables.verify_file(path, OTHER.pub).ok
    assert not journal_tables.verify_file(path.with_name("nothing"), ME.pub).ok


class Broken(Failing):
    """A connection to a file that SQLite finds broken from now on."""

    def execute(self, sql: str, *params: object):
        if sql == "BEGIN IMMEDIATE":
            why = sqlite3.DatabaseError("database disk image is malformed")
            why.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
            raise why
        return self.db.execute(sql, *params)


def test_database_found_broken_on_a_full_disk_refuses_and_recovers(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made: list[Failing] = []
    real = sqlite3.connect

    def connect(*args: object, **kw: object):
        made.append(Failing(real(*args, **kw)))
        return made[-1]

    async def scenario() -> None:
        with Journal(path, ME) as journal:
            journal.next_incarnation()
            await accept(journal, "EARLIER")
            journal.append("waits")
            journal.set("cordoned", True)
            journal._file.writer.db = Broken(journal._file.writer.db)
            with monkeypatch.context() as patch:
                patch.setattr(sqlite3, "connect", connect)
                with pytest.raises(Refused):
                    await journal.append_durably("sure")
            for connection in made:
                connection.failing = False
            assert kinds(journal) == ["chain.damage", "waits"]
            journal.append_blocking("after")
            assert kinds(journal) == ["chain.damage", "waits", "after"]
            assert journal.verify().ok
        with Journal(path, ME) as journal:
            assert journal.next_incarnation() == 2
            assert journal.find_op("EARLIER") is not None
            assert journal.get("cordoned") is True

    asyncio.run(scenario())


def test_database_found_broken_while_running_is_replaced_and_nothing_that_waits_is_lost(path: Path) -> None:
    with Journal(path, ME, keep_records=50) as journal:
        assert journal.next_incarnation() == 1
        journal.append_blocking("before")
        journal._file.writer.db = Broken(journal._file.writer.db)
        assert reserve(journal) is None
        assert kinds(journal) == ["chain.damage", "control.op"]
        assert journal.next_incarnation() == 2
        assert journal.verify().ok, journal.verify().damage
        assert "moved to" in journal.problems[0]
        for n in range(journal_writer.PRUNE_SLACK_RECORDS + 100):
            journal.append("event", {"n": n})
        assert journal.verify().ok, journal.verify().damage
    with Journal(path, ME) as journal:
        assert journal.find_op(OP) is not None
        assert journal.next_incarnation() == 3
