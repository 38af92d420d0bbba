"""A panel that describes the selected row of a table."""

from collections.abc import Callable

from agent.views.drawing.spans import Line
from tui.console.widgets.titled_panel import LinesPanel
from tui.model.line_layout import centre


class DetailPanel(LinesPanel):
    """Shows the lines that `make(width)` returns, and marks the last visible line if there are more."""

    def __init__(
        self, make: Callable[[int], list[Line]], title: str = "Details", empty: str = "Nothing selected"
    ) -> None:
        super().__init__(title=title)
        self._make = make
        self._empty_text = empty

    def remake(self) -> None:
        """Rebuilds the lines and repaints those that changed."""
        self.show_content()

    def build_lines(self, width: int, height: int) -> list[Line]:
        lines = self._make(width)
        if not lines:
            margin: list[Line] = [[] for _ in range((height - 1) // 2)]
            return [*margin, centre([(self._empty_text, "soft")], width)]
        if len(lines) > height:
            return [*lines[: height - 1], [*lines[height - 1], (" …", "soft")]]
        return lines
