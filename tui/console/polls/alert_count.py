"""Counts the firing alerts of all meshes for the header."""

import logging
from functools import partial

from agent.protocol.lists.alerts import ALERTS
from agent.protocol.lists.listing import Query
from discovery.error_log import log_and_continue
from tui.console.context import ConsoleContext
from tui.console.polls.fleet_poll import Poll

logger = logging.getLogger(__name__)

INTERVAL_S = 5.0


class AlertCount:
    """Counts the firing alerts of all meshes.

    Directly connected meshes include their count in their live updates. The other reachable meshes are polled.
    """

    def __init__(self, ctx: ConsoleContext) -> None:
        self.ctx = ctx
        self._polls: dict[str, Poll] = {}
        self._counts: dict[str, int] = {}

    @property
    def firing(self) -> int:
        return self.ctx.fleet.firing + sum(self._counts.values())

    def beat(self) -> None:
        """Polls the alert count of each mesh that sends no live updates, when due. Called every second."""
        fleet = self.ctx.fleet
        reachable = {
            name for name, mesh in fleet.directory.rows.items() if not mesh.expired and not mesh.fields.access
        }
        streamed = fleet.alert_gaps.keys()
        meshes = reachable - streamed
        for mesh in self._polls.keys() - meshes:
            self._polls.pop(mesh).stop()
            self._counts.pop(mesh, None)
        for mesh in meshes:
            poll = self._polls.setdefault(mesh, Poll(self.ctx.now))
            poll.run(INTERVAL_S, partial(self._fetch, mesh))

    def stop(self) -> None:
        for poll in self._polls.values():
            poll.stop()

    async def _fetch(self, mesh: str) -> None:
        # After a failed request the previous count stays, so that an outage doesn't look like a recovery.
        with log_and_continue(logger, "counting the alerts of a mesh"):
            listing = await self.ctx.session.connected.fetch(ALERTS, Query(mesh=mesh))
            if listing.rows or not listing.missing.names:
                self._counts[mesh] = sum(row.state == "firing" for row in listing.rows)
