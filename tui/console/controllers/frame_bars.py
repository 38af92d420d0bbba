"""The bars around the views: which of them have room, and what a click on one does."""

from textual.app import App

from tui.console.context import ConsoleContext
from tui.console.controllers.frame_lines import MIN_HEIGHT, MIN_WIDTH, FrameLines
from tui.console.messages import RunAction, SwitchTab
from tui.console.overlays import Overlays
from tui.console.widgets.lines import Lines


class FrameBars:
    """The widgets above and below the current view, such as header and footer. `FrameLines` supplies their text."""

    def __init__(self, ctx: ConsoleContext, app: App[int], overlays: Overlays, lines: FrameLines) -> None:
        self.ctx = ctx
        self._app = app
        self._overlays = overlays
        self._lines = lines
        self._small = Lines(lines.too_small, "base", id="small")
        header = Lines(lines.header, "bar", id="header")
        self._banner = Lines(lines.banner, "banner", id="banner")
        self._tray = Lines(lines.tray, "panel", id="tray")
        footer = Lines(lines.footer, "bar", id="footer")
        title = Lines(lines.title, "base", id="title")
        self._optional = (self._banner, title, self._tray)
        self.above = (self._small, header, self._banner, title)
        self.below = (self._tray, footer)
        header.pick = self._pick_view
        footer.pick = self._pick_hint
        self._was_tiny: bool | None = None

    def is_tiny(self) -> bool:
        """Returns True if the terminal is smaller than the minimum size that the console needs."""
        return self._app.size.width < MIN_WIDTH or self._app.size.height < MIN_HEIGHT

    def fit(self) -> None:
        """Replaces the whole console with a notice while the terminal is too small."""
        tiny = self.is_tiny()
        if tiny == self._was_tiny:
            return
        self._was_tiny = tiny
        self._app.query_one("#views").display = not tiny
        shown = {self._small: tiny}
        shown |= {bar: not tiny and bool(bar.lines) for bar in self._optional}
        for bar in (*self.above, *self.below):
            bar.display = shown.get(bar, not tiny)
        self._overlays.display = not tiny

    def remake(self) -> None:
        """Redraws the header, footer, other bars and any open dialog, if their content has changed."""
        self.fit()
        if self.is_tiny():
            self._small.remake()
            return
        self._lines.update_panel_labels()
        for bar in (*self.above, *self.below):
            if bar.display or bar in self._optional:
                bar.remake()
        self._overlays.sync()

    def _pick_view(self, x: int, _y: int) -> None:
        name = self._lines.view_at(x)
        if name is not None:
            self.ctx.post(SwitchTab(name))

    def _pick_hint(self, x: int, _y: int) -> None:
        """Runs the action whose keyboard shortcut was clicked in the footer, at column `x`."""
        action = self._lines.hint_at(x)
        if action is not None and self._overlays.current is None:
            self.ctx.post(RunAction(action.id))
            self.remake()
