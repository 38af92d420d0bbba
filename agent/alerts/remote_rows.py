"""Fetches rows that gossip doesn't carry: meshes, and the lists, for which other nodes have to be asked."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from typing import Any

from agent.core.lists import LISTS
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.failures import FAILURES
from agent.core.lists.list_spec import ListSpec, Row
from agent.core.lists.listing import Listing, Query
from agent.core.lists.services import SERVICES
from agent.core.views.failures import FailureRow
from agent.core.views.meshes import mesh_rows
from agent.core.views.registry import VIEWS
from agent.core.views.services import with_services
from agent.daemons.supervisor import UNWATCHED_END
from agent.mesh.federation.federation import Federation

POLL_EVERY_S = {"meshes": 1.0} | dict.fromkeys(LISTS, 5.0)
"""Seconds between two fetches of each view, while an alert uses it."""
REPEATED_WITHIN_MS = 600_000.0
"""Longest time between a failure and its repetition. Daemons are started again after 5 minutes at most."""


class RemoteRows:
    """Fetches the same rows as `qd view`, for one mesh. `meshes` knows all other meshes."""

    def __init__(
        self, mesh: str, federation: Federation, gather: Callable[[ListSpec[Any], Query], Awaitable[Listing]]
    ) -> None:
        self._mesh = mesh
        self._federation = federation
        self._gather = gather

    async def rows(self, view: str) -> tuple[list[Any], set[str]]:
        """Returns the rows of a view, and the names of nodes that didn't answer.

        Units and containers that are stopped are left out: most hosts have dozens of them, and they are no
        trouble.
        """
        now = time.monotonic()
        if view == "meshes":
            with self._federation.directory_client.reading():
                await self._federation.directory_client.ready()
            return list(mesh_rows(self._federation.rows(), now)), set()
        spec = LISTS[view]
        found = await self._gather(spec, Query(mesh=self._mesh, all=spec is DAEMONS))
        silent = set(found.missing.names)
        if spec is DAEMONS:
            services = await self._gather(SERVICES, Query(mesh=self._mesh))
            found.rows = with_absent_nodes(with_services(found, services.rows).rows)
            silent.update(services.missing.names)
        rows = VIEWS[view].items(found.rows, now)
        return first_failures(rows) if spec is FAILURES else rows, silent


def first_failures(rows: list[FailureRow]) -> list[FailureRow]:
    """Returns the rows without those that repeat an earlier failure, because a daemon that crashes again and again has
    one cause. Ends that no agent saw are left out, too: most likely the whole host was down."""
    found, latest = [], dict[tuple[str, ...], float]()
    for row in sorted(rows, key=lambda row: row.at_ms or 0.0):
        key = row.node_id, row.source, row.action, row.target, row.reason
        at_ms = row.at_ms or 0.0
        if row.reason != UNWATCHED_END and at_ms - latest.get(key, float("-inf")) > REPEATED_WITHIN_MS:
            found.append(row)
        latest[key] = at_ms
    return found


def with_absent_nodes(rows: list[Row]) -> list[Row]:
    """Returns the rows of daemons. Those that run nowhere name the dead nodes that had them, if no others are known."""
    had: dict[Any, list[Any]] = {}
    for row in rows:
        if row.get("last_state"):
            had.setdefault(row.get("name"), []).append(row.get("node_id"))
    return [
        {**row, "absent_nodes": row.get("absent_nodes") or had.get(row.get("name"), [])}
        if row.get("wanted")
        else row
        for row in rows
    ]
