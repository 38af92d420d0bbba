"""Lists with a checkbox in each row. Textual's `SelectionList` shows the state by colour alone, so these use text."""

from collections.abc import Callable, Sequence
from functools import partial

from agent.text.safe_text import elide, pad, width
from agent.views.drawing.spans import Line
from agent.views.registry import typed_column
from tui.console.dialogs.base import Command, ListDialog

MIN_NAME_CELLS = 12
RESERVED_CELLS = 30
"""Columns that long names leave for frame, checkbox and description."""


class Checklist(ListDialog):
    """A dialog with a list of (name, description) items, which the user checks or unchecks with Space or a click."""

    preferred_width = 88

    def __init__(self, title: str, items: Sequence[tuple[str, str]]) -> None:
        super().__init__(title)
        self.descriptions = dict(items)
        self.order = list(self.descriptions)
        self.checked: set[str] = set()

    @property
    def chosen(self) -> list[str]:
        """The checked names, in list order."""
        return [name for name in self.order if name in self.checked]

    def activate(self, index: int) -> None:
        self.checked ^= {self.order[index]}

    def update_content(self) -> None:
        longest = max(map(width, self.order))
        name_cells = min(longest, max(MIN_NAME_CELLS, self.outer_width - RESERVED_CELLS))
        self.rows.show_rows([self._row(name, name_cells) for name in self.order], self.rows.highlighted or 0)
        self.note = f"{len(self.checked)} of {len(self.order)} selected"

    def label(self, name: str) -> str:
        return name

    def _row(self, name: str, name_cells: int) -> Line:
        checkbox = ("[x] ", "key") if name in self.checked else ("[ ] ", "soft")
        return [
            checkbox,
            (pad(elide(self.label(name), name_cells), name_cells + 2), "name"),
            (self.descriptions[name], "soft"),
        ]


class Pick(Checklist):
    """A dialog in which the user selects one or more items. Enter passes their names to `done`."""

    def __init__(
        self, title: str, items: Sequence[tuple[str, str]], done: Callable[[list[str]], None]
    ) -> None:
        super().__init__(title, items)
        self._done = done

    def commands(self) -> Sequence[Command]:
        return [
            Command("enter", "continue", self._submit),
            Command("space", "select", self.activate_highlighted),
            Command("*", "all", self._toggle_all),
            Command("escape", "cancel", self.close),
        ]

    def _toggle_all(self) -> None:
        everything = set(self.order)
        self.checked = set() if self.checked == everything else everything

    def _submit(self) -> None:
        if not self.checked:
            self.error = "nothing selected: Space selects the row under the cursor"
            return
        self.close()
        self._done(self.chosen)


class ColumnList(Checklist):
    """Chooses and orders the columns of a view, with a preview of each change."""

    def __init__(
        self,
        view: str,
        columns: Sequence[tuple[str, str]],
        shown: Sequence[str],
        defaults: Sequence[str],
        preview: Callable[[Sequence[str]], None],
        save: Callable[[Sequence[str]], None],
        undo: Callable[[], None],
    ) -> None:
        """Creates the dialog from the (key, description) of each available column.

        `preview` is called after each change and `save` on Enter, with the chosen column keys, or an empty list for the
        defaults. `undo` reverts the preview if the user cancels.
        """
        super().__init__(f"Columns of {view}", columns)
        self._view = view
        self._defaults = list(defaults)
        self._preview = preview
        self._save = save
        self._undo = undo
        self._changed = False
        self._select(shown)

    def commands(self) -> Sequence[Command]:
        return [
            Command("enter", "save", self._submit),
            Command("space", "show", self.activate_highlighted),
            Command("left", "move", partial(self._move, -1)),
            Command("right", "move", partial(self._move, 1)),
            Command("0", "default", self._reset),
            Command("escape", "cancel", partial(self.close_and_run, self._undo)),
        ]

    def handle_other_key(self, key: str, character: str | None) -> None:
        if key in ("h", "l"):
            self._move(1 if key == "l" else -1)
        else:
            super().handle_other_key(key, character)

    def activate(self, index: int) -> None:
        is_only_column = self.checked == {self.order[index]}
        if not is_only_column:
            super().activate(index)
            self._show_change()

    def label(self, name: str) -> str:
        return typed_column(name, self._view)

    def _select(self, keys: Sequence[str]) -> None:
        self.order = [*keys, *(key for key in self.descriptions if key not in keys)]
        self.checked = set(keys)

    def _move(self, step: int) -> None:
        index = self.rows.highlighted or 0
        if 0 <= index + step < len(self.order):
            self.order.insert(index + step, self.order.pop(index))
            self.rows.highlighted = index + step
            self._show_change()

    def _reset(self) -> None:
        self._select(self._defaults)
        self._show_change()

    def _custom_columns(self) -> list[str]:
        return [] if self.chosen == self._defaults else self.chosen

    def _show_change(self) -> None:
        self._changed = True
        self._preview(self._custom_columns())

    def _submit(self) -> None:
        self.close()
        if self._changed:
            self._save(self._custom_columns())
