"""Lists what changed on all hosts, newest first."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agent.core.views import formatting
from agent.core.views.fleet_answers import FleetAnswers, ReportedRow
from agent.core.views.formatting import number
from agent.core.views.safe_text import clean, shorten, width
from agent.core.views.spans import Line
from agent.core.views.table import CellContext, Column, hidden, text_cell

KINDS = (
    *(
        "package",
        "boot",
        "kernel",
        "unit",
        "file",
        "image",
        "clock",
        "address",
        "disk",
        "agent",
        "spec",
        "command",
    ),
    "copy",
)


class ChangeRow(ReportedRow):
    """Shows one change."""

    __slots__ = ("at_ms", "by", "key", "kind", "subject", "text")

    def __init__(self, data: Mapping[str, Any], now: float) -> None:
        super().__init__(data, now)
        self.at_ms = number(data.get("at_ms"))
        self.kind = clean(data.get("kind"))
        self.subject = clean(data.get("subject"))
        self.text = clean(data.get("text")) or self.subject
        self.by = clean(data.get("by"))
        self.id = f"{self.node_id or self.node}/{self.at_ms}/{self.kind}/{self.subject}"
        self.key = (-(self.at_ms or 0.0), self.node, self.kind, self.subject)

    def paragraph(self, now: float) -> str:
        """Returns everything about the change as one paragraph."""
        by = f"by {self.by}" if self.by else ""
        return "; ".join(filter(None, (self.text, f"on {self.node}", by, formatting.date(self.at_ms))))

    def search_words(self) -> list[str]:
        return [self.kind, self.text, self.by]


class Changes(FleetAnswers[ChangeRow]):
    """Holds the changes of the last answer."""

    def __init__(self) -> None:
        super().__init__(ChangeRow)


def _when(change: ChangeRow, context: CellContext, cells: int) -> Line:
    return [(formatting.date(change.at_ms), "text")]


CHANGES: tuple[Column[ChangeRow], ...] = (
    Column("time", "TIME", "number", (19,), 1, _when, lambda c, now: c.at_ms, "when, by the clock of its node"),
    Column(
        "node", "NODE", "text", (10, 40), 0, text_cell(lambda c: c.node, "name"), lambda c, now: c.node or None,
        "the node whose host changed", ideal=lambda c, s: width(c.node), grows=(0,),
    ),
    Column(
        "mesh", "MESH", "word", (5, 16), 6, text_cell(lambda c: c.mesh), lambda c, now: c.mesh or None,
        "the mesh it is in", needs="meshes", ideal=lambda c, s: width(c.mesh),
    ),
    Column(
        "kind", "KIND", "word", (7,), 3, text_cell(lambda c: c.kind), lambda c, now: c.kind or None,
        "package, file, unit, image, command …",
    ),
    Column(
        "text", "CHANGE", "text", (20, 400), 0, text_cell(lambda c: c.text, cut=shorten), lambda c, now: c.text or None,
        "the change in words", ideal=lambda c, s: width(c.text), grows=(1,),
    ),
    Column(
        "by", "BY", "text", (8, 24), 4, text_cell(lambda c: c.by), lambda c, now: c.by or None,
        "the operator, for what came through Quarterdeck", needs="by", ideal=lambda c, s: width(c.by), grows=(2,),
    ),
)  # fmt: skip


CHANGES_HIDDEN: tuple[Column[ChangeRow], ...] = (
    hidden("id", "word", "the id of its node", lambda c, now: c.node_id or None),
    hidden("subject", "text", "the package, unit, path or container", lambda c, now: c.subject or None),
)


def change_facts(rows: list[ChangeRow]) -> frozenset[str]:
    """Returns the optional columns that have content."""
    facts = {"meshes"} if len({change.mesh for change in rows}) > 1 else set()
    return frozenset(facts | ({"by"} if any(change.by for change in rows) else set()))


def change_lead(change: ChangeRow, context: CellContext) -> Line:
    """Sign before a change."""
    return [(context.glyphs.bullet, "text")]
