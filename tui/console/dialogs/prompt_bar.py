"""The input line at the bottom of the screen, with history, completions and a pointer to the error."""

from textual.app import ComposeResult
from textual.containers import HorizontalGroup
from textual.widgets import Label, OptionList

from agent.text.safe_text import pad, shorten, width
from agent.views.drawing.spans import Line
from agent.views.filters.locator import LocatorError
from tui.console.dialogs.controls import RowList, TextBlock, TextInput
from tui.console.dialogs.overlay import Overlay
from tui.console.prompt import Prompt


class PromptBar(Overlay):
    """Shows a `Prompt` over the footer."""

    DEFAULT_CSS = """
    PromptBar {
        dock: bottom; width: 100%; background: $qd-bar;
        RowList { height: auto; max-height: 6; scrollbar-size-vertical: 1; }
        Label { padding-left: 1; color: $qd-accent; text-style: bold; }
        #prompt-line > TextInput { padding: 0; background: $qd-bar; text-style: none; }
    }
    """

    def __init__(self, prompt: Prompt) -> None:
        super().__init__()
        self._prompt = prompt
        self._input = TextInput()
        self._error: LocatorError | None = None
        self._error_line = TextBlock(self._error_lines)
        self._completions: list[tuple[str, str]] = []
        self._completion_list = RowList(wraps=True)
        self._history_depth = 0

    def compose(self) -> ComposeResult:
        yield self._completion_list
        yield self._error_line
        yield HorizontalGroup(Label(self._prompt.lead, markup=False), self._input, id="prompt-line")

    def focus_target(self) -> TextInput:
        return self._input

    def update_content(self) -> None:
        self._completion_list.display = bool(self._completions)
        self._error_line.reload()

    def press(self, key: str, character: str | None) -> None:
        erases_lead = key in ("backspace", "ctrl+h") and not self._input.value
        if key == "escape" or erases_lead:
            self.close()
            self._prompt.undo()
        elif key == "enter":
            self._submit()
        elif key in ("tab", "shift+tab"):
            self._complete(key)
        elif key in ("up", "down"):
            self._recall(1 if key == "up" else -1)
        else:
            self._input.edit(key, character)
            self._text_edited()

    def press_blind_enter(self) -> None:
        self._submit()  # a prompt confirms nothing

    def paste(self, text: str) -> None:
        self._input.paste(text)
        self._text_edited()

    def on_option_list_option_selected(self, event: OptionList.OptionSelected) -> None:
        event.stop()
        if self.is_open and event.option_index < len(self._completions):
            self._input.set_text(self._completions[event.option_index][0])
            self._text_edited()
            self.sync()

    def _text_edited(self) -> None:
        self._completions = []
        self._preview()

    def _preview(self) -> None:
        self._error = None
        try:
            self._prompt.live(self._input.value)
        except LocatorError as error:
            self._error = error
            self._prompt.undo()

    def _submit(self) -> None:
        try:
            self._prompt.done(self._input.value)
        except LocatorError as error:
            self._error = error
            return
        self.close()
        text = self._input.value.strip()
        history = self._prompt.history
        if text and history[-1:] != [text]:
            history.append(text)

    def _complete(self, key: str) -> None:
        """Shows the completions when Tab is first pressed, and cycles through them on further presses."""
        if self._completions:
            self._completion_list.navigate(key)
        else:
            self._completions = list(self._prompt.complete(self._input.value))
            if not self._completions:
                return
            cursor = 0 if key == "tab" else len(self._completions) - 1
            self._completion_list.show_rows(self._completion_rows(), cursor)
        self._input.set_text(self._completions[self._completion_list.highlighted or 0][0])
        self._preview()
        if len(self._completions) == 1:
            self._completions = []

    def _completion_rows(self) -> list[Line]:
        longest = max(width(text) for text, _ in self._completions)
        cells = min(longest, self.app.size.width // 2)
        return [[(f" {pad(text, cells)}  ", "name"), (about, "soft")] for text, about in self._completions]

    def _recall(self, step: int) -> None:
        history = self._prompt.history
        self._history_depth = max(0, min(len(history), self._history_depth + step))
        self._input.set_text(history[-self._history_depth] if self._history_depth else "")
        self._text_edited()

    def _error_lines(self, cells: int) -> list[Line]:
        if self._error is None:
            return []
        pointer = f"^ {self._error.text}"
        column = 1 + width(self._prompt.lead) + width(self._input.value[: self._error.pos])
        column = max(0, min(column, cells - width(pointer) - 1))
        return [[(" " * column + shorten(pointer, cells - column), "error")]]
