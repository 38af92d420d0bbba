"""Labelled values and titles of sections, as the pages of nodes and checks have them."""

from __future__ import annotations

from agent.core import formatting
from agent.core.safe_text import pad, width, wrap
from agent.views.glyphs import Glyphs
from agent.views.spans import Line

LABEL_CELLS = 12
MARGIN_CELLS = 2
"""Cells that a section of the text form leaves blank, one on each side."""


def fact(label: str, value: str, cells: int, role: str = "text") -> list[Line]:
    """Returns a labelled value, wrapped; `–` if it is empty."""
    parts = wrap(value or formatting.UNKNOWN, max(8, cells - LABEL_CELLS - 2))
    lines: list[Line] = [[(" " + pad(label, LABEL_CELLS), "soft"), (parts[0], role)]]
    lines += [[(" " * (LABEL_CELLS + 1), "text"), (part, role)] for part in parts[1:]]
    return lines


def section(title: str, cells: int, glyphs: Glyphs) -> Line:
    """Returns the title line of a section."""
    heading = f" {title} "
    return [(heading, "title"), (glyphs.rule * max(0, cells - width(heading) - 1), "frame")]


def without_margin(lines: list[Line]) -> list[Line]:
    """Removes the left margin from sections of a page's text form, because panels have their own."""
    return [[(line[0][0].removeprefix(" "), line[0][1]), *line[1:]] for line in lines if line]
