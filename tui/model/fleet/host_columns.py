"""Orders and lays out the fleet's columns on the dashboard. `agent.views.fleet.fleet_columns` declares them."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from agent.views.drawing.glyphs import PROBLEM, RANK
from agent.views.fleet.fleet_columns import FLEET, FLEET_HIDDEN, fleet_facts
from agent.views.fleet.node_row import NodeRow, node_marks
from agent.views.tables.column_layout import PlacedColumn, layout
from agent.views.tables.table import CellContext, Column
from tui.model.agent_version import runs_other_version
from tui.model.fleet.graphic_cells import FailingServices, FailureLookup, with_graphic_cell

FIRST_COLUMNS = (
    "name", "kind", "mesh", "state", "cpu", "mem", "disk", "failures", "daemons", "patches", "security_patches",
    "reboot_needed", "maintenance",
)  # fmt: skip
LAST_COLUMNS = ("build", "net_in", "net_out", "host", "uptime", "age", "notes")
MINOR_PRIORITY = 8
"""Minimum priority number of the columns between `FIRST_COLUMNS` and `LAST_COLUMNS`, so that they are dropped early."""
STRETCHED_CELLS = {"cpu": 45, "mem": 30, "disk": 30}
"""Maximum widths of the columns that take the room which is left over."""
EXTRA_GAP_MAX = 4
ESSENTIAL_PRIORITY = 2


def host_columns(failures_of: FailureLookup, failing_services: FailingServices) -> list[Column[NodeRow]]:
    """Returns all columns, in their order on screen."""
    columns = {}
    for column in FLEET:
        if column.dashboard:
            column = replace(column, **column.dashboard)
        columns[column.key] = with_graphic_cell(column, failures_of, failing_services)

    first = [columns.pop(key) for key in FIRST_COLUMNS]
    last = [columns.pop(key) for key in LAST_COLUMNS]
    minor = [replace(column, priority=max(MINOR_PRIORITY, column.priority)) for column in columns.values()]
    return [*first, *minor, *last, *FLEET_HIDDEN]


def host_order(row: NodeRow) -> tuple[float, str, str]:
    """Returns the sort key that puts the hosts with the worst state first.

    A running host with a problem, such as a full disk, sorts after degraded hosts, but before hosts that are only
    degraded by high load.
    """
    rank = row.rank
    if row.role == PROBLEM:
        rank = RANK["degraded"] + 0.25
    return rank, row.name, row.id


def host_search_text(row: NodeRow) -> str:
    """Returns the text that `/` searches."""
    text = f"{row.search} {row.label}"
    return f"{text} busy" if row.is_degraded_by_load else text


def host_facts(rows: list[NodeRow], me: str, publishers: Collection[str]) -> frozenset[str]:
    """Returns the flags that enable optional columns of the host table, based on the content of `rows`.

    The flag `marks` makes room for badges at the expense of the meters. A status badge such as STALE sets it, but the
    badge `publisher` doesn't.
    """
    facts = fleet_facts(rows, me, publishers)
    if any(row.is_host and runs_other_version(row.fields) for row in rows):
        facts |= {"builds", "versions"}
    return facts if any(map(node_marks, rows)) else facts - {"marks"}


def place_columns(
    columns: Sequence[Column[NodeRow]], cells: int, context: CellContext, rows: Sequence[NodeRow]
) -> list[PlacedColumn[NodeRow]]:
    """Positions the host table's columns so that they fill a width of `cells`.

    Columns are at least two cells apart. The spacing drops to one if an essential column wouldn't fit otherwise.
    """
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
    """Returns the notes column, widened to fit each host's most important badge, such as STALE."""
    longest = max((len(word) for row in rows for word, _, _ in node_marks(row)[:1]), default=0)
    return replace(notes, widths=(max(longest, notes.widths[0]), notes.widths[-1]))


def _stretch(placed: Sequence[PlacedColumn[NodeRow]], cells: int) -> list[PlacedColumn[NodeRow]]:
    """Widens the graphical columns, and then the spacing between columns, so that the table fills `cells`."""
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
        added = growth.get(place.column.key, 0)
        result.append(PlacedColumn(place.column, place.x + shift, place.width + added))
        shift += added + extra_gap
    return result
