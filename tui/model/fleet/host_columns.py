"""The columns of the Fleet dashboard. They filter and sort like those of `qd view fleet`, and are drawn as graphics."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import lru_cache, partial

from agent.core import formatting
from agent.core.safe_text import elide, pad
from agent.views import metric_columns
from agent.views.fleet_columns import FLEET, FLEET_HIDDEN, fleet_facts
from agent.views.glyphs import GLYPH_SETS, PROBLEM, RANK, UNSEEN
from agent.views.node_row import NodeRow, NumberKey, node_marks
from agent.views.spans import Line, line_width
from agent.views.table import HIDDEN_FACT, CellContext, Column, PlacedColumn, layout, text_cell
from discovery.lifecycle import CauseCode
from tui.model.agent_version import older_version
from tui.model.charts.failure_ring import HostFailures, timeline
from tui.model.charts.meters import PERCENT_CELLS, labelled_meter, percent, sparkline

FailureLookup = Callable[[NodeRow], HostFailures]
FailingServices = Callable[[NodeRow], int | None]
"""Returns the number of a host's daemons, units and containers that have a problem; None if unknown."""

STATE_CELLS = 8
STATE_WITH_AGE_CELLS = 12
COUNT_CELLS = 4
TIMELINE_CELLS = 16
SHORT_TIMELINE_CELLS = 12
STRETCHED_CELLS = {"cpu": 45, "mem": 30, "disk": 30}
"""Maximum widths of the columns that take the room which is left over."""
EXTRA_GAP_MAX = 4
ESSENTIAL_PRIORITY = 2


def host_columns(failures_of: FailureLookup, failing_services: FailingServices) -> list[Column[NodeRow]]:
    """Returns all columns, in their order on screen."""
    base = {column.key: column for column in FLEET}
    base |= {column.key: _only_while_online(column) for column in metric_columns.SHOWN}
    state_widths = (STATE_CELLS, STATE_WITH_AGE_CELLS)
    first = [
        replace(base["name"], title="HOST", widths=(4, 20, 40)),
        replace(base["kind"], cell=text_cell(lambda row: row.kind, "soft")),
        replace(
            base["mesh"], cell=text_cell(lambda row: row.mesh, "soft"), widths=(4, 16), priority=4, grows=(4,)
        ),
        replace(base["state"], cell=_state, widths=state_widths, grows=(7,)),
        replace(base["cpu"], cell=_cpu, widths=(12, 20), grows=(6,), right=False),
        _meter_column(base["mem"], "mem", "MEMORY"),
        _meter_column(base["disk"], "disk", "DISK"),
        replace(
            base["failures"],
            title="FAILURES",
            cell=partial(_failures, failures_of),
            widths=(8, SHORT_TIMELINE_CELLS, TIMELINE_CELLS),
            grows=(4, 5),
        ),
        replace(
            base["daemons"],
            title="SERVICES",
            cell=partial(_services, failing_services),
            widths=(9,),
            priority=5,
            needs="",
            right=False,
        ),
        replace(
            base["patches"],
            cell=_patches,
            widths=(7, 17),
            grows=(6,),
            right=False,
            ideal=lambda row, context: line_width(_patches(row, context, 17)),
        ),
        replace(base["security_patches"], needs=HIDDEN_FACT),
        replace(base["reboot_needed"], cell=_reboot),
        replace(base["maintenance"], priority=6),
    ]
    last = [
        replace(base["build"], cell=_build, urgent="older"),
        replace(base["net_in"], priority=8),
        replace(base["net_out"], priority=8),
        replace(base["host"], title="HOSTNAME", priority=9),
        replace(base["uptime"], title="UPTIME", widths=(6,), priority=6),
        replace(base["age"], cell=_data_age, priority=7),
        base["notes"],
    ]
    changed = {column.key for column in (*first, *last)}
    minor = [
        replace(column, priority=max(8, column.priority))
        for column in base.values()
        if column.key not in changed
    ]
    return [*first, *minor, *last, *FLEET_HIDDEN]


def host_order(row: NodeRow) -> tuple[float, str, str]:
    """Sorts problems first: after the degraded hosts, but before those that are only degraded by load."""
    rank = row.rank
    if row.role == PROBLEM:
        rank = RANK["degraded"] + 0.25
    return rank, row.name, row.id


def host_search_text(row: NodeRow) -> str:
    """Returns the text that `/` searches."""
    words = [row.search, row.label]
    if row.is_degraded_by_load:
        words.append("busy")
    return " ".join(words)


def host_facts(rows: list[NodeRow], me: str, publishers: Collection[str]) -> frozenset[str]:
    """Returns the optional columns that have content. Marks such as STALE displace the meters; `publisher` doesn't."""
    facts = fleet_facts(rows, me, publishers)
    if any(row.is_host and older_version(row.figure("level")) for row in rows):
        facts |= {"builds", "older"}
    return facts if any(map(node_marks, rows)) else facts - {"marks"}


def place_columns(
    columns: Sequence[Column[NodeRow]], cells: int, context: CellContext, rows: Sequence[NodeRow]
) -> list[PlacedColumn[NodeRow]]:
    """Fills the width with columns that are two cells apart, or one if an essential column needs the room."""
    cells -= 1  # the right margin
    if "marks" in context.facts:
        columns = [
            _with_room_for_marks(column, rows) if column.urgent == "marks" else column for column in columns
        ]
    placed = layout(columns, cells, context, rows, gap=2)
    essential = {column.key for column in columns if column.priority <= ESSENTIAL_PRIORITY}
    if not essential <= {place.column.key for place in placed}:
        placed = layout(columns, cells, context, rows, gap=1)
    return _stretch(placed, cells)


def _with_room_for_marks(notes: Column[NodeRow], rows: Sequence[NodeRow]) -> Column[NodeRow]:
    """Makes the column wide enough for the most important mark of each row."""
    longest = max((len(word) for row in rows for word, _, _ in node_marks(row)[:1]), default=0)
    return replace(notes, widths=(max(longest, notes.widths[0]), notes.widths[-1]))


def _stretch(placed: Sequence[PlacedColumn[NodeRow]], cells: int) -> list[PlacedColumn[NodeRow]]:
    """Widens the graphics and the gaps, so that the columns fill `cells`."""
    if not placed:
        return []
    spare = max(0, cells - placed[-1].x - placed[-1].width)
    graphics = [place for place in placed if place.column.key in STRETCHED_CELLS]
    growth = {
        place.column.key: min(spare // len(graphics), STRETCHED_CELLS[place.column.key] - place.width)
        for place in graphics
    }
    extra_gap = min(EXTRA_GAP_MAX, (spare - sum(growth.values())) // max(1, len(placed) - 1))
    result = []
    shift = 0
    for place in placed:
        column = place.column
        added = growth.get(column.key, 0)
        result.append(PlacedColumn(column, place.x + shift, place.width + added))
        shift += added + extra_gap
    return result


def _is_offline(row: NodeRow) -> bool:
    return row.away or row.state in ("dead", UNSEEN)


def _only_while_online(column: Column[NodeRow]) -> Column[NodeRow]:
    """Hides the last value of an offline host, which would look current."""

    def cell(row: NodeRow, context: CellContext, cells: int) -> Line:
        return [] if _is_offline(row) else column.cell(row, context, cells)

    return replace(column, cell=cell)


def _state(row: NodeRow, context: CellContext, cells: int) -> Line:
    label = elide(row.label, STATE_CELLS, context.glyphs.ellipsis)
    if cells < STATE_WITH_AGE_CELLS:
        return [(label, row.role)]
    return [(pad(label, STATE_CELLS), row.role), (f"{row.label_age(context.now):>4}", "soft")]


def _cpu(row: NodeRow, context: CellContext, cells: int) -> Line:
    """Returns the CPU history. A host without current data shows the age of its data instead, at any width."""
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
    """Cached, because each visible row is built at every key press."""
    shares = [None if sample is None else sample / 1000 for sample in permille]
    return sparkline(shares, cells, "cpu", GLYPH_SETS[glyph_set])


def _last_seen(row: NodeRow, now: float, cells: int) -> str:
    age_ms = row.age_ms(now)
    if age_ms is None:
        return formatting.UNKNOWN
    ago = f"{formatting.age(age_ms)} ago"
    return next((text for text in (f"last seen {ago}", f"seen {ago}") if len(text) <= cells), ago)


def _meter_column(column: Column[NodeRow], key: NumberKey, title: str) -> Column[NodeRow]:
    def cell(row: NodeRow, context: CellContext, cells: int) -> Line:
        return [] if _is_offline(row) else labelled_meter(row.figure(key), cells, key, context.glyphs)

    return replace(
        column, title=title, cell=cell, widths=(len(title), 9, 15), priority=2, grows=(3, 6), right=False
    )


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
    """Returns the number of failing services, else the running daemons. Healthy units are too costly to count."""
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
    version = older_version(row.figure("level"))
    if version:
        return [(f"{version}, older", "warn")]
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


def _data_age(row: NodeRow, context: CellContext, cells: int) -> Line:
    return [(formatting.age(row.age_ms(context.now)), "soft")]
