"""Merges the lines of several logs by time, cleans them and detects their level.

A line is whatever a program wrote. Nothing in it is markup or moves the cursor, and very long lines are cut.
"""

from __future__ import annotations

from bisect import insort
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, TypeGuard

import msgspec

from agent.core.api.logs import SentLine
from agent.core.formatting import finite_number
from agent.core.safe_text import clean, elide, fold, shorten, width
from agent.process.system.log_levels import LEVELS, level_of
from agent.process.system.textfiles import strip_colours
from agent.views.events import EventRow
from agent.views.locator import Locator, Term, split_values
from agent.views.spans import Line
from agent.views.table import CellContext, Column, hidden_column, time_column
from agent.views.view_spec import ViewSpec

if TYPE_CHECKING:
    from agent.core.api.events import Event

LINES_MAX = 5_000
"""Number of lines kept, of all sources together. The oldest are dropped."""
BACKLOG = 500
"""Number of earlier lines that are requested from each source."""
LINE_LIMIT = 4_000
"""Number of characters kept of a line."""
SOURCES_MAX = 64
GAP = "-- older lines are on the disk of the host; scroll up to read them --"
END_EVENTS = {"daemon.crashed": "crashed", "daemon.exited_cleanly": "ended", "daemon.killed": "killed"}
"""Events of a node for the end of a daemon's run."""
START_EVENTS = {"daemon.started": "started"}
WRAPPED = "wrapped"
"""Fact for `Column.needs`: long lines are wrapped, not cut."""


class LogSource(msgspec.Struct, frozen=True):
    """Names a daemon's log, or without `daemon` the events of a node."""

    node_id: str
    node: str
    mesh: str = ""
    daemon: str = ""

    @property
    def key(self) -> str:
        return f"{self.node_id}/{self.daemon}"

    @property
    def name(self) -> str:
        """NODE or NODE/DAEMON, as people write it."""
        return f"{self.node}/{self.daemon}" if self.daemon else self.node


class SourcedLine(SentLine, total=False):
    """A log line with its source, as `qd view logs` collects it."""

    node: str
    node_id: str
    mesh: str
    daemon: str | None
    event: Event
    """An event of the node, in place of the line. It may be about another node or about a daemon."""


class LogLine:
    """Shows one line. `key` sorts by time, then by arrival."""

    __slots__ = (
        "_search", "at_ms", "data", "ends_run", "id", "is_event", "key", "level", "role", "source", "text"
    )  # fmt: skip

    def __init__(
        self, source: LogSource, at_ms: float | None, order: float, text: str, seq: float, kind: str = ""
    ) -> None:
        self.source = source
        self.at_ms = at_ms
        self.text = text
        self.ends_run = kind in END_EVENTS
        """True for a line by which the node marks the end of a daemon's run."""
        self.is_event = bool(kind)
        """True for a line that the program did not write."""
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
    def search(self) -> str:
        """Text for bare words and regular expressions."""
        if self._search is None:
            self._search = f"{self.text} {self.source.name}".lower()
        return self._search


def is_event(item: SentLine | Event) -> TypeGuard[Event]:
    return "kind" in item


def is_line(item: SentLine | Event) -> TypeGuard[SentLine]:
    return "line" in item


def run_event(item: SentLine | Event) -> str:
    """Returns the kind of an event at which a daemon's run starts or ends; empty for other items."""
    kind = item["kind"] if is_event(item) else None
    return kind if isinstance(kind, str) and (kind in END_EVENTS or kind in START_EVENTS) else ""


def item_text(source: LogSource, item: SentLine | Event, limit: int = LINE_LIMIT) -> str:
    """Returns the text of a stream's item: a daemon's line, or a node's event as one line. What is longer than `limit`
    characters ends with `…`."""
    kind = run_event(item)
    if source.daemon and kind and is_event(item):
        phrase = END_EVENTS.get(kind) or START_EVENTS[kind]
        reason = clean(item.get("reason"))
        return f"-- {phrase}: {reason} --" if reason else f"-- {phrase} --"
    if source.daemon or not is_event(item):
        line = item["line"] if is_line(item) else None
        raw = line if isinstance(line, str) else ""
        # Progress bars separate their steps by carriage returns. Overwriting, as a terminal does, would hide text.
        text = raw[:limit].replace("\r", " ")
        return clean(strip_colours(text)).rstrip() + ("…" if len(raw) > limit else "")
    event = EventRow(item, 0)
    about = event.node if event.node != source.node else ""
    return "  ".join(part for part in (about, event.sentence, f"[{event.kind}]") if part)[:LINE_LIMIT]


class LogBuffer:
    """Holds the latest lines of all sources, sorted by time."""

    def __init__(self, kept: int = LINES_MAX) -> None:
        self.kept = kept
        self.lines: list[LogLine] = []
        self.taken = 0
        """Number of lines added so far, without repeated ones."""
        self._repeated: dict[str, Counter[tuple[float | None, str]]] = {}
        self.cut: set[str] = set()
        """Keys of the sources that have older lines on the disk of their host."""

    def start_stream(self, source: LogSource) -> None:
        """Begins a new stream of a source. It repeats lines of the earlier one, which are skipped."""
        held = Counter((line.at_ms, line.text) for line in self.lines if line.source.key == source.key)
        self._repeated[source.key] = held

    def joins(self, source: LogSource, item: SentLine | Event) -> bool:
        """Returns True if a new stream that begins with this item leaves no line out after those of the earlier one."""
        if not any(line.source.key == source.key and not line.is_event for line in self.lines):
            return True
        return self._repeated[source.key][(finite_number(item.get("at_ms")), item_text(source, item))] > 0

    def drop_source(self, source: LogSource) -> None:
        """Drops the lines of a source, which are on the disk of its host."""
        self.lines = [line for line in self.lines if line.source.key != source.key or line.is_event]
        self.start_stream(source)

    def add(self, source: LogSource, item: SentLine | Event) -> bool:
        """Adds one item of a source's stream. Returns True if it is new."""
        text, at_ms = item_text(source, item), finite_number(item.get("at_ms"))
        again = self._repeated.get(source.key)
        if again and again[(at_ms, text)] > 0:
            again[(at_ms, text)] -= 1
            return False
        last = self.lines[-1].key[0] if self.lines else 0.0
        kind = run_event(item) if source.daemon else ""
        made = LogLine(source, at_ms, last if at_ms is None else at_ms, text, self.taken, kind)
        self.taken += 1
        if not self.lines or made.key >= self.lines[-1].key:
            self.lines.append(made)
        else:
            insort(self.lines, made, key=lambda line: line.key)
        if len(self.lines) > self.kept + self.kept // 8:
            self.cut.update(line.source.key for line in self.lines[: -self.kept])
            del self.lines[: -self.kept]
        return True

    def newest(self) -> list[LogLine]:
        """Returns the last `kept` lines."""
        return self.lines[-self.kept :]

    def gaps(self) -> list[tuple[LogLine, LogLine, int]]:
        """Returns for each source with older lines on the disk: a line that says so, the first line below it, and the number
        of lines from there on. The oldest gap comes first."""
        first: dict[str, LogLine] = {}
        count: Counter[str] = Counter()
        for line in self.newest():
            if line.source.key in self.cut and not line.is_event:
                first.setdefault(line.source.key, line)
                count[line.source.key] += 1
        found = []
        for key, line in first.items():
            gap = LogLine(line.source, line.at_ms, line.key[0], GAP, line.key[1], "gap")
            gap.key, gap.id = (line.key[0], line.key[1] - 0.5), f"{key}:gap"
            found.append((gap, line, count[key]))
        return found

    def keep_sources(self, keys: Iterable[str]) -> None:
        """Drops the lines of all other sources."""
        wanted = set(keys)
        self.lines = [line for line in self.lines if line.source.key in wanted]
        self._repeated = {key: held for key, held in self._repeated.items() if key in wanted}
        self.cut &= wanted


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
    """Returns the names after `from:`, each NODE or NODE/DAEMON, in their order."""
    found = [
        value
        for term in locator.terms
        if term.kind == "match" and term.column == "from" and not term.negated
        for value in split_values(term.value)
    ]
    return list(dict.fromkeys(found))[:SOURCES_MAX]


def sources_locator(sources: Iterable[str]) -> Locator:
    """Returns the locator that opens these logs."""
    return Locator("logs", (Term("match", "\0".join(sources), "from"),))


def without_sources(locator: Locator) -> Locator:
    """Returns the locator without `from:`, which selects the logs to follow and is no filter."""
    terms = tuple(t for t in locator.terms if t.kind != "match" or t.column != "from" or t.negated)
    return Locator(locator.view, terms, locator.sort, locator.mesh, locator.sort_pos)


def with_min_level(locator: Locator, level: str) -> Locator:
    """Returns the locator for lines of this level and louder; with an empty level, for all lines."""
    terms = [t for t in locator.terms if t.kind != "match" or t.column != "level"]
    if level:
        terms.append(Term("match", "\0".join(LEVELS[LEVELS.index(level) :]), "level"))
    return Locator(locator.view, tuple(terms), locator.sort, locator.mesh)


def min_level(locator: Locator) -> str:
    """Returns the level that `with_min_level` has set; empty if there is none."""
    term = next((t for t in locator.terms if t.kind == "match" and t.column == "level"), None)
    return min(split_values(term.value), key=_loudness) if term else ""


def _loudness(level: str) -> int:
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
    return highlight(shorten(line.text, cells, context.glyphs.ellipsis), context.search_text, line.role)


def wrapped_part(line: LogLine, which: int, context: CellContext, cells: int) -> Line:
    """Returns one part of a long line that is wrapped."""
    pieces = fold(line.text, cells)
    return highlight(pieces[which], context.search_text, line.role) if which < len(pieces) else []


def highlight(text: str, find: str, role: str) -> Line:
    """Returns `text` with each occurrence of `find` marked, in capitals or not."""
    low = text.lower()
    needle = find.lower()
    if not needle or len(low) != len(text):
        return [(text, role)]
    out: Line = []
    at = 0
    while (hit := low.find(needle, at)) >= 0:
        out += [(text[at:hit], role), (text[hit : hit + len(needle)], "caret")]
        at = hit + len(needle)
    return [piece for piece in [*out, (text[at:], role)] if piece[0]]


LOGS: tuple[Column[LogLine], ...] = (
    time_column(lambda n: n.at_ms, 1, "when, by the clock of its node", "soft"),
    Column(
        "source", "FROM", "text", (14, 40), 1, _source, lambda n, now: n.source.name, "the service or node that wrote it",
        needs="sources", ideal=lambda n, s: width(n.source.name), grows=(4,),
    ),
    Column("level", "LEVEL", "word", (5,), 3, _level, lambda n, now: n.level or None,
        "error, warn, info or debug, if the line says so", needs="levels",
    ),
    Column("line", "LINE", "text", (20, 4096), 0, _line, lambda n, now: n.text or None, "the line",
        ideal=lambda n, s: width(n.text), grows=(2,),
    ),
)  # fmt: skip


LOGS_HIDDEN: tuple[Column[LogLine], ...] = (
    hidden_column("from", "text", "the logs to follow: NODE/DAEMON, or NODE", lambda n, now: n.source.name),
    hidden_column("node", "text", "the node", lambda n, now: n.source.node),
    hidden_column("daemon", "text", "the daemon", lambda n, now: n.source.daemon or None),
    hidden_column("mesh", "word", "the node's mesh", lambda n, now: n.source.mesh or None),
)


def log_facts(lines: list[LogLine]) -> frozenset[str]:
    """Returns the optional columns that have content."""
    facts = {"sources"} if len({line.source.key for line in lines}) > 1 else set()
    return frozenset(facts | ({"levels"} if any(line.level for line in lines) else set()))


def log_lead(line: LogLine, context: CellContext) -> Line:
    """Sign before a line, which shows its level without colour too."""
    return [({"error": context.glyphs.state("dead"), "warn": "!"}.get(line.level, " "), line.role)]


LOGS_VIEW: ViewSpec[LogLine] = ViewSpec(
    name="logs", about="logs of daemons, units, containers and nodes, merged by time",
    columns=LOGS, hidden=LOGS_HIDDEN, items=log_lines, order=lambda line: line.key,
    facts=lambda found, me: log_facts(found),
)  # fmt: skip
