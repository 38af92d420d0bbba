"""Fits text into terminal cells. Widths are measured in cells, not characters. Pure."""

import unicodedata
from functools import lru_cache

ELLIPSIS = "…"


def char_width(char: str) -> int:
    """Returns a character's width in terminal columns: 0 for combining marks, 2 for wide characters, else 1."""
    if char.isascii():
        return 1
    if unicodedata.category(char) in ("Mn", "Me"):
        return 0
    return 2 if unicodedata.east_asian_width(char) in "WF" else 1


def width(text: str) -> int:
    """Returns the width of `text` in terminal columns."""
    return len(text) if text.isascii() else _wide_width(text)


@lru_cache(8192)
def _wide_width(text: str) -> int:
    return sum(map(char_width, text))


def head(text: str, cells: int) -> str:
    """Returns the longest prefix of `text` that is at most `cells` terminal columns wide."""
    if text.isascii():
        return text[: max(0, cells)]
    used = 0
    for index, char in enumerate(text):
        used += char_width(char)
        if used > cells:
            return text[:index]
    return text


def tail(text: str, cells: int) -> str:
    """Returns the longest suffix of `text` that is at most `cells` terminal columns wide."""
    if text.isascii():
        return text[-cells:] if cells > 0 else ""
    used = 0
    for index in range(len(text) - 1, -1, -1):
        used += char_width(text[index])
        if used > cells:
            return text[index + 1 :]
    return text


def elide(text: str, cells: int, ellipsis: str = ELLIPSIS) -> str:
    """Fits `text` into `cells` by replacing its middle with an ellipsis, because both ends of a name identify it.

    The end gets more room, because names often end in an id.
    """
    if width(text) <= cells:
        return text
    room = cells - width(ellipsis)
    if room <= 0:
        return head(text, cells)
    end = (room * 3 + 4) // 5
    return head(text, room - end) + ellipsis + tail(text, end)


def shorten(text: str, cells: int, ellipsis: str = ELLIPSIS) -> str:
    """Truncates `text` to `cells` at a word boundary, and adds an ellipsis. A very long word is elided instead."""
    if width(text) <= cells:
        return text
    prefix = head(text, cells - width(ellipsis) - 1)
    splits_word = text[len(prefix) : len(prefix) + 1] not in ("", " ")
    if splits_word:
        prefix = prefix[: max(0, prefix.rfind(" "))]
        if width(prefix) < cells // 3:
            # Dropping the whole word would waste most of the room, so include as much of it as fits.
            word, *rest = text[len(prefix) :].split(maxsplit=1)
            prefix = f"{prefix} " if prefix else ""
            suffix = ellipsis if rest else ""
            room = cells - width(prefix) - width(suffix)
            if width(word) <= room:
                return prefix + word + suffix
            return prefix + elide(word, room + width(suffix), ellipsis)
    return f"{prefix.rstrip()} {ellipsis}" if prefix.strip() else elide(text, cells, ellipsis)


def shorten_reason(text: str, cells: int, ellipsis: str = ELLIPSIS) -> str:
    """Shortens a colon-separated reason to `cells`, preferably keeping the last part, which names the cause.

    For example, `web crashed: exit status 3: no such file` becomes `web crashed: … no such file`. Several reasons
    joined by semicolons are truncated at the end.
    """
    if width(text) <= cells:
        return text
    if "; " in text:
        return shorten(text, cells, ellipsis)
    first, *parts = text.split(": ")
    for count in range(len(parts) - 2, -1, -1):
        candidate = f"{': '.join([first, *parts[:count]])}: {ellipsis} {parts[-1]}"
        if width(candidate) <= cells:
            return candidate
    return shorten(text, cells, ellipsis)


def pad(text: str, cells: int, right: bool = False) -> str:
    """Pads `text` with spaces to `cells` terminal columns, right-aligned if `right` is True.

    Wider text is shortened with an ellipsis.
    """
    used = width(text)
    if used > cells:
        text = elide(text, cells)
        used = width(text)
    blank = " " * (cells - used)
    return blank + text if right else text + blank


def wrap(text: str, cells: int) -> list[str]:
    """Wraps `text` at word boundaries into lines of at most `cells`. Words longer than a line are split."""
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
    """Splits `text` into pieces of at most `cells`, preserving all whitespace.

    A piece ends after a space if that shortens it by less than half.
    """
    cells = max(1, cells)
    pieces = []
    while len(text) > 1 and width(text) > cells:
        piece = head(text, cells) or text[:1]
        word_start = piece.rfind(" ") + 1
        if text[len(piece)] != " " and word_start * 2 > len(piece):
            piece = piece[:word_start]
        pieces.append(piece)
        text = text[len(piece) :]
    return [*pieces, text]
