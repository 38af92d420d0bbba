"""Calls a method of many nodes in parallel, each with a short timeout. Nodes without an answer are reported."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from agent.mesh.federation.federation import Federation
from agent.mesh.network.call_params import mapping
from agent.mesh.network.router import Router
from agent.rpc.member_rows import Row
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import id_text
from discovery.member import Member
from discovery.swim import Swim

CALL_TIMEOUT_S = 1.0
CONCURRENT_MAX = 64
ROWS_PER_NODE = 2000

Answers = list[tuple[Member, dict[str, Any] | None]]
"""Each called node with its answer, None where there was none."""
RowsByMember = list[tuple[Member, list[Row] | None]]
"""Each called node with the rows of its answer, None where there were none."""


class Fanout:
    """Calls to the live nodes in view."""

    def __init__(self, swim: Swim, federation: Federation, router: Router) -> None:
        self._swim = swim
        self._federation = federation
        self._router = router
        self._slots = asyncio.Semaphore(CONCURRENT_MAX)

    async def live_nodes(self, mesh: str | None = None) -> list[Member]:
        """Returns every other live node in view, or those of one mesh. Raises Refused `unknown_mesh`."""
        meshes = self._federation
        with meshes.directory_client.reading():
            await meshes.directory_client.ready()
        meshes.mesh_names(mesh)
        nodes: list[Member] = self.live_members()
        nodes += [m for listing, m in meshes.remote_nodes() if m.present and not listing.expired]
        return [m for m in nodes if mesh in (None, m.record.mesh)]

    def live_members(self) -> list[Member]:
        """Returns every other live node of this mesh."""
        return [m for m in self._swim.members.values() if m.present]

    async def call(
        self,
        member: Member,
        method: str,
        request: dict[str, Any],
        timeout_s: float | None = None,
        *,
        refused: dict[str, Any] | None = None,
    ) -> dict[str, Any] | None:
        """Returns the answer of one node, or None if it gives none in time. The timeout, CALL_TIMEOUT_S by default,
        starts when one of CONCURRENT_MAX slots is free. A refusal returns `refused`."""
        call_timeout_s = CALL_TIMEOUT_S if timeout_s is None else timeout_s
        async with self._slots:
            try:
                async with asyncio.timeout(call_timeout_s):
                    answer, _ = await self._router.call(member, method, request, call_timeout_s)
                return mapping(answer)
            except Refused:
                return refused
            except (QuarterdeckError, TimeoutError):
                return None

    async def call_all(
        self,
        members: Iterable[Member],
        method: str,
        request: dict[str, Any],
        timeout_s: float | None = None,
        *,
        refused: dict[str, Any] | None = None,
    ) -> Answers:
        """Returns the answer of each of these nodes, as `call` does."""
        nodes = list(members)
        calls = (self.call(member, method, request, timeout_s, refused=refused) for member in nodes)
        answers = await asyncio.gather(*calls)
        return list(zip(nodes, answers, strict=True))

    async def collect_rows(
        self, members: Iterable[Member], method: str, request: dict[str, Any]
    ) -> RowsByMember:
        """Returns the rows in the answer of each of these nodes."""
        return [(member, rows_of(answer)) for member, answer in await self.call_all(members, method, request)]


def unanswered(answers: Iterable[tuple[Member, Any]]) -> list[str]:
    """Returns the names of the nodes that gave no answer."""
    return sorted(member.record.name for member, answer in answers if answer is None)


def rows_of(answer: dict[str, Any] | None, key: str = "rows") -> list[Row] | None:
    """Returns the rows of an answer, or None if it has none."""
    rows = answer.get(key) if answer is not None else None
    return [row for row in rows[:ROWS_PER_NODE] if isinstance(row, dict)] if isinstance(rows, list) else None


def node_fields(member: Member) -> dict[str, str]:
    """Returns the fields by which a row names its node."""
    return {"node": member.record.name, "node_id": id_text(member.id), "mesh": member.record.mesh}
