"""The help of a view: a summary of the keys, then every action, filter, symbol and column."""

from collections.abc import Sequence
from itertools import batched, chain

from textual.app import ComposeResult

from agent.text.safe_text import pad, width
from agent.views.drawing.spans import Line, line_text, line_width
from agent.views.lists.daemons import STATE_ROLES as DAEMON_ROLES
from tui.console.dialogs.base import Command, TextDialog, heading
from tui.console.dialogs.controls import TextInput, paragraph
from tui.console.keymap import BASIC_ACTIONS, GROUPS, Action, key_sign, row_actions

FILTER_EXAMPLE = "fleet state:degraded cpu>80 sort:-cpu @beta"
FILTER_SYNTAX = (
    'All words must match; /regex/; !not; column:value, with a comma for or; "quoted text"; column>n with '
    "percent, 30s, 5m; tag.zone=x; sort:column or sort:-column; @mesh."
)
TERM_CELLS = 13
"""The width of the keys or column name before a description."""
GRID_KEY_CELLS = 5
GRID_CELLS = 18

type Sections = dict[str, list[Line]]


class Help(TextDialog):
    """The help dialog. `/` starts a search in it. Esc ends the search, or else closes the dialog."""

    DEFAULT_CSS = "Help { min-height: 90%; } Help > TextInput { margin-bottom: 1; }"

    def __init__(
        self, title: str, actions: Sequence[Action], view: str, columns: Sequence[tuple[str, str]]
    ) -> None:
        """Creates the help for one view. `columns` has the name and description of each of the view's columns."""
        super().__init__(f"Help · {title}", self._lines, width=100)
        self.note = "↑↓ PgUp PgDn scroll"
        self._actions = actions
        self._view = view
        self._columns = columns
        self._search = TextInput(placeholder="Search the help")
        self._search.display = False

    def compose_body(self) -> ComposeResult:
        yield self._search
        yield self.body

    def commands(self) -> Sequence[Command]:
        if self._search.display:
            return [Command("escape", "end search", self._toggle_search)]
        return [Command("/", "search", self._toggle_search), *super().commands()]

    def _toggle_search(self) -> None:
        self._search.clear()
        self._search.display = not self._search.display
        self.body.navigate("home")

    def focus_target(self) -> TextInput | None:
        return self._search if self._search.display else None

    def handle_other_key(self, key: str, character: str | None) -> None:
        if not self._search.display:
            super().handle_other_key(key, character)
        elif key in ("home", "end") or not self.body.navigate(key):
            self._search.edit(key, character)

    def paste(self, text: str) -> None:
        if self._search.display:
            self._search.paste(text)

    def _lines(self, cells: int) -> list[Line]:
        sections = {} if self._search.display else self._summary(cells)
        sections |= self._reference(cells)
        lines: list[Line] = []
        for title, content in sections.items():
            if content:
                lines += [heading(title, cells - 1), *content, []]
        return lines[:-1] or [[("no matches in the help", "soft")]]

    def _summary(self, cells: int) -> Sections:
        """Returns the main keys in a grid that fits on the first screen at 80×24."""
        by_id = {action.id: action for action in self._actions}
        groups = {
            "Basics": [by_id[name] for name in BASIC_ACTIONS if name in by_id],
            "Selected row": [
                action for action in row_actions(self._actions) if action.id not in BASIC_ACTIONS
            ],
            "Views": [action for action in self._actions if action.id.startswith("view_")],
        }
        sections = {title: self._key_grid(actions, cells) for title, actions in groups.items()}
        others = sorted(action.id.removeprefix("view_") for action in groups["Views"] if not action.keys)
        if others:
            command = "".join(self._key_names(by_id["command"])[:1]).rjust(GRID_KEY_CELLS)
            sections["Views"] += paragraph(" ".join(others), cells - 1, "text", [(f"{command} ", "key")])
        return sections

    def _key_grid(self, actions: Sequence[Action], cells: int) -> list[Line]:
        entries: list[Line] = []
        for action in actions:
            if action.keys:
                key = self._key_names(action)[0].rjust(GRID_KEY_CELLS)
                label = f" {action.label} ".ljust(GRID_CELLS - width(key))
                entries.append([(key, "key"), (label, "text")])
        per_row = max(1, cells // max(map(line_width, entries), default=GRID_CELLS))
        return [list(chain(*row)) for row in batched(entries, per_row)]

    def _reference(self, cells: int) -> Sections:
        """Returns the help sections on actions, filters, symbols and columns, narrowed by any search text."""
        sections: Sections = {group: [] for group in GROUPS}
        for action in self._actions:
            keys = " ".join(self._key_names(action)) or f":{action.label.lower()}"
            if self._matches(keys, action.label, action.about):
                sections[action.group] += _definition(keys, "key", action.about, cells)
        if self._matches(FILTER_EXAMPLE, FILTER_SYNTAX):
            indent: Line = [("  ", "text")]
            sections["Filters: for /, :, `qd view` and bookmarks"] = [
                *paragraph(FILTER_EXAMPLE, cells, "name", indent),
                *paragraph(FILTER_SYNTAX, cells, "text", indent),
            ]
        sections["Symbols"] = [line for line in self._state_symbols() if self._matches(line_text(line))]
        columns: list[Line] = []
        for name, about in self._columns:
            if self._matches(name, about):
                columns += _definition(name, "name", about, cells)
        sections["Columns of this view"] = columns
        return sections

    def _key_names(self, action: Action) -> list[str]:
        return [key_sign(key, self.look.glyphs.name == "ascii") for key in action.keys]

    def _matches(self, *texts: str) -> bool:
        """Returns True if the texts together contain every search word."""
        combined = " ".join(texts).lower()
        return all(word in combined for word in self._search.value.lower().split())

    def _state_symbols(self) -> list[Line]:
        glyphs = self.look.glyphs
        if self._view == "daemons":
            return [
                [(f"  {symbol}  ", DAEMON_ROLES.get(state, "text")), (state.replace("_", " "), "text")]
                for state, symbol in glyphs.daemons.items()
            ]
        if self._view in ("fleet", "map", "events"):
            return [[(f"  {symbol}  ", state), (state, "text")] for state, symbol in glyphs.states.items()]
        return []


def _definition(term: str, role: str, description: str, cells: int) -> list[Line]:
    return paragraph(description, cells - 1, lead=[(f"  {pad(term, TERM_CELLS)} ", role)])
