"""Fetches rows that gossip doesn't carry: meshes, and daemons, chains and failures, for which other nodes
have to be asked."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable
from typing import Any

from agent.core.views.chains import Chains
from agent.core.views.daemons import Daemons
from agent.core.views.failures import FailureRow, Failures
from agent.core.views.jobs import Jobs
from agent.core.views.meshes import mesh_rows
from agent.core.views.services import with_services
from agent.daemons.supervisor import UNWATCHED_END
from agent.mesh.federation.federation import Federation

POLL_EVERY_S = {"meshes": 1.0, "daemons": 5.0, "chains": 5.0, "failures": 5.0, "jobs": 5.0}
"""Seconds between two fetches of each view, while an alert uses it."""
REPEATED_WITHIN_MS = 600_000.0
"""Longest time between a failure and its repetition. Daemons are started again after 5 minutes at most."""
Stream = Callable[[Any, dict[str, Any]], AsyncIterator[Any]]


class RemoteRows:
    """Fetches the same rows as `qd view`, for one mesh. `meshes` knows all other meshes."""

    def __init__(
        self,
        mesh: str,
        federation: Federation,
        *,
        daemons: Stream,
        services: Stream,
        failures: Stream,
        chains: Any,
        jobs: Callable[[], list[dict[str, Any]]],
    ) -> None:
        self._mesh = mesh
        self._federation = federation
        self._streams = {"daemons": daemons, "services": services, "failures": failures}
        self._chains = chains
        self._jobs = jobs

    async def rows(self, view: str) -> tuple[list[Any], set[str]]:
        """Returns the rows of a view, and the names of nodes that didn't answer.

        Units and containers that are stopped are left out: most hosts have dozens of them, and they are no
        trouble.
        """
        now = time.monotonic()
        match view:
            case "meshes":
                with self._federation.directory_client.reading():
                    await self._federation.directory_client.ready()
                return list(mesh_rows(self._federation.rows(), now)), set()
            case "chains":
                answer = await self._chains(None, {})
                return Chains.read(answer["rows"], now), set(answer["silent"])
            case "jobs":
                return Jobs.read(self._jobs(), now), set()
            case "failures":
                answer = await self._collect("failures", {})
                return first_failures(Failures.read(answer["rows"], now)), set(answer["silent"])
            case _:
                answer = await self._collect("daemons", {"all": True})
                services = await self._collect("services", {})
                rows = with_absent_nodes(with_services(answer, services["rows"])["rows"])
                return Daemons.read(rows, now), {
                    *answer["silent"],
                    *services["silent"],
                }

    async def _collect(self, name: str, params: dict[str, Any]) -> dict[str, Any]:
        rows: list[Any] = []
        silent: set[str] = set()
        async for part in self._streams[name](None, {**params, "mesh": self._mesh}):
            rows += part["rows"]
            silent.update(part["silent"])
        return {"rows": rows, "silent": sorted(silent)}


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


def with_absent_nodes(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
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
