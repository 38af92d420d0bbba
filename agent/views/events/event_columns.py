"""Defines the columns of the events view."""

from agent.text.safe_text import elide, shorten_reason, width
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line
from agent.views.events.event_rows import EventRow
from agent.views.tables.table import CellContext, Column, hidden_column, time_column
from agent.views.tables.view_spec import ViewSpec


def event_sign(event: EventRow, glyphs: Glyphs) -> str:
    """Returns the icon in front of an event. Its shape shows the severity even without colour."""
    return {"text": glyphs.bullet, "hot": "!"}.get(event.role) or glyphs.state(event.role)


def event_lead(event: EventRow, context: CellContext) -> Line:
    return [(event_sign(event, context.glyphs), event.role)]


def _event_node(event: EventRow, context: CellContext, cells: int) -> Line:
    name = event.fields.node if context.for_scripts else event.place
    return [(elide(name, cells, context.glyphs.ellipsis), "name")] if event.fields.node else []


def _event_mesh(event: EventRow, context: CellContext, cells: int) -> Line:
    mesh = event.fields.mesh
    return [(elide(mesh, cells, context.glyphs.ellipsis), "soft")] if mesh else []


def _event_cell(event: EventRow, context: CellContext, cells: int) -> Line:
    text = event.sentence if context.for_scripts else event.story
    return [(shorten_reason(text, cells, context.glyphs.ellipsis), event.role)]


def _kind(event: EventRow, context: CellContext, cells: int) -> Line:
    role = event.role if event.role == "hot" else "text"
    return [(elide(event.fields.kind, cells, context.glyphs.ellipsis), role)]


EVENTS: tuple[Column[EventRow], ...] = (
    time_column(lambda row: row.at_ms, 2, "when, by the reporting host's clock", "soft"),
    Column(
        "node", "NODE", "text", (8, 20, 32), 1, _event_node, lambda row, now: row.fields.node or None, "the host",
        ideal=lambda row, context: width(row.fields.node), grows=(1, 3),
    ),
    Column(
        "story", "WHAT HAPPENED", "text", (20, 50, 400), 0, _event_cell, lambda row, now: row.sentence or None,
        "what happened, why, and who did it",
        ideal=lambda row, context: width(row.sentence), grows=(2, 3),
    ),
    Column(
        "mesh", "MESH", "word", (5, 16), 6, _event_mesh, lambda row, now: row.fields.mesh or None, "the mesh",
        ideal=lambda row, context: width(row.fields.mesh), needs="meshes",
    ),
    Column(
        "kind", "EVENT", "text", (16, 20), 7, _kind, lambda row, now: row.fields.kind,
        "the kind of event, as scripts see it",
        ideal=lambda row, context: width(row.fields.kind), needs="scripts",
    ),
)  # fmt: skip


EVENTS_HIDDEN: tuple[Column[EventRow], ...] = (
    hidden_column("id", "word", "the host's id", lambda row, now: row.fields.node_id or None),
    hidden_column("from", "word", "the previous state", lambda row, now: row.fields.from_ or None),
    hidden_column("to", "word", "the new state", lambda row, now: row.fields.to or None),
    hidden_column(
        "source", "word", "evidence: left, exited, silent", lambda row, now: row.fields.source or None
    ),
    hidden_column("reason", "text", "why", lambda row, now: row.fields.reason or None),
    hidden_column("op_id", "word", "the id of the command", lambda row, now: row.fields.op_id or None),
    hidden_column("by", "text", "who did it", lambda row, now: row.fields.by or None),
)


EVENTS_VIEW: ViewSpec[EventRow] = ViewSpec(
    name="events", about="what happened, and the fleet as it was at that time",
    columns=EVENTS, hidden=EVENTS_HIDDEN,
    items=lambda documents, now: [EventRow(document, index) for index, document in enumerate(documents)],
    order=lambda event: event.order, facts=lambda rows, me: frozenset({"meshes", "scripts"}),
)  # fmt: skip
