"""Opens a view on the rows that another view leads to, and remembers what it showed before."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.views.locator import Locator

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp


class LedViews:
    """Keeps a filter that came with Enter apart from the user's own one: the view's key removes the first."""

    def __init__(self, app: QuarterdeckApp) -> None:
        self._app = app
        self._led: dict[str, tuple[Locator, Locator]] = {}
        """View → its locator when it was opened here, and the one before."""

    def open(self, name: str, locator: Locator) -> None:
        """Opens a view on the rows that the selected row of another view stands for."""
        before = self.before(name) or self._app.view_of(name).locator
        self._app.visit(name, locator)
        self._led[name] = (self._app.view_of(name).locator, before)

    def before(self, name: str) -> Locator | None:
        """Returns what a view showed before it was opened here, if it still shows those rows."""
        led, before = self._led.pop(name, (None, None))
        now = self._app.view_of(name).locator
        return before if led is not None and (led.terms, led.mesh) == (now.terms, now.mesh) else None
