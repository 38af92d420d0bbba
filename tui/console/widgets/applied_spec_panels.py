"""Panels for specs that were applied: the list of them, and what one of them changed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from agent.core.formatting import UNKNOWN, date
from agent.core.safe_text import clean, elide, pad, shorten, width, wrap
from agent.views.spans import Line
from tui.console.widgets.panel import Dialog, highlight
from tui.console.widgets.spec_panels import Key, key_lines
from tui.model.spec_change import changed_lines, text_lines

if TYPE_CHECKING:
    from agent.core.lists.specs import ListedSpec

OPERATOR_CELLS = 20
PAGE_ROWS = 10


class AppliedSpecList(Dialog):
    """The specs of a mesh, newest first. Enter opens one."""

    wish = 110

    def __init__(
        self, title: str, specs: Sequence[ListedSpec], at: int, chosen: Callable[[int], None]
    ) -> None:
        self.title = title
        self._specs = specs
        self._chosen = chosen
        self.at = at

    def body(self, cells: int) -> list[Line]:
        self.cursor_line = self.at
        wide = min(OPERATOR_CELLS, max(width(clean(spec.by)) for spec in self._specs))
        lines: list[Line] = []
        for at, spec in enumerate(self._specs):
            line: Line = [
                (f"{date(spec.at_ms, year=False)}  ", "text"),
                (pad(elide(clean(spec.by), wide), wide), "name"),
                ("  in force  " if spec.in_force else "  ", "ok"),
            ]
            room = max(1, cells - sum(width(text) for text, _ in line))
            line.append((shorten(clean(spec.changes or UNKNOWN), room), "text"))
            lines.append(highlight(line) if at == self.at else line)
        return lines

    def foot(self, cells: int) -> list[Line]:
        return [[], [("Enter", "key"), (" what it changed   ", "text"), ("Esc", "key"), (" closes", "text")]]

    def key(self, key: str, character: str | None) -> bool:
        last = len(self._specs) - 1
        steps = {"up": -1, "k": -1, "down": 1, "j": 1, "pageup": -PAGE_ROWS, "pagedown": PAGE_ROWS}
        steps |= {"home": -last, "g": -last, "end": last, "G": last}
        if key == "enter":
            self._chosen(self.at)
            return True
        self.at = max(0, min(last, self.at + steps.get(key, 0)))
        return key not in ("escape", "q")


class AppliedSpecPanel(Dialog):
    """Panel with the changes of one spec, or its whole text. `leave` is called at Escape."""

    wish = 120

    def __init__(
        self,
        mesh: str,
        spec: ListedSpec,
        old: str,
        new: str,
        keys: Sequence[Key],
        leave: Callable[[], None] | None,
    ) -> None:
        now = ", in force" if spec.in_force else ""
        self.title = f"Spec of mesh {mesh}, {date(spec.at_ms, year=False)} by {clean(spec.by)}{now}"
        self._summary = clean(spec.changes or "")
        self._changes = changed_lines(old, new)
        self._text: list[Line] = [[(line, "text")] for line in text_lines(new)]
        self._keys = keys
        self._leave = leave
        self._whole = False

    def body(self, cells: int) -> list[Line]:
        if self._whole:
            return self._text
        summary_lines: list[Line] = [[(part, "name")] for part in wrap(self._summary, cells)]
        return [*summary_lines, [], *(self._changes or [[("the same text as the spec before", "soft")]])]

    def foot(self, cells: int) -> list[Line]:
        other = ("t", "what changed" if self._whole else "whole text")
        labels = [*((key, label) for key, label, _ in self._keys), other, ("Esc", "back")]
        return [[], *key_lines(labels, cells)]

    def key(self, key: str, character: str | None) -> bool:
        if character == "t":
            self._whole = not self._whole
            return True
        for wanted, _, run in self._keys:
            if character == wanted:
                run()
                return True
        if key in ("escape", "q") and self._leave is not None:
            self._leave()
            return True
        return key not in ("escape", "enter", "q")
