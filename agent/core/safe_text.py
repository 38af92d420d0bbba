"""Cleans text from other machines and fits it into terminal cells.

Names and reasons come from strangers. `clean` removes all that could move a cursor, change a colour or turn
the reading direction, before any other code sees the text. Widths are counted in terminal cells, not in
characters.
"""

from __future__ import annotations

import unicodedata
from functools import lru_cache

from agent.process.host_text import host_text

_DROPPED = frozenset({"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"})
ELLIPSIS = "…"


def clean(value: object) -> str:
    """Returns `value` as one line without control, format or unassigned characters. Tabs and newlines become
    spaces, and a byte that is not UTF-8 becomes `\\xe9`."""
    text = value if isinstance(value, str) else "" if value is None else str(value)
    if text.isascii() and text.isprintable():
        return text
    kept = []
    for char in host_text(text):
        if char in "\n\r\t":
            kept.append(" ")
        elif unicodedata.category(char) not in _DROPPED:
            kept.append(char)
    return "".join(kept)


def char_width(char: str) -> int:
    """Returns the cells of one character: 0 for combining marks, 2 for wide ones, else 1."""
    if char.isascii():
        return 1
    if unicodedata.category(char) in ("Mn", "Me"):
        return 0
    return 2 if unicodedata.east_asian_width(char) in "WF" else 1


def width(text: str) -> int:
    """Returns the cells that `text` takes on a terminal."""
    return len(text) if text.isascii() else _wide_width(text)


@lru_cache(8192)
def _wide_width(text: str) -> int:
    return sum(map(char_width, text))


def head(text: str, cells: int) -> str:
    """Returns the longest start of `text` that fits into `cells`."""
    if text.isascii():
        return text[: max(0, cells)]
    used = 0
    for at, char in enumerate(text):
        used += char_width(char)
        if used > cells:
            return text[:at]
    return text


def tail(text: str, cells: int) -> str:
    """Returns the longest end of `text` that fits into `cells`."""
    if text.isascii():
        return text[len(text) - cells :] if cells > 0 else ""
    used = 0
    for at in range(len(text) - 1, -1, -1):
        used += char_width(text[at])
        if used > cells:
            return text[at + 1 :]
    return text


def elide(text: str, cells: int, ellipsis: str = ELLIPSIS) -> str:
    """Returns `text` without its middle if it is longer than `cells`, because both ends of a name identify
    it.

    The end gets more room, because ids stand there.
    """
    if width(text) <= cells:
        return text
    room = cells - width(ellipsis)
    if room <= 0:
        return head(text, cells)
    end = (room * 3 + 4) // 5
    return head(text, room - end) + ellipsis + tail(text, end)


def shorten(text: str, cells: int, ellipsis: str = ELLIPSIS) -> str:
    """Returns `text`, cut after a word with an ellipsis if it is longer than `cells`. A very long word is cut
    inside."""
    if width(text) <= cells:
        return text
    kept = head(text, cells - width(ellipsis) - 1)
    if text[len(kept) : len(kept) + 1] not in ("", " "):
        kept = kept[: max(0, kept.rfind(" "))]
        if width(kept) < cells // 3:
            word, *more = text[len(kept) :].split(maxsplit=1)
            kept, end = f"{kept} " if kept else "", ellipsis if more else ""
            room = cells - width(kept) - width(end)
            return kept + (
                f"{word}{end}" if width(word) <= room else elide(word, room + width(end), ellipsis)
            )
    return f"{kept.rstrip()} {ellipsis}" if kept.strip() else elide(text, cells, ellipsis)


def shorten_reason(text: str, cells: int, ellipsis: str = ELLIPSIS) -> str:
    """Returns `web crashed: … no such file` for `web crashed: exit status 3: no such file`.

    A long reason keeps its last part, because the cause stands there. Of several reasons the first is kept.
    """
    if width(text) <= cells:
        return text
    if "; " in text:
        return shorten(text, cells, ellipsis)
    first, *parts = text.split(": ")
    for count in range(len(parts) - 2, -1, -1):
        kept = f"{': '.join([first, *parts[:count]])}: {ellipsis} {parts[-1]}"
        if width(kept) <= cells:
            return kept
    return shorten(text, cells, ellipsis)


def pad(text: str, cells: int, right: bool = False) -> str:
    """Returns `text` filled with blanks to `cells`, on its left if `right` is true. Longer text is cut."""
    used = width(text)
    if used > cells:
        text = elide(text, cells)
        used = width(text)
    blank = " " * (cells - used)
    return blank + text if right else text + blank


def wrap(text: str, cells: int) -> list[str]:
    """Returns `text` in lines of at most `cells`, broken between words. A word longer than a line is broken
    inside."""
    cells = max(1, cells)
    lines: list[str] = []
    line = ""
    for word in text.split():
        while width(word) > cells:
            if line:
                lines.append(line)
                line = ""
            part = head(word, cells) or word[:1]
            lines.append(part)
            word = word[len(part) :]
        if not word:
            continue
        joined = f"{line} {word}" if line else word
        if width(joined) > cells:
            lines.append(line)
            line = word
        else:
            line = joined
    return [*lines, line] if line or not lines else lines


def fold(text: str, cells: int) -> list[str]:
    """Returns `text` in pieces of at most `cells`, which give `text` again when joined.

    A piece ends after a blank if that costs less than half of it.
    """
    cells = max(1, cells)
    pieces = []
    while width(text) > cells:
        piece = head(text, cells) or text[:1]
        if text[len(piece)] != " " and (at := piece.rfind(" ") + 1) * 2 > len(piece):
            piece = piece[:at]
        pieces.append(piece)
        text = text[len(piece) :]
    return [*pieces, text]
