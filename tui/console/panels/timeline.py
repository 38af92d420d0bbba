"""A panel that shows on which hosts things happened at the same time."""

from collections.abc import Iterable

from agent.views.drawing.spans import Line
from tui.console.widgets.titled_panel import LinesPanel
from tui.model.charts.host_timelines import Occurrence, timeline_lines


class TimelinePanel(LinesPanel):
    """Draws a row for each host, with a mark for each of its events or failures."""

    def __init__(self) -> None:
        super().__init__(title="Timeline")
        self._occurrences: list[Occurrence] = []
        self.show_loading()

    def show(self, occurrences: Iterable[Occurrence]) -> None:
        self._occurrences = list(occurrences)
        if self._occurrences:
            self.show_content()
        else:
            self.show_empty("Nothing to show")

    def build_lines(self, width: int, height: int) -> list[Line]:
        return timeline_lines(self._occurrences, width, height, self.look.glyphs)
