"""Base class that applies the console's theme to a Textual application."""

import os
from collections.abc import Sequence
from dataclasses import replace

from textual.app import App
from textual.filter import LineFilter, NoColor

from agent.views.drawing.glyphs import ASCII, GLYPH_SETS, UNICODE
from tui.console.widgets.line_filters import AsciiFilter
from tui.console.widgets.theme import choose


class ThemedApp(App[int], inherit_bindings=False):
    """A Textual app that applies the console's theme.

    Quarterdeck's widgets read the theme from the attribute `look`. Textual's built-in widgets get matching CSS
    variables and output filters.
    """

    def __init__(self, theme: str = "auto", glyphs: str = "unicode") -> None:
        if not os.environ.get("NO_COLOR"):
            os.environ.pop("NO_COLOR", None)  # Textual treats an empty value as set
        self.glyphs = GLYPH_SETS.get(glyphs, UNICODE)
        self.look = replace(choose(theme), glyphs=self.glyphs)
        self._theme_filters: list[LineFilter] = []
        if self.glyphs is ASCII:
            self._theme_filters.append(AsciiFilter())
        if not self.look.colours:
            self._theme_filters.append(NoColor())
        super().__init__(ansi_color=self.look.native)

        textual_theme = self.look.textual_theme()
        self.register_theme(textual_theme)
        # Assigning to `theme` would parse all CSS a second time, which delays the first screen.
        self.set_reactive(App.theme, textual_theme.name)
        self.stylesheet.set_variables(self.get_css_variables())

    def get_line_filters(self) -> Sequence[LineFilter]:
        return [*super().get_line_filters(), *self._theme_filters]
