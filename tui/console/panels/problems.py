"""The Problems panel of the Fleet dashboard and the host page."""

from collections.abc import Sequence
from dataclasses import dataclass

from textual import events
from textual.message import Message

from agent.views.drawing.spans import Line
from tui.console.widgets.titled_panel import LinesPanel
from tui.model.fleet.problem_items import ProblemItem, count_label, problem_lines

FRAME_CELLS = 4
"""Width of the borders and margins."""


class ProblemsPanel(LinesPanel):
    """Lists problems, the worst first. The line under the mouse is highlighted if it is clickable."""

    @dataclass
    class Selected(Message):
        """A problem was clicked."""

        item: ProblemItem
        is_double_click: bool

    def __init__(self) -> None:
        super().__init__(title="Problems")
        self.items: Sequence[ProblemItem] = ()
        self._is_stale = False
        self._item_by_line: list[ProblemItem] = []
        self.show_loading()

    def show(
        self,
        items: Sequence[ProblemItem],
        *,
        is_stale: bool = False,
        is_loading: bool = False,
        gaps: str = "",
    ) -> None:
        """Shows the problems, dimmed if the data is stale. `gaps` is a warning about why the list may be incomplete."""
        self.items = items
        self._is_stale = is_stale
        is_partial = bool(items) and is_loading and not gaps
        label = count_label(items)
        self.set_title("Problems", [*label, (" so far", "soft")] if label and is_partial else label)
        self.set_footer([(gaps, "warn")] if items and gaps else "")
        self.set_note("loading…" if is_partial else "")
        if items:
            self.show_content()
        elif gaps:
            self.show_error(f"Unknown: {gaps}")
        elif is_loading:
            self.show_loading()
        else:
            self.show_empty("No problems")

    def wanted_lines(self, outer_width: int, max_lines: int) -> int:
        """Returns the number of lines needed to show the problems, with long causes wrapped, up to `max_lines`."""
        return len(problem_lines(self.items, outer_width - FRAME_CELLS, max_lines))

    def build_lines(self, width: int, height: int) -> list[Line]:
        lines = problem_lines(self.items, width, height, self.look.glyphs)
        self._item_by_line = [item for _, item in lines]
        if self._is_stale:
            return [[(text, "dim") for text, _ in line] for line, _ in lines]
        return [line for line, _ in lines]

    def _line_at(self, event: events.MouseEvent) -> int | None:
        offset = event.get_content_offset(self)
        if offset is None or self.state != "content" or offset.y >= len(self._item_by_line):
            return None
        return offset.y if self._item_by_line[offset.y].view else None

    def on_mouse_move(self, event: events.MouseMove) -> None:
        self.select_line(self._line_at(event))

    def on_leave(self) -> None:
        self.select_line(None)

    def on_click(self, event: events.Click) -> None:
        line = self._line_at(event)
        if line is not None:
            self.post_message(self.Selected(self._item_by_line[line], is_double_click=event.chain == 2))
