"""The model of a table, independent of any screen: its columns, rows, cursor and marks."""

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import Any, TypedDict, Unpack

import msgspec

from agent.text import formatting
from agent.text.safe_text import elide, width
from agent.views.drawing.glyphs import UNICODE, Glyphs
from agent.views.drawing.spans import Line, line_text
from agent.views.filters.locator import Field, Kind, Locator, Predicate, Value, sort_key
from agent.views.filters.row_filter import compile_filter

UNLIMITED_CELLS = 4096
"""A column width at which no text is truncated."""
HIDDEN_FACT = "never"
"""A value of `Column.needs` that is never satisfied, for columns that are hidden by default."""


class CellContext(msgspec.Struct, frozen=True):
    """The inputs for rendering a cell, other than its row and width. `me` is the id of the connected node."""

    now: float = 0.0
    me: str = ""
    mesh: str | None = None
    glyphs: Glyphs = UNICODE
    facts: frozenset[str] = frozenset()
    """Names of the conditions that are true for the current rows, which `Column.needs` and `Column.urgent` refer to."""
    own_mesh: str = ""
    """Name of the connected node's mesh."""
    holders: Collection[str] = ()
    """Ids of the nodes that hold a mesh's lease."""
    search_text: str = ""
    """Text to highlight."""
    wall_ms: float | None = None
    """The current Unix time. If None, all times include their date, which suits output that is read later."""
    zoned: bool = False
    """True to include the time zone in times."""
    for_scripts: bool = False
    """True to use the stable wording that scripts and filters rely on, instead of the wording for screens."""

    def time_text(self, at_ms: float | None) -> str:
        """Formats a Unix time as local `HH:MM:SS`, adding the date if the time alone would be ambiguous."""
        if self.wall_ms is None:
            return formatting.zoned_date(at_ms) if self.zoned else formatting.date(at_ms)
        return formatting.moment(at_ms, self.wall_ms)


@dataclass(frozen=True)
class Column[T]:
    """Describes one column: its cells, its values for filters and sorting, and its widths.

    `widths` are ascending: the first is the minimum, the others are used if there is room.
    """

    key: str
    title: str
    kind: Kind
    widths: tuple[int, ...]
    priority: int
    """On a narrow screen, the columns with the highest numbers are dropped first. Priority 0 always stays."""
    cell: Callable[[T, CellContext, int], Line]
    """Renders the cell, given the row, the context and the available width."""
    value: Callable[[T, float], Value]
    """Returns the value for filtering and sorting, given the row and the current time."""
    about: str
    right: bool = False
    """True to align the column to the right."""
    ideal: Callable[[T, CellContext], int] | None = None
    """Returns the width of a row's content. If set, the column grows no wider than its content."""
    needs: str = ""
    """If set, the column is only shown while this name is in `CellContext.facts`."""
    urgent: str = ""
    """While this name is in `CellContext.facts`, the column is promoted to priority 1."""
    group: str = ""
    """Columns with the same group name are shown together or not at all. They must have the same priority."""
    grows: tuple[int, ...] = ()
    """The priority of each width after the first. By default, a column only widens after all columns are placed."""
    weight: Callable[[T], float] | None = None
    """Returns the sort value, if it isn't the column's own value."""

    @property
    def schema(self) -> Field:
        return Field(self.kind, self.value, self.weight)

    def text(self, item: T, context: CellContext) -> str:
        """Returns a row's cell as plain text."""
        if self.key == "cpu":
            cells = self.widths[0]  # any extra width would only hold the dashboard's sparkline
        elif self.ideal:
            cells = UNLIMITED_CELLS
        else:
            cells = self.widths[-1]
        return " ".join(line_text(self.cell(item, context, cells)).split())


class ColumnOptions[T](TypedDict, total=False):
    """The fields of `Column` that the caller of a column factory may override."""

    kind: Kind
    cell: Callable[[T, CellContext, int], Line]
    value: Callable[[T, float], Value]
    right: bool
    ideal: Callable[[T, CellContext], int] | None
    needs: str
    urgent: str
    group: str
    grows: tuple[int, ...]
    weight: Callable[[T], float] | None


def hidden_column[T](key: str, kind: Kind, about: str, value: Callable[[T, float], Value]) -> Column[T]:
    """Returns a column for filters and sorting that the table doesn't show."""
    return Column(key, "", kind, (1,), 99, lambda item, context, cells: [], value, about, needs=HIDDEN_FACT)


def shown_column[T](column: Column[T]) -> Column[T]:
    """Gives a hidden column a title, widths and a cell, so that the user can add it to a table."""
    is_fixed_width = column.kind in ("number", "share", "duration", "flag")

    def cell_text(item: T, now: float) -> str:
        value = column.value(item, now)
        if value is None or value == "":
            return formatting.UNKNOWN
        if isinstance(value, bool):
            return "yes" if value else "no"
        if isinstance(value, str):
            return value
        if column.kind == "share":
            return formatting.share(value)
        return formatting.age(value) if column.kind == "duration" else f"{value:.15g}"

    return replace(
        column,
        title=column.key.upper(),
        widths=(max(4, len(column.key)),) if is_fixed_width else (max(8, len(column.key)), 40),
        cell=lambda item, context, cells: [
            (elide(cell_text(item, context.now), cells, context.glyphs.ellipsis), "text")
        ],
        ideal=None if is_fixed_width else lambda item, context: width(cell_text(item, context.now)),
        right=is_fixed_width,
    )


def select_columns[T](columns: Iterable[Column[T]], keys: Iterable[str]) -> list[Column[T]]:
    """Returns the columns with these keys, in this order and with decreasing importance. Unknown keys are skipped."""
    by_key = {column.key: column for column in columns}
    chosen = [by_key[key] for key in dict.fromkeys(keys) if key in by_key]
    return [
        replace(
            shown_column(column) if column.needs == HIDDEN_FACT else column,
            priority=index,
            grows=(),
            needs="",
            urgent="",
            group="",
        )
        for index, column in enumerate(chosen)
    ]


def text_cell[T](
    get_text: Callable[[T], str], role: str = "text", cut: Callable[[str, int, str], str] = elide
) -> Callable[[T, CellContext, int], Line]:
    """Returns a cell renderer that shows `get_text(row)`, truncated by `cut`, or a dash if the text is empty."""

    def cell(item: T, context: CellContext, cells: int) -> Line:
        text = get_text(item)
        return [(cut(text, cells, context.glyphs.ellipsis), role)] if text else [(formatting.UNKNOWN, "soft")]

    return cell


def text_column[T](
    key: str,
    title: str,
    widths: tuple[int, ...],
    priority: int,
    get_text: Callable[[T], str],
    about: str,
    *,
    role: str = "text",
    cut: Callable[[str, int, str], str] = elide,
    **options: Unpack[ColumnOptions[T]],
) -> Column[T]:
    """Returns a column that shows, filters and sorts by one text."""
    column = Column(
        key, title, "text", widths, priority, text_cell(get_text, role, cut),
        lambda item, now: get_text(item) or None, about,
        ideal=(lambda item, context: width(get_text(item))) if len(widths) > 1 else None,
    )  # fmt: skip
    return replace(column, **options)


def time_column[T](
    at_ms: Callable[[T], float | None], priority: int, about: str, role: str = "text"
) -> Column[T]:
    """Returns a TIME column, which widens to include the date if a row needs it."""

    def cell(item: T, context: CellContext, cells: int) -> Line:
        time_ms = at_ms(item)
        text = context.time_text(time_ms)
        return [
            (text.rjust(min(cells, DATED_CELLS)) if width(text) <= cells else formatting.clock(time_ms), role)
        ]

    return Column(
        "time", "TIME", "number", (8, DATED_CELLS), priority, cell, lambda item, now: at_ms(item), about,
        ideal=lambda item, context: width(context.time_text(at_ms(item))), grows=(priority,),
    )  # fmt: skip


DATED_CELLS = len("12-24 15:20:07")


@dataclass
class Table[T]:
    """A table's rows by id, filtered and sorted. The cursor and marks stay with their rows when the order changes."""

    columns: Sequence[Column[T]]
    search: Callable[[T], str]
    tags: Callable[[T], Mapping[str, str]]
    default_key: Callable[[T], Any]
    height: Callable[[T], int] = lambda item: 1
    locator: Locator = field(default_factory=Locator)
    order: list[str] = field(default_factory=list)
    items: Mapping[str, T] = field(default_factory=dict)
    marks: set[str] = field(default_factory=set)
    cursor: str | None = None
    cursor_moved: bool = False
    """True once the cursor was moved. Until then it stays on the first line."""
    revision: int = 0
    """Number that grows whenever the order of lines changes."""
    chosen_columns: Sequence[Column[T]] | None = None
    """Columns that the user chose, in that order; None for the view's own."""
    is_routine: Callable[[T], bool] | None = None
    """Returns True for rows that are hidden by default. Setting `unfolded` or a filter shows them."""
    unfolded: bool = False
    searches_cells: bool = True
    """True if search words match the text of the cells, besides `search`."""
    context: CellContext = field(default_factory=CellContext)
    """The context in which the cells were last drawn."""

    def __post_init__(self) -> None:
        self.schema = {column.key: column.schema for column in self.columns}
        self._filter: Predicate[T] | None = None
        self._starts: list[int] | None = None
        self._index: dict[str, int] | None = None
        self._keys: dict[str, Any] = {}
        self._default_order: list[str] = []
        """Ids of all rows, in the default order of the last sorting."""
        self._last_index = 0

    def accepts(self, item: T, now: float) -> bool:
        """Returns True if the filter shows this row."""
        return self._filter is None or self._filter(item, now)

    def set_locator(self, locator: Locator, now: float) -> None:
        """Sets the filter and sort order. Raises LocatorError, changing nothing, if the filter is invalid."""
        shown_text = self._shown_text if self.searches_cells else None
        accepts = compile_filter(replace(locator, shown_text=shown_text), self.schema, self.search, self.tags)
        filter_changed = locator.terms != self.locator.terms or locator.mesh != self.locator.mesh
        if self.cursor in self.index and filter_changed:
            self.cursor_moved = True  # a row found by a filter keeps the cursor when the filter is removed
        self.locator = locator
        self._filter = accepts
        is_routine = self.is_routine
        if self.is_folded and is_routine is not None:
            self._filter = lambda item, now: not is_routine(item) and (accepts is None or accepts(item, now))
        self.rebuild(now)

    def _shown_text(self, item: T) -> str:
        return " ".join(
            column.text(item, self.context)
            for column in self.chosen_columns or self.columns
            if column.needs != HIDDEN_FACT
        ).lower()

    @property
    def is_folded(self) -> bool:
        return self.is_routine is not None and not self.unfolded and not self.locator.terms

    def fold(self, is_routine: Callable[[T], bool]) -> None:
        """Hides the rows for which `is_routine` returns True, until the user unfolds the table or sets a filter."""
        self.is_routine = is_routine
        self.set_locator(self.locator, 0.0)

    @property
    def depends_on_time(self) -> bool:
        """True if the filter or sort order uses a duration, so that the result can change without new data."""
        used = [term.column for term in self.locator.terms] + [column for column, _ in self.locator.sort]
        return any(column in self.schema and self.schema[column].kind == "duration" for column in used)

    def rebuild(self, now: float) -> None:
        """Filters and sorts all rows."""
        self.context = msgspec.structs.replace(self.context, now=now)
        accepts = self._filter
        items = self.items
        keys = self._sort_by_default_key()
        if accepts is None:
            self.order = list(self._default_order)
            self._keys = keys
        else:
            self.order = [row_id for row_id in self._default_order if accepts(items[row_id], now)]
            self._keys = {row_id: keys[row_id] for row_id in self.order}

        if self.locator.sort:
            self._keys = {
                row_id: (key, self._sort_values(items[row_id], now)) for row_id, key in self._keys.items()
            }
            for column_key, descending in sort_key(self.locator, self.schema, now):
                self.order.sort(key=lambda row_id: column_key(items[row_id]), reverse=descending)
        self.marks.intersection_update(items)
        self._order_changed()

    def _sort_by_default_key(self) -> dict[str, Any]:
        """Updates `_default_order`, and returns each row's default sort key by id."""
        items = self.items
        # Starts from the last order, because Python sorts a nearly sorted list in one pass.
        row_ids = [row_id for row_id in self._default_order if row_id in items]
        if len(row_ids) != len(items):
            existing = set(row_ids)
            row_ids += [row_id for row_id in items if row_id not in existing]
        default_key = self.default_key
        keys = {row_id: default_key(items[row_id]) for row_id in row_ids}
        row_ids.sort(key=keys.__getitem__)
        self._default_order = row_ids
        return keys

    def _sort_values(self, item: T, now: float) -> tuple[Value, ...]:
        fields = (self.schema[column] for column, _ in self.locator.sort)
        return tuple(
            sort_field.value(item, now) if sort_field.weight is None else sort_field.weight(item)
            for sort_field in fields
        )

    def _order_changed(self) -> None:
        self.revision += 1
        self._index = None
        self._starts = None
        if not self.order:
            return
        if not self.cursor_moved or self.cursor is None:
            self.cursor = self.order[0]
        elif self.cursor not in self.index:
            self.cursor = self.order[min(self._last_index, len(self.order) - 1)]
        self._last_index = self.index[self.cursor]

    def apply_changes(self, changed: Collection[str], gone: Collection[str], now: float) -> bool:
        """Updates the order after the rows with these ids changed or were removed. Returns True if lines may have moved."""
        self.marks.difference_update(gone)
        needs_rebuild = self.depends_on_time or (gone and not self.index.keys().isdisjoint(gone))
        new_keys = None if needs_rebuild else self._changed_sort_keys(changed, now)
        if new_keys is None:
            self.rebuild(now)
            return True

        if new_keys:  # much cheaper than `rebuild`, which filters all rows and computes their keys
            self._keys.update(new_keys)
            self.order = sorted(self.order, key=self._keys.__getitem__)
            self._order_changed()
            return True

        if self._has_new_heights(changed):
            self._starts = None
            self.revision += 1
            return True
        return False

    def _changed_sort_keys(self, changed: Collection[str], now: float) -> dict[str, object] | None:
        """Returns the sort keys that differ from the cached ones, by row id, or None if the table must be rebuilt."""
        accepts = self._filter
        keys = self._keys
        new_keys = {}
        for row_id in changed:
            item = self.items.get(row_id)
            is_visible = item is not None and (accepts is None or accepts(item, now))
            if is_visible != (row_id in keys):
                return None  # the row appears or disappears
            if item is None or not is_visible:
                continue

            key = self.default_key(item)
            if self.locator.sort:
                if (key, self._sort_values(item, now)) != keys[row_id]:
                    return None  # only `rebuild` can apply a custom sort order
            elif key != keys[row_id]:
                new_keys[row_id] = key
        return new_keys

    def _has_new_heights(self, changed: Collection[str]) -> bool:
        starts = self._starts
        if starts is None:
            return False
        index = self.index
        for row_id in changed:
            position = index.get(row_id)
            if position is not None and starts[position + 1] - starts[position] != self.height(
                self.items[row_id]
            ):
                return True
        return False

    def heights_changed(self) -> None:
        """Invalidates the cached line positions. Call this when the `height` function's results change."""
        self._starts = None

    # -- lines

    @property
    def index(self) -> dict[str, int]:
        """The position of each visible row in `order`, by id."""
        if self._index is None:
            self._index = {row_id: position for position, row_id in enumerate(self.order)}
        return self._index

    @property
    def starts(self) -> list[int]:
        """The first screen line of each row, followed by the total number of lines."""
        if self._starts is None:
            height = self.height
            items = self.items
            self._starts = list(accumulate((height(items[row_id]) for row_id in self.order), initial=0))
        return self._starts

    @property
    def lines(self) -> int:
        return self.starts[-1]

    def at_line(self, y: int) -> tuple[str, int] | None:
        """Returns (row id, line number within that row) for the table's line `y`, or None if `y` is below the last row."""
        starts = self.starts
        if not 0 <= y < starts[-1]:
            return None
        position = bisect_right(starts, y) - 1
        return self.order[position], y - starts[position]

    def span(self, row_id: str) -> tuple[int, int] | None:
        """Returns (first line, height) of a row; None if it isn't shown."""
        position = self.index.get(row_id)
        return (
            None
            if position is None
            else (self.starts[position], self.starts[position + 1] - self.starts[position])
        )

    # -- cursor and marks

    def move(self, delta: int) -> None:
        """Moves the cursor by this number of rows, stopping at both ends."""
        self.move_to((self.index.get(self.cursor or "", 0)) + delta)

    def move_to(self, position: int) -> None:
        if self.order:
            self.cursor_moved = True
            self._last_index = max(0, min(len(self.order) - 1, position))
            self.cursor = self.order[self._last_index]

    def select(self, row_id: str) -> bool:
        """Puts the cursor on a row. Returns False if it isn't shown."""
        if row_id not in self.index:
            return False
        self.move_to(self.index[row_id])
        return True

    @property
    def current(self) -> T | None:
        return self.items.get(self.cursor) if self.cursor is not None and self.cursor in self.index else None

    def toggle(self, row_id: str) -> None:
        """Marks or unmarks one row."""
        self.marks ^= {row_id}

    def mark_all(self, exclude: Callable[[T], bool] = lambda row: False) -> None:
        """Marks all visible rows except those matching `exclude`. If they are already marked, clears all marks."""
        shown = {row_id for row_id in self.order if not exclude(self.items[row_id])}
        self.marks = set() if shown and shown <= self.marks else self.marks | shown

    def targets(self) -> list[T]:
        """Returns the rows that an operation applies to: the marked ones, visible first, or else the row at the cursor."""
        if not self.marks:
            return [] if self.current is None else [self.current]
        visible = [row_id for row_id in self.order if row_id in self.marks]
        hidden = sorted(self.marks - set(self.order))
        return [self.items[row_id] for row_id in visible + hidden]
