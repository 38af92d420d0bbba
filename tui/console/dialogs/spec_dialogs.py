"""Dialogs for specs: the current text, the preview of a change, and the history."""

from collections.abc import Callable, Sequence

from agent.text.formatting import UNKNOWN, date
from agent.text.safe_text import elide, pad, width
from agent.views.drawing.spans import Line
from discovery.text import clean
from tui.console.dialogs.base import Command, ListDialog, TextDialog, heading
from tui.console.dialogs.confirm import warning_lines
from tui.console.dialogs.controls import paragraph
from tui.console.dialogs.form import SHORT_FIELD, Field, Form
from tui.model.spec.spec_change import StoppedDaemons, changed_lines, forecast_lines, text_lines
lazy from agent.protocol.lists.specs import ListedSpec

SPEC_WIDTH = 124
OPERATOR_CELLS = 20
_ROLE_BY_FIRST_CHARACTER = {"#": "soft", "[": "info"}


def _toml_lines(lines: Sequence[str]) -> list[Line]:
    return [[(line, _ROLE_BY_FIRST_CHARACTER.get(line.lstrip()[:1], "text"))] for line in lines]


class SpecText(TextDialog):
    """A dialog that shows the text of a mesh's current spec (its configuration)."""

    def __init__(self, title: str, lines: Sequence[str], commands: Sequence[Command]) -> None:
        styled = _toml_lines(lines)
        super().__init__(title, lambda cells: styled, commands, width=SPEC_WIDTH)


class SpecChange(Form):
    """The dialog that previews a new spec and asks for confirmation.

    If the spec would stop several daemons, the user must type how many.
    """

    preferred_width = SPEC_WIDTH

    def __init__(
        self,
        title: str,
        forecast: Sequence[str],
        diff: Sequence[Line],
        stopped: StoppedDaemons,
        send: Callable[[], None],
        edit: Callable[[], None] | None,
    ) -> None:
        """Creates the dialog. `send` applies the spec. `edit` returns to the editor, and is None without a draft."""
        fields = []
        if stopped.count > 1:
            label = f"Type {stopped.count} to confirm"
            hint = "the number of daemons that stop"
            fields.append(Field("count", label, hint=hint, validate=self._check_count, cells=SHORT_FIELD))
        super().__init__(title, fields, lambda values: send(), submit_label="apply")
        self.body.display = True
        self.set_class(bool(fields), "-danger")
        self._forecast = forecast
        self._diff = diff
        self._stopped = stopped
        self._edit = edit

    def commands(self) -> Sequence[Command]:
        if self._edit is None:
            return super().commands()
        return [
            Command("enter", "apply", self.submit),
            Command("e", "continue editing", self._edit),
            Command("escape", "cancel, keep the draft", self.close),
        ]

    def intro_lines(self, cells: int) -> list[Line]:
        lines = warning_lines(self._stopped.text, cells)
        lines += forecast_lines(self._forecast, cells)
        return [*lines, [], heading("Diff", cells), *self._diff]

    def _check_count(self, text: str) -> None:
        if text != str(self._stopped.count):
            self.fields["count"].input.clear()
            raise ValueError(f"not sent: type {self._stopped.count}")


class AppliedSpecList(ListDialog):
    """A dialog that lists the specs applied to a mesh, newest first.

    Choosing a row calls `open_spec` with its index. The list stays open until that callback opens another dialog.
    """

    preferred_width = 114
    closes_on_outside_click = True

    def __init__(
        self, title: str, specs: Sequence[ListedSpec], cursor: int, open_spec: Callable[[int], None]
    ) -> None:
        super().__init__(title)
        self._open_spec = open_spec
        operator_cells = min(OPERATOR_CELLS, max(width(clean(spec.by)) for spec in specs))
        rows: list[Line] = [
            [
                (f"{date(spec.at_ms, year=False)}  ", "soft"),
                (pad(elide(clean(spec.by), operator_cells), operator_cells), "name"),
                ("  active  " if spec.in_force else "  ", "ok"),
                (clean(spec.changes or UNKNOWN), "text"),
            ]
            for spec in specs
        ]
        self.rows.show_rows(rows, cursor)

    def commands(self) -> Sequence[Command]:
        return [Command("enter", "show changes", self.activate_highlighted), *super().commands()]

    def activate(self, index: int) -> None:
        self._open_spec(index)

    def handle_other_key(self, key: str, character: str | None) -> None:
        if key == "q":
            self.close()
        else:
            super().handle_other_key(key, character)


class AppliedSpec(TextDialog):
    """A dialog that shows the diff or the whole text of a previously applied spec. Esc calls `go_back`, if given."""

    def __init__(
        self,
        mesh: str,
        spec: ListedSpec,
        old_text: str,
        new_text: str,
        commands: Sequence[Command],
        go_back: Callable[[], None] | None,
    ) -> None:
        title = f"Spec of mesh {mesh}, {date(spec.at_ms, year=False)} by {clean(spec.by)}"
        if spec.in_force:
            title += ", active"
        super().__init__(title, self._lines, commands, width=SPEC_WIDTH)
        self._summary = clean(spec.changes)
        self._diff = changed_lines(old_text, new_text) or [[("identical to the previous spec", "soft")]]
        self._whole_text = _toml_lines(text_lines(new_text))
        self._go_back = go_back or self.close
        self._shows_diff = True

    def commands(self) -> Sequence[Command]:
        toggle = Command("t", "full text" if self._shows_diff else "what changed", self._toggle_diff)
        return [*self._commands, toggle, Command("escape", "back", self._go_back)]

    def _toggle_diff(self) -> None:
        self._shows_diff = not self._shows_diff

    def handle_other_key(self, key: str, character: str | None) -> None:
        if key == "q":
            self._go_back()
        else:
            super().handle_other_key(key, character)

    def _lines(self, cells: int) -> list[Line]:
        if self._shows_diff:
            return [*paragraph(self._summary, cells, "name"), [], *self._diff]
        return self._whole_text
