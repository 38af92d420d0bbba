"""The columns of each view and their order, as the user chose them, stored for the next console."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from agent.process.home.home import write_private
from agent.process.system.textfiles import decode_text
from agent.views.table import HIDDEN_FACT, Table, select_columns
from tui.console.widgets.column_chooser import ColumnList

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp
    from tui.console.widgets.table_view import TableView


class ColumnOrder:
    """The choices, stored in a file of this home: a line for each view, `fleet name state cpu`."""

    def __init__(self, app: QuarterdeckApp, path: Path | None) -> None:
        self._app = app
        self._path = path
        self._chosen: dict[str, list[str]] = {}
        with contextlib.suppress(OSError):
            for line in decode_text(path.read_bytes(), "replace").splitlines() if path is not None else ():
                if words := line.split():
                    self._chosen[words[0]] = words[1:]

    def dress(self, view: Any) -> None:
        """Applies the chosen columns to a new view."""
        if isinstance(table := getattr(view, "table", None), Table) and view.view in self._chosen:
            table.chosen_columns = select_columns(table.columns, self._chosen[view.view]) or None

    def ask(self) -> None:
        """Opens the list of columns for the current view, which changes at once."""
        view: Any = self._app.view_shown()
        grid: TableView | None = getattr(view, "grid", None)
        if grid is None:
            self._app.say("this view has no columns")
            return
        table = grid.table
        before = table.chosen_columns

        def show(keys: Sequence[str]) -> None:
            table.chosen_columns = select_columns(table.columns, keys) or None
            grid.relayout()

        def keep(keys: Sequence[str]) -> None:
            show(keys)
            self._chosen.pop(view.view, None)
            if keys:
                self._chosen[view.view] = list(keys)
            self._app.say(f"columns of {view.view}{self._write()}")

        def undo() -> None:
            table.chosen_columns = before
            grid.relayout()

        usual = [column.key for column in table.columns if column.needs != HIDDEN_FACT]
        now = [column.key for column in before] if before else [place.column.key for place in grid.placed]
        known = [(column.key, column.about) for column in table.columns]
        self._app.open_panel(ColumnList(view.view, known, now, usual, show, keep, undo))

    def _write(self) -> str:
        if self._path is None:
            return ": as chosen, for this session"
        lines = "".join(f"{' '.join([view, *keys])}\n" for view, keys in self._chosen.items())
        try:
            write_private(self._path, lines.encode())
        except OSError as why:
            return f": as chosen, for this session only: {why.strerror} ({self._path})"
        return ": as chosen, from now on"
