"""Changes that hosts undo unless somebody confirms them: shows them with the time that is left, and confirms them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from agent.core.lists.unconfirmed import UNCONFIRMED
from agent.core.safe_text import clean
from discovery.errors import QuarterdeckError, Refused
from tui.console.fleet_poll import Poll

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp

EVERY_S = 10.0
A_NODE_S = 0.1
"""Added for each node, as all of them are asked."""


class UnconfirmedPoll(Poll):
    """Asks the agent from time to time. `Fleet.unconfirmed` has the changes, for the notices."""

    def __init__(self, app: QuarterdeckApp) -> None:
        super().__init__(app.now)
        self._app = app
        self._too_old: Any = None
        """Client of an agent that can't be asked."""

    def beat(self) -> None:
        """Asks again if it is time. Called every second."""
        app, client = self._app, self._app.session.client
        if client is not None and client is not self._too_old:
            self.run(EVERY_S + A_NODE_S * len(app.fleet.rows), lambda: self._ask(client))

    async def _ask(self, client: Any) -> None:
        app = self._app
        try:
            rows = (await client.fetch(UNCONFIRMED)).rows
        except Refused:
            rows, self._too_old = [], client
        except QuarterdeckError:
            return  # the next question may be answered
        now = app.now()
        app.fleet.unconfirmed = [
            {**row, "ends_at": now + float(row.get("left_ms") or 0) / 1000} for row in rows
        ]
        app.changed()

    def confirm(self) -> None:
        """Keeps the changes that the user's key has signed."""
        app = self._app
        if app.ops.read_only:
            app.say("read-only mode: nothing is confirmed", "error")
        elif app.session.client is None or app.options.find_signer is None:
            app.say("no agent connected: nothing can be confirmed now", "error")
        elif not app.fleet.unconfirmed:
            app.say("nothing waits to be confirmed")
        else:
            self.stop()
            self.run(0.0, lambda: self._confirm(app.session.client, app.fleet.unconfirmed))

    async def _confirm(self, client: Any, waiting: Sequence[dict[str, Any]]) -> None:
        from tui.ops.confirm import confirm_changes, signed_by

        app = self._app
        try:
            assert app.options.find_signer is not None
            signer = await app.options.find_signer()
            own = signed_by(waiting, signer)
            if not own:
                ids = ", ".join(sorted({clean(row.get("id")) for row in waiting}))
                return app.say(f"these changes are not yours; `qd confirm {ids}` keeps them", "error")
            app.say("confirming…")
            rows = await confirm_changes(client, own, signer)
        except QuarterdeckError as why:
            return app.say(f"not confirmed: {clean(str(why))}", "error")
        failed = [row for row in rows if row["result"] != "done"]
        if failed:
            app.say(f"not confirmed: {clean(failed[0]['node'])}: {clean(failed[0]['reason'])}", "error")
        else:
            app.say(f"kept: {', '.join(dict.fromkeys(clean(row['what'] or row['op']) for row in rows))}")
        await self._ask(client)
