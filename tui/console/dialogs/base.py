"""The dialog frame with its buttons, and the simplest dialogs: text, a question, a list."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from textual import events
from textual.app import ComposeResult
from textual.containers import HorizontalGroup, VerticalGroup
from textual.content import Content
from textual.geometry import Size
from textual.widgets import Button, OptionList

from agent.text.safe_text import width
from agent.views.drawing.spans import Line
from discovery.text import clean
from tui.console.dialogs.controls import VI_KEYS, LineSource, RowList, ScrollingText, TextBlock, paragraph
from tui.console.dialogs.overlay import Overlay
from tui.console.keymap import key_sign

MIN_MARGIN = 4
"""A narrower margin would show only fragments of the view, so the dialog takes the full width instead."""
INSET_ROWS = 20
"""Terminals of this height keep the header and footer visible around a dialog."""
SPACIOUS_ROWS = 30
"""Terminals of this height have room for padding inside a dialog."""
FRAME_CELLS = 6
"""The most columns that border and padding take."""
BUTTON_SPACING = 3
"""Columns of padding and margin around a button's label."""


class Command(NamedTuple):
    """A keyboard shortcut in a dialog, with its label and callback. It is also shown as a button."""

    key: str
    label: str
    run: Callable[[], object]


class KeyButton(Button, can_focus=False, inherit_css=False):
    """A one-line button whose label includes its keyboard shortcut."""

    DEFAULT_CSS = """
    KeyButton {
        width: auto; height: 1; margin-right: 1; text-align: center; text-wrap: nowrap;
        color: $qd-text; background: $qd-cursor;
        &.-submit { color: $qd-base; background: $qd-accent; text-style: bold; }
        &:hover { text-style: bold underline; }
        &.-submit:ansi { color: $qd-accent; background: ansi_default; text-style: bold reverse; }
    }
    """

    def __init__(self, key: str, label: Content) -> None:
        super().__init__(label, classes="-submit" if key == "enter" else None)
        self.key = key
        self.active_effect_duration = 0

    def on_click(self, event: events.Click) -> None:
        if self.key == "enter" and event.chain > 1:
            # The first click of a double click may have opened this dialog, which the user hasn't read yet.
            event.prevent_default()


class ButtonBar(VerticalGroup):
    """Buttons, in as many rows as the width requires."""

    DEFAULT_CSS = "ButtonBar { margin-top: 1; }"

    def __init__(self) -> None:
        super().__init__()
        self._rows: list[list[tuple[str, Content]]] = []

    def show_buttons(self, buttons: Sequence[tuple[str, Content]], cells: int) -> None:
        """Shows a button for each (key, label)."""
        rows: list[list[tuple[str, Content]]] = []
        free = 0
        for key, label in buttons:
            needed = width(label.plain) + BUTTON_SPACING
            if needed > free:
                rows.append([])
                free = cells
            rows[-1].append((key, label))
            free -= needed
        if rows != self._rows:
            self._rows = rows
            if self.is_attached:
                self.call_later(self.recompose)

    def get_content_height(self, container: Size, viewport: Size, width: int) -> int:
        return len(self._rows)

    def compose(self) -> ComposeResult:
        for row in self._rows:
            yield HorizontalGroup(*(KeyButton(key, label) for key, label in row))


class Dialog(Overlay):
    """A titled box with a body, an error line and buttons.

    Subclasses create their widgets in `__init__`, because keys can arrive before `compose` runs."""

    DEFAULT_CSS = """
    Dialog {
        max-width: 100%; max-height: 100%; padding: 0 1;
        color: $qd-text; background: $qd-panel;
        border: round $qd-accent;
        border-title-color: $qd-name; border-title-style: bold; border-subtitle-color: $qd-soft;
        &.-inset { max-height: 92%; }
        &.-spacious { padding: 1 2; max-height: 90%; }
        &.-danger { border: round $qd-error; }
        &:ansi { border: heavy $qd-accent; }
        &.-danger:ansi { border: heavy $qd-error; }
        &.-danger KeyButton.-submit { background: $qd-error; }
        &.-danger KeyButton.-submit:ansi { color: $qd-error; background: ansi_default; }
        ScrollingText, RowList { scrollbar-size-vertical: 1; scrollbar-background: $qd-panel; }
    }
    """

    preferred_width = 80

    def __init__(self, title: str) -> None:
        super().__init__()
        self.title = title
        self.note = ""
        """Short text in the bottom border."""
        self.error = ""
        """Shown above the buttons until the next key."""
        self._buttons = ButtonBar()
        self._border_texts = ("", "")

    def compose_body(self) -> ComposeResult:
        raise NotImplementedError

    def commands(self) -> Sequence[Command]:
        return [Command("escape", "close", self.close)]

    def close_and_run(self, run: Callable[[], object]) -> None:
        self.close()
        run()

    def handle_other_key(self, key: str, character: str | None) -> None:
        """Hook for subclasses to handle a key press that isn't the shortcut of one of the dialog's buttons."""

    def compose(self) -> ComposeResult:
        yield from self.compose_body()
        yield TextBlock(lambda cells: paragraph(clean(self.error), cells, "error"))
        yield self._buttons

    def press(self, key: str, character: str | None) -> None:
        self.error = ""
        for command in self.commands():
            if command.key in (key, character):
                command.run()
                return
        self.handle_other_key(key, character)

    def press_blind_enter(self) -> None:
        self.error = "press Enter again: it was pressed before this dialog was shown"

    def on_button_pressed(self, event: Button.Pressed) -> None:
        event.stop()
        if self.is_open and isinstance(event.button, KeyButton):
            self.press(event.button.key, None)
            self.sync()

    @property
    def outer_width(self) -> int:
        available = self.app.size.width
        has_margin = available - self.preferred_width >= 2 * MIN_MARGIN
        return self.preferred_width if has_margin else available

    def sync(self) -> None:
        if not self.is_open:
            return
        super().sync()
        self.styles.width = self.outer_width
        self.set_class(self.app.size.height >= INSET_ROWS, "-inset")
        self.set_class(self.app.size.height >= SPACIOUS_ROWS, "-spacious")
        if (self.title, self.note) != self._border_texts:
            self._border_texts = (self.title, self.note)
            self.border_title = Content(clean(self.title))
            self.border_subtitle = Content(clean(self.note))
        buttons = [(command.key, self._button_label(command)) for command in self.commands()]
        self._buttons.show_buttons(buttons, self.outer_width - FRAME_CELLS)
        for block in self.walk_children(TextBlock):
            block.reload()
        self._fit_height()

    def _button_label(self, command: Command) -> Content:
        label = f" {clean(command.label)}"
        if command.key == "enter":
            return Content(key_sign(command.key) + label)
        return self.look.content([(key_sign(command.key), "key"), (label, "text")])

    def on_mount(self) -> None:
        self._fit_height()

    def _fit_height(self) -> None:
        """Sets the dialog's height to that of its content, so that nothing scrolls if the screen has room.

        With `height: auto`, Textual would either stretch the scrolling part over the whole screen, or cut off the
        buttons on a small screen.
        """
        cells = self.outer_width - self.styles.gutter.width
        screen = self.app.size
        height = self.styles.gutter.height
        for child in self.children:
            if child.display:
                height += child.get_content_height(screen, screen, cells) + child.styles.margin.height
        self.styles.height = height


class TextDialog(Dialog):
    """A dialog with scrollable text. The callback `source` is called on every update, so the text can change."""

    closes_on_outside_click = True

    def __init__(
        self, title: str, source: LineSource, commands: Sequence[Command] = (), *, width: int = 116
    ) -> None:
        super().__init__(title)
        self.preferred_width = width
        self.body = ScrollingText(source)
        self._commands = commands

    def compose_body(self) -> ComposeResult:
        yield self.body

    def commands(self) -> Sequence[Command]:
        return [*self._commands, *super().commands()]

    def handle_other_key(self, key: str, character: str | None) -> None:
        if key in ("enter", "q"):
            self.close()
        else:
            self.body.navigate(VI_KEYS.get(key, key))


class Choice(Dialog):
    """A dialog that asks a question, and offers a button for each (key, label, callback) choice."""

    def __init__(
        self, title: str, text: str, choices: Sequence[tuple[str, str, Callable[[], object]]]
    ) -> None:
        super().__init__(title)
        self._body = ScrollingText(partial(paragraph, clean(text)))
        self._choices = choices

    def compose_body(self) -> ComposeResult:
        yield self._body

    def commands(self) -> Sequence[Command]:
        choices = [Command(key, label, partial(self.close_and_run, run)) for key, label, run in self._choices]
        return [*choices, Command("escape", "cancel", self.close)]

    def handle_other_key(self, key: str, character: str | None) -> None:
        self._body.navigate(key)


class ListDialog(Dialog):
    """A dialog around a list. A click on a row calls `activate`."""

    def __init__(self, title: str, *, wraps: bool = False) -> None:
        super().__init__(title)
        self.rows = RowList(wraps=wraps)

    def activate(self, index: int) -> None:
        raise NotImplementedError

    def activate_highlighted(self) -> None:
        if self.rows.highlighted is not None:
            self.activate(self.rows.highlighted)

    def compose_body(self) -> ComposeResult:
        yield self.rows

    def handle_other_key(self, key: str, character: str | None) -> None:
        self.rows.navigate(VI_KEYS.get(key, key))

    def on_option_list_option_selected(self, event: OptionList.OptionSelected) -> None:
        event.stop()
        # A key may have closed the dialog or replaced the rows while this message was queued.
        if self.is_open and event.option in self.rows.options:
            self.error = ""
            self.activate(event.option_index)
            self.sync()


def heading(text: str, cells: int) -> Line:
    """Returns a section heading with a rule to its right."""
    return [(text, "title"), (" " + "─" * (cells - width(text) - 1), "frame")]
