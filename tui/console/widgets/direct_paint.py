"""Writes changed lines straight to the terminal, bypassing Textual's compositor for speed.

On each change, the compositor splits every screen line at the widgets' edges and renders the pieces again. With forty
lines of new metrics, that takes most of a frame's time. The work is unnecessary for a widget that is fully visible and
hasn't moved. Textual still draws layout changes, and widgets that are partly covered.
"""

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

from agent.views.drawing.glyphs import ASCII
from agent.views.drawing.spans import Line, merge_spans
from tui.console.widgets.line_filters import to_ascii
from tui.console.widgets.theme import Theme


class Strokes(CompositorUpdate):
    """Text with control sequences, ready for the terminal."""

    def __init__(self, text: str) -> None:
        self._text = text

    def render_segments(self, console: Console) -> str:
        return self._text


def keep_characters_whole(update: ChopsUpdate) -> None:
    """Widens a partial screen update, so that it doesn't cut a double-width character in half.

    Textual repaints only up to the last changed column, such as the former edge of a panel that shrank, and writes a
    blank for a character that straddles that column. Each repainted span is therefore extended to the next widget edge.
    """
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
    """Buffers changed text, and writes it directly to the terminal, bypassing Textual's compositor.

    The buffer is flushed in the event loop's next iteration, or earlier if Textual draws.
    """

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
        """Returns a widget's position on the screen; None if the widget isn't laid out yet, or is covered."""
        try:
            found = self._app.screen.find_widget(widget)
        except NoWidget:
            return None
        if self._is_covered(found.region):
            return None
        return Placement(found.region.shrink(widget.gutter).offset, found.clip)

    def write(self, x: int, y: int, part: Line, ground: str) -> None:
        """Queues the styled text `part` for drawing at column `x` and row `y`, on the background named `ground`."""
        if not self._strokes:
            asyncio.get_running_loop().call_soon(self.flush)
        ascii_only = self._theme.glyphs is ASCII
        out = [f"\x1b[{y + 1};{x + 1}H"]
        for text, role in merge_spans(part):
            before, after = self._codes.get((role, ground)) or self._code(role, ground)
            out += (before, to_ascii(text) if ascii_only else text, after)
        self._strokes.append("".join(out))

    def _code(self, role: str, ground: str) -> tuple[str, str]:
        """Returns and caches the escape sequences that start and end a text style (`role`) on a background."""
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
