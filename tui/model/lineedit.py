"""Edits one line of text with a caret."""

from __future__ import annotations

from dataclasses import dataclass

from agent.core.safe_text import clean, width
from agent.views.spans import Line

CHARS_MAX = 500


@dataclass
class LineEdit:
    """Holds the text and the caret."""

    text: str = ""
    caret: int = 0

    def set(self, text: str) -> None:
        self.text = text
        self.caret = len(text)

    def insert(self, text: str) -> None:
        """Inserts typed or pasted text, without control characters."""
        text = clean(text)[: CHARS_MAX - len(self.text)]
        self.text = self.text[: self.caret] + text + self.text[self.caret :]
        self.caret += len(text)

    def key(self, key: str, character: str | None) -> bool:
        """Edits by one key, with the keys of a shell. Returns False if the key doesn't edit."""
        text, at = self.text, self.caret
        if key in ("backspace", "ctrl+h"):
            if at:
                self.text, self.caret = text[: at - 1] + text[at:], at - 1
        elif key in ("delete", "ctrl+d"):
            self.text = text[:at] + text[at + 1 :]
        elif key in ("left", "ctrl+b"):
            self.caret = max(0, at - 1)
        elif key in ("right", "ctrl+f"):
            self.caret = min(len(text), at + 1)
        elif key in ("home", "ctrl+a"):
            self.caret = 0
        elif key in ("end", "ctrl+e"):
            self.caret = len(text)
        elif key == "ctrl+u":
            self.text, self.caret = text[at:], 0
        elif key == "ctrl+k":
            self.text = text[:at]
        elif key == "ctrl+w":
            start = len(text[:at].rstrip().rpartition(" ")[0])
            start += start > 0
            self.text, self.caret = text[:start] + text[at:], start
        elif character is not None and character.isprintable():
            self.insert(character)
        else:
            return False
        return True

    def spans(self, cells: int, role: str = "text") -> Line:
        """Returns the line with its caret, scrolled so that the caret is visible."""
        start = 0
        while width(self.text[start : self.caret]) > max(1, cells - 2):
            start += 1
        under = self.text[self.caret : self.caret + 1] or " "
        return [
            (self.text[start : self.caret], role),
            (under, "caret"),
            (self.text[self.caret + 1 :], role),
        ]
