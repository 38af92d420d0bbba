"""Widgets that draw a few lines of styled text: headers, banners, footers."""

from collections.abc import Callable, Iterable

from textual import events
from textual.geometry import Region
from textual.scroll_view import ScrollView
from textual.strip import Strip
from textual.widget import Widget

from agent.views.drawing.spans import Line, changed_part, fit, line_width, merge_spans
from tui.console.widgets.direct_paint import DirectPaint
from tui.console.widgets.theme import DARK, Theme


def paint(line: Line, cells: int, theme: Theme, ground: str) -> Strip:
    """Returns a line as a strip of exactly `cells` columns, with every segment styled, blanks too."""
    # Spans are merged, because each segment costs time on its way to the terminal.
    return Strip([theme.segment(text, role, ground) for text, role in merge_spans(fit(line, cells))], cells)


class Themed(Widget):
    """A widget that draws styled text in the application's theme."""

    paints_directly = True
    """True if the lines look exactly as their styles say."""

    @property
    def look(self) -> Theme:
        return getattr(self.app, "look", DARK)

    def redraw(self, lines: Iterable[tuple[int, Line, Line, str]], cells: int) -> None:
        """Redraws the changed parts of `lines`. Each item is (row number, old content, new content, background name)."""
        pen: DirectPaint | None = getattr(self.app, "pen", None) if self.paints_directly else None
        place = pen.place(self) if pen is not None else None
        content_offset = self.content_offset
        for y, old, new, ground in lines:
            x, part = changed_part(old, new, cells)
            if not part:
                continue
            region = Region(x, y, line_width(part), 1)
            if pen is None or place is None or not place.shows(region):
                self.refresh(region)
            else:
                pen.write(place.origin.x + x, place.origin.y + y, part, ground)
                self._styles_cache.set_dirty(region.translate(content_offset))


class Lines(Themed, can_focus=False, inherit_bindings=False):
    """A widget that draws the lines returned by `make(width)`. It sizes its height to fit, and hides if empty."""

    DEFAULT_CSS = "Lines { height: auto; width: 1fr; }"

    def __init__(
        self, make: Callable[[int], list[Line]], ground: str = "base", *, id: str | None = None
    ) -> None:
        super().__init__(id=id)
        self._make = make
        self.ground = ground
        self.lines: list[Line] = []
        self.pick: Callable[[int, int], None] | None = None
        """Called with the column and line of a click."""

    def remake(self) -> None:
        """Rebuilds the lines and repaints those that changed."""
        width = self.size.width or self.app.size.width
        lines = self._make(width)
        if lines == self.lines:
            return
        before = self.lines
        self.lines = lines
        if len(before) != len(lines):
            self.styles.height = len(lines)
            self.display = bool(lines)
            self.refresh(layout=True)
            return
        changes = [
            (y, old, new, self.ground)
            for y, (old, new) in enumerate(zip(before, lines, strict=True))
            if old != new and y < self.size.height
        ]
        self.redraw(changes, width)

    def on_mount(self) -> None:
        self.styles.height = len(self.lines)
        self.remake()
        self.display = bool(self.lines)

    def on_resize(self) -> None:
        self.remake()
        self.refresh()

    def get_content_height(self, container: object, viewport: object, width: int) -> int:
        return len(self.lines)

    def render_line(self, y: int) -> Strip:
        line = self.lines[y] if y < len(self.lines) else []
        return paint(line, self.size.width, self.look, self.ground)

    def on_click(self, event: events.Click) -> None:
        if self.pick is not None:
            event.stop()
            self.pick(event.x, event.y)


class Sheet(ScrollView, Themed, can_focus=False, inherit_bindings=False):
    """A vertically scrolling view of text lines that can compute its usable width before Textual's layout."""

    DEFAULT_CSS = "Sheet { scrollbar-size-vertical: 1; overflow-x: hidden; overflow-y: auto; height: 1fr; }"

    def room(self, lines: int) -> int:
        """Returns the width available to content that is `lines` lines high, which is one column less with a scrollbar."""
        width, height = self.size
        has_scrollbar = lines > height
        return max(0, width - 1) if has_scrollbar else width

    def reveal(self, y: float) -> None:
        """Scrolls to line `y`. If that is out of range, retries after the layout has updated the content's height."""
        self.scroll_to(y=y, animate=False, immediate=True)
        if round(self.scroll_y) != round(max(0.0, y)):
            self.call_after_refresh(self.scroll_to, y=y, animate=False, immediate=True)
