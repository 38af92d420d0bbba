"""A titled panel with a cursor over its rows."""

from dataclasses import dataclass

from textual import events
from textual.message import Message

from agent.views.drawing.spans import Line
from tui.console.widgets.titled_panel import LinesPanel
from tui.model.host_page.content import PanelContent, PanelRow


class RowsPanel(LinesPanel):
    """A panel with selectable rows. The cursor follows its row when the rows change, and is hidden without the focus."""

    @dataclass
    class Picked(Message):
        """The mouse was used in the panel, and may have moved its cursor."""

        panel: RowsPanel
        opens_row: bool = False

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self.content = PanelContent("")
        self._has_cursor = False
        self._index = 0
        self._selected_key: str | None = None
        """None until the user selects a row, and while a log follows its end."""
        self._top = 0
        self._row_by_line: dict[int, int] = {}
        self.show_loading()

    @property
    def current(self) -> PanelRow | None:
        return self.content.rows[self._index] if self.content.rows else None

    def show(self, content: PanelContent) -> None:
        self.content = content
        keys = [row.key for row in content.rows]
        if self._selected_key is None:
            self._index = len(keys) if content.starts_at_end else 0
        elif self._selected_key in keys:
            self._index = keys.index(self._selected_key)
        self.set_title(content.title, content.detail)
        self.set_note(content.note)
        self.select(self._index)

    def reset(self) -> None:
        """Clears the selection and scroll position. Call this before showing unrelated rows, such as another log."""
        self._selected_key = None
        self._top = 0

    def set_active(self, active: bool) -> None:
        if active != self._has_cursor:
            self._has_cursor = active
            super().set_active(active)
            self.select(self._index)

    def step(self, rows: int) -> bool:
        """Moves the cursor down by `rows`, or up if negative. Returns False if the cursor couldn't move."""
        before = self._index
        self.select(before + rows)
        return self._index != before

    def select(self, index: int) -> None:
        """Moves the cursor to the row nearest to `index`, and repaints."""
        content = self.content
        last = len(content.rows) - 1
        self._index = max(0, min(index, last))
        if content.starts_at_end and self._index >= last:
            self._selected_key = None
        elif self._has_cursor and self.current is not None:
            self._selected_key = self.current.key
        if content.rows:
            self.show_content()
        elif content.notice_kind == "loading":
            self.show_loading()
        elif content.notice_kind == "error":
            self.show_error(content.notice)
        else:
            self.show_empty(content.notice)
        self._update_footer()

    def _update_footer(self) -> None:
        content = self.content
        overflows = bool(content.rows) and content.line_count > self.size.height > 0
        if content.warning:
            self.set_footer([(content.warning, "warn")])
        elif content.starts_at_end or not overflows:
            self.set_footer("")
        elif self._has_cursor:
            self.set_footer(f"{self._index + 1}/{len(content.rows)}")
        else:
            self.set_footer(f"{content.line_count - self.size.height} more")

    def build_lines(self, width: int, height: int) -> list[Line]:
        content = self.content
        visible = [content.header] if content.header and height > 1 else []
        room = height - len(visible)
        lines = [(index, line) for index, row in enumerate(content.rows) for line in row.lines]
        selected = [y for y, (index, _) in enumerate(lines) if index == self._index]
        if not selected:
            return []
        self._top = max(self._top, selected[-1] - room + 1)
        self._top = max(0, min(self._top, selected[0], len(lines) - room))
        self._selected_line = len(visible) + selected[0] - self._top if self._has_cursor else None
        self._row_by_line = {}
        for index, line in lines[self._top : self._top + room]:
            self._row_by_line[len(visible)] = index
            visible.append(line)
        return visible

    def on_resize(self) -> None:
        self._update_footer()

    def on_click(self, event: events.Click) -> None:
        event.stop()
        offset = event.get_content_offset(self)
        index = None if offset is None else self._row_by_line.get(offset.y)
        self._pick(self._index if index is None else index, opens_row=index is not None and event.chain == 2)

    def on_mouse_scroll_down(self) -> None:
        self._pick(self._index + 1)

    def on_mouse_scroll_up(self) -> None:
        self._pick(self._index - 1)

    def _pick(self, index: int, *, opens_row: bool = False) -> None:
        self.set_active(True)
        self.select(index)
        self.post_message(self.Picked(self, opens_row=opens_row))
