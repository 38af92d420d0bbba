"""Reads several logs and their rotated files as one log that is merged by time. Does blocking I/O."""

import contextlib
import heapq
import os
import zlib
from collections.abc import Generator, Iterable, Iterator
from itertools import chain
from math import inf
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.host.log_query import LogQuery, log_text
from agent.host.logs.log_file import FileLine, LogFile
from agent.host.logs.log_folder import generations, problem_text
from agent.protocol.api.logs import Position
from agent.text.masking import Masked
from discovery.errors import RemoteError
from discovery.text import os_text

JOURNAL_RANK = 0
GENERATIONS_MAX = 1000


class Entry(msgspec.Struct, frozen=True):
    """A line of a merged log, from a file or from the journal."""

    order_ms: int
    """The time by which the line is sorted. For a line without a time, it is when its file last changed."""
    rank: int
    """Identifies the line's file, and decides the order of files with equal times."""
    place: str
    """The line's position in its own source: `OFFSET#0` in a file."""
    at_ms: int | None
    text: Masked
    file: str = ""

    @property
    def position(self) -> str:
        return f"{self.order_ms};{self.rank};{self.place}"


sort_key = attrgetter("order_ms", "rank")


class Boundary(NamedTuple):
    """A position in a log merged from several sources: an exact place in one source, and a time for the others."""

    order_ms: int
    rank: int
    place: str

    @classmethod
    def of(cls, position: Position | None) -> Boundary | None:
        """Parses `Entry.position`. A line number stands for the start of the log."""
        if not isinstance(position, str):
            return None
        try:
            order_ms, rank, place = position.split(";", 2)
            boundary = cls(int(order_ms), int(rank), place)
            if boundary.rank == JOURNAL_RANK or boundary.offset >= 0:
                return boundary
        except ValueError:
            pass
        raise RemoteError("the source of this log has changed; open it again")

    @property
    def offset(self) -> int:
        """The byte offset in the file. `OFFSET#1` is inside a line, so reading from it starts at the next line."""
        return sum(map(int, self.place.split("#")))

    def time_in(self, rank: int) -> int:
        """Returns the earliest time at which a line of the source `rank` sorts after this position."""
        return self.order_ms + (rank < self.rank)


class Source(NamedTuple):
    """One file of a log."""

    path: Path
    log: Path
    """The log's current name."""
    age: int
    """The number of newer files of the same log."""
    modified_ms: int
    end: float = inf

    @property
    def rank(self) -> int:
        return (zlib.crc32(os.fsencode(self.log)) + 1) * GENERATIONS_MAX - self.age


def sources_of(log: Path) -> list[Source]:
    """Returns the files of a log, oldest first. If none is found, returns the log's path, so that reading it shows why."""
    files = list(generations(log).items())[-GENERATIONS_MAX:]
    sources = [
        Source(path, log, len(files) - number, status.st_mtime_ns // 1_000_000)
        for number, (path, status) in enumerate(files, 1)
    ]
    return sources or [Source(log, log, 0, 0)]


def merged(streams: Iterable[Iterable[Entry]]) -> Iterator[Entry]:
    """Merges streams by time, and keeps the order within each."""
    return heapq.merge(*streams, key=sort_key)


def entries_of(lines: Iterable[FileLine], file: LogFile, source: Source) -> Iterator[Entry]:
    rank = source.rank
    name = os_text(source.log)
    for line in lines:
        yield Entry(line.at_ms or file.modified_ms, rank, f"{line.offset}#0", line.at_ms, line.text, name)


class FileSet:
    """Runs one query on several logs. `problems` collects the reasons why files could not be read."""

    def __init__(self, logs: list[list[Source]], query: LogQuery) -> None:
        self._logs = logs
        self._query = query
        self._from = Boundary.of(query.from_line)
        self._to = Boundary.of(query.to_line)
        self.problems: dict[Path, Masked] = {}

    def forwards(self) -> Generator[Entry]:
        """Yields all matching lines, oldest first. Only one file of each log is open at a time."""
        with contextlib.ExitStack() as stack:
            readers = [
                [stack.enter_context(contextlib.closing(self._read(each))) for each in log]
                for log in self._logs
            ]
            yield from merged(chain.from_iterable(files) for files in readers)

    def last(self, count: int) -> list[Entry]:
        """Returns the last `count` matching lines. A rotated file is opened only if it can have one of them."""
        if not count:
            return []
        found: dict[Path, list[Entry]] = {}
        newest: list[int] = []
        for source in sorted(
            chain(*self._logs), key=lambda source: (source.age > 0, -source.modified_ms, source.age)
        ):
            later = found.get(source.log, [])
            is_too_old = source.age and len(newest) == count and source.modified_ms < newest[-1]
            if len(later) < count and not is_too_old:
                entries = list(self._read(source, count - len(later)))
                found[source.log] = entries + later
                newest = heapq.nlargest(count, [*newest, *(entry.order_ms for entry in entries)])
        return list(merged(found.values()))[-count:]

    def _read(self, source: Source, last: int | None = None) -> Generator[Entry]:
        query = self._query
        since_ms = query.since_ms or 0
        if self._from is not None and self._from.rank != source.rank:
            since_ms = max(since_ms, self._from.order_ms)
        if source.age and source.modified_ms < since_ms:
            return
        try:
            with contextlib.closing(LogFile(source.path)) as file:
                start, end = file.span(query.since_ms, query.until_ms)
                if self._from is not None:
                    start = max(start, int(min(file.size, _offset(self._from, file, source))))
                if self._to is not None:
                    end = min(end, _offset(self._to, file, source))
                end = min(end, source.end)
                lines = (
                    file.lines(start, end, query)
                    if last is None
                    else file.last_lines(last, start, end, query)
                )
                yield from entries_of(lines, file, source)
        except FileNotFoundError:
            return
        except OSError as error:
            self.problems.setdefault(source.log, log_text(problem_text(source.path, error)))


def _offset(boundary: Boundary, file: LogFile, source: Source) -> float:
    return boundary.offset if boundary.rank == source.rank else file.offset_at(boundary.time_in(source.rank))
