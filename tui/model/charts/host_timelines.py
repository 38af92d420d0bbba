"""Draws events or failures on a shared time axis, with a row for each host."""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from agent.text import formatting
from agent.text.safe_text import elide, pad, width
from agent.views.drawing.glyphs import UNICODE, Glyphs
from agent.views.drawing.spans import Line, justify, merge_spans
from discovery.time_units import DAY_MS, HOUR_MS, MINUTE_MS
from tui.model.charts.failure_ring import quiet_mark

SPANS_MS = (10 * MINUTE_MS, HOUR_MS, 6 * HOUR_MS, DAY_MS, 7 * DAY_MS)
SEVERITY = {"dead": 3, "degraded": 2, "hot": 2, "dim": 0}
"""Decides which colour a cell with several occurrences gets. Other roles count as 1."""


class Occurrence(NamedTuple):
    host: str
    age_ms: float
    role: str
    mesh: str = ""


def _with_unique_hosts(occurrences: Sequence[Occurrence]) -> list[Occurrence]:
    """Adds the mesh to each host name that occurs in several meshes."""
    hosts = {(each.host, each.mesh) for each in occurrences if each.mesh}
    mesh_counts = Counter(host for host, _ in hosts)
    return [
        each._replace(host=f"{each.host}@{each.mesh}") if mesh_counts[each.host] > 1 else each
        for each in occurrences
    ]


def timeline_lines(
    occurrences: Sequence[Occurrence], cells: int, height: int, glyphs: Glyphs = UNICODE
) -> list[Line]:
    """Draws a timeline for each of the most recently affected hosts, above an axis that covers all `occurrences`."""
    occurrences = _with_unique_hosts(occurrences)
    oldest_ms = max((occurrence.age_ms for occurrence in occurrences), default=0)
    span_ms = next((span for span in SPANS_MS if oldest_ms < span), oldest_ms + 1)
    newest_first = sorted(occurrences, key=lambda occurrence: occurrence.age_ms)
    hosts = list(dict.fromkeys(occurrence.host for occurrence in newest_first))
    shown = sorted(hosts[: max(1, height - 1)])
    more = f"+{len(hosts) - len(shown)} more" if len(hosts) > len(shown) else ""
    name_cells = min(max(map(width, [*shown, more])), cells // 3)
    slots = max(1, cells - name_cells - 2)

    rows = {host: [(quiet_mark(glyphs), "dim")] * slots for host in shown}
    for host, age_ms, role, _ in occurrences:
        slot = slots - 1 - int(max(0.0, age_ms) * slots / span_ms)
        if host in rows and SEVERITY.get(role, 1) > SEVERITY.get(rows[host][slot][1], 1):
            rows[host][slot] = ("■", role)

    lines: list[Line] = [
        [(pad(elide(host, name_cells, glyphs.ellipsis), name_cells + 2), "name"), *merge_spans(marks)]
        for host, marks in rows.items()
    ]
    axis = justify([(f"-{formatting.age(span_ms)}", "soft")], [("now", "soft")], slots)
    return [*lines, [(pad(more, name_cells + 2), "soft"), *axis]]
