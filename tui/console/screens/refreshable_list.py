"""A list that the hosts fill from a slow source, such as a registry, and read again on request."""

from functools import partial
from typing import Any

from agent.protocol.lists.listing import Listing, Query
from agent.views.drawing.spans import Line
from agent.views.tables.polled_rows import ReportedRow
from agent.views.tables.view_spec import PolledView
from discovery.errors import QuarterdeckError
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.console.polls.fleet_poll import Poll
from tui.console.screens.list_view import ListView
lazy from tui.client.client import Client


class RefreshableList[T: ReportedRow](ListView[T]):
    def __init__(self, ctx: ConsoleContext, spec: PolledView[T]) -> None:
        super().__init__(ctx, spec)
        self._refresh_poll = Poll(ctx.now)
        self._is_refreshing = False

    def on_unmount(self) -> None:
        self._refresh_poll.stop()

    def panel_note(self) -> Line:
        return [("refreshing…", "info")] if self._is_refreshing else super().panel_note()

    def refreshed_text(self, listing: Listing[Any]) -> str:
        """Returns the status message to show after all hosts have refreshed their data."""
        raise NotImplementedError

    def refresh_hosts(self) -> None:
        """Asks hosts to refresh this list's data now. Applies to the marked rows' hosts, or else to all hosts shown."""
        client = self.ctx.session.client
        if self.ctx.read_only:
            self.ctx.show_status("read-only mode: nothing is refreshed", "error")
        elif client is None:
            self.ctx.show_status("no agent connected: nothing can be refreshed now", "error")
        elif self._is_refreshing:
            self.ctx.show_status("the previous refresh is still running")
        else:
            table = self.table
            rows = table.targets() if table.marks else [table.items[row_id] for row_id in table.order]
            node_ids = {row.node_id for row in rows}
            query = Query(mesh=self._mesh(), nodes=tuple(sorted(node_ids)), refresh=True)
            self._refresh_poll.run(0.0, partial(self._refresh_now, client, query))

    async def _refresh_now(self, client: Client, query: Query) -> None:
        assert self.spec.of is not None
        self._is_refreshing = True
        self.update_labels()
        try:
            listing = await client.fetch(self.spec.of, query)
        except QuarterdeckError as error:
            self.ctx.show_status(clean(f"refresh: {error}"), "error")
            return
        finally:
            self._is_refreshing = False
        if listing.lines():
            self.ctx.show_status(clean("; ".join(listing.lines())), "error")
        else:
            self.ctx.show_status(self.refreshed_text(listing))
        self.poll.beat(at_once=True)
