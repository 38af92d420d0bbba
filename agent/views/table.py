"""Holds a table without a screen: its rows, order, columns, cursor and marks.

Order and filter are kept: a change sorts again only if it moves a row.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import Any, Generic, TypedDict, TypeVar, Unpack

import msgspec

from agent.core import formatting
from agent.core.safe_text import elide, width
from agent.views.glyphs import UNICODE, Glyphs
from agent.views.locator import Field, Kind, Locator, Predicate, Value, sort_key
from agent.views.row_filter import compile_filter
from agent.views.spans import Line

T = TypeVar("T")


HIDDEN_FACT = "never"
"""Fact that never holds, for columns that are only used in filters."""


class CellContext(msgspec.Struct, frozen=True):
    """Holds all that a cell depends on besides its row."""

    now: float = 0.0
    me: str = ""
    mesh: str | None = None
    glyphs: Glyphs = UNICODE
    facts: frozenset[str] = frozenset()
    """Names for `Column.needs`, such as optional columns with content."""
    own_mesh: str = ""
    """Mesh of the attached node."""
    holders: Collection[str] = ()
    """Ids of the nodes that hold a mesh's lease."""
    search_text: str = ""
    """Text to highlight."""
    wall_ms: float | None = None
    """Time by the wall clock. None writes every time with its date, for texts that are read later."""
    zoned: bool = False
    """Write times with their zone."""
    for_scripts: bool = False
    """Keep the words that filters and earlier versions have."""

    def time_text(self, at_ms: float | None) -> str:
        """Returns a Unix time as local `HH:MM:SS`, with its date unless that is clear."""
        if self.wall_ms is None:
            return formatting.zoned_date(at_ms) if self.zoned else formatting.date(at_ms)
        return formatting.moment(at_ms, self.wall_ms)


@dataclass(frozen=True)
class Column(Generic[T]):
    """Describes one column: its cells, its values for filters and sorting, and its widths.

    `widths` are ascending: the first is the minimum, the others are used if there is room.
    """

    key: str
    title: str
    kind: Kind
    widths: tuple[int, ...]
    priority: int
    """0 always stays; the highest is dropped first."""
    cell: Callable[[T, CellContext, int], Line]
    value: Callable[[T, float], Value]
    about: str
    right: bool = False
    ideal: Callable[[T, CellContext], int] | None = None
    """Returns the width that a row's content needs, at most the last of `widths`."""
    needs: str = ""
    """Fact without which the column is left out, because it would be empty."""
    urgent: str = ""
    """Fact with which the column is dropped last of all that can be dropped."""
    group: str = ""
    """Name of columns of one priority that are shown together or not at all."""
    grows: tuple[int, ...] = ()
    """For each further width, the priority after whose columns it is used; by default after all."""
    weight: Callable[[T], float] | None = None
    """Returns the sort value, if it isn't the column's own value."""

    @property
    def schema(self) -> Field:
        return Field(self.kind, self.value, self.weight)


class ColumnOptions(TypedDict, Generic[T], total=False):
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


def hidden_column(key: str, kind: Kind, about: str, value: Callable[[T, float], Value]) -> Column[T]:
    """Returns a column for filters and sorting that the table doesn't show."""
    return Column(key, "", kind, (1,), 99, lambda item, context, cells: [], value, about, needs=HIDDEN_FACT)


def shown_column(column: Column[T]) -> Column[T]:
    """Returns a hidden column in a form that the table can show."""
    figure = column.kind in ("number", "share", "duration", "flag")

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
        widths=(max(4, len(column.key)),) if figure else (max(8, len(column.key)), 40),
        cell=lambda item, context, cells: [
            (elide(cell_text(item, context.now), cells, context.glyphs.ellipsis), "text")
        ],
        ideal=None if figure else lambda item, context: width(cell_text(item, context.now)),
        right=figure,
    )


def select_columns(columns: Iterable[Column[T]], keys: Iterable[str]) -> list[Column[T]]:
    """Returns the columns with these keys, in this order; the first stay longest. Unknown keys are skipped."""
    known = {column.key: column for column in columns}
    chosen = [known[key] for key in dict.fromkeys(keys) if key in known]
    return [
        replace(
            shown_column(column) if column.needs == HIDDEN_FACT else column,
            priority=at,
            grows=(),
            needs="",
            urgent="",
            group="",
        )
        for at, column in enumerate(chosen)
    ]


def text_cell(
    of: Callable[[T], str], role: str = "text", cut: Callable[[str, int, str], str] = elide
) -> Callable[[T, CellContext, int], Line]:
    """Returns a cell of one text, `–` if it is empty. `cut` shortens it."""

    def cell(item: T, context: CellContext, cells: int) -> Line:
        text = of(item)
        return [(cut(text, cells, context.glyphs.ellipsis), role)] if text else [(formatting.UNKNOWN, "soft")]

    return cell


def text_column(
    key: str,
    title: str,
    widths: tuple[int, ...],
    priority: int,
    of: Callable[[T], str],
    about: str,
    *,
    role: str = "text",
    cut: Callable[[str, int, str], str] = elide,
    **options: Unpack[ColumnOptions[T]],
) -> Column[T]:
    """Returns a column that shows, filters and sorts by one text."""
    made = Column(
        key, title, "text", widths, priority, text_cell(of, role, cut), lambda item, now: of(item) or None, about,
        ideal=(lambda item, context: width(of(item))) if len(widths) > 1 else None,
    )  # fmt: skip
    return replace(made, **options)


def time_column(
    at_ms: Callable[[T], float | None], priority: int, about: str, role: str = "text"
) -> Column[T]:
    """Returns the column TIME. It has room for dates if a row needs one."""

    def cell(item: T, context: CellContext, cells: int) -> Line:
        at = at_ms(item)
        text = context.time_text(at)
        return [(text.rjust(min(cells, DATED_CELLS)) if width(text) <= cells else formatting.clock(at), role)]

    return Column(
        "time", "TIME", "number", (8, DATED_CELLS), priority, cell, lambda item, now: at_ms(item), about,
        ideal=lambda item, context: width(context.time_text(at_ms(item))), grows=(priority,),
    )  # fmt: skip


DATED_CELLS = len("12-24 15:20:07")


@dataclass(frozen=True)
class PlacedColumn(Generic[T]):
    """Holds a column with its position and width."""

    column: Column[T]
    x: int
    width: int


_LAST = 1000
ROOMY_CELLS, MINOR_PRIORITY = 110, 7


def layout(
    columns: Sequence[Column[T]],
    cells: int,
    context: CellContext,
    sample: Iterable[T],
    left: int = 3,
    gap: int = 1,
) -> list[PlacedColumn[T]]:
    """Returns the columns that fit into `cells`: by priority at their minimum width, then each wider at its
    turn.

    No column displaces one with a lower priority number. The order on screen is that of `columns`. Room that is
    left over widens a gap of one cell.
    """
    wanted = [column for column in columns if not column.needs or column.needs in context.facts]
    items = list(sample)
    room = cells - left
    chosen: dict[str, int] = {}
    turns = {c.key: min(c.priority, 1) if c.urgent in context.facts else c.priority for c in wanted}
    levels = sorted({_LAST, *turns.values()} | {turn for column in wanted for turn in column.grows})
    for level in levels:
        for column in wanted:
            if turns[column.key] != level or column.key in chosen:
                continue
            together = (
                [other for other in wanted if other.group == column.group] if column.group else [column]
            )
            need = sum(each.widths[0] + gap for each in together) - (0 if chosen else gap)
            if need <= room:
                chosen |= {each.key: each.widths[0] for each in together}
                room -= need
            elif level == 0 and room > 4:
                chosen[column.key] = room - gap
                room = 0
        for column in wanted:
            for at, target in enumerate(column.widths[1:]):
                turn = column.grows[at] if at < len(column.grows) else _LAST
                have = chosen.get(column.key)
                if turn != level or have is None:
                    continue
                if column.ideal is not None:
                    content = max((column.ideal(item, context) for item in items), default=have)
                    target = max(have, min(target, content, have + room))
                if have < target <= have + room:
                    room -= target - have
                    chosen[column.key] = target
    placed = []
    x, gap = left, 2 if gap == 1 and room >= len(chosen) else gap
    for column in wanted:
        if column.key in chosen:
            placed.append(PlacedColumn(column, x, chosen[column.key]))
            x += chosen[column.key] + gap
    return placed


def spaced_layout(
    columns: Sequence[Column[T]], cells: int, context: CellContext, sample: Sequence[T]
) -> list[PlacedColumn[T]]:
    """Returns the columns two cells apart on a wide screen, unless that leaves out more than minor ones."""
    if cells >= ROOMY_CELLS:
        placed = layout(columns, cells, context, sample, gap=2)
        shown = {place.column.key for place in placed}
        wanted = (column for column in columns if not column.needs or column.needs in context.facts)
        if all(column.key in shown or column.priority >= MINOR_PRIORITY for column in wanted):
            return placed
    return layout(columns, cells, context, sample)


@dataclass
class Table(Generic[T]):
    """Holds rows by id, filtered and sorted by a locator. Cursor and marks follow their rows."""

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
    """Returns True for rows that are folded away, unless `unfolded` is set or a filter is typed."""
    unfolded: bool = False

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
        """Filters and sorts by another locator. After a LocatorError nothing has changed."""
        accepts = compile_filter(locator, self.schema, self.search, self.tags)
        if self.cursor in self.index and (locator.terms, locator.mesh) != (
            self.locator.terms,
            self.locator.mesh,
        ):
            self.cursor_moved = True  # a row found by a filter keeps the cursor when the filter is removed
        self.locator = locator
        self._filter = accepts
        if self.is_folded and (is_routine := self.is_routine) is not None:
            self._filter = lambda item, now: not is_routine(item) and (accepts is None or accepts(item, now))
        self.rebuild(now)

    @property
    def is_folded(self) -> bool:
        return self.is_routine is not None and not self.unfolded and not self.locator.terms

    def fold(self, is_routine: Callable[[T], bool]) -> None:
        """Leaves out routine rows from now on."""
        self.is_routine = is_routine
        self.set_locator(self.locator, 0.0)

    @property
    def depends_on_time(self) -> bool:
        """True if filter or order use the clock, so that they change without news."""
        used = [term.column for term in self.locator.terms] + [column for column, _ in self.locator.sort]
        return any(column in self.schema and self.schema[column].kind == "duration" for column in used)

    def rebuild(self, now: float) -> None:
        """Filters and sorts all rows."""
        accepts, items, key = self._filter, self.items, self.default_key
        # Starts from the last order, because Python sorts a nearly sorted list in one pass.
        known = [node for node in self._default_order if node in items]
        if len(known) != len(items):
            have = set(known)
            known += [node for node in items if node not in have]
        keys = {node: key(items[node]) for node in known}
        known.sort(key=keys.__getitem__)
        self._default_order = known
        if accepts is None:
            self._keys, self.order = keys, list(known)
        else:
            self.order = [node for node in known if accepts(items[node], now)]
            self._keys = {node: keys[node] for node in self.order}
        if self.locator.sort:
            self._keys = {
                node: (k, self._sort_values(self.items[node], now)) for node, k in self._keys.items()
            }
            for by, down in sort_key(self.locator, self.schema, now):
                self.order.sort(key=lambda node: by(self.items[node]), reverse=down)
        self.marks.intersection_update(self.items)
        self._order_changed()

    def _sort_values(self, item: T, now: float) -> tuple[Value, ...]:
        fields = (self.schema[column] for column, _ in self.locator.sort)
        return tuple(f.value(item, now) if f.weight is None else f.weight(item) for f in fields)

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
        """Applies changes of some rows. Returns True if lines moved."""
        self.marks.difference_update(gone)
        if self.depends_on_time or (gone and not self.index.keys().isdisjoint(gone)):
            self.rebuild(now)
            return True
        accepts, keys, taller = self._filter, self._keys, False
        items, index, starts = self.items, self.index, self._starts
        has_moved = False
        for node in changed:
            item = items.get(node)
            shown = item is not None and (accepts is None or accepts(item, now))
            if shown != (node in keys):
                self.rebuild(now)
                return True
            if item is None or not shown:
                continue
            key: Any = self.default_key(item)
            if self.locator.sort:
                key = (key, self._sort_values(item, now))
            if key != keys[node]:
                if self.locator.sort:
                    self.rebuild(now)
                    return True
                keys[node] = key
                has_moved = True
            if starts is not None and not taller:
                at = index[node]
                taller = starts[at + 1] - starts[at] != self.height(item)
        if has_moved:  # much cheaper than `rebuild`, which filters all rows and computes their keys
            self.order = sorted(self.order, key=keys.__getitem__)
            self._order_changed()
            return True
        if taller:
            self._starts = None
            self.revision += 1
        return taller

    def heights_changed(self) -> None:
        """Notes that `height` returns other values from now on."""
        self._starts = None

    # -- lines

    @property
    def index(self) -> dict[str, int]:
        """Position by id."""
        if self._index is None:
            self._index = {node: at for at, node in enumerate(self.order)}
        return self._index

    @property
    def starts(self) -> list[int]:
        """First line of each row; the last entry is the number of lines."""
        if self._starts is None:
            height, items = self.height, self.items
            self._starts = list(accumulate((height(items[node]) for node in self.order), initial=0))
        return self._starts

    @property
    def lines(self) -> int:
        return self.starts[-1]

    def at_line(self, y: int) -> tuple[str, int] | None:
        """Returns (id, line inside the row) at a line of the table; None below the last."""
        starts = self.starts
        if not 0 <= y < starts[-1]:
            return None
        at = bisect_right(starts, y) - 1
        return self.order[at], y - starts[at]

    def span(self, node: str) -> tuple[int, int] | None:
        """Returns (first line, height) of a row; None if it isn't shown."""
        at = self.index.get(node)
        return None if at is None else (self.starts[at], self.starts[at + 1] - self.starts[at])

    # -- cursor and marks

    def move(self, by: int) -> None:
        """Moves the cursor by this number of rows, stopping at both ends."""
        self.move_to((self.index.get(self.cursor or "", 0)) + by)

    def move_to(self, at: int) -> None:
        if self.order:
            self.cursor_moved = True
            self._last_index = max(0, min(len(self.order) - 1, at))
            self.cursor = self.order[self._last_index]

    def select(self, node: str) -> bool:
        """Puts the cursor on a row. Returns False if it isn't shown."""
        if node not in self.index:
            return False
        self.move_to(self.index[node])
        return True

    @property
    def current(self) -> T | None:
        return self.items.get(self.cursor) if self.cursor is not None and self.cursor in self.index else None

    def toggle(self, node: str) -> None:
        """Marks or unmarks one row."""
        self.marks ^= {node}

    def mark_all(self, leave_out: Callable[[T], bool] = lambda row: False) -> None:
        """Marks all rows that the filter shows, except those to leave out; if they are all marked, unmarks everything."""
        shown = {node for node in self.order if not leave_out(self.items[node])}
        self.marks = set() if shown and shown <= self.marks else self.marks | shown

    def targets(self) -> list[T]:
        """Returns the rows for an op: the marked ones, shown rows first; without marks the one under the cursor."""
        if self.marks:
            hidden = sorted(self.marks - set(self.order))
            return [self.items[node] for node in [n for n in self.order if n in self.marks] + hidden]
        return [] if self.current is None else [self.current]
