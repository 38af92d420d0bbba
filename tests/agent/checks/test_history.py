"""The past of a check: its summaries, its limits, its merge and its files."""

import asyncio
import random
from pathlib import Path

import msgspec
import pytest

from agent.checks import day_archive
from agent.checks.check_files import ARCHIVE, RECENT, WHOLE, CheckFiles
from agent.checks.check_node import Stored
from agent.checks.history import CHANGES_MAX, HALF_HOUR_MS, History
from discovery.time_units import DAY_MS

START_MS = 20_000 * DAY_MS


def lived(*states: str, step_ms: int = HALF_HOUR_MS, hosts: int = 3) -> tuple[History, int]:
    """Returns a history with one step in each state, and its last moment."""
    history, now_ms = History(0, START_MS), START_MS
    for at, state in enumerate(states):
        history.record(state, "", START_MS + at * step_ms, 0)
        now_ms = START_MS + (at + 1) * step_ms - 1
        history.spend(state, step_ms, 20.0, hosts, now_ms)
    return history, now_ms


def copy_of(history: History) -> History:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(history), type=History)


def test_uptime_counts_partial_as_up_and_leaves_out_time_without_a_verdict() -> None:
    history, now_ms = lived("up", "partial", "unknown", "down", "up")
    assert history.uptime(now_ms) == 0.75 and history.recent(now_ms) == "up-du".rjust(24, "-")
    assert [change.state for change in history.changes] == ["up", "partial", "down", "up"]
    assert History(0, 0).uptime(now_ms) is None


def test_default_uptime_ends_after_30_days_and_stays_small() -> None:
    history, now_ms = lived("down", *["up"] * 29, step_ms=DAY_MS)
    assert history.uptime(now_ms) == pytest.approx(29 / 30) and history.uptime(now_ms + DAY_MS) == 1.0
    flapping, _ = lived(*["down", "up"] * 100, step_ms=60_000)
    assert len(flapping.changes) == CHANGES_MAX and len(msgspec.msgpack.encode(history)) < 2_500


def test_partial_on_the_way_between_up_and_down_is_not_kept() -> None:
    history = History(0, 0)
    for at, state in enumerate(("up", "partial", "down", "partial", "down")):
        history.record(state, "", START_MS + at * 1000, 5000)
    assert [change.state for change in history.changes] == ["up", "down", "partial", "down"]


def test_merge_prefers_the_aggregator_that_heard_more_hosts_in_either_order() -> None:
    (majority, now_ms), (alone, _) = lived("up", "up"), lived("up", "down", hosts=1)
    for mine, other in ((copy_of(majority), alone), (copy_of(alone), majority)):
        mine.merge(other, now_ms)
        once = copy_of(mine)
        mine.merge(other, now_ms)
        assert mine == once and mine.uptime(now_ms) == 1.0


def test_history_of_a_host_whose_clock_is_ahead_changes_nothing() -> None:
    history, now_ms = lived("up")
    before, ahead = copy_of(history), History(0, START_MS + 99 * DAY_MS)
    ahead.record("down", "", ahead.known_ms, 0)
    ahead.spend("down", 60_000, None, 3, ahead.known_ms)
    history.merge(ahead, now_ms)
    assert history == before


def test_damaged_file_is_passed_over_and_a_refused_write_is_no_error(tmp_path: Path) -> None:
    files, stored = CheckFiles(tmp_path / "checks"), Stored({"shop": lived("up")[0]})
    assert asyncio.run(files.write(WHOLE, stored)) and asyncio.run(files.write(RECENT, stored))
    (tmp_path / "checks" / WHOLE).write_bytes(b"x\x01 cut")
    assert list(files.read()) == [stored]
    assert not asyncio.run(CheckFiles(tmp_path / "checks" / WHOLE / "below a file").write(WHOLE, stored))


def test_deleted_file_is_reported_only_if_it_was_written(tmp_path: Path) -> None:
    files = CheckFiles(tmp_path)
    assert asyncio.run(files.write(RECENT, Stored()))
    (tmp_path / RECENT).unlink()
    later = CheckFiles(tmp_path)
    assert not list(later.read(files.names()))
    assert [problem.partition(": ")[0] for problem in later.problems] == [str(tmp_path / RECENT)]
    files.remove()
    assert files.names() == later.names() == []


def down_days(history: History, now_ms: int) -> int:
    return sum(bool(day.down_ms) for day in history.listed(now_ms, since_ms=0).days)


def test_400_completed_days_are_kept_and_survive_a_wrong_clock() -> None:
    history, now_ms = lived(*["down"] * 420, "up", step_ms=DAY_MS)
    assert (down_days(history, now_ms), len(history.archive)) == (400, 8_000)
    assert len(history.listed(now_ms).days) == 30
    for wrong_ms in (1000, now_ms + 9000 * DAY_MS):
        rebooted = History(0, wrong_ms)
        rebooted.merge(history, wrong_ms)
        rebooted.spend("up", 1000, None, 1, wrong_ms)
        assert down_days(copy_of(rebooted), now_ms + DAY_MS) == 399


def test_archive_is_written_only_when_it_changes_and_outlives_a_damaged_history(tmp_path: Path) -> None:
    history, now_ms = lived(*["down"] * 40, "up", step_ms=DAY_MS)
    files = CheckFiles(tmp_path)
    stored = Stored({"shop": history})
    assert asyncio.run(files.write(WHOLE, stored))
    inode = (tmp_path / ARCHIVE).stat().st_ino
    history.spend("up", 1000, None, 1, now_ms)
    assert asyncio.run(files.write(WHOLE, stored))
    assert (tmp_path / ARCHIVE).stat().st_ino == inode
    assert list(files.read()) == [stored]

    (tmp_path / WHOLE).write_bytes(b"cut")
    [rescued] = files.read()
    assert down_days(rescued.histories["shop"], now_ms) == 40


def test_merged_archive_has_the_heaviest_summary_of_the_newest_days(rng: random.Random) -> None:
    archive = b""
    expected: dict[int, day_archive.ArchivedDay] = {}
    for step in range(40):
        first = rng.randrange(1 + 30 * step)
        numbers = sorted(rng.sample(range(first, first + 300), rng.choice((0, 1, 30, 200))))
        days = [day_archive.ArchivedDay(number, rng.randrange(1, 999), step, 0, 0) for number in numbers]
        expected |= {day.number: max(day, expected.get(day.number, day)) for day in days}
        archive = day_archive.merge(archive, day_archive.pack(days))
        assert list(day_archive.unpack(archive)) == sorted(expected.values())[-400:]
    assert day_archive.merge(archive, b"cut") == archive
