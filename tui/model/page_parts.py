"""Building blocks of pages and panels: labelled values, section titles and name columns."""

from collections.abc import Iterable

from agent.text import formatting
from agent.text.safe_text import elide, pad, width, wrap
from agent.views.drawing.glyphs import UNICODE, Glyphs
from agent.views.drawing.spans import Line

LABEL_CELLS = 12
MARGIN_CELLS = 2
"""Width of the margins of a section: one blank on each side."""


def fact(label: str, value: str, cells: int, role: str = "text") -> list[Line]:
    """Returns the lines of a labelled value. A long value is wrapped, and an empty one is shown as `–`."""
    parts = wrap(value or formatting.UNKNOWN, max(8, cells - LABEL_CELLS - 2))
    lines: list[Line] = [[(" " + pad(label, LABEL_CELLS), "soft"), (parts[0], role)]]
    lines += [[(" " * (LABEL_CELLS + 1), "text"), (part, role)] for part in parts[1:]]
    return lines


def section(title: str, cells: int, glyphs: Glyphs) -> Line:
    """Returns the title line of a section."""
    heading = f" {title} "
    return [(heading, "title"), (glyphs.rule * max(0, cells - width(heading) - 1), "frame")]


def column_cells(texts: Iterable[str], limit: int) -> int:
    """Returns the width of the widest text, but at most `limit`."""
    return min(max(map(width, texts), default=0), limit)


def name_cell(name: str, cells: int, glyphs: Glyphs = UNICODE) -> str:
    """Returns a name that is shortened or padded to exactly `cells`."""
    return pad(elide(name, cells, glyphs.ellipsis), cells)


def overflow_lines(hidden_count: int, command: str = "") -> list[Line]:
    """Returns the line `and 3 more` if a section hides rows. `command` is a command that lists all rows."""
    if hidden_count <= 0:
        return []
    hint = f"; `{command}` lists them" if command else ""
    return [[(f"   and {hidden_count} more{hint}", "soft")]]


def without_margin(lines: list[Line]) -> list[Line]:
    """Removes the left margin from a section's lines, for a panel, which has its own."""
    return [[(line[0][0].removeprefix(" "), line[0][1]), *line[1:]] for line in lines if line]
