"""Writes changed lines straight to the terminal.

At each change Textual cuts every line of the screen and renders the pieces again: with forty lines of new metrics that
takes most of a frame. A widget that is fully visible and stays in place needs no cutting. Textual still draws new
layouts and everything that a panel covers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from rich.console import Console
from textual._compositor import ChopsUpdate, CompositorUpdate
from textual.app import App
from textual.errors import NoWidget
from textual.geometry import Offset, Region
from textual.strip import Strip
from textual.widget import Widget

from agent.views.glyphs import ASCII
from agent.views.spans import Line, merge_spans
from tui.console.line_filters import to_ascii
from tui.console.theme import Theme


class Strokes(CompositorUpdate):
    """Text with control sequences, ready for the terminal."""

    def __init__(self, text: str) -> None:
        self._text = text

    def render_segments(self, console: Console) -> str:
        return self._text


def keep_characters_whole(update: ChopsUpdate) -> None:
    """Extends each span of a partial update to the end of its widget's piece of the line.

    Textual stops at the last column that changed, such as the former edge of a panel that shrank. If a wide character
    stands across that edge, it writes a blank for it."""
    update.spans = [
        (y, start, next((edge for edge in update.chop_ends[y] if edge >= end), end))
        for y, start, end in update.spans
    ]


class Placement(NamedTuple):
    """The screen position of a widget's content, and the area outside of which the widget is cut off."""

    origin: Offset
    clip: Region

    def shows(self, region: Region) -> bool:
        return self.clip.contains_region(region.translate(self.origin))


class DirectPaint:
    """Collects changes until the event loop's next turn, or until Textual draws."""

    def __init__(
        self,
        app: App[int],
        theme: Theme,
        is_covered: Callable[[Region], bool],
        draw: Callable[[Strokes], None],
    ) -> None:
        self._app = app
        self._theme = theme
        self._is_covered = is_covered
        self._draw = draw
        self._strokes: list[str] = []
        self._codes: dict[tuple[str, str], tuple[str, str]] = {}

    def place(self, widget: Widget) -> Placement | None:
        """Returns the position of a widget on the screen; None while it is new or covered."""
        try:
            found = self._app.screen.find_widget(widget)
        except NoWidget:
            return None
        if self._is_covered(found.region):
            return None
        return Placement(found.region.shrink(widget.gutter).offset, found.clip)

    def write(self, x: int, y: int, part: Line, ground: str) -> None:
        """Adds pieces of a line from a screen position on."""
        if not self._strokes:
            asyncio.get_running_loop().call_soon(self.flush)
        ascii_only = self._theme.glyphs is ASCII
        out = [f"\x1b[{y + 1};{x + 1}H"]
        for text, role in merge_spans(part):
            before, after = self._codes.get((role, ground)) or self._code(role, ground)
            out += (before, to_ascii(text) if ascii_only else text, after)
        self._strokes.append("".join(out))

    def _code(self, role: str, ground: str) -> tuple[str, str]:
        """Returns what Textual writes before and after text in that style."""
        strip = Strip([self._theme.segment("x", role, ground)])
        for each in self._app.get_line_filters():
            strip = strip.apply_filter(each, self._app.screen.background_colors[1])
        before, _, after = strip.render(self._app.console).partition("x")
        self._codes[role, ground] = before, after
        return before, after

    def flush(self) -> None:
        """Writes the collected changes."""
        if self._strokes:
            text = "".join(self._strokes)
            self._strokes.clear()
            self._draw(Strokes(text))
