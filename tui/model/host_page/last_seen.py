"""Formats what the neighbours of a dead node last heard of it, as a section of its page."""

from __future__ import annotations

from collections.abc import Mapping

from agent.core import formatting
from agent.core.api.node_page import LastCommand, LastSeen, LastVitals, NodePage, ReportedLine
from agent.core.formatting import finite_number, mappings
from agent.core.lists.processes import PROCESSES
from agent.core.quantities import size_text
from agent.core.safe_text import clean, shorten, width, wrap
from agent.process.system.log_levels import level_of
from agent.views.glyphs import Glyphs
from agent.views.spans import Line
from tui.model.host_page import service_sections
from tui.model.page_data import rows_of

LINES_MAX = 12
FULL = 0.9
"""Used share from which a disk is shown as nearly full."""
NOT_ALLOWED = "Its processes, commands and log lines require the operate role or higher."


def section_title(doc: NodePage, passed_ms: float) -> str:
    """Returns the title of the section, with the age of the last report."""
    last = doc.get("last_seen")
    age_ms = finite_number(last.get("age_ms")) if isinstance(last, Mapping) else None
    ago = "" if age_ms is None else f", {formatting.age(age_ms + passed_ms)} ago"
    return f"last report to its neighbours{ago}"


def last_seen(doc: NodePage, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns loads, the last log lines, the largest processes and the last commands. Returns nothing for a node that is
    alive."""
    last = doc.get("last_seen")
    if not isinstance(last, Mapping):
        return []
    lines = _loads(last, cells)
    if last.get("processes") is None and last.get("lines") is None and last.get("commands") is None:
        return [*lines, *([(f" {part}", "soft")] for part in wrap(NOT_ALLOWED, cells - 2))]
    for line in mappings(last.get("lines"))[-LINES_MAX:]:
        lines.append(_reported_line(line, clean(line.get("source")), cells, glyphs))
    lines += service_sections.processes(last, cells, glyphs)
    commands = mappings(last.get("commands"))[-LINES_MAX:]
    if commands:
        lines.append([(" commands", "head")])
    for command in commands:
        lines.append(_reported_line(command, clean(command.get("by")), cells, glyphs))
    return lines


def short_text(doc: NodePage, most: int) -> list[str]:
    """Returns the last report in at most `most` lines of text: the loads, the largest process, and the last log lines."""
    last = doc.get("last_seen")
    if not isinstance(last, Mapping):
        return []
    found = [loads] if (loads := _loads_text(last)) else []
    for process in PROCESSES.typed_rows(rows_of(last, PROCESSES)[:1]):
        size = size_text(process.mem_bytes or 0)
        found.append(f"largest process: {size} {clean(process.service) or clean(process.command)}")
    lines = [_line_text(row) for row in mappings(last.get("lines"))]
    return [*found, *lines[max(0, len(lines) - most + len(found)) :]]


def _line_text(row: ReportedLine) -> str:
    """Returns a log line behind its source, which systemd writes into the line itself."""
    source = clean(row.get("source"))
    return f"{source}: {clean(row.get('text')).removeprefix(f'{source}: ')}"


def _loads(last: LastSeen, cells: int) -> list[Line]:
    loads_text = _loads_text(last)
    return [[(f" {part}", "text")] for part in wrap(loads_text, cells - 2)] if loads_text else []


def load_phrases(last: LastSeen | LastVitals) -> list[str]:
    """Returns a phrase such as `cpu 97%` for each known load."""
    loads = (
        ("cpu", "cpu", finite_number(last.get("cpu"))),
        ("mem", "memory", finite_number(last.get("mem"))),
        ("disk", "disk", finite_number(last.get("disk"))),
    )
    return [
        f"{label} {formatting.load_share(key, value)}" for key, label, value in loads if value is not None
    ]


def _loads_text(last: LastSeen) -> str:
    load = finite_number(last.get("load"))
    phrases = load_phrases(last)
    phrases += [] if load is None else [f"load {load:.1f}"]
    phrases += [
        f"{clean(disk.get('path'))} {formatting.fill(used)} full"
        for disk in mappings(last.get("disks"))
        if (used := finite_number(disk.get("used"))) is not None and used >= FULL
    ]
    return ", ".join(phrases)


def _reported_line(row: ReportedLine | LastCommand, source: str, cells: int, glyphs: Glyphs) -> Line:
    """Returns the time, source and text of a log line or command. The source of a command is its operator."""
    text = clean(row.get("text")).removeprefix(f"{source}: ")
    head: Line = [
        (f" {formatting.date(finite_number(row.get('at_ms')), year=False)}", "soft"),
        (f"  {source}  ", "name"),
    ]
    room = max(8, cells - sum(width(part) for part, _ in head) - 1)
    is_error = level_of(text) == "error" or source == "kernel"
    return [*head, (shorten(text, room, glyphs.ellipsis), "hot" if is_error else "text")]
