"""Loads what the map shows beside its nodes: who reaches whom, who holds what, what depends on what."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from agent.core.lists.chains import CHAINS
from agent.core.lists.listing import Query
from agent.views.chains import Chains
from tui.console.fleet_poll import Poll
from tui.console.trouble_poll import TroublePoll

if TYPE_CHECKING:
    from agent.views.fleet import NodeRow
    from tui.console.app import QuarterdeckApp
    from tui.console.screens.base_view import ConsoleView

EVERY_S = 5.0
ASKED_MOST = 48
"""Up to this many nodes are asked in turn whom they reach; in a larger fleet only the selected one."""
AT_ONCE = 8
SPEC_EVERY_S = 60.0


class MapPoll(Poll):
    """The answers so far. Calls `fresh` when there are new ones."""

    def __init__(self, app: QuarterdeckApp, view: ConsoleView, fresh: Callable[[], None]) -> None:
        super().__init__(app.now)
        self._app = app
        self._view = view
        self._fresh = fresh
        self.lookout = TroublePoll(app, view, fresh)
        self.pages: dict[str, dict[str, Any]] = {}
        self.chains = Chains()
        self.after: dict[str, list[str]] = {}
        """Daemon → daemons of its node that it waits for, by the spec."""
        self._spec_at = float("-inf")

    def beat(self) -> None:
        """Called every second."""
        app = self._app
        if app.session.client is None or app.view_shown() is not self._view:
            return
        self.lookout.beat()
        self.run(EVERY_S, lambda: self._ask(app.session.client))

    def stop(self) -> None:
        self.lookout.stop()
        super().stop()

    async def _ask(self, client: Any) -> None:
        fleet, under = self._app.fleet, self._view.row()
        rows = [row for row in fleet.rows.values() if row.present and row.mesh == fleet.mesh]
        if len(rows) > ASKED_MOST:
            rows = [under] if under is not None and under.present else []
        slots = asyncio.Semaphore(AT_ONCE)

        async def one(row: NodeRow) -> None:
            async with slots:
                with contextlib.suppress(Exception):  # it tells nothing, then
                    self.pages[row.id] = await client.node(row.id)

        await asyncio.gather(*map(one, rows))
        self.pages = {node: page for node, page in self.pages.items() if node in fleet.rows}
        with contextlib.suppress(Exception):
            self.chains.fold(await client.fetch(CHAINS, Query(mesh=fleet.mesh)), self._app.now())
        if self._app.now() - self._spec_at >= SPEC_EVERY_S:
            self._spec_at = self._app.now()
            with contextlib.suppress(Exception):  # no spec, or one that this build can't read
                self.after = _after((await client.ask("spec", {})).get("content"))
        self._fresh()


def _after(content: Any) -> dict[str, list[str]]:
    from agent.spec.parser import read_spec

    text = content.decode() if isinstance(content, bytes) else str(content or "")
    return {one.name: list(one.after) for one in read_spec(text, in_force=True).daemon if one.after}
