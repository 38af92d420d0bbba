"""Logs read from the disk: every line that is there, with its time, whatever was rotated away."""

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from agent.host.log_query import LogQuery, messages, select_lines
from agent.programs.supervisor import log_files
from agent.programs.supervisor.daemon_log import DaemonLog
from agent.programs.supervisor.log_files import read_log
from agent.programs.supervisor.log_timestamps import MARKS_MAX, LogTimestamps

LINES = 4000
PARTS = 8
"""Parts in which the lines are written, each at a later second."""


async def written(path: Path, clock: list[int], *, rotate_bytes: int = 12_000) -> DaemonLog:
    """Returns a log of LINES lines that was rotated twice; `clock` is its clock in milliseconds."""
    log = DaemonLog(path, wall_ms=lambda: clock[0], rotate_bytes=rotate_bytes)
    with os.fdopen(await log.open(), "ab") as file:
        for part in range(PARTS):
            clock[0] = 1000 * (part + 1)
            size = LINES // PARTS
            file.write(b"".join(b"line %d\n" % number for number in range(part * size, (part + 1) * size)))
            file.flush()
            log.poll()
            await log.flush()
    return log


def read(path: Path, query: LogQuery, use: Callable[[DaemonLog], object] = lambda log: None) -> list[str]:
    async def story() -> list[str]:
        log = await written(path, [0])
        assert log.rotations >= 2
        use(log)
        return [line.line async for line in read_log(log, query)]

    return asyncio.run(story())


@pytest.mark.parametrize("block_bytes", [5, 100, log_files.READ_BYTES])
@pytest.mark.parametrize(
    ("query", "first", "last", "count"),
    [
        (LogQuery(limit=None), 0, LINES - 1, LINES),
        (LogQuery(limit=3000), 1000, LINES - 1, 3000),
        (LogQuery(limit=10), LINES - 10, LINES - 1, 10),
        (LogQuery(limit=None, since_ms=3000), 1000, LINES - 1, 3000),
        (LogQuery(limit=None, since_ms=2000, until_ms=3000), 500, 1499, 1000),
        (LogQuery(limit=2, until_ms=1000), 498, 499, 2),
        (LogQuery(limit=None, text="LINE 77"), None, None, 0),
        (LogQuery(limit=None, text="line 77"), 77, 779, 11),
        (LogQuery(limit=5000, from_line=1500, to_line=1600), 1500, 1599, 100),
        (LogQuery(limit=2, from_line=0, since_ms=3000, oldest=True), 1000, 1001, 2),
        (LogQuery(limit=1, from_line=0, to_line=700, text="line 6"), 699, 699, 1),
    ],
)
def test_wanted_lines_come_from_all_files(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    query: LogQuery,
    first: int | None,
    last: int | None,
    count: int,
    block_bytes: int,
) -> None:
    monkeypatch.setattr(log_files, "READ_BYTES", block_bytes)
    found = read(tmp_path / "log", query)
    assert len(found) == count
    assert not found or (found[0], found[-1]) == (f"line {first}", f"line {last}")


def test_lines_have_their_numbers_where_a_part_of_the_log_is_read(tmp_path: Path) -> None:
    async def story() -> None:
        log = await written(tmp_path / "log", [0])
        for query in (LogQuery(3, from_line=0), LogQuery(3, from_line=900, since_ms=4000, oldest=True)):
            lines = [line async for line in read_log(log, query)]
            assert [f"line {line.number}" for line in lines] == [line.line for line in lines] != []

    asyncio.run(story())


def test_text_in_small_letters_matches_capitals() -> None:
    assert LogQuery(text="error").matches(1, "ERROR: full")
    assert not LogQuery(text="Error").matches(1, "ERROR: full")


def test_new_lines_follow_those_on_the_disk_without_a_gap(tmp_path: Path) -> None:
    async def story() -> None:
        path = tmp_path / "log"
        log = await written(path, [0])
        lines = read_log(log, LogQuery(limit=None, follow=True, text="7"))
        expected = [f"line {number}" for number in range(LINES) if "7" in str(number)]
        assert [(await anext(lines)).line for _ in expected] == expected
        with path.open("ab") as file:
            file.write(b"other\nnew 7\n")
        reading = asyncio.ensure_future(anext(lines))
        await asyncio.sleep(0)
        log.poll()
        assert (await reading).line == "new 7"
        await lines.aclose()

    asyncio.run(story())


def test_times_of_a_long_log_get_coarser_and_are_not_lost() -> None:
    times = LogTimestamps()
    for at in range(3 * MARKS_MAX):
        times.add(at, at + 1, 1000 * at)
    for at in range(0, 3 * MARKS_MAX, 97):
        found = times.time_of(at + 1)
        assert found is not None and 1000 * at <= found <= 1000 * at + 16_000


def test_many_lines_are_sent_in_one_message_below_its_limit() -> None:
    async def story(query: LogQuery, chars: int) -> list[int]:
        async def lines():  # type: ignore[no-untyped-def]
            for _ in range(1200):
                yield {"at_ms": 1, "line": "x" * chars}

        return [len(message.get("lines", "-")) async for message in messages(lines(), query)]

    assert asyncio.run(story(LogQuery(grouped=True), 10)) == [500, 500, 200]
    assert set(asyncio.run(story(LogQuery(grouped=True), 50_000))) == {2}
    assert len(asyncio.run(story(LogQuery(), 10))) == 1200


def test_lines_of_a_service_are_selected_in_the_same_way() -> None:
    async def story(query: LogQuery) -> list[str]:
        async def lines():  # type: ignore[no-untyped-def]
            for number in range(500):
                yield {"at_ms": number, "line": f"line {number}"}

        return [item["line"] async for item in select_lines(lines(), query)]

    assert asyncio.run(story(LogQuery(limit=2, text="9", until_ms=100))) == ["line 98", "line 99"]
    assert len(asyncio.run(story(LogQuery(limit=None, since_ms=400)))) == 100
    assert asyncio.run(story(LogQuery(limit=2, from_line=100, oldest=True))) == ["line 100", "line 101"]
    assert asyncio.run(story(LogQuery(limit=2, from_line=0, to_line=100))) == ["line 98", "line 99"]
    query = LogQuery(
        limit=None, follow=True, since_ms=5, text="x", from_line=0, to_line=9, oldest=True, grouped=True
    )
    assert LogQuery.of(query.params()) == query
    assert LogQuery.of({"limit": 7, "follow": True}) == LogQuery(7, follow=True)
