"""Chooses which of a table's columns fit on the screen, and their positions and widths."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from agent.views.tables.table import CellContext, Column


@dataclass(frozen=True)
class PlacedColumn[T]:
    """Holds a column with its position and width."""

    column: Column[T]
    x: int
    width: int


_LOWEST_PRIORITY = 1000
ROOMY_CELLS = 110
"""Minimum screen width at which `spaced_layout` tries two-cell gaps."""
MINOR_PRIORITY = 7
"""Columns with this priority number or higher may be dropped in favour of wider gaps."""


def layout[T](
    columns: Sequence[Column[T]],
    cells: int,
    context: CellContext,
    sample: Iterable[T],
    left: int = 3,
    gap: int = 1,
) -> list[PlacedColumn[T]]:
    """Chooses the columns that fit in `cells`, and returns them in their original order with positions and widths.

    Space is assigned in rounds, lowest priority number first. Each round adds the columns of that priority at their
    minimum width, and then widens the columns that list that priority in `Column.grows`.

    `sample` has the rows whose content is measured. The total width `cells`, the margin `left` and the `gap` between
    columns are in terminal cells.
    """
    # `context.facts` has flags about the rows, which enable a column (`needs`) or raise its priority (`urgent`).
    candidates = [column for column in columns if not column.needs or column.needs in context.facts]
    by_priority: dict[int, list[Column[T]]] = {_LOWEST_PRIORITY: []}
    for column in candidates:
        priority = min(column.priority, 1) if column.urgent in context.facts else column.priority
        by_priority.setdefault(priority, []).append(column)
        for growth_priority in column.grows:
            # This priority needs a round even if it adds no column.
            by_priority.setdefault(growth_priority, [])

    rows = list(sample)
    room = cells - left
    widths: dict[str, int] = {}
    for priority in sorted(by_priority):
        for column in by_priority[priority]:
            room -= _add_column(column, candidates, widths, room, gap)
        room = _widen_columns(candidates, priority, widths, room, context, rows)

    # Use any leftover space to set the columns further apart.
    if gap == 1 and room >= len(widths):
        gap = 2
    placed = []
    x = left
    for column in candidates:
        if column.key in widths:
            placed.append(PlacedColumn(column, x, widths[column.key]))
            x += widths[column.key] + gap
    return placed


def _add_column[T](
    column: Column[T], candidates: Sequence[Column[T]], widths: dict[str, int], room: int, gap: int
) -> int:
    """Adds a column and the rest of its group to `widths`, if they fit in `room`. Returns the number of cells used."""
    if column.key in widths:
        return 0  # already added with its group

    group = [other for other in candidates if other.group == column.group] if column.group else [column]
    required = sum(member.widths[0] + gap for member in group)
    if not widths:
        required -= gap  # the first column has no gap before it
    if required <= room:
        widths.update((member.key, member.widths[0]) for member in group)
        return required
    if column.priority == 0 and room > 4:  # an essential column is narrowed rather than dropped
        widths[column.key] = room - gap
        return room
    return 0


def _widen_columns[T](
    columns: Sequence[Column[T]],
    priority: int,
    widths: dict[str, int],
    room: int,
    context: CellContext,
    rows: Sequence[T],
) -> int:
    """Updates `widths` for the columns that may grow at this priority. Returns the remaining room."""
    for column in columns:
        for step, target in enumerate(column.widths[1:]):
            step_priority = column.grows[step] if step < len(column.grows) else _LOWEST_PRIORITY
            current = widths.get(column.key)
            if step_priority != priority or current is None:
                continue
            if column.ideal is not None:  # such a column can also grow by part of a step
                content = max((column.ideal(row, context) for row in rows), default=current)
                target = min(target, content, current + room)
            if current < target <= current + room:
                room -= target - current
                widths[column.key] = target
    return room


def spaced_layout[T](
    columns: Sequence[Column[T]], cells: int, context: CellContext, sample: Sequence[T]
) -> list[PlacedColumn[T]]:
    """Like `layout`, but uses two-cell gaps on a wide screen, unless that would drop an important column."""
    if cells >= ROOMY_CELLS:
        placed = layout(columns, cells, context, sample, gap=2)
        shown = {place.column.key for place in placed}
        wanted = (column for column in columns if not column.needs or column.needs in context.facts)
        if all(column.key in shown or column.priority >= MINOR_PRIORITY for column in wanted):
            return placed
    return layout(columns, cells, context, sample)
