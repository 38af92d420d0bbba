"""Panels for a spec: its text, and a preview of what a new one changes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from agent.core.safe_text import width, wrap
from agent.views.spans import Line
from tui.console.widgets.panel import Dialog
from tui.model.lineedit import LineEdit
from tui.model.spec_change import StoppedDaemons, forecast_lines

Key = tuple[str, str, Callable[[], None]]
"""A key, its label, and what it does. The panel stays open until that closes it or opens another one."""


def key_lines(keys: Iterable[tuple[str, str]], cells: int) -> list[Line]:
    """Returns keys with their labels, in as many lines as they need."""
    lines: list[Line] = [[]]
    for key, label in keys:
        if sum(width(text) for text, _ in lines[-1]) + len(key) + len(label) + 1 > cells:
            lines.append([])
        lines[-1] += [(key, "key"), (f" {label}   ", "text")]
    return lines


class SpecText(Dialog):
    """The text of the spec in force, and what can be done with it."""

    wish = 120

    def __init__(self, title: str, lines: Sequence[str], keys: Sequence[Key]) -> None:
        self.title = title
        self._lines = lines
        self._keys = keys

    def body(self, cells: int) -> list[Line]:
        return [[(line, "soft" if line.lstrip().startswith("#") else "text")] for line in self._lines]

    def foot(self, cells: int) -> list[Line]:
        return [[], *key_lines([*((key, label) for key, label, _ in self._keys), ("Esc", "closes")], cells)]

    def key(self, key: str, character: str | None) -> bool:
        for wanted, _, run in self._keys:
            if character == wanted:
                run()
                return True
        return super().key(key, character)


class SpecChange(Dialog):
    """The effects of a new spec on the fleet, and its text. It is applied only after confirmation here."""

    wish = 120

    def __init__(
        self,
        title: str,
        forecast: Sequence[str],
        text: Sequence[Line],
        ending: StoppedDaemons,
        signer: str,
        send: Callable[[], None],
        edit: Callable[[], None] | None,
    ) -> None:
        """`edit` returns to the draft that has this text, if there is one."""
        self.title = title
        self._forecast, self._text, self._ending, self._signer = forecast, text, ending, signer
        self._send, self._edit = send, edit
        self.count = LineEdit()
        self.error = ""

    def body(self, cells: int) -> list[Line]:
        lines: list[Line] = [[("! ", "hot"), (self._ending.text, "hot")]] if self._ending.text else []
        lines += forecast_lines(self._forecast, cells)
        return [*lines, [], [("the text", "title")], *self._text]

    def foot(self, cells: int) -> list[Line]:
        lines: list[Line] = [[]]
        if self._signer:
            lines += [[(part, "soft")] for part in wrap(f"Signed as {self._signer}.", cells)]
        if self.error:
            lines.append([(self.error, "error")])
        keys = (
            [("e", "continue editing"), ("Esc", "cancel, keep the draft")]
            if self._edit
            else [("Esc", "cancel")]
        )
        if self._ending.count > 1:
            ask = f"Type {self._ending.count}, the number of daemons that stop, to confirm:  "
            lines.append([(ask, "name"), *self.count.spans(8)])
        else:
            keys.insert(0, ("Enter", "apply"))
        lines += key_lines(keys, cells)
        return lines

    def key(self, key: str, character: str | None) -> bool:
        if key == "escape":
            return False
        self.error = ""
        if character == "e" and self._edit is not None:
            self._edit()
            return False
        if key == "enter":
            if self._ending.count > 1 and self.count.text.strip() != str(self._ending.count):
                self.error = f"not sent: type {self._ending.count}"
                self.count.set("")
                return True
            self._send()
            return False
        self.count.key(key, character)
        return True
