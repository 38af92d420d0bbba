"""Draws the first lines of the console while its libraries still load."""

import shutil
import sys
from types import TracebackType

from agent.views.drawing.spans import line_text
from agent.views.tables.tabs import TABS
from tui.client.session import JOINING
from tui.model.header_bar.view_tabs import view_tabs

ENTER_SCREEN = "\x1b[?1049h\x1b[?25l\x1b[2J\x1b[H"
"""Escape sequences that switch to the alternate screen, hide the cursor and clear the screen."""
LEAVE_SCREEN = "\x1b[?25h\x1b[?1049l"


class Splash:
    """A context manager that shows a splash screen until the console draws over it.

    Restores the terminal on exit if the console never started. Can be nested.
    """

    _is_shown = False

    def __enter__(self) -> None:
        if Splash._is_shown:
            return
        Splash._is_shown = True
        cells = shutil.get_terminal_size().columns
        names, _ = view_tabs({name: key for name, (key, _) in TABS.items()}, "fleet", cells)
        self._write(f"{ENTER_SCREEN}{line_text(names)}\r\n ! {JOINING}")

    def __exit__(
        self, error_type: type[BaseException] | None, error: object, traceback: TracebackType | None
    ) -> None:
        terminal = sys.modules.get("tui.console.terminal.driver")
        if Splash._is_shown and (terminal is None or not terminal.TerminalDriver.began):
            Splash._is_shown = False
            self._write(LEAVE_SCREEN)

    def _write(self, text: str) -> None:
        terminal = sys.__stderr__  # The console also draws on stderr.
        if terminal is not None:
            terminal.write(text)
            terminal.flush()
