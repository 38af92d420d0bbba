"""Text, input and list widgets for dialogs, in the console's style.

They receive key presses as method calls instead of Textual messages, to keep fast input in order (see `overlay`).
"""

from collections.abc import Callable, Sequence
from functools import partial

from rich.style import Style
from textual.containers import VerticalScroll
from textual.geometry import Region, Size
from textual.strip import Strip
from textual.widgets import Input, OptionList
from textual.widgets.option_list import Option

from agent.text.safe_text import width, wrap
from agent.views.drawing.spans import Line
from discovery.errors import LocalError
from discovery.text import clean
from tui.console.widgets.lines import Themed, paint

type LineSource = Callable[[int], Sequence[Line]]
"""Returns styled lines for a width in cells."""

INPUT_MAX_CHARS = 500
DEFAULT_PAGE_ROWS = 10
"""The page size of a list that has no layout yet."""
VI_KEYS = {"k": "up", "j": "down", "g": "home", "G": "end"}


def paragraph(text: str, cells: int, role: str = "text", lead: Line | None = None) -> list[Line]:
    """Returns wrapped text, with `lead` before the first line and the others indented to match."""
    if not text:
        return []
    lead = lead or []
    indent = sum(width(part) for part, _ in lead)
    first, *rest = wrap(text, cells - indent)
    return [[*lead, (first, role)], *([(" " * indent + part, role)] for part in rest)]


class TextBlock(Themed):
    """A widget that shows styled text, which a callback lays out for the current width.

    Only visible lines are rendered, because a spec file can have thousands.
    """

    DEFAULT_CSS = "TextBlock { height: auto; }"

    def __init__(self, source: LineSource) -> None:
        super().__init__()
        self._source = source
        self._cells = 0
        self._lines: Sequence[Line] = []

    def reload(self) -> None:
        """Gets the lines from the widget's callback again, and repaints if they have changed."""
        if not self._cells:
            return
        lines = self._source(self._cells)
        if lines != self._lines:
            resized = len(lines) != len(self._lines)
            self._lines = lines
            self.refresh(layout=resized)

    def _lines_for(self, cells: int) -> Sequence[Line]:
        if cells > 0 and cells != self._cells:
            self._cells = cells
            self._lines = self._source(cells)
        return self._lines

    def get_content_height(self, container: Size, viewport: Size, width: int) -> int:
        return len(self._lines_for(width))

    def render_line(self, y: int) -> Strip:
        lines = self._lines_for(self.size.width)
        line = lines[y] if y < len(lines) else []
        return paint(line, self.size.width, self.look, "panel")


class ScrollingText(VerticalScroll, can_focus=False):
    """A `TextBlock` that scrolls when the dialog has too little room."""

    DEFAULT_CSS = "ScrollingText { scrollbar-gutter: stable; }"

    def __init__(self, source: LineSource) -> None:
        self.text = TextBlock(source)
        super().__init__(self.text)

    def get_content_height(self, container: Size, viewport: Size, width: int) -> int:
        return self.text.get_content_height(container, viewport, width - self.styles.scrollbar_size_vertical)

    def navigate(self, key: str) -> bool:
        """Scrolls by a movement key. Returns False for any other key."""
        if key not in ("up", "down", "pageup", "pagedown", "home", "end"):
            return False
        if self.is_mounted and self.size:
            self._scroll_by_key(key)
        else:
            self.call_after_refresh(self._scroll_by_key, key)
        return True

    def _scroll_by_key(self, key: str) -> None:
        page = self.size.height
        total = self.virtual_size.height
        steps = {"up": -1, "down": 1, "pageup": -page, "pagedown": page, "home": -total, "end": total}
        self.scroll_relative(y=steps[key], animate=False, immediate=True)


class TextInput(Input):
    """A one-line input with the editing keys of a shell."""

    DEFAULT_CSS = """
    TextInput.-textual-compact {
        width: 1fr; padding: 0 1; color: $qd-name; background: $qd-base;
        &:focus { background: $qd-cursor; background-tint: transparent; }
        & > .input--placeholder { color: $qd-soft; }
        &:ansi { text-style: underline; }
        &:ansi > .input--cursor { color: ansi_default; background: ansi_default; text-style: reverse; }
    }
    """

    def __init__(self, value: str = "", placeholder: str = "") -> None:
        super().__init__(value, placeholder, select_on_focus=False, compact=True)
        self.cursor_blink = False  # blinking would keep an idle SSH line busy
        self._scrolled_for = Size()

    def set_text(self, text: str) -> None:
        """Replaces the text and puts the caret at its end."""
        self.value = text
        self.action_end()

    def type_text(self, text: str) -> None:
        """Inserts text without its control characters."""
        self.replace(clean(text)[: self._room()], *self.selection)

    def paste(self, text: str) -> None:
        """Inserts pasted text. Raises LocalError if the text has several lines or is too long.

        Joining or truncating the text instead could change its meaning.
        """
        lines = [line for line in text.splitlines() if line.strip()]
        if len(lines) > 1:
            raise LocalError(f"not pasted: the text has {len(lines)} lines; paste one line at a time")
        line = lines[0] if lines else ""
        if len(clean(line)) > self._room():
            raise LocalError(
                f"not pasted: this field takes at most {INPUT_MAX_CHARS} characters; shorten the text"
            )
        self.type_text(line)

    def _room(self) -> int:
        return max(0, INPUT_MAX_CHARS - len(self.value) + len(self.selected_text))

    def edit(self, key: str, character: str | None) -> None:
        """Applies a typed character or an editing key."""
        if key in _EDITING_KEYS:
            _EDITING_KEYS[key](self)
        elif character is not None and character.isprintable():
            self.type_text(character)

    def action_delete_left_word(self) -> None:
        """Deletes back to the previous space, like a shell. Textual would stop inside `state:dead`."""
        before_caret = self.value[: self.cursor_position].rstrip()
        self.delete(before_caret.rfind(" ") + 1, self.cursor_position)

    def render_lines(self, crop: Region) -> list[Strip]:
        # Textual can't scroll to the caret for keys that precede the layout, and may skip the first Resize event.
        if self.container_size != self._scrolled_for:
            self._scrolled_for = self.container_size
            caret_x = width(self.value[: self.cursor_position])
            self.scroll_to(x=max(0, caret_x + 1 - self.size.width), animate=False, force=True)
        return super().render_lines(crop)


_EDITING_KEYS: dict[str, Callable[[TextInput], None]] = {
    "backspace": TextInput.action_delete_left,
    "ctrl+h": TextInput.action_delete_left,
    "delete": TextInput.action_delete_right,
    "ctrl+d": TextInput.action_delete_right,
    "left": TextInput.action_cursor_left,
    "ctrl+b": TextInput.action_cursor_left,
    "right": TextInput.action_cursor_right,
    "ctrl+f": TextInput.action_cursor_right,
    "shift+left": partial(TextInput.action_cursor_left, select=True),
    "shift+right": partial(TextInput.action_cursor_right, select=True),
    "ctrl+left": TextInput.action_cursor_left_word,
    "ctrl+right": TextInput.action_cursor_right_word,
    "home": TextInput.action_home,
    "ctrl+a": TextInput.action_home,
    "end": TextInput.action_end,
    "ctrl+e": TextInput.action_end,
    "ctrl+u": TextInput.action_delete_left_all,
    "ctrl+k": TextInput.action_delete_right_all,
    "ctrl+w": TextInput.action_delete_left_word,
}


class RowList(OptionList, Themed, can_focus=False):
    """A list of one-line rows with a cursor. A click posts `OptionSelected`."""

    DEFAULT_CSS = """
    RowList {
        height: 1fr; background: $qd-panel; text-wrap: nowrap; text-overflow: ellipsis;
        & > .option-list--option-highlighted { background: $qd-cursor; }
    }
    """

    def __init__(self, *, wraps: bool = False) -> None:
        """Creates an empty list. With `wraps`, the cursor wraps around from the last row to the first, and vice versa."""
        super().__init__(markup=False, compact=True)
        self._wraps = wraps
        self._scrolled_for = Size()
        self._rows: list[Line] = []

    def show_rows(self, rows: Sequence[Line], cursor: int | None = 0) -> None:
        """Replaces the rows."""
        if list(rows) != self._rows:
            self._rows = list(rows)
            scroll_y = self.scroll_y
            self.set_options(map(self._option, rows))
            self.scroll_y = scroll_y
            self.refresh(layout=True)
        self.highlighted = cursor

    def _option(self, row: Line) -> Option:
        if self.look.native:
            # The cursor is reverse video there, which would turn colours and dim text into patches.
            row = [(text, "title" if role in ("key", "caret") else "text") for text, role in row]
        return Option(self.look.content([(" ", "text"), *row]))

    def get_content_height(self, container: Size, viewport: Size, width: int) -> int:
        return self.option_count

    def navigate(self, key: str) -> bool:
        """Moves the cursor for a key such as Up or Page Down. Returns False if `key` isn't a movement key.

        Textual's own paging isn't used, because fast key presses can arrive before the list has been laid out.
        """
        page = self.container_size.height or DEFAULT_PAGE_ROWS
        total = self.option_count
        steps = {"up": -1, "shift+tab": -1, "down": 1, "tab": 1}
        steps |= {"pageup": -page, "pagedown": page, "home": -total, "end": total}
        if key not in steps:
            return False
        if self.highlighted is not None:
            position = self.highlighted + steps[key]
            if self._wraps and abs(steps[key]) == 1:
                position %= total
            self.highlighted = position  # Textual clamps the index
        return True

    def render_lines(self, crop: Region) -> list[Strip]:
        # The cursor may have moved before the layout.
        if self.container_size != self._scrolled_for:
            self._scrolled_for = self.container_size
            self.scroll_to_highlight()
        return super().render_lines(crop)

    def render_line(self, y: int) -> Strip:
        strip = super().render_line(y)
        if self.look.native and self.scroll_offset.y + y == self.highlighted:
            # OptionList ignores `text-style: reverse`, which is the only cursor without background colours.
            return strip.apply_style(Style(reverse=True))
        return strip
