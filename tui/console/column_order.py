"""Stores which columns the user chose for each view, and in which order, across console sessions."""

from collections.abc import Sequence

from agent.views.tables.table import HIDDEN_FACT, Table, select_columns
from tui.console.context import ConsoleContext
from tui.console.messages import OpenDialog
from tui.console.preference_file import read_lines, write_lines
lazy from tui.console.dialogs.checklists import ColumnList
lazy from tui.console.screens.base_view import ConsoleView
lazy from tui.console.widgets.table_view import TableView


class ColumnOrder:
    """The columns that the user chose for each view.

    They are saved in a file with one line per view: the view's name and then its columns, as in `fleet name state cpu`.
    """

    def __init__(self, ctx: ConsoleContext) -> None:
        self.ctx = ctx
        bookmarks = ctx.options.bookmarks
        self._path = bookmarks.with_name("columns") if bookmarks else None
        self._chosen: dict[str, list[str]] = {}
        for line in read_lines(self._path):
            view_name, *columns = line.split()
            self._chosen[view_name] = columns

    def apply(self, view: ConsoleView) -> None:
        """Applies the chosen columns to a new view."""
        table = getattr(view, "table", None)
        if isinstance(table, Table) and view.view in self._chosen:
            table.chosen_columns = select_columns(table.columns, self._chosen[view.view]) or None

    def ask(self, view: ConsoleView) -> None:
        """Opens the dialog for choosing the columns of `view`. Each change is previewed in the view."""
        grid: TableView[object] | None = getattr(view, "grid", None)
        if grid is None:
            self.ctx.show_status("this view has no columns")
            return
        table = grid.table
        before = table.chosen_columns

        def preview(keys: Sequence[str]) -> None:
            table.chosen_columns = select_columns(table.columns, keys) or None
            grid.relayout()

        def save(keys: Sequence[str]) -> None:
            preview(keys)
            self._chosen.pop(view.view, None)
            if keys:
                self._chosen[view.view] = list(keys)
            lines = [" ".join([view_name, *columns]) for view_name, columns in self._chosen.items()]
            caveat = write_lines(self._path, lines)
            self.ctx.show_status(f"columns of {view.view} saved {caveat or 'as the default'}")

        def undo() -> None:
            table.chosen_columns = before
            grid.relayout()

        available = [(column.key, column.about) for column in table.columns]
        shown = [column.key for column in before] if before else [place.column.key for place in grid.placed]
        defaults = [column.key for column in table.columns if column.needs != HIDDEN_FACT]
        self.ctx.post(OpenDialog(ColumnList(view.view, available, shown, defaults, preview, save, undo)))
