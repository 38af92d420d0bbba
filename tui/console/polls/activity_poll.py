"""Loads the failures and events of the whole fleet for a dashboard, and the last report of a dead host."""

import asyncio
from collections.abc import Callable

from textual.widget import Widget

from agent.protocol.lists.failures import ListedFailure
from agent.protocol.lists.listing import Listing, Query
from agent.views.fleet.node_row import NodeRow
from tui.client.failure_history import fetch_failure_history
from tui.console.context import ConsoleContext
from tui.console.polls.cursor_poll import CursorPoll
from tui.console.polls.fleet_poll import FleetPoll
from tui.console.polls.remote_events import RemoteEvents
from tui.model.charts.failure_ring import FleetFailures
lazy from tui.client.client import Client
lazy from tui.model.host_page.last_seen import short_text
lazy from tui.model.host_page.node_details import NodeDetails

FAILURES_INTERVAL_S = 15
EVENTS_INTERVAL_S = 5
IDLE_NODES_PER_S = 10
CHANGED_NODES_PER_S = 100
"""Each request goes to every node. These rates lengthen the intervals in a large fleet."""
SCANNED_NODES_PER_S = 500
"""Limits how often all rows are searched for new failures, which delays keys in a large fleet."""
REPORT_LINES = 6
REPORT_RETRY_S = 15.0


class ActivityPoll:
    """Polls the failures and events of the whole fleet for a dashboard.

    Polls rarely, but sooner when a node's gossiped failure count changes. Moving the cursor sends no request.
    """

    def __init__(self, ctx: ConsoleContext, view: Widget, on_update: Callable[[], None]) -> None:
        self.ctx = ctx
        self.failures = FleetFailures()
        self._failure_poll = FleetPoll(ctx, view, self.failures, self._fetch_failures, on_update)
        remote_events = RemoteEvents(ctx.fleet.events)
        self._event_poll = FleetPoll(ctx, view, remote_events, remote_events.ask, on_update)
        self._requested_counts: list[object] = []
        self._has_new_failures = False
        self._beats_since_scan = 0

    def beat(self) -> None:
        """Requests the failures and the events if their polling intervals have passed. Called every second."""
        nodes = len(self.ctx.fleet.rows)
        self._beats_since_scan += 1
        if self._beats_since_scan * SCANNED_NODES_PER_S >= nodes:
            self._beats_since_scan = 0
            self._has_new_failures = self._gossiped_counts() != self._requested_counts
        if self._has_new_failures:
            self._failure_poll.beats = 1 + nodes // CHANGED_NODES_PER_S
        else:
            self._failure_poll.beats = FAILURES_INTERVAL_S + nodes // IDLE_NODES_PER_S
        self._event_poll.beats = EVENTS_INTERVAL_S + nodes // IDLE_NODES_PER_S
        self._failure_poll.beat()
        self._event_poll.beat()

    def stop(self) -> None:
        self._failure_poll.stop()
        self._event_poll.stop()

    def _gossiped_counts(self) -> list[object]:
        return [row.fields.failures if row.present else None for row in self.ctx.fleet.rows.values()]

    async def _fetch_failures(self, client: Client) -> Listing[ListedFailure]:
        self._requested_counts = self._gossiped_counts()
        self._has_new_failures = False
        return await fetch_failure_history(client, Query(), self._failure_poll.show_partial)


class LastReportPoll(CursorPoll[NodeRow, list[str]]):
    """Loads the last status report that a dead host sent to its neighbours.

    Errors aren't shown, because the report is optional: no neighbour may have one, or the user's role may not read it.
    """

    refresh_s = REPORT_RETRY_S
    retry_s = REPORT_RETRY_S

    @property
    def lines(self) -> list[str]:
        return self.loaded.response or []

    def follow(self, row: NodeRow | None) -> None:
        self.select(row if row is not None and row.state == "dead" else None)

    def key_of(self, row: NodeRow) -> str:
        return row.id

    def is_needed(self) -> bool:
        return not self.lines

    async def fetch(self, client: Client, row: NodeRow) -> list[str]:
        async with asyncio.timeout(REPORT_RETRY_S):
            page = await (client.last(row.name, row.mesh) if row.away else client.node(row.id))
        return short_text(NodeDetails.decode(page).last_seen, REPORT_LINES)
