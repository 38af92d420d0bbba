"""The bar of the demo's guided tour: the next hint, a status line, and a panel for the latest notification."""

from collections.abc import Callable
from string import Formatter

from textual.containers import VerticalGroup

from agent.views.drawing.spans import Line, line_width
from discovery.text import clean
from tui.console.guide import GuideState, Hint, Notice
from tui.console.widgets.lines import Lines
from tui.console.widgets.titled_panel import LinesPanel
from tui.model.line_layout import clip

MIN_TERMINAL_ROWS = 14
TERMINAL_ROWS_PER_NOTICE_LINE = 12
BORDER_ROWS = 2


def guide_lines(state: GuideState, key_of: Callable[[str], str], cells: int) -> list[Line]:
    """Returns the two lines of the guided tour's bar, at most `cells` columns wide.

    The first line is the current hint. The second is the warning if there is one, and else as many status notes as fit.
    """
    hint = _hint_line(state.hint, "tab", key_of)
    if state.warning is not None:
        warning = _hint_line(state.warning, "warn+bold", key_of)
        return [clip(hint, cells), clip(warning, cells)]
    facts: Line = [(f" ✓ {state.verified}", "ok")]
    for index, note in enumerate(state.notes):
        longer: Line = [*facts, (f" · {note}", "soft")]
        if index == 0 or line_width(longer) <= cells:
            facts = longer
    return [clip(hint, cells), clip(facts, cells)]


def _hint_line(hint: Hint, label_role: str, key_of: Callable[[str], str]) -> Line:
    line: Line = [(f" {hint.label} ", label_role)]
    for text, action, _, _ in Formatter().parse(f" {hint.text}"):
        line.append((text, "text"))
        if action:
            line.append((key_of(action), "key"))
    return line


class GuideBar(VerticalGroup):
    """The bar with the guided tour's hint. `key_of` maps an action id to the keyboard shortcut to display."""

    DEFAULT_CSS = "GuideBar > LinesPanel { display: none; }"

    def __init__(self, state: GuideState, key_of: Callable[[str], str]) -> None:
        self._guide_state = state
        self._terminal_rows = 0
        self._notice_panel = LinesPanel()
        self._notice_panel.set_active(True)
        self._notice_panel.set_note([(key_of("escape"), "key"), (" close", "soft")])
        self._bar = Lines(lambda cells: guide_lines(self._guide_state, key_of, cells), "panel")
        super().__init__(self._notice_panel, self._bar)

    def show_state(self, state: GuideState, terminal_rows: int) -> None:
        if state == self._guide_state and terminal_rows == self._terminal_rows:
            return
        self._guide_state = state
        self._terminal_rows = terminal_rows
        self.display = terminal_rows >= MIN_TERMINAL_ROWS
        self._notice_panel.display = state.notice is not None
        if state.notice is not None:
            self._show_notice(state.notice)
        self._bar.remake()

    def _show_notice(self, notice: Notice) -> None:
        lines: list[Line] = [[(clean(notice.title), "warn+bold")]]
        lines += [[(clean(text), "text")] for text in notice.body.splitlines() if text.strip()]
        del lines[self._terminal_rows // TERMINAL_ROWS_PER_NOTICE_LINE :]
        self._notice_panel.set_title(notice.source)
        self._notice_panel.styles.height = len(lines) + BORDER_ROWS
        self._notice_panel.show_lines(lines)
