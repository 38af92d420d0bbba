"""Reads a daemon's log from its files: the one that it writes to, and the older ones beside it."""

from __future__ import annotations

import asyncio
import os
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from io import BytesIO
from itertools import dropwhile, islice, takewhile
from pathlib import Path
from typing import IO, TypeVar

from agent.host.log_query import LogQuery
from agent.process.system.disk_threads import run_on_disk
from agent.programs.supervisor import safe_files
from agent.programs.supervisor.daemon_log import LINE_MAX_BYTES, OLD_FILES, DaemonLog, decode_line
from agent.programs.supervisor.log_line import LogLine
from agent.programs.supervisor.log_rotation import data_begin
from agent.programs.supervisor.log_timestamps import LogTimestamps, timestamps_path

READ_BYTES = 64 * 1024
T = TypeVar("T")
LINES_PER_TURN = 500
"""Lines that a thread reads before they are passed on."""


async def read_log(log: DaemonLog, query: LogQuery) -> AsyncGenerator[LogLine, None]:
    """Yields the wanted lines of a log, oldest first, and with `follow` each new one. Files are only read where the memory
    doesn't have enough."""
    if not query.selects and query.limit is not None and log.has_in_memory(query.limit):
        if not query.follow:
            for line in log.tail(query.limit):
                yield line
            return
        async for line in log.follow(query.limit):
            yield line
        return
    new_lines = log.follow(0) if query.follow else None
    first_new = None if new_lines is None else asyncio.ensure_future(anext(new_lines))
    try:
        await asyncio.sleep(0)  # from here on no new line is missed
        async with log.unrotated() as end:
            unfinished = () if query.follow else log.unfinished_line()
            lines = read_files(log.path, end, query, unfinished)
            while part := await run_on_disk(lambda: list(islice(lines, LINES_PER_TURN))):
                for line in part:
                    yield line
        if new_lines is None or first_new is None:
            return
        line = await first_new
        while True:
            if query.matches(line.at_ms, line.line):
                yield line
            line = await anext(new_lines)
    finally:
        if new_lines is not None and first_new is not None:
            first_new.cancel()
            await asyncio.wait([first_new])
            await new_lines.aclose()


def read_files(path: Path, end: int, query: LogQuery, more: Sequence[LogLine] = ()) -> Iterator[LogLine]:
    """Yields the wanted lines of all files of a log, oldest first, and of `more`. The newest file is read up to the offset
    `end`."""
    with ExitStack() as stack:
        files: list[tuple[_LogFile, int | None]] = []
        for number in range(OLD_FILES + 1):
            name = path.with_name(f"{path.name}.{number}") if number else path
            try:
                file = stack.enter_context(os.fdopen(safe_files.open_file(name, os.O_RDONLY), "rb"))
            except OSError:
                continue
            files.insert(0, (_LogFile(name, file), None if number else end))
        recent = [
            (file, last)
            for file, last in files
            if query.since_ms is None or query.from_line is not None or file.changed_ms >= query.since_ms
        ]
        first, end_number = query.lines_between()
        rows = _rows(recent, more, first, _block_filter(query))
        rows = dropwhile(lambda row: row[0] < first, rows)
        if end_number is not None:
            rows = takewhile(lambda row: row[0] < end_number, rows)
        if query.looks_at_lines:
            yield from _chosen(_matching(rows, query), query)
        else:
            yield from (_line(row, query) for row in _chosen(rows, query))


def _chosen(found: Iterator[T], query: LogQuery) -> Iterable[T]:
    """Returns as many as the query wants, from the begin or the end."""
    if query.oldest or query.limit is None:
        return islice(found, query.limit)
    return deque(found, maxlen=query.limit)


def _matching(rows: Iterator[tuple[int, Row | LogLine]], query: LogQuery) -> Iterator[LogLine]:
    """Yields the lines whose time and text are wanted. Most others are left out before they are decoded."""
    known_ms, has_text = query.first_known_ms, _text_filter(query)
    for number, row in rows:
        if not isinstance(row, LogLine):
            file, line_end, raw = row
            at_ms = file.time_of(line_end)
            known_ms = known_ms if at_ms is None else at_ms
            if not query.is_in_time(known_ms) or not has_text(raw):
                continue
        line = _line((number, row), query)
        known_ms = known_ms if line.at_ms is None else line.at_ms
        if query.matches(known_ms, line.line):
            yield line


def _text_filter(query: LogQuery) -> Callable[[bytes], bool]:
    """Returns a function that is False for bytes of a file in which no line can have the wanted text."""
    if not query.text.isascii() or "\\" in query.text:
        return lambda raw: True  # the text can differ from what is in the file
    text = query.text.encode()
    if query.text == query.text.lower():
        return lambda raw: text in raw.lower()
    return lambda raw: text in raw


def _block_filter(query: LogQuery) -> Callable[[bytes], bool]:
    """Returns a function that is False for blocks without a wanted line. With a limit of time every line is looked at,
    because one without a time has that of the line before."""
    is_timed = query.since_ms is not None or query.until_ms is not None
    return (lambda block: True) if is_timed else _text_filter(query)


class _LogFile:
    """One open file of a log, with the times of its lines."""

    def __init__(self, path: Path, file: IO[bytes]) -> None:
        self._file = file
        info = os.fstat(file.fileno())
        self._size = info.st_size
        self.changed_ms = info.st_mtime_ns // 1_000_000
        self._timestamps = LogTimestamps()
        try:
            with os.fdopen(safe_files.open_file(timestamps_path(path), os.O_RDONLY), "rb") as saved:
                self._timestamps.load(saved.read(), (info.st_dev, info.st_ino), info.st_size)
        except OSError:
            pass  # of an earlier build, or written while no agent ran
        self._ends, self._times = self._timestamps.columns()

    def blocks(self, end: int | None) -> Iterator[tuple[int, bytes]]:
        """Yields the content up to the offset `end` in blocks of whole lines, each with its offset. A block without a line
        end is a part of a long line, or of one that a rotation cut in two."""
        at = data_begin(self._file.fileno())
        last = self._size if end is None else end
        while at < last:
            self._file.seek(at)
            block = self._file.read(min(last - at, READ_BYTES))
            if not block:
                return
            block = block[: block.rfind(b"\n") + 1] or block
            yield at, block
            at += len(block)

    def time_of(self, line_end: int) -> int | None:
        index = bisect_left(self._ends, line_end)
        return self._times[index] if index < len(self._ends) else None


Row = tuple[_LogFile, int, bytes]
"""A line as it is in its file, and the offset of its end."""


def _rows(
    files: Sequence[tuple[_LogFile, int | None]],
    more: Iterable[LogLine],
    first: int,
    is_wanted: Callable[[bytes], bool],
) -> Iterator[tuple[int, Row | LogLine]]:
    """Yields the complete lines of files that follow each other, then `more`, with their numbers. Leaves out blocks that end
    before the line `first` or are not wanted."""
    number, begun = 0, b""
    for file, end in files:
        for line_end, block in file.blocks(end):
            count = block.count(b"\n")
            if count and not begun and (number + count <= first or not is_wanted(block)):
                number += count
                continue
            for part in BytesIO(block):
                line_end += len(part)
                begun += part[: LINE_MAX_BYTES + 1 - len(begun)] if len(begun) <= LINE_MAX_BYTES else b""
                if part.endswith(b"\n"):
                    yield number, (file, line_end, begun)
                    number, begun = number + 1, b""
    yield from enumerate(more, number)


def _line(numbered: tuple[int, Row | LogLine], query: LogQuery) -> LogLine:
    """Returns a line with its time, and with its number if the query has one."""
    number, row = numbered
    if isinstance(row, LogLine):
        line = row
    else:
        file, line_end, text = row
        line = decode_line(file.time_of(line_end), text.removesuffix(b"\n"))
    return line if query.from_line is None else line._replace(number=number)
