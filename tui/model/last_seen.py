"""Formats what the neighbours of a dead node last heard of it, as a section of its page."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agent.core import formatting
from agent.core.formatting import mappings, number
from agent.core.quantities import size_text
from agent.core.safe_text import clean, shorten, width, wrap
from agent.process.system.log_levels import level_of
from agent.views.glyphs import Glyphs
from agent.views.spans import Line
from tui.model import service_sections

LINES_MAX = 12
FULL = 0.9
"""Used share from which a disk is shown as nearly full."""
NOT_ALLOWED = "Its processes, commands and log lines are shown to the role operate and above."


def section_title(doc: Mapping[str, Any], passed_ms: float) -> str:
    """Returns the title of the section, with the age of the last report."""
    last = doc.get("last_seen")
    age_ms = number(last.get("age_ms")) if isinstance(last, Mapping) else None
    ago = "" if age_ms is None else f", {formatting.age(age_ms + passed_ms)} ago"
    return f"last report to its neighbours{ago}"


def last_seen(doc: Mapping[str, Any], cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns loads, the last log lines, the largest processes and the last commands. Returns nothing for a node that is
    alive."""
    last = doc.get("last_seen")
    if not isinstance(last, Mapping):
        return []
    lines = _loads(last, cells)
    if last.get("processes") is None and last.get("lines") is None and last.get("commands") is None:
        return [*lines, *([(f" {part}", "soft")] for part in wrap(NOT_ALLOWED, cells - 2))]
    lines += _reported_lines(last.get("lines"), "source", cells, glyphs)
    lines += service_sections.processes(last, cells, glyphs)
    commands = _reported_lines(last.get("commands"), "by", cells, glyphs)
    return [*lines, *([[(" commands", "head")], *commands] if commands else [])]


def short_text(doc: Mapping[str, Any], most: int) -> list[str]:
    """Returns the last report in at most `most` lines of text: the loads, the largest process, and the last log lines."""
    last = doc.get("last_seen")
    if not isinstance(last, Mapping):
        return []
    found = [loads] if (loads := _loads_text(last)) else []
    for process in mappings(last.get("processes"))[:1]:
        size = size_text(int(number(process.get("mem_bytes")) or 0))
        found.append(
            f"largest process: {size} {clean(process.get('service')) or clean(process.get('command'))}"
        )
    lines = [_line_text(row) for row in mappings(last.get("lines"))]
    return [*found, *lines[max(0, len(lines) - most + len(found)) :]]


def _line_text(row: Mapping[str, Any]) -> str:
    """Returns a log line behind its source, which systemd writes into the line itself."""
    source = clean(row.get("source"))
    return f"{source}: {clean(row.get('text')).removeprefix(f'{source}: ')}"


def _loads(last: Mapping[str, Any], cells: int) -> list[Line]:
    loads_text = _loads_text(last)
    return [[(f" {part}", "text")] for part in wrap(loads_text, cells - 2)] if loads_text else []


def _loads_text(last: Mapping[str, Any]) -> str:
    load = number(last.get("load"))
    phrases = [
        f"{label} {formatting.load_share(key, value)}"
        for key, label in (("cpu", "cpu"), ("mem", "memory"), ("disk", "disk"))
        if (value := number(last.get(key))) is not None
    ]
    phrases += [] if load is None else [f"load {load:.1f}"]
    phrases += [
        f"{clean(disk.get('path'))} {formatting.fill(used)} full"
        for disk in mappings(last.get("disks"))
        if (used := number(disk.get("used"))) is not None and used >= FULL
    ]
    return ", ".join(phrases)


def _reported_lines(rows: object, who: str, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a line for each row: its time, its source or operator, and its text."""
    lines: list[Line] = []
    for row in mappings(rows)[-LINES_MAX:]:
        source = clean(row.get(who))
        text = clean(row.get("text")).removeprefix(f"{source}: ")
        head: Line = [
            (f" {formatting.date(number(row.get('at_ms')), year=False)}", "soft"),
            (f"  {source}  ", "name"),
        ]
        room = max(8, cells - sum(width(part) for part, _ in head) - 1)
        bad = level_of(text) == "error" or source == "kernel"
        lines.append([*head, (shorten(text, room, glyphs.ellipsis), "hot" if bad else "text")])
    return lines
