"""Draws the graphical cells of the dashboard's host table, such as meters and sparklines.

Each column names its type of cell in `FleetColumn.graphic`.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, partial

from agent.text import formatting
from agent.text.safe_text import elide, pad
from agent.views.drawing.glyphs import GLYPH_SETS, UNSEEN
from agent.views.drawing.spans import Line, line_width
from agent.views.fleet.fleet_columns import FleetColumn
from agent.views.fleet.node_row import NodeRow
from agent.views.tables.table import CellContext
from discovery.lifecycle import CauseCode
from tui.model.agent_version import runs_other_version
from tui.model.charts.failure_ring import HostFailures, timeline
from tui.model.charts.meters import PERCENT_CELLS, labelled_meter, percent, sparkline
lazy from agent.views.fleet.fleet_columns import Graphic, NodeCell

type FailureLookup = Callable[[NodeRow], HostFailures]
type FailingServices = Callable[[NodeRow], int | None]
"""Returns the number of a host's daemons, units and containers that have a problem; None if unknown."""

STATE_CELLS = 8
STATE_WITH_AGE_CELLS = 12
COUNT_CELLS = 4
SHORT_TIMELINE_CELLS = 12


def with_graphic_cell(
    column: FleetColumn, failures_of: FailureLookup, failing_services: FailingServices
) -> FleetColumn:
    """Returns a copy of a table column that draws a graphic, such as a meter. A text-only column is returned unchanged."""
    if column.graphic is None:
        return column

    graphics: dict[Graphic, NodeCell] = {
        "dimmed": partial(_dimmed, column),
        "while_online": partial(_while_online, column),
        "meter": partial(_meter, column),
        "state": _state,
        "cpu_history": _cpu,
        "failure_timeline": partial(_failures, failures_of),
        "services": partial(_services, failing_services),
        "patches": _patches,
        "reboot": _reboot,
        "build": _build,
    }
    cell = graphics[column.graphic]
    if column.graphic == "patches":  # it only needs its full width if there are security fixes
        max_width = column.widths[-1]
        column = replace(column, ideal=lambda row, context: line_width(_patches(row, context, max_width)))
    return replace(column, cell=cell)


def _is_offline(row: NodeRow) -> bool:
    return row.away or row.state in ("dead", UNSEEN)


def _dimmed(column: FleetColumn, row: NodeRow, context: CellContext, cells: int) -> Line:
    return [(text, "soft") for text, _ in column.cell(row, context, cells)]


def _while_online(column: FleetColumn, row: NodeRow, context: CellContext, cells: int) -> Line:
    """Returns the column's cell, or an empty cell for an offline host, whose last value would look current."""
    return [] if _is_offline(row) else column.cell(row, context, cells)


def _state(row: NodeRow, context: CellContext, cells: int) -> Line:
    label = elide(row.label, STATE_CELLS, context.glyphs.ellipsis)
    if cells < STATE_WITH_AGE_CELLS:
        return [(label, row.role)]
    return [(pad(label, STATE_CELLS), row.role), (f"{row.label_age(context.now):>4}", "soft")]


def _cpu(row: NodeRow, context: CellContext, cells: int) -> Line:
    """Returns a host's CPU cell with a sparkline. If the data isn't current, its age is shown instead, at any width."""
    history_cells = cells - PERCENT_CELLS - 1
    if _is_offline(row):
        return [(_last_seen(row, context.now, cells), "soft")]
    if row.is_stale(context.now):
        history = [(pad(_last_seen(row, context.now, history_cells), history_cells), "soft")]
    else:
        history = _history(tuple(row.history), history_cells, context.glyphs.name)
    return [*history, (" ", "text"), *percent(row.fields.cpu)]


@lru_cache(256)
def _history(permille: tuple[int | None, ...], cells: int, glyph_set: str) -> Line:
    """Returns a sparkline of CPU samples. Cached, because every key press rebuilds all visible rows."""
    shares = [None if sample is None else sample / 1000 for sample in permille]
    return sparkline(shares, cells, "cpu", GLYPH_SETS[glyph_set])


def _last_seen(row: NodeRow, now: float, cells: int) -> str:
    age_ms = row.age_ms(now)
    if age_ms is None:
        return formatting.UNKNOWN
    ago = f"{formatting.age(age_ms)} ago"
    return next((text for text in (f"last seen {ago}", f"seen {ago}") if len(text) <= cells), ago)


def _meter(column: FleetColumn, row: NodeRow, context: CellContext, cells: int) -> Line:
    """Draws the column's value as a bar, in the theme colour that is named after the column's key, such as `mem`."""
    if _is_offline(row):
        return []
    share = formatting.finite_number(column.value(row, context.now))
    return labelled_meter(share, cells, column.key, context.glyphs)


def _failures(failures_of: FailureLookup, row: NodeRow, context: CellContext, cells: int) -> Line:
    failures = failures_of(row)
    count = row.fields.failures
    if failures.rows:
        # The gossiped count lacks reboots and out-of-memory kills, and a dead host has none.
        count = max(count or 0, len(failures.rows))
    text = formatting.UNKNOWN if count is None else f"{count:.0f}"
    line: Line = [(text.rjust(COUNT_CELLS), "error+bold" if count else "soft")]
    if cells < SHORT_TIMELINE_CELLS:
        return line
    return [*timeline(failures, context.now, cells - COUNT_CELLS, context.glyphs), *line]


def _services(failing_services: FailingServices, row: NodeRow, context: CellContext, cells: int) -> Line:
    """Returns a host's services cell, such as `2 failing`, or else `3/3` for its running and total daemons.

    Healthy systemd units aren't counted, because that would be too costly.
    """
    if _is_offline(row):
        return [(formatting.UNKNOWN, "soft")]
    failing = failing_services(row)
    if failing:
        return [(f"{failing} failing" if failing < 10 else f"{failing} fail", "error")]
    if row.has_cause(CauseCode.SERVICE):  # gossip is ahead of the list
        return [("failing", "error")]
    running, total = row.daemons or (0, 0)
    if total:
        return [(f"{running}/{total}", "text" if running == total else "error")]
    return [(formatting.UNKNOWN if failing is None else "ok", "soft")]


def _build(row: NodeRow, context: CellContext, cells: int) -> Line:
    if runs_other_version(row.fields):
        return [(elide("other build", cells, context.glyphs.ellipsis), "warn")]
    return [(elide(row.fields.build or formatting.UNKNOWN, cells, context.glyphs.ellipsis), "soft")]


def _patches(row: NodeRow, context: CellContext, cells: int) -> Line:
    pending = row.fields.patches
    if not pending:
        return [(formatting.UNKNOWN if pending is None else "none", "soft")]
    count = f"{pending:.0f}"
    if not row.fields.security_patches:
        return [(count, "text")]
    line: Line = [(f"{count}, ", "text"), (f"{row.fields.security_patches:.0f} security", "warn")]
    return line if line_width(line) <= cells else [(f"{count} !", "warn")]


def _reboot(row: NodeRow, context: CellContext, cells: int) -> Line:
    if row.fields.reboot_needed is None:
        return [(formatting.UNKNOWN, "soft")]
    return [("needed", "warn")] if row.fields.reboot_needed else []
