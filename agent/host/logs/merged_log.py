"""Streams log files, merged by time with a unit's journal. The files are read in threads."""

import asyncio
import contextlib
import inspect
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from itertools import islice
from math import inf
from pathlib import Path

from msgspec.structs import replace

from agent.host.log_query import GROUP_LINES, LogQuery, batches, log_text, next_position
from agent.host.logs import log_folder
from agent.host.logs.file_set import (
    JOURNAL_RANK,
    Boundary,
    Entry,
    FileSet,
    Source,
    merged,
    sort_key,
    sources_of,
)
from agent.host.logs.follower import Follower
from agent.host.logs.log_file import LogFile
from agent.protocol.api.logs import SentLine
from agent.system.files.path_calls import call_on_path, release_later
from agent.system.processes.machine import machine
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused

type ReadJournal = Callable[[LogQuery], AsyncGenerator[Entry]]

POLL_S = 0.25
FIND_EVERY_S = 5.0
"""Interval at which a followed service's files are found again, because it may start or open another."""


async def read_file(name: str, query: LogQuery) -> AsyncGenerator[SentLine]:
    """Yields the matching lines of a file under /var/log and of its rotated files. Raises Refused for other paths."""
    if machine().is_isolated:
        raise Refused("unsupported", "the hosts of the demo have no log files")
    path = Path(name.replace("\0", ""))
    try:
        await call_on_path(path, lambda: _check_readable(path))
    except OSError as error:
        code = {PermissionError: "not_permitted", FileNotFoundError: "unknown"}.get(type(error), "off_limits")
        raise Refused(code, log_folder.problem_text(path, error)) from error

    async with contextlib.aclosing(MergedLog([path]).read(query)) as lines:
        async for line in lines:
            yield line


def _check_readable(path: Path) -> None:
    try:
        LogFile(path).close()
    except FileNotFoundError:
        # After a rotation, Redis creates its log only with the next line.
        if not log_folder.generations(path):
            raise


class MergedLog:
    """Merges several logs by time for one request. While following, calls `find` again to discover new files."""

    def __init__(
        self,
        logs: list[Path],
        read_journal: ReadJournal | None = None,
        find: Callable[[], Awaitable[list[Path]]] | None = None,
    ) -> None:
        self._logs = logs
        self._find = find
        self._read_journal = read_journal
        self._followers: dict[Path, Follower] = {}
        self._last_in_journal: Entry | None = None
        self._problems: list[str] = []

    async def read(self, query: LogQuery) -> AsyncGenerator[SentLine]:
        """Yields the lines that match `query`, oldest first. A source that can't be read gets a line that says why."""
        began_ms = wall_ms()
        try:
            sources = await self._open(self._logs, query)
            async with contextlib.aclosing(self._backlog(sources, replace(query, follow=False))) as entries:
                async for entry in entries:
                    yield _sent(entry, query)
            # A query for a position asks only for lines of the log itself.
            for problem in self._problems if query.from_line is None else ():
                yield {"at_ms": None, "line": log_text(f"… {problem}")}
            if query.follow:
                async with contextlib.aclosing(self._follow(query, began_ms)) as entries:
                    async for entry in entries:
                        yield _sent(entry, query)
        except OSError as error:
            raise Refused("failed", f"the log files can't be read: {error}") from error
        finally:
            for follower in self._followers.values():
                release_later(follower.close)

    async def _open(self, logs: list[Path], query: LogQuery) -> list[list[Source]]:
        """Returns the files of each log. With `query.follow`, also starts following each log from its current end."""

        def sources(log: Path) -> list[Source]:
            if not query.follow:
                return sources_of(log)
            # A new line without a time inherits that of an older line, which may be before `since_ms`.
            self._followers[log] = Follower(log, replace(query, since_ms=None))
            return self._followers[log].backlog

        if not logs:
            return []
        return await call_on_path(log_folder.LOG_FOLDER, lambda: [sources(log) for log in logs])

    async def _backlog(self, sources: list[list[Source]], query: LogQuery) -> AsyncGenerator[Entry]:
        files = FileSet(sources, query)
        journal = self._journal_backlog(query, has_files=bool(sources))
        if query.limit is not None and not query.oldest:
            count = query.limit
            from_journal = [entry async for entry in journal]
            from_files = await in_thread(lambda: files.last(count)) if sources else []
            entries = list(merged([from_journal, from_files]))
            for entry in entries[max(0, len(entries) - count) :]:
                yield entry
        else:
            remaining = inf if query.limit is None else query.limit
            from_threads = _pull(files.forwards(), int(min(remaining, GROUP_LINES)))
            async with contextlib.aclosing(_merge_two(journal, from_threads)) as both:
                while remaining and (following := await anext(both, None)):
                    remaining -= 1
                    yield following
        self._problems += files.problems.values()

    async def _journal_backlog(self, query: LogQuery, *, has_files: bool) -> AsyncGenerator[Entry]:
        if self._read_journal is None:
            return
        try:
            async with contextlib.aclosing(self._read_journal(_journal_query(query))) as entries:
                async for entry in entries:
                    if entry.at_ms is not None:  # the placeholder for an oversized message has no position
                        self._last_in_journal = entry
                    yield entry
        except Refused as error:
            if not has_files:
                raise
            self._problems.append(str(error))
            self._read_journal = None

    async def _follow(self, query: LogQuery, began_ms: int) -> AsyncGenerator[Entry]:
        since_began = replace(query, since_ms=max(began_ms, query.since_ms or 0), from_line=None)
        found_at = time.monotonic()
        # The journal's lines end each wait early, so that the files are polled at once and the order is kept.
        async with contextlib.aclosing(batches(self._follow_journal(since_began), POLL_S)) as journal:
            async for from_journal in journal:
                if self._find is not None and time.monotonic() - found_at >= FIND_EVERY_S:
                    added = [log for log in await self._find() if log not in self._followers]
                    files = FileSet(await self._open(added, query), since_began)
                    async with contextlib.aclosing(_pull(files.forwards())) as entries:
                        async for entry in entries:
                            yield entry
                    found_at = time.monotonic()
                if not self._followers:
                    for entry in from_journal:
                        yield entry
                    continue
                async with contextlib.aclosing(_pull(self._poll(from_journal))) as entries:
                    async for entry in entries:
                        yield entry

    def _poll(self, from_journal: list[Entry]) -> Generator[Entry]:
        yield from merged([from_journal, *(follower.new_entries() for follower in self._followers.values())])

    async def _follow_journal(self, query: LogQuery) -> AsyncGenerator[Entry]:
        if self._read_journal is None:
            await asyncio.Event().wait()
            return
        if self._last_in_journal is not None:
            query = replace(query, since_ms=None, from_line=next_position(self._last_in_journal.place))
        async with contextlib.aclosing(self._read_journal(query)) as entries:
            async for entry in entries:
                yield entry


def _journal_query(query: LogQuery) -> LogQuery:
    """Returns the query for the systemd journal. A start or end position that lies in a file is converted to a time."""
    if start := Boundary.of(query.from_line):
        if start.rank == JOURNAL_RANK:
            query = replace(query, from_line=start.place)
        else:
            query = replace(
                query, from_line=0, since_ms=max(start.time_in(JOURNAL_RANK), query.since_ms or 0)
            )
    if end := Boundary.of(query.to_line):
        if end.rank == JOURNAL_RANK:
            query = replace(query, to_line=end.place)
        else:
            query = replace(query, to_line=None, until_ms=min(end.order_ms, query.until_ms or end.order_ms))
    return query


def _sent(entry: Entry, query: LogQuery) -> SentLine:
    line: SentLine = {"at_ms": entry.at_ms, "line": entry.text}
    if entry.file:
        line["file"] = entry.file
    if query.from_line is not None:
        line["number"] = entry.position
    return line


async def in_thread[T](read: Callable[[], T]) -> T:
    """Runs `read` in a thread until it ends or is cancelled. Has no timeout, because searching a large file is slow."""
    return await call_on_path(log_folder.LOG_FOLDER, read, timeout_s=inf)


async def _pull(entries: Generator[Entry], count: int = GROUP_LINES) -> AsyncGenerator[Entry]:
    """Yields the entries of a blocking generator, which runs in a thread for `count` entries at a time."""
    try:
        while True:
            batch = await in_thread(lambda: list(islice(entries, count)))
            for entry in batch:
                yield entry
            if len(batch) < max(1, count):
                return
    finally:
        if (
            inspect.getgeneratorstate(entries) == inspect.GEN_SUSPENDED
        ):  # a generator that is still running ends by itself
            release_later(entries.close)


async def _merge_two(first: AsyncGenerator[Entry], second: AsyncGenerator[Entry]) -> AsyncGenerator[Entry]:
    async with contextlib.aclosing(first), contextlib.aclosing(second):
        waiting = await anext(second, None)
        async for entry in first:
            while waiting is not None and sort_key(waiting) < sort_key(entry):
                yield waiting
                waiting = await anext(second, None)
            yield entry
        if waiting is not None:
            yield waiting
            async for entry in second:
                yield entry
