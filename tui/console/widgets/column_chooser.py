"""The panel that selects and orders the columns of a view."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from agent.views.safe_text import pad, shorten
from agent.views.spans import Line
from tui.console.widgets.panel import Dialog, highlight

Keys = Sequence[str]


class ColumnList(Dialog):
    """Space shows or hides the selected column; left and right move it. Every change is shown at once."""

    wish = 84

    def __init__(
        self,
        view: str,
        known: Sequence[tuple[str, str]],
        shown: Keys,
        usual: Keys,
        show: Callable[[Keys], None],
        keep: Callable[[Keys], None],
        undo: Callable[[], None],
    ) -> None:
        """Takes in `known` (key, description) of every column, in `shown` the current ones in order, in `usual` the
        defaults."""
        self.title = f"Columns of {view}"
        self._abouts = dict(known)
        self._usual = list(usual)
        self._show, self._keep, self._undo = show, keep, undo
        self._order = [*shown, *(key for key in self._abouts if key not in shown)]
        self._taken = set(shown)
        self._changed = False
        self.at = 0

    @property
    def taken(self) -> list[str]:
        """Returns the chosen columns in order."""
        return [key for key in self._order if key in self._taken]

    def body(self, cells: int) -> list[Line]:
        self.cursor_line = self.at
        lines: list[Line] = []
        for at, key in enumerate(self._order):
            line: Line = [("[x] " if key in self._taken else "[ ] ", "key"), (pad(key, 14), "name")]
            line.append((shorten(self._abouts[key], max(1, cells - 18)), "soft"))
            lines.append(highlight(line) if at == self.at else line)
        return lines

    def foot(self, cells: int) -> list[Line]:
        keys = [
            ("Space", "shows"),
            ("←→", "moves"),
            ("0", "default"),
            ("Enter", "keeps"),
            ("Esc", "cancel"),
        ]
        line: Line = []
        for key, label in keys:
            line += [(key, "key"), (f" {label}   ", "text")]
        return [[], line]

    def key(self, key: str, character: str | None) -> bool:
        if key == "escape":
            self._undo()
            return False
        if key == "enter":
            if self._changed:
                self._keep([] if self.taken == self._usual else self.taken)
            return False
        if key in ("up", "down", "k", "j"):
            self.at = max(0, min(len(self._order) - 1, self.at + (1 if key in ("down", "j") else -1)))
            return True
        if key == "space":
            self._taken ^= {self._order[self.at]}
            if not self._taken:
                self._taken = {self._order[self.at]}
        elif key in ("left", "right", "h", "l"):
            to = self.at + (1 if key in ("right", "l") else -1)
            if not 0 <= to < len(self._order):
                return True
            self._order[self.at], self._order[to] = self._order[to], self._order[self.at]
            self.at = to
        elif character == "0":
            self._order = [*self._usual, *(key for key in self._abouts if key not in self._usual)]
            self._taken = set(self._usual)
        else:
            return True
        self._changed = True
        self._show([] if self.taken == self._usual else self.taken)
        return True
