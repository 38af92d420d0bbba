"""Formats the facts about a host that several of its panels show."""

from collections.abc import Iterable

from agent.protocol.host_metrics import HOST_METRICS
from agent.text import formatting
from agent.text.formatting import metric_text
from agent.text.safe_text import shorten_reason, wrap
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line, line_width
from agent.views.events.event_columns import event_sign
from agent.views.events.event_rows import EventRow
from agent.views.fleet.fleet_state import Fleet
from agent.views.fleet.node_row import NodeRow, node_marks
from agent.views.lists.daemons import capacity_text
from tui.model.host_page.last_seen import load_phrases
from tui.model.host_page.node_details import Loads, NodeDetails
from tui.model.page_parts import fact

_METRIC_TEMPLATES = {
    "load": {"load": "{}", "swap": "swap {}", "temperature": "{}"},
    "pressure": {"pressure.cpu": "cpu {}", "pressure.mem": "memory {}", "pressure.io": "disk {}"},
    "network": {"net_in_bytes_s": "{} in", "net_out_bytes_s": "{} out"},
    "drives": {"read_bytes_s": "{} read", "write_bytes_s": "{} written"},
}
"""For each line's label, the format strings of the metrics on that line."""


def state_text(row: NodeRow, now: float, glyphs: Glyphs) -> str:
    """Returns the symbol, name and duration of the node's state."""
    return f"{glyphs.state(row.role)} {row.label} {row.label_age(now)}".rstrip()


def uptime_text(row: NodeRow, now: float) -> str:
    """Returns a text such as `up 3d`; empty if the host is offline or its uptime is unknown."""
    if not row.present or row.fields.uptime_ms is None:
        return ""
    return f"up {formatting.age(row.fields.uptime_ms + (now - row.received) * 1000)}"


def metric_facts(row: NodeRow, cells: int) -> list[Line]:
    """Returns labelled lines for load, pressure, network and disk traffic. Unknown metrics are omitted."""
    values = {}
    for metric in HOST_METRICS:
        value = row.metric(metric)
        if value is not None:
            values[metric.key] = metric_text(value, metric.unit)

    lines: list[Line] = []
    for label, templates in _METRIC_TEMPLATES.items():
        phrases = [template.format(values[key]) for key, template in templates.items() if key in values]
        if phrases:
            lines += fact(label, ", ".join(phrases), cells)
    return lines


def host_facts(
    row: NodeRow, page: NodeDetails | None, passed_ms: float, now: float, cells: int
) -> list[Line]:
    """Returns labelled lines for the host's name, address, tags and capacity, and for the age and source of the data.

    `page` is None until the node's response has arrived. `passed_ms` is the time since then.
    """
    lines = fact("host", ", ".join(filter(None, (row.host, row.fields.os, uptime_text(row, now)))), cells)
    lines += fact("address", row.fields.addr or "", cells)
    if row.tags:
        lines += fact("tags", " ".join(f"{key}={value}" for key, value in sorted(row.tags.items())), cells)
    lines += fact("capacity", capacity_text(row.fields.capacity), cells)
    if row.maintenance:
        lines += fact("maintenance", row.maintenance.replace("_", " "), cells)
    lines += _report_age_fact(row, now, cells)
    if page is not None:
        lines += _source_facts(row, page, passed_ms, cells)
    return lines


def _report_age_fact(row: NodeRow, now: float, cells: int) -> list[Line]:
    age_ms = row.age_ms(now)
    is_late = row.is_stale(now) and not row.away
    text = ""
    if age_ms is not None:
        text = f"{formatting.age(age_ms)} ago"
        if is_late:
            text += f", older than 3 periods of {formatting.age(row.period_ms)}"
    return fact("last report", text, cells, "hot" if is_late else "text")


def _source_facts(row: NodeRow, page: NodeDetails, passed_ms: float, cells: int) -> list[Line]:
    reporter = page.reporter or formatting.UNKNOWN
    age = formatting.age((page.age_ms or 0.0) + passed_ms)
    if page.last_vitals is not None:
        lines = fact("reported by", f"the copy of its record on {reporter}, {age} old", cells)
        return lines + fact("last loads", _last_loads_text(page.last_vitals), cells)
    if reporter == row.name:
        return fact("reported by", f"the host itself, {age} old", cells)
    return fact("reported by", f"{reporter}, {age} old: the host itself didn't respond", cells)


def _last_loads_text(last: Loads) -> str:
    phrases = load_phrases(last)
    if not phrases:
        return ""
    return f"{', '.join(phrases)}, recorded at {formatting.date(last.at_ms)}"


def place_text(row: NodeRow) -> str:
    """Returns the node's mesh and kind, such as `in mesh alpha` or `gateway of alpha`."""
    return f"in mesh {row.mesh}" if row.kind == "compute" else f"{row.kind} of {row.mesh}"


def mark_lines(row: NodeRow, fleet: Fleet, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns lines with the node's status badges, such as STALE, each followed by its advice."""
    lines: list[Line] = []
    for word, role, advice in node_marks(row, fleet.my_id, fleet.publishers, glyphs.lease):
        rest = wrap(advice, cells - len(word) - 4)
        lines.append([(f" {word}", role), (f"  {rest[0]}", "text")])
        lines += [[(" " * (len(word) + 3), "text"), (part, "text")] for part in rest[1:]]
    return lines


def event_lines(events: Iterable[EventRow], cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a line for each event. Events from an earlier day than the newest event also show their date."""
    lines: list[Line] = []
    events = list(events)
    now_ms = max((event.at_ms for event in events if event.at_ms is not None), default=None)
    for event in events:
        line: Line = [(f" {formatting.moment(event.at_ms, now_ms)} ", "soft")]
        line.append((f"{event_sign(event, glyphs)} ", event.role))
        room = max(1, cells - line_width(line) - 1)
        lines.append([*line, (shorten_reason(event.story, room, glyphs.ellipsis), "text")])
    return lines
