"""Defines the logs view, which merges several logs by time and detects each line's level.

Log lines are untrusted: control characters are removed, nothing is treated as markup, and long lines are truncated.
"""

from __future__ import annotations  # noqa: TID251

from bisect import insort
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TypeGuard

import msgspec

from agent.protocol.api.logs import SentLine, log_name
from agent.text.formatting import finite_number
from agent.text.log_levels import LEVELS, level_of, without_timestamp
from agent.text.safe_text import elide, fold, shorten, width
from agent.text.textfiles import strip_colours
from agent.views.drawing.spans import Line
from agent.views.events.event_fields import EventFields
from agent.views.events.event_text import event_sentence
from agent.views.filters.locator import Locator, Term, split_values
from agent.views.tables.table import CellContext, Column, hidden_column, time_column
from agent.views.tables.view_spec import ViewSpec
from discovery.text import clean
lazy from agent.protocol.api.events import Event

LINES_MAX = 5_000
"""Number of lines kept, of all sources together. The oldest are dropped."""
BACKLOG = 500
"""Number of earlier lines that are requested from each source."""
LINE_LIMIT = 4_000
"""Maximum number of characters in a line. The rest is truncated."""
SOURCES_MAX = 64
GAP = "-- older lines are on the disk of the host; scroll up to read them --"
END_EVENTS = {"daemon.crashed": "crashed", "daemon.exited_cleanly": "ended", "daemon.killed": "killed"}
"""Display text for the event kinds that mark the end of a daemon's process."""
START_EVENTS = {"daemon.started": "started"}
WRAPPED = "wrapped"
"""If this name is in `CellContext.facts`, long lines are wrapped instead of truncated."""


class LogSource(msgspec.Struct, frozen=True):
    """Identifies a daemon's log, or a node's event log if `daemon` is empty."""

    node_id: str
    node: str
    mesh: str = ""
    daemon: str = ""

    @property
    def key(self) -> str:
        return f"{self.node_id}/{self.daemon}"

    @property
    def name(self) -> str:
        """The display name: `NODE`, `NODE/DAEMON` or `NODE:PATH`."""
        return log_name(self.node, self.daemon) if self.daemon else self.node


class SourcedLine(SentLine, total=False):
    """A log line with its source, as `qd view logs` collects it."""

    node: str
    node_id: str
    mesh: str
    daemon: str | None
    event: Event
    """Set instead of `line` for an entry of a node's event log."""


class LogLine:
    """A row of the logs view. `key` sorts by time, then by order of arrival."""

    __slots__ = (
        "_search", "at_ms", "data", "ends_run", "file", "id", "is_event", "key", "level", "role", "source", "text"
    )  # fmt: skip

    def __init__(
        self, source: LogSource, at_ms: float | None, order: float, text: str, seq: float, kind: str = ""
    ) -> None:
        self.source = source
        self.at_ms = at_ms
        self.text = text
        self.file = ""
        """The log file that the line is from."""
        self.ends_run = kind in END_EVENTS
        """True for the marker line that is inserted when a daemon's process ends."""
        self.is_event = bool(kind)
        """True for an inserted marker, such as `-- started --`, rather than the program's own output."""
        self.level = "" if kind else level_of(text)
        self.key: tuple[float, float] = (order, seq)
        self.id = str(seq)
        self.role = {"error": "dead", "warn": "degraded", "debug": "soft"}.get(self.level, "text")
        if kind:
            self.role = "dead" if kind == "daemon.crashed" else "accent"
        self.data = {"at_ms": at_ms, "node": source.node, "daemon": source.daemon or None, "line": text}
        self._search: str | None = None

    @property
    def host_ids(self) -> tuple[str, ...]:
        return (self.source.node_id,)

    @property
    def message(self) -> str:
        """The text of the log line, without any timestamp at its start, because the time has its own column."""
        return self.text if self.at_ms is None else without_timestamp(self.text)

    @property
    def search(self) -> str:
        """The lower-case text that search words and regular expressions are matched against."""
        if self._search is None:
            self._search = f"{self.text} {self.source.name}".lower()
        return self._search


def is_event(item: SentLine | Event) -> TypeGuard[Event]:
    return "kind" in item


def is_line(item: SentLine | Event) -> TypeGuard[SentLine]:
    return "line" in item


def run_event(item: SentLine | Event) -> str:
    """Returns the event's kind if the item marks a daemon's start or exit, and otherwise an empty string."""
    kind = item["kind"] if is_event(item) else None
    return kind if isinstance(kind, str) and (kind in END_EVENTS or kind in START_EVENTS) else ""


def item_text(source: LogSource, item: SentLine | Event, limit: int = LINE_LIMIT) -> str:
    """Formats a log line or an event as one printable line. A log line is truncated to `limit` characters and `…`."""
    if is_event(item):
        if not source.daemon:
            # An entry in a node's event log. It names its node only if that isn't the node whose log is shown.
            event = EventFields.decode(item)
            about = event.node if event.node != source.node else ""
            return "  ".join(filter(None, (about, event_sentence(event), f"[{event.kind}]")))[:LINE_LIMIT]
        if kind := run_event(item):
            # In a daemon's log, its starts and exits are shown as separators between the lines of output.
            phrase = END_EVENTS.get(kind) or START_EVENTS[kind]
            reason = EventFields.decode(item).reason
            return f"-- {phrase}: {reason} --" if reason else f"-- {phrase} --"
    # An ordinary line of output. Any other item results in an empty string.
    line = item["line"] if is_line(item) else None
    raw = line if isinstance(line, str) else ""
    # Progress bars separate their steps by carriage returns. Overwriting, as a terminal does, would hide text.
    text = raw[:limit].replace("\r", " ")
    return clean(strip_colours(text)).rstrip() + ("…" if len(raw) > limit else "")


class LogBuffer:
    """Holds the latest lines of all sources, sorted by time."""

    def __init__(self, capacity: int = LINES_MAX) -> None:
        self.capacity = capacity
        self.lines: list[LogLine] = []
        self.added_count = 0
        """Number of lines added so far, excluding duplicates."""
        self._repeated: dict[str, Counter[tuple[float | None, str]]] = {}
        self.truncated_sources: set[str] = set()
        """Keys of the sources whose older lines are only available on their host's disk."""

    def start_stream(self, source: LogSource) -> None:
        """Prepares for a new stream from a source, so that replayed lines are skipped."""
        counts = Counter((line.at_ms, line.text) for line in self.lines if line.source.key == source.key)
        self._repeated[source.key] = counts

    def is_contiguous(self, source: LogSource, item: SentLine | Event) -> bool:
        """Returns True if a new stream that begins with this item continues the buffered lines without a gap."""
        if not any(line.source.key == source.key and not line.is_event for line in self.lines):
            return True
        return self._repeated[source.key][(finite_number(item.get("at_ms")), item_text(source, item))] > 0

    def drop_source(self, source: LogSource) -> None:
        """Removes a source's lines from the buffer, except for start and exit markers."""
        self.lines = [line for line in self.lines if line.source.key != source.key or line.is_event]
        self.start_stream(source)

    def add(self, source: LogSource, item: SentLine | Event) -> bool:
        """Adds one item of a source's stream. Returns True if it is new."""
        text = item_text(source, item)
        at_ms = finite_number(item.get("at_ms"))
        expected_repeats = self._repeated.get(source.key)
        if expected_repeats and expected_repeats[(at_ms, text)] > 0:
            expected_repeats[(at_ms, text)] -= 1
            return False
        newest_ms = self.lines[-1].key[0] if self.lines else 0.0
        kind = run_event(item) if source.daemon else ""
        new_line = LogLine(source, at_ms, newest_ms if at_ms is None else at_ms, text, self.added_count, kind)
        new_line.file = clean(item.get("file")) if is_line(item) else ""
        self.added_count += 1
        if not self.lines or new_line.key >= self.lines[-1].key:
            self.lines.append(new_line)
        else:
            insort(self.lines, new_line, key=lambda line: line.key)

        # Evict in batches, because deleting from the front of a list is slow.
        if len(self.lines) > self.capacity + self.capacity // 8:
            self.truncated_sources.update(line.source.key for line in self.lines[: -self.capacity])
            del self.lines[: -self.capacity]
        return True

    def newest(self) -> list[LogLine]:
        """Returns the newest lines, up to the buffer's capacity."""
        return self.lines[-self.capacity :]

    def gaps(self) -> list[tuple[LogLine, LogLine, int]]:
        """Creates a marker row for each log that has older lines on disk than in this buffer.

        Returns (marker, the log's first buffered line, its number of buffered lines) for each such log, oldest first.
        The marker sorts just before that first line.
        """
        first: dict[str, LogLine] = {}
        count: Counter[str] = Counter()
        for line in self.newest():
            if line.source.key in self.truncated_sources and not line.is_event:
                first.setdefault(line.source.key, line)
                count[line.source.key] += 1
        gaps = []
        for key, line in first.items():
            order, seq = line.key
            gap = LogLine(line.source, line.at_ms, order, GAP, seq - 0.5, "gap")  # sorts just before the line
            gap.id = f"{key}:gap"
            gaps.append((gap, line, count[key]))
        return gaps

    def keep_sources(self, keys: Iterable[str]) -> None:
        """Drops the lines of all other sources."""
        wanted = set(keys)
        self.lines = [line for line in self.lines if line.source.key in wanted]
        self._repeated = {key: counts for key, counts in self._repeated.items() if key in wanted}
        self.truncated_sources &= wanted


def log_lines(documents: Iterable[SourcedLine], now: float = 0.0) -> list[LogLine]:
    """Returns the newest of these lines, sorted by time."""
    buffer = LogBuffer()
    for data in documents:
        if isinstance(data, Mapping):
            names = map(clean, (data.get("node_id"), data.get("node"), data.get("mesh"), data.get("daemon")))
            event = data.get("event")
            buffer.add(LogSource(*names), event if isinstance(event, Mapping) else data)
    return buffer.newest()


def selected_sources(locator: Locator) -> list[str]:
    """Returns the distinct log names in a filter's `from:` terms, each `NODE` or `NODE/DAEMON`.

    `NODE:PATH` becomes `NODE/PATH`, whose path is absolute.
    """
    names: list[str] = []
    for term in filter(_selects_sources, locator.terms):
        names += (name.replace(":/", "//", 1) for name in split_values(term.value))
    return list(dict.fromkeys(names))[:SOURCES_MAX]


def _selects_sources(term: Term) -> bool:
    return term.kind == "match" and term.column == "from" and not term.negated


def sources_locator(sources: Iterable[str]) -> Locator:
    """Returns the locator (view name and filter) that opens these logs."""
    return Locator("logs", (Term("match", "\0".join(sources), "from"),))


def without_sources(locator: Locator) -> Locator:
    """Returns a copy of a filter without its `from:` terms, which choose the logs to follow rather than filter lines."""
    terms = tuple(term for term in locator.terms if not _selects_sources(term))
    return Locator(locator.view, terms, locator.sort, locator.mesh, locator.sort_pos)


def with_min_level(locator: Locator, level: str) -> Locator:
    """Returns a copy of a filter that shows only lines of at least this level. An empty level removes that restriction."""
    terms = [term for term in locator.terms if term.kind != "match" or term.column != "level"]
    if level:
        terms.append(Term("match", "\0".join(LEVELS[LEVELS.index(level) :]), "level"))
    return Locator(locator.view, tuple(terms), locator.sort, locator.mesh)


def min_level(locator: Locator) -> str:
    """Returns the level that `with_min_level` has set; empty if there is none."""
    term = next((t for t in locator.terms if t.kind == "match" and t.column == "level"), None)
    return min(split_values(term.value), key=_severity) if term else ""


def _severity(level: str) -> int:
    return LEVELS.index(level) if level in LEVELS else -1


def _source(line: LogLine, context: CellContext, cells: int) -> Line:
    source = line.source
    if source.daemon and width(source.name) > cells:
        node = elide(source.node.removeprefix(f"{source.mesh}."), max(4, cells - width(source.daemon) - 1))
        return [(elide(f"{node}/{source.daemon}", cells, context.glyphs.ellipsis), "name")]
    return [(elide(source.name, cells, context.glyphs.ellipsis), "name")]


def _level(line: LogLine, context: CellContext, cells: int) -> Line:
    return [(line.level, line.role)] if line.level else []


def _line(line: LogLine, context: CellContext, cells: int) -> Line:
    if WRAPPED in context.facts:
        return wrapped_part(line, 0, context, cells)
    return highlight(shorten(line.message, cells, context.glyphs.ellipsis), context.search_text, line.role)


def wrapped_part(line: LogLine, index: int, context: CellContext, cells: int) -> Line:
    """Wraps a log line to `cells`, and returns the screen line with this index."""
    pieces = fold(line.text, cells)
    return highlight(pieces[index], context.search_text, line.role) if index < len(pieces) else []


def highlight(text: str, query: str, role: str) -> Line:
    """Splits `text` into spans that highlight each occurrence of `query`, ignoring case."""
    lowered = text.lower()
    needle = query.lower()
    if not needle or len(lowered) != len(text):  # lower-casing can change the length, and thus the offsets
        return [(text, role)]
    line: Line = []
    pos = 0
    while (hit := lowered.find(needle, pos)) >= 0:
        line += [(text[pos:hit], role), (text[hit : hit + len(needle)], "caret")]
        pos = hit + len(needle)
    return [piece for piece in [*line, (text[pos:], role)] if piece[0]]


LOGS: tuple[Column[LogLine], ...] = (
    time_column(lambda row: row.at_ms, 1, "time of the line, by the host's clock", "soft"),
    Column(
        "source", "FROM", "text", (14, 40), 1, _source, lambda row, now: row.source.name,
        "the service or host that wrote the line",
        needs="sources", ideal=lambda row, context: width(row.source.name), grows=(4,),
    ),
    Column("level", "LEVEL", "word", (5,), 3, _level, lambda row, now: row.level or None,
        "error, warn, info or debug, if the line says so", needs="levels",
    ),
    Column("line", "LINE", "text", (20, 4096), 0, _line, lambda row, now: row.text or None, "the line",
        ideal=lambda row, context: width(row.text), grows=(2,),
    ),
)  # fmt: skip


LOGS_HIDDEN: tuple[Column[LogLine], ...] = (
    hidden_column(
        "from",
        "text",
        "selects a log: `from:HOST/SERVICE`, `from:HOST:PATH` or `from:HOST`",
        lambda row, now: row.source.name,
    ),
    hidden_column("node", "text", "the host", lambda row, now: row.source.node),
    hidden_column("daemon", "text", "the daemon", lambda row, now: row.source.daemon or None),
    hidden_column("mesh", "word", "the host's mesh", lambda row, now: row.source.mesh or None),
)


def log_facts(lines: list[LogLine]) -> frozenset[str]:
    """Returns the flags that enable optional columns: `sources` for several logs, `levels` if a line has a level."""
    facts = {"sources"} if len({line.source.key for line in lines}) > 1 else set()
    return frozenset(facts | ({"levels"} if any(line.level for line in lines) else set()))


def log_lead(line: LogLine, context: CellContext) -> Line:
    """Returns the icon in front of a log line. Its shape shows the level even without colour."""
    return [({"error": context.glyphs.state("dead"), "warn": "!"}.get(line.level, " "), line.role)]


LOGS_VIEW: ViewSpec[LogLine] = ViewSpec(
    name="logs", about="logs of daemons, units, containers and hosts, merged by time",
    columns=LOGS, hidden=LOGS_HIDDEN, items=log_lines, order=lambda line: line.key,
    facts=lambda rows, me: log_facts(rows),
)  # fmt: skip
