"""Formats rows as aligned text tables. Control characters from remote hosts are removed before widths are measured."""

import sys
import time
from collections.abc import Iterable, Sequence
from contextvars import ContextVar

import click

from agent.text.formatting import UNKNOWN, age, countdown, date, finite_number, moment
from agent.text.safe_text import pad, width
from agent.views.drawing.glyphs import UNICODE
from agent.views.drawing.plain_text import table_sentence
from agent.views.events.node_causes import plain_reason
from discovery.lifecycle import CauseCode
from discovery.text import clean
from tui.cli.common import is_terminal
lazy from agent.protocol.api.events import Event
lazy from agent.protocol.api.lists import Row
lazy from agent.protocol.api.meshes import MeshInfo
lazy from agent.protocol.lists.list_spec import AnyRow
lazy from agent.text.formatting import elapsed
lazy from agent.views.drawing.spans import line_text
lazy from agent.views.events.event_columns import event_sign
lazy from agent.views.events.event_rows import EventRow
lazy from agent.views.filters.locator import Locator
lazy from agent.views.fleet.mesh_columns import MESHES_VIEW
lazy from agent.views.fleet.node_row import NodeRow
lazy from agent.views.registry import LIST_VIEWS
lazy from agent.views.tables.table import CellContext, Column
lazy from agent.views.tables.view_spec import ViewRow, ViewSpec
lazy from tui.cli.node_columns import piped_columns, terminal_columns
lazy from tui.ops.op_result import OpResult

PAGE_CELLS = 100
"""Width of the output of `qd node` in columns, regardless of the terminal's width."""
STATE_COLOURS = {
    "joining": "cyan",
    "alive": "green",
    "degraded": "yellow",
    "updating": "cyan",
    "draining": "magenta",
    "leaving": "magenta",
    "dead": "red",
    "problem": "red",
    "unseen": "white",
}


SPOKEN: ContextVar[bool] = ContextVar("SPOKEN", default=False)
"""True while tables are printed as sentences, for screen readers."""


def table(head: Sequence[str], rows: Iterable[Sequence[str]], colours: Sequence[str | None] = ()) -> str:
    """Formats rows as aligned columns. A heading that ends in `>` is right-aligned.

    `colours` has the colour of each row's second cell. In screen reader mode, each row is a sentence and the heading
    line is empty.
    """
    right_aligned = [text.endswith(">") for text in head]
    names = [text.rstrip(">") for text in head]
    body = [[clean(cell) for cell in row] for row in rows]
    if SPOKEN.get():
        return "\n".join(["", *(table_sentence(names, row) for row in body)])
    widths = [max(width(line[i]) for line in [names, *body]) for i in range(len(names))]
    lines = [_format_line(names, widths, right_aligned, None)]
    for index, row in enumerate(body):
        lines.append(
            _format_line(row, widths, right_aligned, colours[index] if index < len(colours) else None)
        )
    return "\n".join(lines)


def _format_line(
    cells: Sequence[str], widths: Sequence[int], right_aligned: Sequence[bool], colour: str | None
) -> str:
    padded = [pad(cell, widths[i], right_aligned[i]) for i, cell in enumerate(cells)]
    if colour:
        padded[1] = click.style(padded[1], fg=colour)
    return "  ".join(padded).rstrip()


def nodes_table(rows: Sequence[Row], own_id: str | None = None, show_all: bool = True) -> str:
    """Formats the table of `qd nodes`, with problems first in each mesh and notes below their rows.

    Unless `show_all` is set, terminal output includes consoles and workstations only for meshes without a host.
    """
    nodes = sorted(
        (NodeRow(row, 0.0) for row in rows),
        key=lambda node: (not node.is_host, node.mesh, node.rank, node.name),
    )
    if not nodes:
        return "no nodes"
    if not show_all and is_terminal(sys.stdout):
        nodes = _without_visitors(nodes)
    columns = terminal_columns(nodes) if is_terminal(sys.stdout) else piped_columns(nodes)
    text = table(
        list(columns),
        zip(*columns.values(), strict=True),
        [STATE_COLOURS.get(node.role) for node in nodes],
    )
    head, *body = text.split("\n")
    lines = [head]
    for row, line in zip(nodes, body, strict=True):
        lines.append(line + ("  you" if own_id and row.id == own_id else ""))
        note = row_note(row)
        if note:
            lines.append(f"    {note}")
    return "\n".join(lines)


def _without_visitors(nodes: Sequence[NodeRow]) -> list[NodeRow]:
    """Removes consoles and workstations, except in meshes that have no host."""
    meshes_with_hosts = {node.mesh for node in nodes if node.is_host}
    return [node for node in nodes if node.is_host or node.mesh not in meshes_with_hosts]


def first_lines(text: str, max_lines: int) -> str:
    """Truncates a table to `max_lines` lines, the last of which counts the omitted lines."""
    lines = text.split("\n")
    if len(lines) <= max_lines:
        return text
    shown = max(1, max_lines - 1)
    return "\n".join([*lines[:shown], f"… {len(lines) - shown} more lines; `qd view` filters them"])


def row_note(row: NodeRow) -> str:
    """Returns the note below a node's table row, such as why it is considered dead, or a maintenance deadline."""
    node = row.fields
    notes = _state_notes(row)
    if node.cordoned and node.state != "draining":
        notes.append(f"cordoned {row.planned_text(row.received)}".rstrip())
    if node.workstation:
        notes.append("workstation")
    if node.read_only:
        notes.append("read-only")
    if node.max_role not in (None, "admin"):
        notes.append(f"max_role {node.max_role}")
    if node.behind_nat:
        notes.append("behind NAT")
    notes += _maintenance_notes(row)
    if node.orders:
        notes.append(row.orders_text)
    if node.incompatible:
        notes.append("runs an incompatible version")
    return "; ".join(notes)


def _state_notes(row: NodeRow) -> list[str]:
    """Explains a node's state. A terminal gets plain wording, and a pipe gets the agent's original text."""
    node = row.fields
    on_terminal = is_terminal(sys.stdout)
    notes = []
    if node.evidence is not None:
        notes.append(plain_reason(row.reason) if on_terminal else node.evidence.text or node.evidence.kind)
    elif node.suspect:
        notes.append("does not respond; other nodes are checking")
    if node.source == "spawned":
        notes.append("started here; no response yet")
    if node.reason and not row.has_cause(CauseCode.DRAINED):
        notes.append(plain_reason(node.reason) if on_terminal else node.reason)
    return notes


def _maintenance_notes(row: NodeRow) -> list[str]:
    """Describes a maintenance or drain: its state, who started it, and the time left until its deadline."""
    is_draining = row.state == "draining"
    if not row.maintenance and not is_draining:
        return []

    notes = []
    # The reason of a draining node already begins with its maintenance state.
    if row.maintenance and not (is_draining and row.reason):
        notes.append(row.maintenance.replace("_", " "))
    if row.fields.planned is not None:
        notes.append(row.planned_text(row.received))
    left_ms = row.left_ms(row.received)
    if left_ms is not None:
        notes.append(f"{countdown(left_ms)} left" if left_ms > 0 else f"past its deadline by {age(-left_ms)}")
    return notes


def view_table(lines: Sequence[Sequence[str]]) -> str:
    """Formats a view as a table. The first of `lines` holds the column titles."""
    titles, *rows = lines
    return table(titles, rows) if rows else "nothing to show"


def printed_time(at_ms: float | None) -> str:
    """Formats a timestamp. Output to a file or pipe always includes the date, because it may be read later."""
    return moment(at_ms, time.time() * 1000) if is_terminal(sys.stdout) else date(at_ms)


def events_lines(events: Iterable[Event]) -> str:
    """Formats `qd events`: a line for each event, oldest first."""
    return "\n".join(map(event_line, events)) or "no events"


def event_line(event: Event) -> str:
    """Formats an event as its symbol, time, node and description. Piped output also has the event kind, for scripts."""
    row = EventRow(event, 0)
    prefix = f"{event_sign(row, UNICODE)} {printed_time(row.at_ms)}"
    description = (row.story,) if is_terminal(sys.stdout) else (row.sentence, f"[{row.fields.kind}]")
    return "  ".join(part for part in (prefix, row.fields.node, *description) if part)


def meshes_table(rows: Sequence[MeshInfo]) -> str:
    """Formats the table of `qd meshes`. Meshes with problems come first, with an explanation below their rows."""
    items, lines = _render_view(MESHES_VIEW, rows)
    if not items:
        return "no meshes"
    out = [lines[0]]
    for mesh, line in zip(items, lines[1:], strict=True):
        out.append(line)
        out += [f"    {note.advice}" for note in mesh.marks(0.0)]
        reason = mesh.fields.reason
        if reason:
            out.append(f"    {reason}")
    return "\n".join(out)


def list_table(name: str, rows: Sequence[AnyRow], with_mesh: bool | None = None) -> str:
    """Formats the rows of the list `name` as a table. `with_mesh` adds or removes the MESH column.

    If the list's view has details, each row gets a status symbol in front and its detail on the next line.
    """
    view = LIST_VIEWS[name]
    items, lines = _render_view(view, rows, view.printed, with_mesh)
    if not items:
        return view.none
    if view.detail is None:
        return "\n".join([*lines, *view.footnotes(items)])
    out = [f"  {lines[0]}"]
    for item, line in zip(items, lines[1:], strict=True):
        out.append(f"{line_text(view.lead(item, CellContext()))} {line}")
        detail = view.detail(item, 0.0)
        if detail:
            out.append(f"      {detail}")
    return "\n".join(out)


def _adjust_mesh_column[T: ViewRow](
    view: ViewSpec[T], columns: list[Column[T]], with_mesh: bool | None
) -> list[Column[T]]:
    """Adds MESH as the second column if `with_mesh` is True, and removes it if False."""
    if with_mesh is False:
        return [column for column in columns if column.key != "mesh"]
    if with_mesh and all(column.key != "mesh" for column in columns):
        mesh_columns = [column for column in view.columns if column.key == "mesh"]
        return [*columns[:1], *mesh_columns, *columns[1:]]
    return columns


def _render_view[T: ViewRow](
    view: ViewSpec[T],
    rows: Sequence[AnyRow],
    printed: Sequence[Column[T]] = (),
    with_mesh: bool | None = None,
) -> tuple[list[T], list[str]]:
    """Returns (items, lines), where `lines` has the column titles and then one line per item.

    If `printed` columns are given, the rows keep their order. Otherwise the view's columns and sort order are used.
    """
    items = view.items(rows, 0.0) if printed else view.select_rows(rows, Locator(view.name))
    columns = list(printed or view.shown_columns(items))
    columns = _adjust_mesh_column(view, columns, with_mesh)
    titles, cells = view.row_texts(items, columns=columns, wall_ms=time.time() * 1000 if printed else None)
    heads = [f"{title}>" if column.right else title for title, column in zip(titles, columns, strict=True)]
    return items, table(heads, cells).split("\n") if items else []


def result_line(row: OpResult) -> str:
    """Describes the result of one op in a sentence: verb, target, outcome, reason, and duration."""
    phrases = [clean(row.get("result")) or UNKNOWN]
    took_ms = finite_number(row.get("took_ms"))
    duration = "" if took_ms is None else elapsed(took_ms)
    phrases += filter(None, (clean(row.get("state")), duration, clean(row.get("route"))))
    line = f"{clean(row.get('op'))} {clean(row.get('target'))}: {', '.join(phrases)}"
    return f"{line}: {clean(row.get('reason'))}" if clean(row.get("reason")) else line
