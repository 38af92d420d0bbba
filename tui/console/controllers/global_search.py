"""Searches the stored data of all nodes, and opens the view that contains a hit."""

import asyncio
import contextlib

from agent.protocol.api.search import Hit
from agent.text.formatting import date
from agent.views.events.logs import sources_locator
from discovery.errors import QuarterdeckError
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.console.messages import OpenAppliedSpec, OpenDialog
from tui.console.navigator import Navigator
from tui.console.timers import start_timer
from tui.model.search_results import SearchResults
lazy from tui.client.client import Client
lazy from tui.console.dialogs.search_dialog import SearchDialog
lazy from tui.console.screens.base_view import ConsoleView
lazy from tui.console.screens.logs import LogsView

VIEW_BY_SOURCE = {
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
SEEK_TIMEOUT_S = 4.0
"""Time for a view to get the row of a hit."""


class GlobalSearch:
    """Runs searches across all nodes, and keeps the last results for when the search dialog is reopened."""

    def __init__(self, ctx: ConsoleContext, navigator: Navigator) -> None:
        self.ctx = ctx
        self._navigator = navigator
        self.text = ""
        self.error = ""
        self.results = SearchResults()
        self._task: asyncio.Task[None] | None = None

    def open(self) -> None:
        self.ctx.post(OpenDialog(SearchDialog(self)))

    def wall_ms(self) -> float:
        return self.ctx.wall_ms()

    def start(self, text: str) -> None:
        """Starts a search, replacing the previous one."""
        self.stop()
        self.text = text
        self.error = ""
        self.results = SearchResults()
        client = self.ctx.session.client
        if client is None:
            self.error = "no agent is connected"
            return
        self._task = asyncio.create_task(self._run(client, text, self.results))

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self, client: Client, text: str, results: SearchResults) -> None:
        try:
            async with contextlib.aclosing(client.search(text, None, self.ctx.scope)) as parts:
                async for part in parts:
                    results.add(part)
                    self.ctx.request_repaint()
        except QuarterdeckError as error:
            self.error = clean(str(error))
        results.waiting = 0
        self.ctx.request_repaint()

    def open_hit(self, hit: Hit) -> None:
        """Opens the view that lists a search result, and selects the result's row."""
        ctx = self.ctx
        at_ms = hit["at_ms"]
        if hit["where"] == "spec":
            ctx.post(OpenAppliedSpec(hit["mesh"], hit["subject"]))
            return
        name = VIEW_BY_SOURCE.get(hit["where"])
        if name is None:
            ctx.show_status(f"this version has no view for {clean(hit['where'])}", "error")
            return
        view = self._navigator.get_view(name)
        if name == "logs":
            assert isinstance(view, LogsView)
            node = hit["node"] or ""
            log = view.log_name(node, node, hit["subject"])
            self._navigator.open(name, sources_locator([log]))
            view.find = self.text
            if at_ms is not None:
                view.read_from(at_ms)
        else:
            self._navigator.open(name, self._navigator.default_locator(name))
            view.seek(hit)
        start_timer(view, SEEK_TIMEOUT_S, lambda: self._report_if_missing(view, hit))

    def _report_if_missing(self, view: ConsoleView, hit: Hit) -> None:
        """Shows a search result as a status message if `view` has no row for it.

        A search can find such entries because nodes store more than the views list.
        """
        if view.display and view.is_seeking():
            text = f"{date(hit['at_ms'])} {clean(hit['node'])}: {clean(hit['text'])}"
            self.ctx.show_status(f"no longer listed here: {text}", "hot", 3 * SEEK_TIMEOUT_S)
