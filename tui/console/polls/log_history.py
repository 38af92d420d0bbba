"""Pages through logs on the disks of their hosts. Only a window of lines is in memory."""

import asyncio
import contextlib
import logging
from bisect import bisect_left, bisect_right
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from math import inf
from typing import NamedTuple, cast

import msgspec

from agent.host.log_query import LogQuery, next_position, select_lines
from agent.mesh.network.call_params import LIMIT_MAX
from agent.text.formatting import finite_number as number_of
from agent.views.events.logs import END_EVENTS, LogLine, LogSource, is_line, item_text, run_event
from discovery.errors import RemoteError
from discovery.text import clean
lazy from agent.protocol.api.events import Event
lazy from agent.protocol.api.logs import Position, SentLine
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

WINDOW = 2_000
"""Lines in memory, of all logs together."""
MIN_LINES_PER_LOG = 200
ALL_EVENTS = 10_000
"""A limit above the number of events that a node stores."""
FIRST_SEARCH_PAGE = 500
"""A search requests several matches at once, because the view's filter may hide the nearest ones."""


async def all_lines(client: Client, source: LogSource) -> AsyncGenerator[SentLine | Event]:
    """Yields every line of a service's log, or every stored event of the node if `source` names no service."""
    if source.daemon:
        query = LogQuery(limit=None).params()
        async with contextlib.aclosing(client.log(source.node_id, source.daemon, query)) as lines:
            async for item in lines:
                yield item
    else:
        for event in await client.events(ALL_EVENTS, source.node_id):
            yield event


async def read_lines(client: Client, source: LogSource, query: LogQuery) -> list[SentLine]:
    """Returns the matching lines of a log with their positions, or the matching events of a node."""
    if source.daemon:
        async with contextlib.aclosing(client.log(source.node_id, source.daemon, query.params())) as lines:
            found = [item async for item in lines]
        if found and "number" not in found[0]:  # as in an incident file
            raise RemoteError("only the last lines of this log are available")
        return found

    async def events() -> AsyncIterator[SentLine]:
        async for event in all_lines(client, source):
            # The line keeps the keys of its event, which `item_text` reads again.
            yield cast("SentLine", {**event, "at_ms": event.get("at_ms"), "line": item_text(source, event)})

    return [item async for item in select_lines(events(), query)]


class LineSearch(msgspec.Struct, frozen=True):
    """Matches the lines that contain `text` and pass the view's filter."""

    accepts: Callable[[LogLine], bool]
    text: str = ""
    word: str = ""
    """A word of the filter, which is in the line or in the name of its log."""
    level: str = ""
    """The lowest level that the filter shows."""

    def is_hit(self, line: LogLine) -> bool:
        return self.text.lower() in line.text.lower() and self.accepts(line)

    def text_for(self, source: LogSource) -> str:
        """Returns a substring by which the host can pre-filter the log `source`, so that it sends fewer lines."""
        word = "" if self.word.lower() in source.name.lower() else self.word
        return (self.text or word).lower()


class _Part(msgspec.Struct):
    """A loaded range of consecutive lines of one log."""

    source: LogSource
    items: list[SentLine]
    at_start: bool
    at_end: bool
    times: list[float] = []
    """Sort time of each line. Never decreases, so that merging keeps the log's own order."""

    def __post_init__(self) -> None:
        stamps = [number_of(item.get("at_ms")) for item in self.items]
        last = next((stamp for stamp in stamps if stamp is not None), 0.0)
        for stamp in stamps:
            last = last if stamp is None else max(last, stamp)
            self.times.append(last)

    def position(self, index: int) -> Position:
        """Converts an index into the loaded lines to a position in the whole log.

        An index past the end gives the position after the last loaded line.
        """
        if index < len(self.items):
            return self.items[index]["number"]
        return next_position(self.items[-1]["number"]) if self.items else 0

    def index_of(self, position: Position, default: int) -> int:
        return next((index for index, item in enumerate(self.items) if item["number"] == position), default)


class _Match(NamedTuple):
    source: LogSource
    position: Position
    at_ms: float | None


class LogHistory:
    """Pages through several logs, merged by time. Only a range of lines, the window, is loaded at once.

    Methods that move the window return the id of the line to select, or None. Their argument `step` is the direction:
    -1 for older lines and 1 for newer lines.
    """

    def __init__(self, client: Client, sources: Sequence[LogSource]) -> None:
        self._client = client
        self._sources = list(sources)
        self._parts: dict[str, _Part] = {}
        self._runs: dict[str, list[Event]] = {}
        """Start and exit events of the services, by the log's key."""
        self.lines: list[LogLine] = []

    @property
    def at_start(self) -> bool:
        return all(part.at_start for part in self._parts.values())

    @property
    def at_end(self) -> bool:
        """True if the newest line of every log is loaded."""
        return all(part.at_end for part in self._parts.values())

    @property
    def numbers(self) -> tuple[int, int] | None:
        """The 1-based numbers of the first and last loaded line. None for merged logs and for the systemd journal."""
        parts = [part for part in self._parts.values() if part.items]
        if len(self._parts) != 1 or not parts:
            return None
        first = parts[0].items[0]["number"]
        last = parts[0].items[-1]["number"]
        return (first + 1, last + 1) if isinstance(first, int) and isinstance(last, int) else None

    # -- moving

    async def to_first(self) -> str | None:
        await self._load({source.key: 0 for source in self._sources})
        return self.lines[0].id if self.lines else None

    async def to_time(self, at_ms: float) -> str | None:
        """Loads the log lines around `at_ms`, and returns the id of the first line at or after that time."""
        starts = await self._positions_at(at_ms, self._sources)
        await self._load(starts)
        ids = {_line_id(key, position) for key, position in starts.items()}
        last = self.lines[-1].id if self.lines else None
        return next((line.id for line in self.lines if line.id in ids), last)

    async def to_line(self, source: LogSource, position: Position, at_ms: float | None) -> str | None:
        others = [other for other in self._sources if other.key != source.key]
        if at_ms is None and others:
            at_ms = await self._estimate_time(source, position)
        starts = await self._positions_at(at_ms or 0, others)
        await self._load({**starts, source.key: position})
        return _line_id(source.key, position)

    async def _estimate_time(self, source: LogSource, position: Position) -> float | None:
        """Estimates when the log line at `position` was written, from the nearest line with a timestamp."""
        part = await self._read_around(source, position, WINDOW // 2)
        origin = part.index_of(position, 0)
        timed = [index for index, item in enumerate(part.items) if item["at_ms"] is not None]
        if not timed:
            return None
        nearest = min(timed, key=lambda index: abs(index - origin))
        return part.items[nearest]["at_ms"]

    async def above(self, line: LogLine, followed: int) -> str | None:
        """Loads the stored lines that precede a live log stream, and returns the id of the line before `line`.

        `line` is the oldest streamed line, and `followed` is the number of streamed lines. Streamed lines carry no
        position in the log, so the position is estimated, and then corrected by looking for the same text.
        """
        guess = await self._end(line.source)
        if isinstance(guess, int):
            guess = max(0, guess - followed)  # too high if lines have come since
        else:
            guess = (await self._positions_at(line.at_ms or 0, [line.source]))[line.source.key]
        await self.to_line(line.source, guess, line.at_ms)
        part = self._parts[line.source.key]
        index = part.index_of(guess, len(part.items))
        same = [index for index, item in enumerate(part.items) if item_text(line.source, item) == line.text]
        found = min(same, key=lambda other: abs(other - index), default=index)
        return _line_id(line.source.key, part.position(max(0, found - 1)))

    async def run_before(self, line: LogLine) -> str | None:
        """Loads the log around the service's last exit before `line`. Returns the exit line's id, or None."""
        exits = []
        for event in await self._run_events(line.source):
            at_ms = number_of(event.get("at_ms"))
            if event["kind"] in END_EVENTS and at_ms is not None and at_ms < line.key[0]:
                exits.append((at_ms, event["kind"]))
        if not exits:
            return None
        at_ms, kind = max(exits)
        await self.to_time(at_ms)
        return _line_id(line.source.key, f"{kind} {at_ms}")

    async def older(self) -> str | None:
        """Loads older log lines, and returns the id of the line just before the previously loaded ones."""
        return await self._step(self.lines[0], -1) if self.lines else await self.to_first()

    async def newer(self) -> str | None:
        return await self._step(self.lines[-1], 1) if self.lines else None

    async def _step(self, edge: LogLine, step: int) -> str | None:
        at_ms = edge.key[0]
        find = bisect_left if step < 0 else bisect_right
        await self._load({key: part.position(find(part.times, at_ms)) for key, part in self._parts.items()})
        index = next((index for index, line in enumerate(self.lines) if line.id == edge.id), None)
        if index is None or self.lines[index].text != edge.text:
            logger.debug("%s: the log was truncated and renumbered; seeking by time", edge.source.name)
            return await self.to_time(at_ms)
        return self.lines[max(0, min(len(self.lines) - 1, index + step))].id

    async def _positions_at(self, at_ms: float, sources: Sequence[LogSource]) -> dict[str, Position]:
        """Returns the position of the first line at or after `at_ms` in each log, by the log's key."""

        async def position(source: LogSource) -> Position:
            query = LogQuery(1, since_ms=int(at_ms), from_line=0, oldest=True)
            found = await read_lines(self._client, source, query)
            if found:
                return found[0]["number"]
            return await self._end(source)

        positions = await asyncio.gather(*(position(source) for source in sources))
        return {source.key: found for source, found in zip(sources, positions, strict=True)}

    async def _end(self, source: LogSource) -> Position:
        """Returns the position after the last line of a log."""
        last = await read_lines(self._client, source, LogQuery(1, from_line=0))
        return next_position(last[0]["number"]) if last else 0

    # -- searching

    async def find(self, search: LineSearch, step: int, begin: str | None = None) -> str | None:
        """Returns the id of the next older (`step` -1) or newer (1) matching line, loading it if needed, or None.

        If `begin` is the id of a loaded line, the search starts there. Otherwise it skips all loaded lines.
        """
        start = next((index for index, line in enumerate(self.lines) if line.id == begin), None)
        if start is not None:
            for line in self.lines[start::step]:
                if search.is_hit(line):
                    return line.id

        results = await asyncio.gather(
            *(self._find_on_host(source, search, step) for source in self._sources)
        )
        matches = [match for match in results if match is not None]
        logger.debug("%d of %d logs have a match outside the window", len(matches), len(results))
        if not matches:
            return None
        choose = max if step < 0 else min
        nearest = choose(matches, key=lambda match: match.at_ms or 0.0)
        return await self.to_line(nearest.source, nearest.position, nearest.at_ms)

    async def _find_on_host(self, source: LogSource, search: LineSearch, step: int) -> _Match | None:
        """Searches a log on its host for the nearest match before (`step` -1) or after (1) the loaded lines."""
        first, end = self._range_outside(source, step)
        text = search.text_for(source)
        limit = FIRST_SEARCH_PAGE
        while True:
            query = LogQuery(
                limit, text=text, level=search.level, from_line=first, to_line=end, oldest=step > 0
            )
            items = await read_lines(self._client, source, query)
            for item in items[::step]:
                line = _line(source, item, 0.0, 0)
                if search.is_hit(line):
                    return _Match(source, item["number"], line.at_ms)
            if len(items) < limit:
                return None
            if step < 0:
                end = items[0]["number"]
            else:
                first = next_position(items[-1]["number"])
            limit = LIMIT_MAX

    async def _run_events(self, source: LogSource) -> list[Event]:
        """Returns a service's start and exit events."""
        if source.key not in self._runs:
            events = await self._client.events(ALL_EVENTS, source.node_id) if source.daemon else []
            self._runs[source.key] = [
                event for event in events if event.get("daemon") == source.daemon and run_event(event)
            ]
        return self._runs[source.key]

    def _range_outside(self, source: LogSource, step: int) -> tuple[Position, Position | None]:
        """Returns the (start, end) positions of the part of a log before (`step` -1) or after (1) the loaded lines.

        An `end` of None means the end of the log.
        """
        part = self._parts.get(source.key)
        if part is None or not self.lines:
            return 0, None
        if step < 0:
            return 0, part.position(bisect_left(part.times, self.lines[0].key[0]))
        return part.position(bisect_right(part.times, self.lines[-1].key[0])), None

    # -- loading

    async def _read_around(self, source: LogSource, position: Position, half: int) -> _Part:
        """Reads up to `2 * half` lines of a log, centred on `position`."""
        if isinstance(position, int):
            first = max(0, position - half)
            query = LogQuery(2 * half, from_line=first, to_line=first + 2 * half, oldest=True)
            items = await read_lines(self._client, source, query)
            return _Part(source, items, first == 0, len(items) < 2 * half)
        before, after = await asyncio.gather(
            read_lines(self._client, source, LogQuery(half, from_line=0, to_line=position)),
            read_lines(self._client, source, LogQuery(half, from_line=position, oldest=True)),
        )
        return _Part(source, before + after, len(before) < half, len(after) < half)

    async def _load(self, around: Mapping[str, Position]) -> None:
        """Reads the lines around a position of each log, and merges them."""
        half = max(MIN_LINES_PER_LOG, WINDOW // len(self._sources)) // 2

        async def part(source: LogSource) -> _Part:
            found = await self._read_around(source, around[source.key], half)
            await self._run_events(source)
            return found

        parts = await asyncio.gather(*(part(source) for source in self._sources))
        self._parts = {part.source.key: part for part in parts}
        self.lines = self._merge(parts)

    def _merge(self, parts: Sequence[_Part]) -> list[LogLine]:
        """Merges excerpts of several logs, and their services' start and exit events, into one list sorted by time.

        Keeps only the period that all excerpts cover. Outside that period, the lines of some log would be missing.
        """
        # An excerpt that reaches the start or end of its log lacks nothing on that side, so it sets no limit there.
        from_ms = max((part.times[0] for part in parts if not part.at_start and part.times), default=-inf)
        to_ms = min((part.times[-1] for part in parts if not part.at_end), default=inf)
        entries: list[tuple[float, LogSource, SentLine | Event]] = []
        for part in parts:
            # The sort is stable, so a start event stays before the lines of the same millisecond.
            for event in self._runs[part.source.key]:
                at_ms = number_of(event.get("at_ms"))
                if at_ms is not None:
                    entries.append((at_ms, part.source, event))
            for at_ms, item in zip(part.times, part.items, strict=True):
                entries.append((at_ms, part.source, item))
        covered = [entry for entry in entries if from_ms <= entry[0] <= to_ms]
        covered.sort(key=lambda entry: entry[0])
        return [_line(source, item, at_ms, seq) for seq, (at_ms, source, item) in enumerate(covered)]


def _line_id(key: str, number: Position) -> str:
    return f"{key}:{number}"


def _line(source: LogSource, item: SentLine | Event, order: float, seq: int) -> LogLine:
    kind = run_event(item) if source.daemon else ""
    line = LogLine(source, number_of(item.get("at_ms")), order, item_text(source, item), seq, kind)
    line.file = clean(item.get("file")) if is_line(item) else ""
    number = item.get("number") if is_line(item) else None
    line.id = _line_id(source.key, f"{kind} {line.at_ms}" if number is None else number)
    return line
