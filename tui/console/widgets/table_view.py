"""Draws a `Table` in a scroll view and repaints only lines that differ."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from msgspec.structs import replace
from textual import events
from textual.geometry import Size
from textual.message import Message
from textual.scrollbar import ScrollTo
from textual.strip import Strip

from agent.text.safe_text import pad, shorten_reason
from agent.views.drawing.glyphs import UNICODE, Glyphs
from agent.views.drawing.spans import Line, line_width
from agent.views.tables.column_layout import PlacedColumn, spaced_layout
from agent.views.tables.table import CellContext, Column, Table
from discovery.time_units import HOUR_MS
from tui.console.widgets.lines import Sheet, paint
from tui.model.line_layout import centre

type PlaceColumns[T] = Callable[[Sequence[Column[T]], int, CellContext, Sequence[T]], list[PlacedColumn[T]]]

RELAYOUT_MS = HOUR_MS
"""Columns are placed again after this time, because older rows need a date."""
SAMPLE = 75
"""Rows at each end of the table that decide the column widths, so that scrolling changes no width."""
HOST_TITLES = {"NODE": "HOST", "NODES": "HOSTS"}
"""Piped and exported tables keep the title NODE, because scripts rely on it."""


class TableView[T](Sheet, can_focus=False, inherit_bindings=False):
    """Shows a `Table`. The header stays while the rows scroll."""

    class Opened(Message):
        """A row was double-clicked."""

    @dataclass
    class Headed(Message):
        """The head of a column was clicked."""

        column: str

    class Moved(Message):
        """A row was selected with the mouse."""

    class ScrolledBack(Message):
        """The user has scrolled up from the end of the table with the mouse wheel or the scrollbar."""

    def __init__(
        self,
        table: Table[T],
        *,
        lead: Callable[[T, CellContext], Line],
        facts: Callable[[list[T]], frozenset[str]],
        empty: Callable[[], list[Line]],
        detail: Callable[[T, CellContext], str] = lambda item, context: "",
        old: Callable[[T, float], bool] = lambda item, now: False,
    ) -> None:
        super().__init__()
        self.table = table
        self.lead = lead
        """Returns the sign in front of a row, one column wide."""
        self.facts = facts
        self.empty = empty
        """Returns the notice for a table without rows."""
        self.detail = detail
        """Returns the text of a row's second line."""
        self.old = old
        """Returns True for an outdated row, which is dimmed."""
        self.context = CellContext()
        self.placed: list[PlacedColumn[T]] = []
        self.clock: Callable[[], float] = lambda: 0.0
        self.wall_ms: Callable[[], float | None] = lambda: None
        self.me: Callable[[], str] = lambda: ""
        self.here: Callable[[], str] = lambda: ""
        self.holders: Callable[[], Collection[str]] = tuple
        self.find: Callable[[], str] = str
        self.further: Callable[[T, int, CellContext, int], Line] | None = None
        """(item, index, context, cells) → a further line of an item, below its last column; None: one line of detail."""
        self.place_columns: PlaceColumns[T] = spaced_layout
        self.on_columns_resized: Callable[[], None] = lambda: None
        """Called when column widths have changed, for items whose height depends on them."""
        self.glyphs: Glyphs = UNICODE
        self._painted: dict[int, tuple[Line, str]] = {}
        self._row_cache: dict[tuple[str, bool], Line] = {}
        """Rows formatted since the last `repaint`, by id and mark."""
        self._is_following_cursor = False
        self._drawn_width = 0
        self._revision = -1
        self._hour = 0.0

    # -- keeping up with the model

    @property
    def cells(self) -> int:
        """The width that is available to the rows, in terminal columns, excluding the scrollbar."""
        return self.room(self.table.lines + 1)

    def relayout(self) -> None:
        """Recomputes the column layout and redraws. Call this after the widget's size or its rows have changed."""
        self._update_layout()
        self.refresh()

    def _update_layout(self) -> None:
        self._row_cache.clear()
        order = self.table.order
        rows = [self.table.items[node] for node in order[:SAMPLE] + order[max(SAMPLE, len(order) - SAMPLE) :]]
        self.context = CellContext(
            self.clock(), self.me(), self.table.locator.mesh, self.glyphs, self.facts(rows), self.here(), self.holders(),
            self.find(), self.wall_ms(),
        )  # fmt: skip
        self.table.context = self.context
        width = self.cells
        columns = self.table.chosen_columns or self.table.columns
        for _ in range(2):  # wrapped rows may add a scrollbar, which changes the width
            self.placed = self.place_columns(columns, width, self.context, rows)
            self.on_columns_resized()
            if self.cells == width:
                break
            width = self.cells
        self._drawn_width = width
        self._revision = self.table.revision
        self._hour = (self.context.wall_ms or 0.0) // RELAYOUT_MS
        self.virtual_size = Size(width, self.table.lines + 1)

    def repaint(self) -> None:
        """Formats the rows again, and redraws only the changed lines. Call this when rows, selection or ages change."""
        self._row_cache.clear()
        self._draw_changes()
        if self.show_vertical_scrollbar:
            self.vertical_scrollbar.position = self.scroll_y

    def cursor_moved(self) -> None:
        """Scrolls to the cursor and draws it. Faster than `repaint`, because rows aren't formatted again."""
        self._is_following_cursor = True
        self.show_cursor()
        self._is_following_cursor = False
        self._draw_changes()

    def watch_scroll_y(self, old_value: float, new_value: float) -> None:
        if not (self._is_following_cursor and self.show_vertical_scrollbar):
            super().watch_scroll_y(old_value, new_value)
            return
        # Moving the thumb makes Textual render all rows again, so a move of less than a cell waits for `repaint`.
        lines_per_cell = self.virtual_size.height / max(1, self.size.height)
        if abs(new_value - self.vertical_scrollbar.position) >= lines_per_cell:
            self.vertical_scrollbar.position = new_value

    def _draw_changes(self) -> None:
        hour = (self.wall_ms() or 0.0) // RELAYOUT_MS
        if (self.table.revision, self.cells, hour) != (self._revision, self._drawn_width, self._hour):
            layout_before = (self.placed, self.virtual_size)
            self._update_layout()
            # Rows that have only changed places are drawn below, which is much faster than a refresh.
            if (self.placed, self.virtual_size) != layout_before:
                self.refresh()
                return
        self.context = replace(
            self.context, now=self.clock(), holders=self.holders(), search_text=self.find()
        )
        changed = []
        top = round(self.scroll_y)
        for y in range(self.size.height):
            line, ground = made = self._line(y, top)
            old, old_ground = self._painted.get(y, ([], ""))
            if line != old or ground != old_ground:
                self._painted[y] = made
                changed.append((y, old if ground == old_ground else [], line, ground))
        self.redraw(changed, self._drawn_width)

    def on_resize(self) -> None:
        self.relayout()
        self.show_cursor()

    def show_cursor(self) -> None:
        """Scrolls until the selected row is visible."""
        span = None if self.table.cursor is None else self.table.span(self.table.cursor)
        if span is None:
            return
        first, height = span
        top = round(self.scroll_y)
        room = max(1, self.size.height - 1)
        if first < top:
            self.reveal(first)
        elif first + height > top + room:
            self.reveal(min(first, first + height - room))

    # -- drawing

    def _line(self, y: int, top: int) -> tuple[Line, str]:
        if y == 0:
            return self._header(), "base"
        at = self.table.at_line(y - 1 + top)
        if at is None:
            return ([] if self.table.order else self._empty_line(y)), "base"
        node, inner = at
        item = self.table.items[node]
        ground = "cursor" if node == self.table.cursor else "base"
        line = self._row(node, item) if inner == 0 else self._below(item, inner)
        if self.old(item, self.context.now):
            line = [(text, "dim") for text, _ in line]
        return line, ground

    def _empty_line(self, y: int) -> Line:
        """Returns a line of the notice that is centred in a table without rows."""
        lines = self.empty()
        index = y - max(1, (self.size.height - len(lines)) // 2)
        return centre(lines[index], self.cells) if 0 <= index < len(lines) else []

    def _header(self) -> Line:
        sorts = dict(self.table.locator.sort)
        out: Line = [("   ", "head")]
        for place in self.placed:
            title = HOST_TITLES.get(place.column.title, place.column.title)
            role = "head"
            if place.column.key in sorts:
                arrow = self.glyphs.down if sorts[place.column.key] else self.glyphs.up
                title = (title or place.column.key.upper()) + arrow
                role = "title"
            gap = place.x - sum(len(text) for text, _ in out)
            if gap > 0:
                out.append((" " * gap, "text"))
            out.append((pad(title, place.width, place.column.right)[: place.width], role))
        return out

    def _row(self, node: str, item: T) -> Line:
        key = (node, node in self.table.marks)
        if key not in self._row_cache:
            self._row_cache[key] = self._format_row(node, item)
        return self._row_cache[key]

    def _format_row(self, node: str, item: T) -> Line:
        mark = self.glyphs.mark if node in self.table.marks else " "
        out: Line = [(mark, "accent"), *self.lead(item, self.context), (" ", "text")]
        x = 3
        blanks = 0
        for place in self.placed:
            cell = place.column.cell(item, self.context, place.width)
            spare = place.width - line_width(cell)
            blanks += place.x - x + (spare if place.column.right else 0)
            if blanks > 0:
                out.append((" " * blanks, "text"))
            out += cell
            blanks = 0 if place.column.right else spare
            x = place.x + place.width
        return out

    def _below(self, item: T, inner: int) -> Line:
        if self.further is not None:
            last = self.placed[-1]
            return [(" " * last.x, "text"), *self.further(item, inner, self.context, last.width)]
        text = shorten_reason(self.detail(item, self.context), self.cells - 6, self.glyphs.ellipsis)
        return [("     ", "text"), (text, "soft")]

    def render_line(self, y: int) -> Strip:
        line, ground = self._painted[y] = self._line(y, round(self.scroll_y))
        return paint(line, self.cells, self.look, ground)

    # -- mouse

    def on_mouse_scroll_up(self) -> None:
        if self.max_scroll_y > 0:
            self.post_message(self.ScrolledBack())

    def on_scroll_up(self) -> None:
        self.post_message(self.ScrolledBack())

    def on_scroll_to(self, message: ScrollTo) -> None:
        if message.y is not None and message.y < self.max_scroll_y:
            self.post_message(self.ScrolledBack())

    def on_click(self, event: events.Click) -> None:
        event.stop()
        if event.y == 0:
            near = [place for place in self.placed if place.x <= event.x and place.column.title]
            if near and event.x <= near[-1].x + near[-1].width:
                self.post_message(self.Headed(near[-1].column.key))
            return
        at = self.table.at_line(event.y - 1 + round(self.scroll_y))
        if at is None:
            return
        self.table.select(at[0])
        self.repaint()
        self.post_message(self.Opened() if event.chain == 2 else self.Moved())
