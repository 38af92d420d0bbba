"""Draws the first lines of the console while its libraries still load."""

from __future__ import annotations

import shutil
import sys
from types import TracebackType

from agent.views.spans import line_text
from tui.client.session import JOINING
from tui.model.view_tabs import tab_names, view_tabs

OPEN, CLOSED = "\x1b[?1049h\x1b[?25l\x1b[2J\x1b[H", "\x1b[?25h\x1b[?1049l"


class Splash:
    """Use as `with Splash(): …` around the console, which draws over these lines. Removes them if the console never
    starts. Can be nested."""

    _there = False

    def __enter__(self) -> None:
        if Splash._there:
            return
        Splash._there = True
        cells = shutil.get_terminal_size().columns
        names, _ = view_tabs(tab_names("fleet"), "fleet", cells)
        self._write(f"{OPEN}{line_text(names)}\r\n ! {JOINING}")

    def __exit__(self, kind: type[BaseException] | None, why: object, where: TracebackType | None) -> None:
        terminal = sys.modules.get("tui.console.terminal")
        if Splash._there and (terminal is None or not terminal.TerminalDriver.began):
            Splash._there = False
            self._write(CLOSED)

    def _write(self, text: str) -> None:
        if (terminal := sys.__stderr__) is not None:  # where the console draws, too
            terminal.write(text)
            terminal.flush()
