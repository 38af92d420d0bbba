"""Formats rows as aligned text. Text from other machines is cleaned here, before it is measured."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING

import click

from agent.core.formatting import UNKNOWN, age, countdown, date, finite_number, moment
from agent.core.safe_text import clean, pad, width
from agent.views.glyphs import UNICODE
from agent.views.node_causes import plain_reason
from agent.views.plain_text import table_sentence
from discovery.lifecycle import CauseCode
from tui.cli.common import is_terminal

if TYPE_CHECKING:
    from agent.core.api.events import Event
    from agent.core.api.lists import Row
    from agent.core.api.meshes import MeshInfo
    from agent.views.node_row import NodeRow
    from agent.views.table import Column
    from agent.views.view_spec import T, ViewSpec
    from tui.model.host_page.page_data import PageData
    from tui.ops.op_result import OpResult


PAGE_CELLS = 100
"""Width of a node's page, on a terminal or not."""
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
    """Returns aligned columns. A heading that ends in `>` aligns right; `colours` colours the second cell of each
    row. With SPOKEN each row is a sentence, and the first line is empty."""
    rights = [text.endswith(">") for text in head]
    names = [text.rstrip(">") for text in head]
    body = [[clean(cell) for cell in row] for row in rows]
    if SPOKEN.get():
        return "\n".join(["", *(table_sentence(names, row) for row in body)])
    widths = [max(width(line[i]) for line in [names, *body]) for i in range(len(names))]
    lines = [_line(names, widths, rights, None)]
    for at, row in enumerate(body):
        lines.append(_line(row, widths, rights, colours[at] if at < len(colours) else None))
    return "\n".join(lines)


def _line(cells: Sequence[str], widths: Sequence[int], rights: Sequence[bool], colour: str | None) -> str:
    padded = [pad(cell, widths[i], rights[i]) for i, cell in enumerate(cells)]
    if colour:
        padded[1] = click.style(padded[1], fg=colour)
    return "  ".join(padded).rstrip()


def nodes_table(rows: Sequence[Row], me: str | None = None, every: bool = True) -> str:
    """Formats `qd nodes`: trouble first in each mesh, and the evidence of a death on the line below. Without `every`, a
    terminal gets consoles and workstations only where their mesh has no host."""
    from agent.views.node_row import NodeRow as Whole
    from tui.cli.node_columns import piped_columns, terminal_columns

    wholes = sorted((Whole(row, 0.0) for row in rows), key=lambda w: (not w.is_host, w.mesh, w.rank, w.name))
    if not wholes:
        return "no nodes"
    if not every and is_terminal(sys.stdout):
        with_hosts = {whole.mesh for whole in wholes if whole.is_host}
        wholes = [whole for whole in wholes if whole.is_host or whole.mesh not in with_hosts]
    columns = terminal_columns(wholes) if is_terminal(sys.stdout) else piped_columns(wholes)
    text = table(
        list(columns),
        zip(*columns.values(), strict=True),
        [STATE_COLOURS.get(whole.role) for whole in wholes],
    )
    head, *body = text.split("\n")
    lines = [head]
    for row, line in zip(wholes, body, strict=True):
        lines.append(line + ("  you" if me and row.id == me else ""))
        if note := row_note(row):
            lines.append(f"    {note}")
    return "\n".join(lines)


def first_lines(text: str, lines: int) -> str:
    """Returns the first `lines` lines of a table, and a line that counts the rest."""
    found = text.split("\n")
    if len(found) <= lines:
        return text
    kept = max(1, lines - 1)
    return "\n".join([*found[:kept], f"… {len(found) - kept} more lines; `qd view` filters them"])


def row_note(row: NodeRow) -> str:
    """Returns the details that no column shows, such as the evidence of a death, a reason or a deadline."""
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
    if node.cordoned and node.state != "draining":
        notes.append(f"cordoned {row.planned_text(row.received)}".rstrip())
    if node.workstation:
        notes.append("workstation")
    if node.max_role not in (None, "admin"):
        notes.append(f"max_role {node.max_role}")
    if node.behind_nat:
        notes.append("behind NAT")
    notes += _maintenance_notes(row)
    if node.orders:
        notes.append(row.orders_text)
    if node.incompatible:
        notes.append("runs an incompatible version: upgrade the older side")
    return "; ".join(notes)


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
    """Formats a view: titles, then rows."""
    titles, *rows = lines
    return table(titles, rows) if rows else "nothing to show"


def printed_time(at_ms: float | None) -> str:
    """Returns the time of a line. In a file or pipe, which is read later, it has its date."""
    return moment(at_ms, time.time() * 1000) if is_terminal(sys.stdout) else date(at_ms)


def events_lines(events: Iterable[Event]) -> str:
    """Formats `qd events`: a line for each event, oldest first."""
    return "\n".join(map(event_line, events)) or "no events"


def event_line(event: Event) -> str:
    """Formats one event: its sign, time, node, what happened, and in a pipe the kind that scripts use."""
    from agent.views.event_columns import event_sign
    from agent.views.events import EventRow

    kept = EventRow(event, 0)
    when = f"{event_sign(kept, UNICODE)} {printed_time(kept.at_ms)}"
    what = (kept.story,) if is_terminal(sys.stdout) else (kept.sentence, f"[{kept.kind}]")
    return "  ".join(part for part in (when, kept.node, *what) if part)


def meshes_table(rows: Sequence[MeshInfo]) -> str:
    """Formats `qd meshes`: the columns of the console's view, trouble first, with what is wrong on the line below."""
    from agent.views.mesh_columns import MESHES_VIEW

    found, lines = _view(MESHES_VIEW, rows)
    if not found:
        return "no meshes"
    out = [lines[0]]
    for mesh, line in zip(found, lines[1:], strict=True):
        out.append(line)
        out += [f"    {note.advice}" for note in mesh.marks(0.0)]
        if reason := mesh.text("reason"):
            out.append(f"    {reason}")
    return "\n".join(out)


def list_table(name: str, rows: Sequence[Mapping[str, object]], with_mesh: bool | None = None) -> str:
    """Formats the rows of a list for its command. Where rows have an explanation, it stands below each, and a sign in
    front. `with_mesh` adds or removes the column MESH."""
    from agent.views.registry import LIST_VIEWS
    from agent.views.spans import line_text
    from agent.views.table import CellContext

    view = LIST_VIEWS[name]
    found, lines = _view(view, rows, view.printed, with_mesh)
    if not found:
        return view.none
    if view.detail is None:
        return "\n".join([*lines, *view.footnotes(found)])
    out = [f"  {lines[0]}"]
    for item, line in zip(found, lines[1:], strict=True):
        out.append(f"{line_text(view.lead(item, CellContext()))} {line}")
        if why := view.detail(item, 0.0):
            out.append(f"      {why}")
    return "\n".join(out)


def _view(
    view: ViewSpec[T],
    rows: Sequence[Mapping[str, object]],
    printed: Sequence[Column[T]] = (),
    with_mesh: bool | None = None,
) -> tuple[list[T], list[str]]:
    """Returns the items of a view, and its table: a line of titles, then a line for each item. With `printed` columns the
    rows keep their order."""
    from agent.views.locator import Locator

    found = view.items(rows, 0.0) if printed else view.select_rows(rows, Locator(view.name))
    columns = list(printed or view.shown_columns(found))
    if with_mesh is False:
        columns = [column for column in columns if column.key != "mesh"]
    elif with_mesh and all(column.key != "mesh" for column in columns):
        columns[1:1] = [column for column in view.columns if column.key == "mesh"]
    titles, cells = view.row_texts(found, columns=columns, wall_ms=time.time() * 1000 if printed else None)
    heads = [title + ">" * column.right for title, column in zip(titles, columns, strict=True)]
    return found, table(heads, cells).split("\n") if found else []


def node_page(page: PageData, with_agent: bool = True) -> str:
    """Formats `qd node` as the page that the console shows."""
    from agent.views.fleet import Fleet
    from agent.views.spans import line_text
    from tui.model.host_page import node_page as model

    fleet = Fleet()
    fleet.fold(
        {"full": True, "rows": [page["node"]], "at_ms": 0, "gone": [], "events": [], "counters": {}}, 0.0
    )
    row = next(iter(fleet.rows.values()), None)
    if row is None:
        return "no node"
    for_scripts = not is_terminal(sys.stdout)
    if not for_scripts and model.has_problem(page):
        fleet.mark_problems([(row.mesh, row.name)])
    parts = (model.HOST, model.ENGINE) if with_agent else (model.HOST,)
    lines = model.node_page(row, page, 0.0, "", fleet, 0.0, PAGE_CELLS, parts=parts, for_scripts=for_scripts)
    return "\n".join([row.name, *(line_text(line).removeprefix(" ").rstrip() for line in lines)])


def result_line(row: OpResult) -> str:
    """Describes the result of one op in a sentence: verb, target, outcome, reason, and duration."""
    from agent.core.formatting import elapsed

    phrases = [clean(row.get("result")) or UNKNOWN]
    if state := clean(row.get("state")):
        phrases.append(state)
    if (ms := finite_number(row.get("took_ms"))) is not None:
        phrases.append(elapsed(ms))
    if route := clean(row.get("route")):
        phrases.append(route)
    line = f"{clean(row.get('op'))} {clean(row.get('target'))}: {', '.join(phrases)}"
    return f"{line}: {clean(row.get('reason'))}" if clean(row.get("reason")) else line
