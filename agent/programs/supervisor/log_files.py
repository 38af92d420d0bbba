"""Runs log queries against a daemon's current and rotated log files."""

import asyncio
import os
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from io import BytesIO
from itertools import dropwhile, islice, takewhile
from pathlib import Path
from typing import IO

from agent.host.log_query import LogQuery
from agent.programs.supervisor import safe_files
from agent.programs.supervisor.daemon_log import LINE_MAX_BYTES, OLD_FILES, DaemonLog, decode_line
from agent.programs.supervisor.log_line import LogLine
from agent.programs.supervisor.log_rotation import data_begin
from agent.programs.supervisor.log_timestamps import LogTimestamps, timestamps_path
from agent.system.files.disk_threads import run_on_disk

READ_BYTES = 64 * 1024
LINES_PER_BATCH = 500
"""Number of lines that the disk thread reads before passing them to the event loop."""


async def read_log(log: DaemonLog, query: LogQuery) -> AsyncGenerator[LogLine]:
    """Yields the lines that match the query, oldest first, and then new lines if `query.follow` is set.

    The files are read only if the lines in memory aren't enough.
    """
    # A plain request for the last lines, without a filter, can often be served from memory.
    if not query.selects and query.limit is not None and log.has_in_memory(query.limit):
        if query.follow:
            async for line in log.follow(query.limit):
                yield line
        else:
            for line in log.tail(query.limit):
                yield line
        return

    # Subscribe before reading the files, so that no line is lost in between.
    subscription = _subscribe(log) if query.follow else None
    try:
        await asyncio.sleep(0)  # Lets the subscription's task start.
        async with log.pause_rotation() as end:
            # A follower gets a line without a newline later, once it is complete.
            unfinished = () if query.follow else log.unfinished_line()
            lines = read_files(log.path, end, query, unfinished)
            while batch := await run_on_disk(lambda: list(islice(lines, LINES_PER_BATCH))):
                for line in batch:
                    yield line
        if subscription is None:
            return

        first_new, new_lines = subscription
        line = await first_new
        while True:
            if query.matches(line.at_ms, line.line):
                yield line
            line = await anext(new_lines)
    finally:
        if subscription is not None:
            first_new, new_lines = subscription
            first_new.cancel()
            await asyncio.wait([first_new])
            await new_lines.aclose()


def _subscribe(log: DaemonLog) -> tuple[asyncio.Future[LogLine], AsyncGenerator[LogLine]]:
    """Starts following a log. Returns (task that waits for the first new line, generator of the later lines).

    The task is needed because the generator subscribes only when its first line is requested.
    """
    new_lines = log.follow(0)
    return asyncio.ensure_future(anext(new_lines)), new_lines


def read_files(path: Path, end: int, query: LogQuery, more: Sequence[LogLine] = ()) -> Iterator[LogLine]:
    """Yields the log lines that match the query: from the rotated files, then from `path` up to the offset `end`.

    `more` has extra lines that are treated as the end of the log, such as a line that has no newline yet.
    """
    with ExitStack() as stack:
        files: list[tuple[_LogFile, int | None]] = []
        for number in range(OLD_FILES + 1):
            name = path.with_name(f"{path.name}.{number}") if number else path
            try:
                file = stack.enter_context(os.fdopen(safe_files.open_file(name, os.O_RDONLY), "rb"))
            except OSError:
                continue
            files.insert(0, (_LogFile(name, file), None if number else end))

        # Files older than `since_ms` can be skipped, unless their lines have to be counted for line numbers.
        if query.since_ms is not None and query.from_line is None:
            files = [(file, last) for file, last in files if file.changed_ms >= query.since_ms]

        first, end_number = query.lines_between()
        # With a time range, no block is skipped, because a line without a timestamp inherits the previous line's.
        is_timed = query.since_ms is not None or query.until_ms is not None
        block_filter = (lambda block: True) if is_timed else _text_filter(query)
        rows = _numbered_rows(files, more, first, block_filter)
        rows = dropwhile(lambda row: row[0] < first, rows)
        if end_number is not None:
            rows = takewhile(lambda row: row[0] < end_number, rows)
        if query.looks_at_lines:
            yield from _apply_limit(_matching_lines(rows, query), query)
        else:
            yield from (_decode_row(row, query) for row in _apply_limit(rows, query))


def _apply_limit[T](items: Iterator[T], query: LogQuery) -> Iterable[T]:
    """Returns the last `query.limit` items, or the first if `query.oldest` is set."""
    if query.oldest or query.limit is None:
        return islice(items, query.limit)
    return deque(items, maxlen=query.limit)


def _matching_lines(rows: Iterator[tuple[int, Row | LogLine]], query: LogQuery) -> Iterator[LogLine]:
    """Yields the lines that match the query's time range and text. Most others are skipped without being decoded."""
    last_time_ms = query.first_known_ms
    has_text = _text_filter(query)
    for number, row in rows:
        if not isinstance(row, LogLine):
            file, line_end, raw = row
            at_ms = file.time_of(line_end)
            last_time_ms = last_time_ms if at_ms is None else at_ms
            if not query.is_in_time(last_time_ms) or not has_text(raw):
                continue
        line = _decode_row((number, row), query)
        last_time_ms = last_time_ms if line.at_ms is None else line.at_ms
        if query.matches(last_time_ms, line.line):
            yield line


def _text_filter(query: LogQuery) -> Callable[[bytes], bool]:
    """Returns a fast prefilter that is False for raw bytes that can't contain the query's text."""
    if not query.text.isascii() or "\\" in query.text:
        return lambda raw: True  # the text can differ from what is in the file
    text = query.text.encode()
    if query.text == query.text.lower():
        return lambda raw: text in raw.lower()
    return lambda raw: text in raw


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
            pass  # The log has no timestamps, as when no agent was running at the time.
        self._ends, self._times = self._timestamps.columns()

    def blocks(self, end: int | None) -> Iterator[tuple[int, bytes]]:
        """Yields (offset, block of whole lines) up to the offset `end`.

        A block without a newline is part of a long line, or of a line that rotation split.
        """
        offset = data_begin(self._file.fileno())
        last = self._size if end is None else end
        while offset < last:
            self._file.seek(offset)
            block = self._file.read(min(last - offset, READ_BYTES))
            if not block:
                return
            block = block[: block.rfind(b"\n") + 1] or block
            yield offset, block
            offset += len(block)

    def time_of(self, line_end: int) -> int | None:
        index = bisect_left(self._ends, line_end)
        return self._times[index] if index < len(self._ends) else None


type Row = tuple[_LogFile, int, bytes]
"""An undecoded line, as (file, offset of the line's end, raw bytes)."""


def _numbered_rows(
    files: Sequence[tuple[_LogFile, int | None]],
    more: Iterable[LogLine],
    first: int,
    is_wanted: Callable[[bytes], bool],
) -> Iterator[tuple[int, Row | LogLine]]:
    """Yields (line number, undecoded line) for each complete line in `files`, then numbers the lines in `more`.

    The files are read in blocks. A block's lines are only counted, and not yielded, if the block ends before line
    number `first` or `is_wanted(block)` is False.
    """
    number = 0
    pending = b""
    for file, end in files:
        for line_end, block in file.blocks(end):
            count = block.count(b"\n")
            if count and not pending and (number + count <= first or not is_wanted(block)):
                number += count
                continue
            for part in BytesIO(block):
                line_end += len(part)
                # One byte beyond the limit is kept, so that `decode_line` detects the truncation.
                if len(pending) <= LINE_MAX_BYTES:
                    pending += part[: LINE_MAX_BYTES + 1 - len(pending)]
                if part.endswith(b"\n"):
                    yield number, (file, line_end, pending)
                    number = number + 1
                    pending = b""
    yield from enumerate(more, number)


def _decode_row(numbered: tuple[int, Row | LogLine], query: LogQuery) -> LogLine:
    """Decodes a row into a `LogLine`, which includes the line number if the query sets `from_line`."""
    number, row = numbered
    if isinstance(row, LogLine):
        line = row
    else:
        file, line_end, text = row
        line = decode_line(file.time_of(line_end), text.removesuffix(b"\n"))
    return line if query.from_line is None else line._replace(number=number)
