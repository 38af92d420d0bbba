"""The base class of views that are tables: selection, marks, order and export."""

from functools import cached_property

from agent.protocol.api.search import Hit
from agent.text import formatting
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Locator
from agent.views.registry import VIEWS, typed_column, typed_filter
from agent.views.tables.table import Table
from agent.views.tables.view_spec import ViewRow
from tui.console.context import ConsoleContext
from tui.console.export import Export
from tui.console.screens.base_view import ConsoleView
from tui.console.widgets.table_view import TableView
from tui.console.widgets.titled_panel import TitledPanel
from tui.model.line_layout import as_line, join, unindent

WIDE = 140
"""Terminal width from which panels are placed side by side."""
MIN_BORDERED_HEIGHT = 18
"""Terminal height below which panels lose their borders."""
NAMES = ("name", "comment", "line", "mount", "path", "node", "target", "id", "mesh")
"""Columns that name a row; the first that the view has is used."""


def is_hit(item: ViewRow, hit: Hit) -> bool:
    """Returns True if the search result `hit` refers to the table row `item`.

    The names must match. Rows with a timestamp, such as events, must also match by time, and other rows by node.
    """
    names = {getattr(item, key, None) for key in ("name", "subject", "target", "op")}
    if hit["subject"] not in names and hit["subject"].replace(" ", "_") not in names:
        return False
    at_ms = getattr(item, "at_ms", None)
    if at_ms is None:
        return getattr(item, "node", None) == (hit["node"] or "")
    return bool(at_ms == hit["at_ms"])


def export_of[T: ViewRow](view: str, table: Table[T], ctx: ConsoleContext) -> Export | None:
    """Returns a table's displayed rows for export to a file; None if there are none."""
    items = [table.items[node] for node in table.order]
    if not items:
        return None
    titles, rows = VIEWS[view].row_texts(items, ctx.now(), ctx.fleet.my_id, explained=True, zoned=True)
    about = f"{table.locator.text() or view}: {len(items)} of {len(table.items)} rows"
    read_at = [getattr(item, "received", None) for item in items]
    return Export(view, about, titles, rows, [item.data for item in items], read_at)


class TableBased[T: ViewRow](ConsoleView):
    """Base class of table views. Handles the cursor, marking rows for bulk actions, sorting and export."""

    table: Table[T]
    grid: TableView[T]
    _sought: Hit | None = None
    _pending_row: str | None = None
    """A row to select once it has loaded."""

    @cached_property
    def table_panel(self) -> TitledPanel:
        """The panel around the table."""
        return TitledPanel(self.grid, title=self.panel_title(), classes="-active")

    def update_labels(self) -> None:
        self.table_panel.set_title(self.panel_title(), self.panel_detail())
        self.table_panel.set_note(self.panel_note())
        self.table_panel.set_footer(self.panel_footer())

    def panel_title(self) -> str:
        return VIEWS[self.view].title

    def panel_detail(self) -> Line:
        """Returns the text after the panel's title: row count, filter, number of marked rows, and summary."""
        locator = self.table.locator
        parts = [unindent(self.panel_count())]
        if locator.mesh:
            parts.append([(f"@{locator.mesh}", "accent")])
        if locator.terms:
            parts.append([(typed_filter(locator), "accent")])
        if self.table.marks:
            parts.append([(f"{len(self.table.marks)} marked", "accent")])
        return join([*parts, self.summary()])

    def panel_count(self) -> Line:
        """Returns the row count, or nothing while it is unknown."""
        return [] if self.ctx.fleet.received is None else self.count_text(("", ""))

    def summary(self) -> Line:
        """Returns a summary of all rows for the title."""
        return []

    def panel_note(self) -> Line:
        """Returns the text at the right of the top border."""
        return as_line(self.sort_text(), "soft")

    def panel_footer(self) -> Line:
        """Returns the text in the bottom border."""
        return []

    @property
    def locator(self) -> Locator:
        return self.table.locator

    def set_locator(self, locator: Locator) -> None:
        self.table.set_locator(locator.with_hosts(self.ctx.fleet.find), self.ctx.now())
        if self.grid.is_mounted:
            self.grid.repaint()
            self.grid.show_cursor()

    def tick(self) -> None:
        if self.table.depends_on_time:
            self.table.rebuild(self.ctx.now())
        self.grid.repaint()

    def cursor_id(self) -> str | None:
        return self.table.cursor

    def selection_ids(self) -> set[str]:
        return {row.id for row in self.table.targets()}

    def pin_cursor(self) -> None:
        self.table.cursor_moved = True

    def place(self) -> tuple[str | None, float]:
        return self.table.cursor, self.grid.scroll_y

    def restore(self, cursor: str | None, scroll: float) -> None:
        if cursor is not None:
            self.table.select(cursor)
        self.grid.repaint()
        self.grid.reveal(scroll)
        self.grid.show_cursor()

    def reach(self, row: str) -> None:
        self._pending_row = None if row in self.table.items else row
        if row in self.table.items and row not in self.table.index:
            is_routine = self.table.is_routine
            if is_routine is not None and is_routine(self.table.items[row]):
                self.table.unfolded = True
            self.set_locator(Locator(self.view, (), self.table.locator.sort))
        if self.table.select(row):
            self.move("")

    def do_everything(self) -> None:
        """Shows or hides the rows that the table hides by default, such as routine events."""
        self.table.unfolded = not self.table.unfolded
        self.set_locator(self.table.locator)
        self.ctx.show_status("all rows are shown" if self.table.unfolded else "routine rows are hidden")

    def count_text(self, noun: tuple[str, str]) -> Line:
        """Returns a row count such as `3 of 40 hosts`. `noun` is (singular, plural), or two empty strings.

        If rows are hidden by default, appends the keyboard shortcut that shows them.
        """
        total = len(self.table.items)
        shown = len(self.table.order)
        count = str(total) if shown == total else f"{shown} of {total}"
        singular, plural = noun
        if plural:
            count += f" {singular if total == 1 else plural}"
        line: Line = [(f"  {count}", "soft")]
        if self.table.is_folded and shown != total:
            line += [(f"  {self.ctx.key_of('everything')}", "key"), (" all", "soft")]
        return line

    def seek(self, hit: Hit) -> None:
        self._sought = hit
        self.select_sought()

    def is_seeking(self) -> bool:
        return self._sought is not None

    def select_sought(self) -> None:
        """Selects a row that was requested before it had loaded, such as a search result. Called when rows arrive."""
        if self._pending_row is not None:
            self.reach(self._pending_row)
        if self._sought is None:
            return
        found = next((item.id for item in self.table.items.values() if is_hit(item, self._sought)), None)
        if found is not None:
            self._sought = None
            self.reach(found)

    def move(self, key: str) -> None:
        if key:
            self._pending_row = None
            self._sought = None
        room = max(1, self.grid.size.height - 2)
        table = self.table
        if key == "first":
            table.move_to(0)
        elif key == "last":
            table.move_to(len(table.order) - 1)
        else:
            table.move({"up": -1, "down": 1, "page_up": -room, "page_down": room}.get(key, 0))
        self.grid.cursor_moved()
        if not key:  # the caller has changed the table
            self.grid.repaint()

    def do_mark(self) -> None:
        if self.table.cursor is not None and self.table.current is not None:
            self.table.toggle(self.table.cursor)
            self.move("down")

    def do_mark_all(self) -> None:
        self.table.mark_all()
        self.grid.repaint()

    def clear_marks(self) -> bool:
        had_marks = bool(self.table.marks)
        self.table.marks.clear()
        self.grid.repaint()
        return had_marks

    def hidden_marks(self) -> int:
        return len(self.table.marks - set(self.table.order))

    def do_sort(self) -> None:
        """Cycles the sort order through the visible columns, and then back to the view's default order."""
        sort = self.table.locator.sort
        choices = [None, *(place.column.key for place in self.grid.placed if place.column.title)]
        at = choices.index(sort[0][0]) if sort and sort[0][0] in choices else 0
        column = choices[(at + 1) % len(choices)]
        self.set_locator(self.table.locator.with_sort(*([self._first_order(column)] if column else [])))

    # Mouse messages are handled here and not in the app, because a key may have opened another view meanwhile.

    def on_table_view_headed(self, message: TableView.Headed) -> None:
        self.sort_by(message.column)

    def on_table_view_opened(self) -> None:
        if self.display:
            self.do_open()

    def sort_by(self, column: str) -> None:
        sort = self.table.locator.sort
        if sort and sort[0][0] == column:
            self.do_sort_turn()
        else:
            self.set_locator(self.table.locator.with_sort(self._first_order(column)))

    def _first_order(self, column: str) -> tuple[str, bool]:
        """Returns a column's initial sort direction: largest numbers first, text from A to Z, or worst states first."""
        found = self.table.schema[column]
        return column, found.weight is None and found.kind in ("share", "number", "duration")

    def do_sort_turn(self) -> None:
        """Reverses the direction of the primary sort column."""
        sort = self.table.locator.sort
        if sort:
            (column, down), *rest = sort
            self.set_locator(self.table.locator.with_sort((column, not down), *rest))
        else:
            self.ctx.show_status(f"no order to reverse: {self.ctx.key_of('sort')} sorts by a column")

    def name_text(self) -> str:
        item = self.table.current
        schema = self.table.schema
        if item is None:
            return ""
        return str(schema[next(key for key in NAMES if key in schema)].value(item, self.ctx.now()) or "")

    def copy_text(self) -> str:
        item = self.table.current
        if item is None:
            return ""
        _, [cells] = VIEWS[self.view].row_texts(
            [item], self.ctx.now(), self.ctx.fleet.my_id, explained=True, zoned=True
        )
        return "  ".join(cell for cell in cells if cell not in ("", formatting.UNKNOWN))

    def shown_rows(self) -> Export | None:
        return export_of(self.view, self.table, self.ctx)

    def sort_text(self) -> str:
        sort = self.table.locator.sort
        names = [typed_column(column, self.view) + (" down" if down else "") for column, down in sort]
        return f"by {', '.join(names)}" if names else ""


def selected_rows[T: ViewRow](view: ConsoleView, row_type: type[T]) -> list[T]:
    """Returns a view's marked rows, or else its selected row. Empty if the view's rows aren't of type `row_type`."""
    rows = view.table.targets() if isinstance(view, TableBased) else []
    return [row for row in rows if isinstance(row, row_type)]
