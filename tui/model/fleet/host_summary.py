"""The line about the selected host on the Fleet dashboard."""

from agent.text.formatting import age
from agent.text.safe_text import elide, shorten_reason
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line, fit_pieces, line_width
from agent.views.fleet.fleet_state import Fleet
from agent.views.fleet.node_detail import node_detail
from agent.views.fleet.node_row import NodeRow, node_marks
from agent.views.lists.daemons import capacity_text
from tui.model.agent_version import runs_other_version


def host_summary(
    row: NodeRow, fleet: Fleet, now: float, cells: int, glyphs: Glyphs, *, in_problems: bool
) -> Line:
    """Returns a line with the host's name, the reason for its state, and as many other details as fit.

    Set `in_problems` if the Problems panel already explains what is wrong with the host, so that this line doesn't
    repeat it.
    """
    line: Line = [(f" {elide(row.name, max(1, cells // 2), glyphs.ellipsis)}  ", "accent")]
    room = max(1, cells - line_width(line) - 1)
    pieces: list[Line] = []

    is_planned = bool(row.maintenance) or row.state in ("draining", "updating")
    if in_problems and not is_planned:
        reason = row.cordon_text(now)
    else:
        reason = node_detail(row, now, fleet.mesh_of(row))
    if reason:
        role = "text" if row.role == "alive" else row.role
        pieces.append([(shorten_reason(reason, room, glyphs.ellipsis), role)])
    since_ms = row.since_ms(now)
    if row.state != "alive" and since_ms is not None and not in_problems:
        pieces.append([(f"{row.label} for {age(since_ms)}", "soft")])  # a narrow table omits this age

    pieces += _mark_pieces(row, fleet, reason, glyphs)
    pieces += [[(fact, "soft")] for fact in _facts(row) if fact]
    return [*line, *fit_pieces(pieces, room, (f" {glyphs.separator} ", "dim"))]


def _mark_pieces(row: NodeRow, fleet: Fleet, reason: str, glyphs: Glyphs) -> list[Line]:
    """Returns the host's warnings, such as STALE, and then its neutral badges, such as `publisher`.

    Omits neutral badges that already appear in `reason`, the text about the host's state.
    """
    marks = node_marks(row, fleet.my_id, fleet.publishers, glyphs.lease)
    pieces = [[(word, role), (f" {advice}", "text")] for word, role, advice in marks if role == "hot"]
    if runs_other_version(row.fields):
        pieces.append([("another version than this console", "warn")])
    return pieces + [[(word, "soft")] for word, role, _ in marks if role != "hot" and word not in reason]


def _facts(row: NodeRow) -> list[str | None]:
    fields = row.fields
    build = f"build {fields.build[:6]}" if fields.build else ""
    if build and fields.fresh and row.present and not runs_other_version(fields):
        build += ", up to date"
    hostname = "" if row.host == row.name else row.host
    tags = " ".join(f"{key}={value}" for key, value in sorted(row.tags.items()))
    return [fields.os, *capacity_text(fields.capacity).split(", "), fields.addr, hostname, build, tags]
