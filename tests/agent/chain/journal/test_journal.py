"""The journal as its neighbours see it: records, facts and ops are there after reopening, a crash and SIGKILL."""

import asyncio
import contextlib
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from agent.chain import Failed, Handover, Journal, sqlite_file
from agent.chain.journal import journal_file, journal_tables, journal_writer
from agent.chain.record import EmptyRecord
from discovery.errors import LocalError, Refused
from tests.agent.chain.journals import ME, OP, kinds, raw, reserve
from tests.agent.chain.journals import path as path

# -- records -----------------------------------------------------------


def test_records_appended_are_there_after_reopening(path: Path) -> None:
    with Journal(path, ME) as journal:
        journal.append("a", {"n": 1}, at_ms=5)
        journal.append("b", None, Failed("no route", 10), at_ms=6)
    with Journal(path, ME) as journal:
        a, b = journal.tail(10)
        assert (a.id, a.kind, a.body, a.emitted_at_ms) == (1, "a", {"n": 1}, 5)
        assert (b.id, b.disposition) == (2, Failed("no route", 10))
        assert journal.append("c") == 3
        assert journal.verify().ok
        assert not journal.problems


def test_file_is_private(path: Path) -> None:
    with Journal(path, ME) as journal:
        journal.append_blocking("a")
        for file in path.parent.iterdir():
            assert file.stat().st_mode & 0o077 == 0, file


def test_plain_appends_are_gathered_into_one_commit(path: Path) -> None:
    async def scenario() -> None:
        with Journal(path, ME) as journal:
            for n in range(10):
                journal.append("event", {"n": n})
            with raw(path) as db:
                assert db.execute("SELECT count(*) FROM records").fetchone() == (0,)
            assert len(journal.tail(20)) == 10
            deadline = time.monotonic() + 5
            while time.monotonic() < deadline:
                await asyncio.sleep(0.02)
                with raw(path) as db:
                    if db.execute("SELECT count(*) FROM records").fetchone() == (10,):
                        return
            pytest.fail("never committed")

    asyncio.run(scenario())


def test_durable_append_takes_what_waits_along_in_order(path: Path) -> None:
    async def scenario() -> None:
        with Journal(path, ME) as journal:
            journal.append("first")
            await journal.append_durably("second")
            with raw(path) as db:
                assert db.execute("SELECT count(*) FROM records").fetchone() == (2,)
            assert kinds(journal) == ["first", "second"]

    asyncio.run(scenario())


def test_body_that_cannot_be_encoded_is_a_local_error_and_changes_nothing(path: Path) -> None:
    with Journal(path, ME) as journal:
        with pytest.raises(LocalError):
            journal.append("a", {"x": object()})
        with pytest.raises(LocalError):
            journal.append("a", {"x": 2**70})
        assert journal.append("b") == 1


@pytest.mark.slow
def test_many_records_are_cut_at_the_old_end_and_stay_verifiable(path: Path) -> None:
    with Journal(path, ME, keep_records=50) as journal:
        for n in range(1400):
            journal.append("event", {"n": n})
        report = journal.verify()
        assert report.ok, report.damage
        assert report.records <= 50 + journal_writer.PRUNE_SLACK_RECORDS + 2
        assert journal.tail(1)[0].body == {"n": 1399}
    with Journal(path, ME, keep_records=50) as journal:
        assert not journal.problems
        assert journal.verify().ok


def test_closed_journal_counts_appends_and_refuses_durable_ones(path: Path) -> None:
    journal = Journal(path, ME)
    journal.close()
    journal.close()
    journal.append("late")
    assert journal.counters["append_after_close"] == 1
    with pytest.raises(Refused):
        journal.append_blocking("late")


def test_empty_record_is_told_apart() -> None:
    assert EmptyRecord().code == "empty_record"


# -- facts -----------------------------------------------------------


def test_start_is_later_than_the_last_one_even_where_the_clock_was_set_back(path: Path) -> None:
    for wall_ms, expected in ((5_000, 5_000), (9_000, 9_000), (2_000, 9_001), (2_000, 9_002), (9_500, 9_500)):
        with contextlib.closing(Journal(path, ME)) as journal:
            assert journal.next_start_ms(wall_ms) == expected
            journal.next_incarnation()


def test_incarnation_grows_by_one_a_start_and_is_never_lowered(path: Path) -> None:
    for expected in (1, 2, 3):
        with Journal(path, ME) as journal:
            assert journal.next_incarnation() == expected
    with Journal(path, ME) as journal:
        journal.set_incarnation(40)
        journal.set_incarnation(12)
    with Journal(path, ME) as journal:
        assert journal.next_incarnation() == 41


def test_facts_survive_reopening_and_none_forgets(path: Path) -> None:
    with Journal(path, ME) as journal:
        journal.set("cordoned", True)
        asyncio.run(journal.set_durably("remembered", [["10.0.0.1", 7420]]))
        journal.set("last_port", 7420)
        journal.set("last_port", None)
    with Journal(path, ME) as journal:
        assert journal.get("cordoned") is True
        assert journal.get("remembered") == [["10.0.0.1", 7420]]
        assert journal.get("last_port", 5) == 5


def test_unchanged_fact_costs_no_write(path: Path) -> None:
    with Journal(path, ME) as journal:
        journal.set_urgently({"cordoned": True})
        before = journal._file.writer.db.total_changes
        for _ in range(20):
            journal.set_urgently({"cordoned": True})
        assert journal._file.writer.db.total_changes == before


def test_handover_is_kept_until_taken_up(path: Path) -> None:
    left = Handover(op_id=OP, earlier="draining", by="ops1", started_ms=9, build="0123456789ab")
    with Journal(path, ME) as journal:
        assert journal.handover() is None
        asyncio.run(journal.set_handover(left))
    with Journal(path, ME) as journal:
        assert journal.handover() == left
        journal.clear_handover()
    with Journal(path, ME) as journal:
        assert journal.handover() is None


# -- ops -----------------------------------------------------------


def test_op_reserved_is_answered_with_its_entry_and_later_its_result(path: Path) -> None:
    with Journal(path, ME) as journal:
        assert reserve(journal) is None
        again = reserve(journal)
        assert (again.op_id, again.content, again.result) == (OP, b"c" * 32, None)
        journal.finish_op(OP, {"result": "done"}, at_ms=2000)
        assert reserve(journal).result == {"result": "done"}
    with Journal(path, ME) as journal:
        assert reserve(journal).result == {"result": "done"}
        assert kinds(journal) == ["control.op", "control.result"]


def test_ops_are_forgotten_by_age_and_number_but_never_young(path: Path) -> None:
    with Journal(path, ME) as journal:
        for n in range(20):
            reserve(journal, f"OP{n}", at_ms=1000 * n)
        for sql, params in journal_tables.prune_ops(20_000, 15_000, 5, 3_000):
            journal._file.writer.db.execute(sql, params)
        left = [
            row[0] for row in journal._file.writer.db.execute("SELECT op_id FROM ops ORDER BY received_ms")
        ]
        assert left == [f"OP{n}" for n in range(15, 20)]
        for sql, params in journal_tables.prune_ops(20_000, 15_000, 1, 3_000):
            journal._file.writer.db.execute(sql, params)
        left = [
            row[0] for row in journal._file.writer.db.execute("SELECT op_id FROM ops ORDER BY received_ms")
        ]
        assert left == ["OP17", "OP18", "OP19"]


# -- the file -----------------------------------------------------------


@pytest.mark.parametrize("part", [0.2, 0.5, 0.9, 0.999])
def test_write_ahead_log_cut_anywhere_gives_a_whole_chain_of_what_was_written_before(
    path: Path, tmp_path: Path, part: float
) -> None:
    copy = tmp_path / "copy.db"
    with Journal(path, ME) as journal:
        for n in range(50):
            journal.append_blocking("event", {"n": n})
        copy.write_bytes(path.read_bytes())
        ahead = Path(f"{path}-wal").read_bytes()
        Path(f"{copy}-wal").write_bytes(ahead[: int(len(ahead) * part)])
    with Journal(copy, ME) as journal:
        assert journal.problems == []
        kept = [r.body for r in journal.tail(100)]
        assert kept == [{"n": n} for n in range(len(kept))]
        assert 0 < len(kept) < 50
        journal.append_blocking("after")
        assert journal.verify().ok


CHILD = """
import asyncio
import sys
from pathlib import Path
from agent.chain import Journal
from discovery.identity import Identity
journal = Journal(Path(sys.argv[1]), Identity.from_seed(b"j" * 32))
n = 0
while True:
    journal.append_blocking("sure", {"n": n})
    number = journal.head.id
    asyncio.run(journal.accept_op(f"{sys.argv[2]}-{n}", b"c" * 32, verb="kill", target="t", operator="o", at_ms=n))
    print(n, number, flush=True)
    n += 1
"""


@pytest.mark.real_time
def test_kill_9_at_any_moment_loses_no_acknowledged_record(path: Path) -> None:
    for round_ in range(5):
        child = subprocess.Popen(
            [sys.executable, "-P", "-c", CHILD, str(path), str(round_)],
            stdout=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parents[4],
            env={"PYTHONPATH": str(Path(__file__).parents[4])},
        )
        assert child.stdout is not None
        acknowledged = []
        for line in child.stdout:
            acknowledged.append(tuple(map(int, line.split())))
            if len(acknowledged) == 10 + 7 * round_:
                child.send_signal(signal.SIGKILL)
                break
        acknowledged += [tuple(map(int, line.split())) for line in child.stdout if line.count(" ") == 1]
        child.wait()
        with Journal(path, ME) as journal:
            assert journal.problems == []
            kept = {r.id: r.body for r in journal.tail(10_000)}
            for n, number in acknowledged:
                assert kept[number] == {"n": n}
                assert journal.find_op(f"{round_}-{n}") is not None
            assert journal.verify().ok


@pytest.mark.slow
def test_checkpoint_empties_the_wal_without_losing_anything(path: Path) -> None:
    async def scenario() -> None:
        with Journal(path, ME) as journal:
            for n in range(600):
                journal.append("event", {"n": n, "pad": "x" * 8000})
            await journal.commit()
            assert journal.verify().ok
            assert path.stat().st_size > sqlite_file.CHECKPOINT_BYTES

    monkey = pytest.MonkeyPatch()
    with monkey.context() as patch:
        patch.setattr(journal_file, "CHECKPOINT_COMMITS", 1)
        asyncio.run(scenario())
