"""The framed panels that every view is built from.

Textual draws the border. The labels in it are drawn here, because Textual has only one label for each edge, and
repaints the whole panel when that label changes.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from textual import events
from textual.geometry import Region, Size
from textual.message import Message
from textual.strip import Strip
from textual.widget import Widget

from agent.views.drawing.spans import Line, line_width
from discovery.text import clean
from tui.console.widgets.lines import Themed, paint
from tui.model.line_layout import as_line, centre, clip, wrapped

type PanelState = Literal["content", "loading", "empty", "error"]

MIN_NOTE_CELLS = 12
"""A note that would be cut shorter than this is omitted."""
_TOP_BORDER = -1
_BLANK_ROW: tuple[Line, str] = ([], "base")


def border_line(left: Line, right: Line, cells: int, rule: str, role: str) -> Line:
    """Returns a horizontal border with a label near each end. The left label has priority."""
    left = _padded(clip(left, cells - 4))
    room = cells - line_width(left) - 5
    if room < min(MIN_NOTE_CELLS, line_width(right)):
        right = []
    right = _padded(clip(right, room))
    gap = cells - 2 - line_width(left) - line_width(right)
    return [(rule, role), *left, (rule * gap, role), *right, (rule, role)]


def _padded(label: Line) -> Line:
    return [(" ", "text"), *label, (" ", "text")] if label else []


class TitledPanel(Themed, can_focus=False, inherit_bindings=False):
    """A border with a title around other widgets. A loading, empty or error notice can replace the content.

    Setters may be called before mounting and on every tick: only changed cells are repainted."""

    DEFAULT_CSS = """
    TitledPanel {
        width: 1fr;
        height: 1fr;
        border: round $qd-frame;
        &.-active { border: round $qd-focus; }
        &.-active:ansi { border: heavy $qd-focus; }
        &.-borderless {
            border-left: none !important;
            border-right: none !important;
            border-bottom: none !important;
        }
    }
    """

    @dataclass
    class Clicked(Message):
        """A mouse button was pressed in the panel. `line` is the content row, or None on the border."""

        panel: TitledPanel
        line: int | None

    def __init__(
        self, *children: Widget, title: str = "", id: str | None = None, classes: str | None = None
    ) -> None:
        super().__init__(*children, id=id, classes=classes)
        self.state: PanelState = "content"
        self._notice_text = ""
        self._title_label = as_line(title, "title")
        self._note_label: Line = []
        self._footer_label: Line = []
        self._drawn_size = Size(0, 0)
        self._drawn_borders: dict[int, Line] = {}
        self._drawn_rows: dict[int, tuple[Line, str]] = {}

    # -- border

    def set_title(self, title: str, detail: str | Line = "") -> None:
        """Sets the title, and the count or subject that follows it."""
        label = as_line(title, "title")
        if detail:
            label = [*label, (" ", "text"), *as_line(detail, "soft")]
        if label != self._title_label:
            self._title_label = label
            self._repaint_borders()

    def set_note(self, note: str | Line) -> None:
        """Sets the text at the right of the top border."""
        label = as_line(note, "soft")
        if label != self._note_label:
            self._note_label = label
            self._repaint_borders()

    def set_footer(self, footer: str | Line) -> None:
        """Sets the text in the bottom border. A borderless panel shows it in place of the note."""
        label = as_line(footer, "soft")
        if label != self._footer_label:
            self._footer_label = label
            self._repaint_borders()

    def set_active(self, active: bool) -> None:
        """Highlights the border of the panel that receives the keys."""
        self.set_class(active, "-active")

    def set_borderless(self, borderless: bool) -> None:
        """Removes all borders but the top one, to save space."""
        self.set_class(borderless, "-borderless")

    def _build_borders(self) -> dict[int, Line]:
        """Returns the top and bottom border lines without their corners, keyed by row number relative to the content."""
        width, height = self._drawn_size
        edge = self.styles.border_top[0]
        if not edge or not width:
            return {}
        rule = "━" if edge == "heavy" else "─"
        role = "focus" if self.has_class("-active") else "frame"
        if not self.styles.border_bottom[0]:
            note = self._footer_label or self._note_label
            return {_TOP_BORDER: border_line(self._title_label, note, width, rule, role)}
        return {
            _TOP_BORDER: border_line(self._title_label, self._note_label, width, rule, role),
            height: border_line(self._footer_label, [], width, rule, role),
        }

    def _repaint_borders(self) -> None:
        if self._is_drawn():
            previous = self._drawn_borders
            self._drawn_borders = self._build_borders()
            changes = [(y, previous.get(y, []), line, "base") for y, line in self._drawn_borders.items()]
            self.redraw(changes, self._drawn_size.width)

    # -- content

    def show_loading(self, text: str = "Loading…") -> None:
        self._set_panel_state("loading", text)

    def show_empty(self, text: str) -> None:
        """Replaces the panel's content with `text`, which explains why the panel is empty."""
        self._set_panel_state("empty", text)

    def show_error(self, text: str) -> None:
        """Replaces the panel's content with the error message `text`."""
        self._set_panel_state("error", text)

    def show_content(self) -> None:
        """Shows the current content instead of a notice."""
        self._set_panel_state("content", "")

    def _set_panel_state(self, state: PanelState, notice: str) -> None:
        self._notice_text = notice
        if state != self.state:
            self.state = state
            self._update_child_visibility()
        self._repaint_rows()

    def _update_child_visibility(self) -> None:
        for child in self.children:
            child.styles.visibility = None if self.state == "content" else "hidden"

    def _content_rows(self) -> dict[int, tuple[Line, str]]:
        """Hook that returns the content drawn without child widgets, as (line, background name) by row number."""
        return {}

    def _notice_rows(self) -> dict[int, tuple[Line, str]]:
        width, height = self._drawn_size
        text = clean(self._notice_text)
        role = "soft"
        if self.state == "error":
            text = f"✕ {text}"
            role = "error"
        lines = wrapped(text, width - 2, role)[:height]
        top = (height - len(lines)) // 2
        return {y: (centre(line, width), "base") for y, line in enumerate(lines, start=top)}

    def _build_drawn_rows(self) -> dict[int, tuple[Line, str]]:
        return self._content_rows() if self.state == "content" else self._notice_rows()

    def _repaint_rows(self) -> None:
        if not self._is_drawn():
            return
        previous = self._drawn_rows
        self._drawn_rows = self._build_drawn_rows()
        if previous == self._drawn_rows:
            return
        if self.children:
            self.refresh()  # painting directly would overwrite the children
            return
        changes: list[tuple[int, Line, Line, str]] = []
        for y in previous.keys() | self._drawn_rows.keys():
            old, old_ground = previous.get(y, _BLANK_ROW)
            new, ground = self._drawn_rows.get(y, _BLANK_ROW)
            if ground != old_ground:
                changes.append((y, [], new or [(" ", "text")], ground))
            elif old != new:
                changes.append((y, old, new, ground))
        self.redraw(changes, self._drawn_size.width)

    # -- rendering

    def _is_drawn(self) -> bool:
        """Returns True if the panel has been rendered at its current size. After a resize, schedules a full redraw."""
        if self._drawn_size.width and self._drawn_size != self.size:
            self._drawn_size = Size(0, 0)
            self.refresh()
        return self._drawn_size.width > 0

    def render_line(self, y: int) -> Strip:
        line, ground = self._drawn_rows.get(y, _BLANK_ROW)
        return paint(line, self._drawn_size.width, self.look, ground)

    def render_lines(self, crop: Region) -> list[Strip]:
        if self._drawn_size != self.size:
            self._drawn_size = self.size
            self._drawn_rows = self._build_drawn_rows()
            self._styles_cache.clear()
        self._drawn_borders = self._build_borders()
        strips = super().render_lines(Region(0, crop.y, self.region.width, crop.height))
        for y, line in self._drawn_borders.items():
            index = y - _TOP_BORDER - crop.y
            if 0 <= index < len(strips):
                strips[index] = self._between_corners(strips[index], line)
        return [strip.crop(crop.x, crop.right) for strip in strips]

    def _between_corners(self, border: Strip, line: Line) -> Strip:
        labelled = paint(line, self._drawn_size.width, self.look, "base")
        for line_filter in self.get_line_filters():
            labelled = labelled.apply_filter(line_filter, self.background_colors[1])
        start = self.gutter.left
        return Strip.join([border.crop(0, start), labelled, border.crop(start + labelled.cell_length)])

    def on_mount(self) -> None:
        if self.state != "content":
            self._update_child_visibility()

    def on_mouse_down(self, event: events.MouseDown) -> None:
        content = self.content_region
        line = None
        if content.contains_point(event.screen_offset):
            line = event.screen_offset.y - content.y
        self.post_message(self.Clicked(self, line))


class LinesPanel(TitledPanel):
    """A panel of text lines. Call `show_lines`, or override `build_lines` if the lines depend on the size."""

    _given_lines: Sequence[Line] = ()
    _selected_line: int | None = None

    def show_lines(self, lines: Sequence[Line]) -> None:
        """Shows as many of the lines as fit."""
        self._given_lines = lines
        self.show_content()

    def select_line(self, index: int | None) -> None:
        """Highlights one of the visible lines, or none."""
        if index != self._selected_line:
            self._selected_line = index
            self._repaint_rows()

    def build_lines(self, width: int, height: int) -> list[Line]:
        """Returns the lines for the area inside the margins. Called after `show_content` and after a resize."""
        return list(self._given_lines[:height])

    def _content_rows(self) -> dict[int, tuple[Line, str]]:
        width = self._drawn_size.width - 2
        height = self._drawn_size.height
        if width < 1 or height < 1:
            return {}
        rows = {}
        for y, line in enumerate(self.build_lines(width, height)[:height]):
            ground = "cursor" if y == self._selected_line else "base"
            rows[y] = ([(" ", "text"), *clip(line, width)], ground)
        return rows
