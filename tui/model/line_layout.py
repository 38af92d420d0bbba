"""Fits lines of styled text into a given width."""

from collections.abc import Iterable, Sequence

from agent.text.safe_text import wrap
from agent.views.drawing.spans import Line, fit, line_width


def clip(line: Line, cells: int) -> Line:
    """Returns the line, cut with an ellipsis if it is wider than `cells`."""
    if line_width(line) <= cells:
        return line
    if cells <= 0:
        return []
    return [*fit(line, cells - 1), ("…", "soft")]


def as_line(text: str | Line, role: str) -> Line:
    """Converts a string to a styled line with the colour `role`. Returns an already styled line unchanged."""
    if not isinstance(text, str):
        return text
    return [(text, role)] if text else []


def join(parts: Iterable[Line], separator: str = "  ") -> Line:
    """Joins the parts that aren't empty."""
    line: Line = []
    for part in filter(None, parts):
        if line:
            line.append((separator, "soft"))
        line += part
    return line


def join_phrases(*phrases: str | None) -> str:
    """Joins the phrases with commas, skipping empty ones."""
    return ", ".join(filter(None, phrases))


def unindent(line: Line) -> Line:
    """Returns the line without leading blanks."""
    for index, (text, role) in enumerate(line):
        if text.strip():
            return [(text.lstrip(), role), *line[index + 1 :]]
    return []


def centre(line: Line, cells: int) -> Line:
    """Returns the line in the middle of `cells`."""
    line = clip(unindent(line), cells)
    return [(" " * ((cells - line_width(line)) // 2), "text"), *line]


def wrapped(text: str, cells: int, role: str = "text") -> list[Line]:
    """Returns text as wrapped lines, and no lines for empty text."""
    return [[(part, role)] for part in wrap(text, max(2, cells))] if text else []


def labelled_lines(fields: Sequence[tuple[str, str | Line]], cells: int) -> list[Line]:
    """Returns labels and values in two columns. Strings are wrapped, and empty values are omitted."""
    label_cells = max((len(label) for label, _ in fields), default=0) + 2
    lines: list[Line] = []
    for label, value in fields:
        parts = wrapped(value, cells - label_cells) if isinstance(value, str) else [value]
        for index, part in enumerate(filter(None, parts)):
            prefix = label if index == 0 else ""
            lines.append([(prefix.ljust(label_cells), "soft"), *part])
    return lines
