"""A form dialog: labelled fields, with validation errors below the field."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from textual import events
from textual.app import ComposeResult
from textual.containers import HorizontalGroup, VerticalGroup
from textual.geometry import Size
from textual.widgets import Label

from agent.text.safe_text import width
from agent.views.drawing.spans import Line
from discovery.errors import LocalError
from discovery.text import clean
from tui.console.dialogs.base import Command, Dialog
from tui.console.dialogs.controls import ScrollingText, TextBlock, TextInput, paragraph

HINT_MAX_LINES = 3
SHORT_FIELD = 12
"""Cells for a number or a duration."""


@dataclass(frozen=True)
class Field:
    """The declaration of a form field."""

    name: str
    label: str
    value: str = ""
    placeholder: str = ""
    hint: str = ""
    """Shown below the field. The default lists `choices`."""
    choices: Sequence[str] = ()
    """Values that Up and Down cycle through. Use `validate` to reject others."""
    validate: Callable[[str], object] | None = None
    """Raises ValueError or LocalError, with a message for the user, if the value is invalid."""
    cells: int | None = None
    """The width of the input; None fills the row."""


class FieldRow(VerticalGroup):
    """The label, input and hint or error of one field."""

    DEFAULT_CSS = """
    FieldRow {
        Label { color: $qd-soft; text-wrap: nowrap; }
        &.-active Label { color: $qd-name; text-style: bold; }
    }
    """

    def __init__(self, field: Field) -> None:
        self.field = field
        self.input = TextInput(field.value, field.placeholder)
        self.input.styles.max_width = field.cells
        self.error = ""
        self.label = field.label
        self._label = Label(markup=False)
        self._label_cells = 0
        self._hint = TextBlock(self._hint_lines)
        super().__init__(HorizontalGroup(self._label, self.input), self._hint)

    @property
    def value(self) -> str:
        return self.input.value.strip()

    def show_label(self, cells: int) -> None:
        self._label_cells = cells
        self._label.styles.width = cells
        if self._label.content != self.label:
            self._label.update(self.label)

    def _hint_lines(self, cells: int) -> list[Line]:
        indent: Line = [(" " * (self._label_cells + 1), "text")]
        if self.error:
            return paragraph(clean(self.error), cells, "error", indent)
        hint = self.field.hint
        if not hint and len(self.field.choices) > 1:
            hint = f"↑↓ {', '.join(self.field.choices)}"
        return paragraph(hint, cells, "soft", indent)[:HINT_MAX_LINES]

    def get_content_height(self, container: Size, viewport: Size, width: int) -> int:
        return 1 + self._hint.get_content_height(container, viewport, width)

    def check(self) -> bool:
        """Returns True if the value is valid, and sets `error` if not."""
        try:
            if self.field.validate is not None:
                self.field.validate(self.value)
        except (ValueError, LocalError) as error:
            self.error = str(error)
            return False
        return True

    def cycle_choice(self, step: int) -> None:
        choices = self.field.choices
        index = choices.index(self.value) + step if self.value in choices else 0
        self.input.set_text(choices[index % len(choices)])


class Form(Dialog):
    """A dialog with input fields.

    Enter validates all fields, closes the dialog, and passes the values to `on_submit`, by field name.
    """

    DEFAULT_CSS = "Form > FieldRow.-below-text { margin-top: 1; }"

    def __init__(
        self,
        title: str,
        fields: Sequence[Field],
        on_submit: Callable[[Mapping[str, str]], object],
        *,
        intro: str = "",
        submit_label: str = "save",
        focus: str = "",
    ) -> None:
        """Creates the form. `focus` names the field that has the focus initially; the default is the first field."""
        super().__init__(title)
        self.fields = {field.name: FieldRow(field) for field in fields}
        self.body = ScrollingText(self.intro_lines)
        self.body.display = bool(intro)
        self._intro = intro
        self._submit_callback = on_submit
        self._submit_label = submit_label
        self._focus_name = focus

    def intro_lines(self, cells: int) -> Sequence[Line]:
        return paragraph(self._intro, cells)

    def compose_body(self) -> ComposeResult:
        yield self.body
        yield from self.fields.values()

    def commands(self) -> Sequence[Command]:
        return [Command("enter", self._submit_label, self.submit), Command("escape", "cancel", self.close)]

    def visible_fields(self) -> list[FieldRow]:
        """Returns the fields that are shown and validated, in Tab order."""
        return list(self.fields.values())

    @property
    def active_field(self) -> FieldRow | None:
        rows = self.visible_fields()
        chosen = self.fields.get(self._focus_name)
        return chosen if chosen in rows else next(iter(rows), None)

    def focus_target(self) -> TextInput | None:
        row = self.active_field
        return None if row is None else row.input

    def update_content(self) -> None:
        rows = self.visible_fields()
        self.note = "Tab next field" if len(rows) > 1 else ""
        label_cells = max((width(row.label) for row in rows), default=0) + 1
        for row in self.fields.values():
            row.display = row in rows
            row.show_label(label_cells)
            row.set_class(row is self.active_field, "-active")
            row.set_class(self.body.display and row in rows[:1], "-below-text")

    def handle_other_key(self, key: str, character: str | None) -> None:
        row = self.active_field
        if row is None:
            self.body.navigate(key)
        elif key in ("tab", "shift+tab"):
            rows = self.visible_fields()
            step = 1 if key == "tab" else -1
            self._focus_name = rows[(rows.index(row) + step) % len(rows)].field.name
        elif key in ("up", "down") and row.field.choices:
            row.error = ""
            row.cycle_choice(1 if key == "down" else -1)
        elif key in ("up", "down", "pageup", "pagedown"):
            self.body.navigate(key)
        else:
            # A field that appears later must not take the caret in the middle of a word.
            self._focus_name = row.field.name
            row.error = ""
            row.input.edit(key, character)

    def paste(self, text: str) -> None:
        row = self.active_field
        if row is not None:
            row.error = ""
            row.input.paste(text)

    def on_mouse_down(self, event: events.MouseDown) -> None:
        for row in self.visible_fields():
            if row.region.contains_point(event.screen_offset):
                self._focus_name = row.field.name
        self.sync()

    def submit(self) -> None:
        for row in self.visible_fields():
            if not row.check():
                self._focus_name = row.field.name
                return
        self.close()
        self._submit_callback({name: row.value for name, row in self.fields.items()})
