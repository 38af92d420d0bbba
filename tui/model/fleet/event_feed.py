"""Selects and formats the latest events for a dashboard panel."""

from collections.abc import Iterable, Iterator, Reversible, Sequence
from dataclasses import dataclass
from itertools import islice

from agent.text import formatting
from agent.text.safe_text import shorten, width
from agent.views.drawing.glyphs import UNICODE, Glyphs
from agent.views.drawing.spans import Line, line_width
from agent.views.events.event_rows import EventRow
from tui.model.page_parts import column_cells, name_cell

SCANNED_MAX = 300
"""Number of the latest notable events in which repetitions are counted."""
ENTRIES_MAX = 40


@dataclass
class FeedEntry:
    """One line of the dashboard's list of events. Repetitions of an event share one entry, with a count."""

    newest: EventRow
    place: str
    headline: str
    detail: str
    count: int = 0


def feed_entries(events: Reversible[EventRow], mesh: str | None = None) -> list[FeedEntry]:
    """Returns entries for the latest events that aren't routine, newest first. `events` must be sorted oldest first."""
    notable = _once_per_spec(
        event for event in reversed(events) if mesh in (None, event.fields.mesh) and not event.is_routine
    )
    entries: dict[tuple[str, str, str], FeedEntry] = {}
    for event in islice(notable, SCANNED_MAX):
        headline, detail = _summary(event)
        place = event.place
        key = (event.fields.node_id or event.fields.node, headline, detail)
        if _mesh_wide_kind(event):
            # Each `qd checks add` applies a spec. They share the line of the newest; `qd specs` lists them all.
            place = f"@{event.fields.mesh}"
            key = (place, _mesh_wide_kind(event), "")
        entries.setdefault(key, FeedEntry(event, place, headline, detail)).count += 1
        if len(entries) == ENTRIES_MAX:
            break
    return list(entries.values())


def _mesh_wide_kind(event: EventRow) -> str:
    """Returns the event's kind if it says that a spec was applied, superseded or voided; otherwise empty.

    Every node of a mesh reports these events, so they need deduplication.
    """
    if event.is_spec_change:
        return "spec.applied"
    kind = event.fields.kind
    return kind if kind in ("spec.superseded", "spec.void") else ""


def _once_per_spec(events: Iterable[EventRow]) -> Iterator[EventRow]:
    """Yields the events without the duplicates that arise because every node reports the same spec change."""
    seen = set()
    for event in events:
        kind = _mesh_wide_kind(event)
        key = (event.fields.mesh, kind, event.spec_id)
        if not kind or key not in seen:
            seen.add(key)
            yield event


def _summary(row: EventRow) -> tuple[str, str]:
    """Returns (headline, detail) for an event. Omits failure causes, which other dashboard panels show."""
    event = row.fields
    headline, _, detail = row.story.partition(": ")
    if event.kind == "login.refused":
        # The key's fingerprint would leave no room for the address and the reason.
        return headline.replace(f" with key {event.key}", ""), detail
    if row.is_busy:
        return headline, detail
    if event.to_state in ("dead", "degraded") or event.kind == "daemon.crashed":
        return headline, ""
    if event.kind == "alert.firing":
        return headline, detail.partition(": ")[0]
    return headline, detail


def feed_lines(
    entries: Sequence[FeedEntry], wall_ms: float, cells: int, glyphs: Glyphs = UNICODE
) -> list[Line]:
    """Returns a line for each entry: time, host and what happened."""
    times = [formatting.moment(entry.newest.at_ms, wall_ms) for entry in entries]
    time_cells = max(map(width, times), default=0)
    host_cells = column_cells((entry.place for entry in entries), cells // 3)
    lines = []
    for time, entry in zip(times, entries, strict=True):
        host = name_cell(entry.place, host_cells, glyphs)
        line: Line = [(f"{time:>{time_cells}}  ", "soft"), (f"{host}  ", "text")]
        repeats = f"  ×{entry.count}" if entry.count > 1 else ""
        text = ": ".join(filter(None, (entry.headline, entry.detail)))
        text = shorten(text, max(1, cells - line_width(line) - width(repeats)), glyphs.ellipsis)
        split = len(entry.headline)
        lines.append([*line, (text[:split], entry.newest.role), (text[split:], "text"), (repeats, "soft")])
    return lines
