"""Filters log lines by count, time, level and text, and batches them into response messages."""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Sequence

import msgspec

from agent.mesh.network.call_params import checked_count
from agent.protocol.api.logs import LogFilter, LogMessage, Position, SentLine
from agent.text.log_levels import LEVELS, has_min_level
from agent.text.masking import Masked, Source, mask, mask_lines
from discovery.errors import RemoteError
from discovery.text import clean

LINES_DEFAULT = 2048
ALL_LINES = 2**31 - 1
"""A line count that means no limit."""
TEXT_MAX_CHARS = 1024
POSITION_MAX_CHARS = 512
LINE_MAX_CHARS = 1 << 16
"""Length at which a log line is truncated. Exceeds journald's own limit for a line of program output."""
GROUP_LINES = 500
GROUP_CHARS = 100_000
"""Number of characters at which a batch of lines is sent, because a message may not exceed 1 MiB."""
GROUP_PAUSE_S = 0.005
"""Pause after a batch that isn't full. Without it, a program such as journalctl causes a message for every few lines."""
YIELD_EVERY = 200
"""Number of lines to process before yielding to the event loop."""


def log_text(line: str, *, is_cut: bool = False) -> Masked:
    """Escapes, masks and truncates a log line for display. `is_cut` means that the line's end is already missing."""
    text = clean(line, escape=True)
    return mask(Source.UNIT_LOG, text[:LINE_MAX_CHARS], is_truncated=is_cut or len(text) > LINE_MAX_CHARS)


def log_texts(lines: Sequence[str]) -> list[Masked]:
    """Returns `log_text` of each line, but searches for each secret only once."""
    texts = [clean(line, escape=True) for line in lines]
    if max(map(len, texts), default=0) > LINE_MAX_CHARS:
        return [log_text(line) for line in lines]
    return mask_lines(Source.UNIT_LOG, texts)


def next_position(position: Position) -> Position:
    """Returns the position of the line that follows `position`."""
    if isinstance(position, int):
        return position + 1
    cursor, line = split_position(position)
    return f"{cursor}#{line + 1}"


def split_position(position: str) -> tuple[str, int]:
    """Splits a systemd journal position into (entry cursor, line number in the entry). Raises RemoteError if malformed."""
    cursor, _, line = position.partition("#")
    if not cursor or not line.isdecimal() or len(position) > POSITION_MAX_CHARS:
        raise RemoteError(f"{position[:64]!r}: not a log position")
    return cursor, int(line)


class LogQuery(msgspec.Struct, frozen=True):
    """The filters and options of a log request. A `limit` of None selects all stored lines."""

    limit: int | None = LINES_DEFAULT
    follow: bool = False
    since_ms: int | None = None
    until_ms: int | None = None
    text: str = ""
    """Substring that a line must contain. As with journalctl, an all-lowercase text matches case-insensitively."""
    level: str = ""
    """Minimum severity of a line: `debug`, `info`, `warn` or `error`."""
    from_line: Position | None = None
    """Position of the first line to read; 0 is the oldest stored line. If set, each line has its position in `number`."""
    to_line: Position | None = None
    """Position at which to stop reading, exclusive."""
    oldest: bool = False
    """If True, `limit` selects the first matching lines instead of the last."""
    grouped: bool = False
    """Send many lines in one message, as `{"lines"}`, which is several times as fast."""

    @classmethod
    def of(cls, request: LogFilter) -> LogQuery:
        """Builds a LogQuery from an RPC request. Raises RemoteError if a field is invalid."""
        text = request.get("text", "")
        if len(text) > TEXT_MAX_CHARS:
            raise RemoteError(f"text: at most {TEXT_MAX_CHARS} characters expected")
        limit = None if request.get("all") else checked_count("limit", request.get("limit", LINES_DEFAULT))
        from_line = request.get("from_line")
        to_line = request.get("to_line")
        for key, position in (("from_line", from_line), ("to_line", to_line)):
            if isinstance(position, str):
                split_position(position)
            elif position is not None and position < 0:
                raise RemoteError(f"{key}: a line number expected")
        level = request.get("level", "")
        if level not in ("", *LEVELS):
            raise RemoteError(f"level: one of {', '.join(LEVELS)} expected")
        return cls(
            limit=limit,
            follow=request.get("follow", False),
            since_ms=request.get("since_ms"),
            until_ms=request.get("until_ms"),
            text=text,
            level=level,
            from_line=from_line,
            to_line=to_line,
            oldest=request.get("oldest", False),
            grouped=request.get("grouped", False),
        )

    def params(self) -> LogFilter:
        """Returns the query in wire form."""
        request = LogFilter(follow=self.follow)
        if self.limit is None:
            request["all"] = True
        else:
            request["limit"] = self.limit
        if self.since_ms is not None:
            request["since_ms"] = self.since_ms
        if self.until_ms is not None:
            request["until_ms"] = self.until_ms
        if self.text:
            request["text"] = self.text
        if self.level:
            request["level"] = self.level
        if self.from_line is not None:
            request["from_line"] = self.from_line
        if self.to_line is not None:
            request["to_line"] = self.to_line
        if self.oldest:
            request["oldest"] = self.oldest
        if self.grouped:
            request["grouped"] = self.grouped
        return request

    def lines_between(self) -> tuple[int, int | None]:
        """Returns (from_line, to_line) as line numbers. Raises RemoteError if either is a systemd journal position."""
        first = self.from_line or 0
        end = self.to_line
        if isinstance(first, str) or isinstance(end, str):
            raise RemoteError("the source of this log has changed; open it again")
        return first, end

    @property
    def selects(self) -> bool:
        """True if the query is more than a plain `tail`: it has a filter or a line range, or reads from the start."""
        return self.looks_at_lines or self.oldest or self.from_line is not None or self.to_line is not None

    @property
    def looks_at_lines(self) -> bool:
        """True if the query filters lines by text, level or time."""
        return bool(self.text or self.level) or self.since_ms is not None or self.until_ms is not None

    @property
    def first_known_ms(self) -> int | None:
        """The time that is assumed for the lines before a log's first timestamp, when filtering by time.

        It is normally None (unknown), which passes every time filter. If the query has a start position (`from_line`),
        it is 0, so those lines count as very old.
        """
        return None if self.from_line is None else 0

    @property
    def lines_to_read(self) -> int:
        """Number of lines to read from the end of the log to satisfy this query."""
        return ALL_LINES if self.selects or self.limit is None else self.limit

    def is_in_time(self, at_ms: int | None) -> bool:
        """Returns True if `at_ms` is within the query's time range, or is unknown."""
        return at_ms is None or (
            (self.since_ms is None or at_ms >= self.since_ms)
            and (self.until_ms is None or at_ms <= self.until_ms)
        )

    def matches(self, at_ms: int | None, line: str) -> bool:
        """Returns True if a line passes the time, text and level filters."""
        if not self.is_in_time(at_ms):
            return False
        if self.text:
            is_case_sensitive = self.text != self.text.lower()
            if self.text not in (line if is_case_sensitive else line.lower()):
                return False
        return not self.level or has_min_level(line, self.level)


async def select_lines(lines: AsyncIterator[SentLine], query: LogQuery) -> AsyncGenerator[SentLine]:
    """Yields the log lines that match the query. `lines` must be ordered oldest first.

    By default, yields the last `query.limit` matches, like `tail`. With `query.oldest`, yields the first ones instead.
    With `query.follow` or without a limit, yields each match as it arrives.
    """
    tail: deque[SentLine] = deque(maxlen=query.limit)
    number = sent = 0
    # The range counts from 0 and excludes `end`, which is None for an open range.
    first, end = query.lines_between()
    line_ms = query.first_known_ms
    async for item in lines:
        if number == end:
            break
        number += 1
        if number % YIELD_EVERY == 0:
            await asyncio.sleep(0)

        # A line without a timestamp inherits the time of the previous line.
        if item["at_ms"] is not None:
            line_ms = item["at_ms"]
        if number <= first or not query.matches(line_ms, item["line"]):
            continue

        # A query with a start position gets each line's number too.
        selected: SentLine = item if query.from_line is None else {**item, "number": number - 1}
        if query.follow or query.oldest or query.limit is None:
            yield selected
            sent += 1
            if query.oldest and sent == query.limit:
                break
        else:
            # The last `limit` matches are known only at the end of the log.
            tail.append(selected)
    for item in tail:
        yield item


async def batches[T](items: AsyncGenerator[T], idle_s: float | None = None) -> AsyncGenerator[list[T]]:
    """Yields the items that are ready as one list, without waiting for more. Yields [] after `idle_s` without any."""
    ready: list[T] = []
    has_news = asyncio.Event()
    has_room = asyncio.Event()

    async def collect() -> None:
        try:
            async with contextlib.aclosing(items):
                async for item in items:
                    ready.append(item)
                    has_news.set()
                    if len(ready) >= GROUP_LINES:
                        has_room.clear()
                        await has_room.wait()
        finally:
            has_news.set()

    collector = asyncio.create_task(collect())
    try:
        while ready or not collector.done():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(idle_s):
                    await has_news.wait()
            has_news.clear()
            batch = ready.copy()
            ready.clear()
            has_room.set()
            yield batch
        collector.result()
    finally:
        collector.cancel()
        await asyncio.gather(collector, return_exceptions=True)


async def messages(lines: AsyncGenerator[SentLine], query: LogQuery) -> AsyncGenerator[LogMessage]:
    """Yields a response message for each line, or for each batch of lines if the query is `grouped`. Closes `lines`."""
    async with contextlib.aclosing(batches(lines)) as ready:
        async for batch in ready:
            group: list[SentLine] = []
            chars = 0
            for line in batch:
                if not query.grouped:
                    yield {**LogMessage(), **line}
                    continue
                group.append(line)
                chars += len(line["line"])
                if chars >= GROUP_CHARS:
                    yield {"lines": group}
                    group = []
                    chars = 0
            if group:
                yield {"lines": group}
            if len(batch) < GROUP_LINES:
                await asyncio.sleep(GROUP_PAUSE_S)
