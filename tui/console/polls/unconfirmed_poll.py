"""Tracks and confirms changes made with `--confirm`, which hosts otherwise roll back."""

import logging
from collections.abc import Sequence

from agent.protocol.lists.listing import Listing
from agent.protocol.lists.unconfirmed import UNCONFIRMED, ListedUnconfirmed
from agent.views.fleet.fleet_state import PendingRollback
from discovery.errors import QuarterdeckError, Refused
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.console.polls.fleet_poll import Poll
lazy from tui.client.client import Client
lazy from tui.ops.confirm import confirm_changes, signed_by

logger = logging.getLogger(__name__)

INTERVAL_S = 10.0
INTERVAL_PER_NODE_S = 0.1
"""Each request goes to all nodes, so larger fleets are polled less often."""


class UnconfirmedPoll(Poll):
    """Polls the hosts for changes that they will roll back unless confirmed, and stores them in `Fleet.unconfirmed`."""

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx.now)
        self.ctx = ctx
        self._refused_client: Client | None = None
        self._rows: list[ListedUnconfirmed] = []

    def beat(self) -> None:
        """Fetches the changes that await confirmation if the poll interval has passed. Called every second."""
        client = self.ctx.session.client
        if client is None or client is self._refused_client:
            return
        interval_s = INTERVAL_S + INTERVAL_PER_NODE_S * len(self.ctx.fleet.rows)
        self.run(interval_s, lambda: self._fetch(client))

    async def _fetch(self, client: Client) -> None:
        try:
            listing = await client.fetch(UNCONFIRMED)
        except Refused as error:
            logger.debug("the agent doesn't list unconfirmed changes: %s", error)
            listing = Listing()
            self._refused_client = client
        except QuarterdeckError as error:
            logger.debug("listing unconfirmed changes failed; will retry: %s", error)
            return
        now = self.ctx.now()
        self._rows = listing.rows
        self.ctx.fleet.unconfirmed = [
            PendingRollback(change, now + (change.left_ms or 0) / 1000) for change in listing.rows
        ]
        self.ctx.request_repaint()

    def confirm(self) -> None:
        """Confirms the user's own pending changes, so that the hosts don't roll them back."""
        ctx = self.ctx
        if ctx.read_only:
            ctx.show_status("read-only mode: changes can't be confirmed", "error")
        elif ctx.session.client is None or ctx.options.find_signer is None:
            ctx.show_status("no agent connected: nothing can be confirmed now", "error")
        elif not ctx.fleet.unconfirmed:
            ctx.show_status("no changes await confirmation")
        else:
            self.stop()
            self.run(0.0, lambda: self._confirm(ctx.session.connected, self._rows))

    async def _confirm(self, client: Client, pending: Sequence[ListedUnconfirmed]) -> None:
        ctx = self.ctx
        assert ctx.options.find_signer is not None
        try:
            signer = await ctx.options.find_signer()
            own_changes = signed_by(pending, signer)
            if not own_changes:
                ids = " ".join(sorted({change.id for change in pending}))
                ctx.show_status(f"these changes are not yours; `qd confirm {ids}` keeps them", "error")
                return
            ctx.show_status("confirming…")
            results = await confirm_changes(client, own_changes, signer, home=ctx.options.home)
        except QuarterdeckError as error:
            ctx.show_status(f"not confirmed: {clean(str(error))}", "error")
            return
        failure = next((row for row in results if row["result"] != "done"), None)
        if failure is None:
            names = dict.fromkeys(clean(row["what"] or row["op"]) for row in results)
            ctx.show_status(f"kept: {', '.join(names)}")
        else:
            ctx.show_status(f"not confirmed: {clean(failure['node'])}: {clean(failure['reason'])}", "error")
        await self._fetch(client)
