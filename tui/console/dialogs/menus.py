"""Lists of actions: the menu of the selected row, and the palette of all actions."""

from collections.abc import Callable, Sequence

from textual.app import ComposeResult

from agent.text.safe_text import pad, shorten, width
from agent.views.drawing.spans import Line
from tui.console.dialogs.base import FRAME_CELLS, Command, ListDialog, heading
from tui.console.dialogs.controls import TextInput
from tui.console.keymap import Action, key_sign

LIST_GUTTER = 2
"""Columns for a list's left margin and scrollbar."""


class ActionList(ListDialog):
    """A list of actions with their keys. Running one closes the dialog."""

    closes_on_outside_click = True
    preferred_width = 110

    def __init__(
        self, title: str, actions: Sequence[Action], run: Callable[[Action], None], *, wraps: bool = False
    ) -> None:
        super().__init__(title, wraps=wraps)
        self.actions = actions
        self._run_action = run
        self._key_cells = max(width(self._key_name(action)) for action in actions) + 2
        self._label_cells = max(len("Advanced"), *(width(action.label) for action in actions)) + 2

    def commands(self) -> Sequence[Command]:
        return [Command("enter", "choose", self.activate_highlighted), *super().commands()]

    @property
    def row_width(self) -> int:
        return self.outer_width - FRAME_CELLS - LIST_GUTTER

    def _key_name(self, action: Action) -> str:
        return key_sign(action.keys[0], self.look.glyphs.name == "ascii") if action.keys else ""

    def row_for(self, action: Action) -> Line:
        return self.format_row(self._key_name(action), action.label, action.about)

    def format_row(self, key: str, label: str, about: str) -> Line:
        about_cells = max(1, self.row_width - self._key_cells - self._label_cells)
        if width(about) > about_cells:
            about = about.partition(";")[0]
        return [
            (pad(key, self._key_cells), "key"),
            (pad(label, self._label_cells), "name"),
            (shorten(about, about_cells), "soft"),
        ]

    def choose(self, action: Action) -> None:
        self.close()
        self._run_action(action)


class Menu(ActionList):
    """A menu of the actions for the selected rows. The user runs one with its shortcut, Enter or a click.

    The advanced actions start collapsed, but their shortcuts work anyway.
    """

    def __init__(
        self,
        title: str,
        relevant: Sequence[Action],
        advanced: Sequence[Action],
        run: Callable[[Action], None],
    ) -> None:
        super().__init__(title, [*relevant, *advanced], run, wraps=True)
        self._relevant = relevant
        self._advanced = advanced
        self._is_expanded = not relevant

    def _key_name(self, action: Action) -> str:
        # In a menu, Enter runs the highlighted row instead.
        return "" if action.keys[:1] == ("enter",) else super()._key_name(action)

    def _entries(self) -> list[Action | None]:
        """Returns the action of each row, and None for the "Advanced" row."""
        entries: list[Action | None] = list(self._relevant)
        if self._advanced:
            entries.append(None)
        if self._is_expanded:
            entries += self._advanced
        return entries

    def _advanced_row(self) -> Line:
        if self._is_expanded:
            return heading("Advanced", self.row_width)
        return self.format_row("›", "Advanced", ", ".join(action.label for action in self._advanced))

    def update_content(self) -> None:
        rows = [
            self._advanced_row() if action is None else self.row_for(action) for action in self._entries()
        ]
        self.rows.show_rows(rows, self.rows.highlighted or 0)

    def activate(self, index: int) -> None:
        action = self._entries()[index]
        if action is None:
            self._is_expanded = not self._is_expanded
        else:
            self.choose(action)

    def handle_other_key(self, key: str, character: str | None) -> None:
        for action in self.actions:
            if key in action.keys or character in action.keys:
                self.choose(action)
                return
        if character in ("q", "."):
            self.close()
        elif key in ("left", "right"):
            self._is_expanded = key == "right"
        else:
            super().handle_other_key(key, character)


class Palette(ActionList):
    """The command palette: a list of all actions, filtered by what the user types."""

    DEFAULT_CSS = """
    Palette.-inset { min-height: 70%; max-height: 70%; }
    Palette > TextInput { margin-bottom: 1; }
    """

    def __init__(self, actions: Sequence[Action], run: Callable[[Action], None]) -> None:
        super().__init__("Actions", actions, run)
        self._input = TextInput(placeholder="Type to find an action")
        self._query = ""
        self._matches = list(actions)

    def compose_body(self) -> ComposeResult:
        yield self._input
        yield self.rows

    def focus_target(self) -> TextInput:
        return self._input

    def update_content(self) -> None:
        cursor = self.rows.highlighted or 0
        if self._input.value != self._query:
            self._query = self._input.value
            self._matches = matching_actions(self.actions, self._query)
            cursor = 0
        self.rows.show_rows([self.row_for(action) for action in self._matches], cursor)
        self.note = f"{len(self._matches)} of {len(self.actions)}" if self._matches else "no action matches"

    def activate(self, index: int) -> None:
        self.choose(self._matches[index])

    def handle_other_key(self, key: str, character: str | None) -> None:
        if key == "ctrl+p":
            self.close()
        elif key in ("home", "end") or not self.rows.navigate(key):
            self._input.edit(key, character)

    def paste(self, text: str) -> None:
        self._input.paste(text)


def matching_actions(actions: Sequence[Action], query: str) -> list[Action]:
    """Returns the actions that mention every word of the query; first those whose label starts with it."""
    words = query.lower().split()
    if not words:
        return list(actions)
    matches = [
        action
        for action in actions
        if all(word in f"{action.id} {action.label} {action.about}".lower() for word in words)
    ]
    return sorted(matches, key=lambda action: not action.label.lower().startswith(words[0]))
