"""One search over everything that the nodes know, from every view. A hit leads to its place, in its time."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any

from agent.core.formatting import date
from agent.core.safe_text import clean
from agent.rpc.search_hits import Hit
from agent.views.logs import sources_locator
from discovery.errors import QuarterdeckError
from tui.console.widgets.search_panel import SearchPanel
from tui.model.search_results import SearchResults

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp
    from tui.console.screens.base_view import ConsoleView

VIEW_OF = {
    "event": "events",
    "failure": "failures",
    "audit": "audit",
    "alert": "alerts",
    "daemon": "daemons",
    "service": "daemons",
    "log": "logs",
    "change": "changes",
}
"""The view that has the rows of each kind of hit."""


SEEK_S = 4.0
"""Time for a view to get the row of a hit."""


class GlobalSearch:
    """Holds the last search, so that the panel shows its hits again."""

    def __init__(self, app: QuarterdeckApp) -> None:
        self._app = app
        self.text = ""
        self.error = ""
        self.results = SearchResults()
        self._task: asyncio.Task[None] | None = None

    def open(self) -> None:
        """Shows the panel."""
        self._app.open_panel(SearchPanel(self))

    def wall_ms(self) -> float:
        return self._app.wall_ms()

    def start(self, text: str) -> None:
        """Searches for a text in place of the one before."""
        self.stop()
        self.text, self.error, self.results = text, "", SearchResults()
        client = self._app.session.client
        if client is None:
            self.error = "no agent is connected"
            return
        self._task = asyncio.create_task(self._run(client, text, self.results))

    def stop(self) -> None:
        """Ends a search that still runs."""
        if self._task is not None:
            self._task.cancel()

    async def _run(self, client: Any, text: str, results: SearchResults) -> None:
        try:
            async with contextlib.aclosing(client.search(text, None, self._app.scope)) as parts:
                async for part in parts:
                    results.add(part)
                    self._app.changed()
        except QuarterdeckError as why:
            self.error = clean(str(why))
        results.waiting = 0
        self._app.changed()

    def open_hit(self, hit: Hit) -> None:
        """Opens the view that has the hit, and selects it there."""
        app, at_ms = self._app, hit["at_ms"]
        if hit["where"] == "spec":
            app.specs.applied.show(hit["mesh"], hit["subject"])
            return
        name = VIEW_OF.get(hit["where"])
        if name is None:
            app.say(f"this version has no view for {clean(hit['where'])}", "error")
            return
        view: Any = app.view_of(name)
        if name == "logs":
            app.visit(name, sources_locator([f"{hit['node']}/{hit['subject']}"]))
            view.find = self.text
            if at_ms is not None:
                view.read_from(at_ms)
        else:
            app.visit(name, app.widest(name))
            view.seek(hit)
        app.set_timer(SEEK_S, lambda: self._tell_missing(view, hit))

    def _tell_missing(self, view: ConsoleView, hit: Hit) -> None:
        """Says that a hit isn't in its view: a view keeps less than the nodes do."""
        if self._app.view_shown() is view and view.is_seeking():
            text = f"{date(hit['at_ms'])} {clean(hit['node'])}: {clean(hit['text'])}"
            self._app.say(f"no longer listed here: {text}", "hot", 3 * SEEK_S)
