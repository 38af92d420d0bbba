"""Calls a method of many nodes in parallel, each with a short timeout. Nodes without a response are named."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Generic, TypeVar

import msgspec

from agent.core.lists.list_spec import Row
from agent.core.lists.listing import AWAY, ROWS_PER_NODE, Note
from agent.core.unanswered import Unanswered
from agent.mesh.federation.federation import Federation
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.network.router import Router
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import id_text
from discovery.member import Member
from discovery.rpc import Method, Request, Response
from discovery.swim import Swim

CALL_TIMEOUT_S = 1.0
CONCURRENT_MAX = 64

RowType = TypeVar("RowType")


@dataclass
class Responses(Generic[Response]):
    """The nodes that responded, each with its response, and the names of the others."""

    given: list[tuple[Member, Response]] = field(default_factory=list)
    missing: Unanswered = field(default_factory=Unanswered)

    def rows(self, key: str = "rows") -> list[tuple[Member, Row]]:
        """Returns the rows of all responses in wire form, each with the node that sent it."""
        return [(member, row) for member, response in self.given for row in rows_of(response, key)]


class Fanout:
    """Calls to the live nodes in view."""

    def __init__(self, swim: Swim, federation: Federation, router: Router) -> None:
        self._swim = swim
        self._federation = federation
        self._router = router
        self._slots = asyncio.Semaphore(CONCURRENT_MAX)

    @property
    def inventory(self) -> Inventory:
        """The nodes of this mesh that are away."""
        return self._federation.inventory

    async def live_nodes(self, mesh: str | None = None) -> list[Member]:
        """Returns every other live node in view, or those of one mesh. Raises Refused `unknown_mesh`."""
        if mesh == self._swim.local.record.mesh:
            return self.live_members()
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

    def is_cut_off(self) -> bool:
        """Returns True if this node sees no other node, and misses one."""
        return not self.live_members() and bool(self._federation.inventory.away())

    def away_notes(self, lacks: str, mesh: str | None, nodes: Container[str] | None = None) -> list[Note]:
        """Returns a note for each host of this mesh that is dead or has left, if `mesh` and the ids in `nodes` include it.
        `lacks` says what this means for the answer."""
        inventory = self._federation.inventory
        # Just after this node has started or joined, an answer also lacks absent hosts whose end isn't known yet.
        records = [entry.record for entry in (*inventory.away(), *inventory.awaited())]
        return [
            Note(record.name, f"away, so {lacks}", AWAY)
            for record in sorted(records, key=lambda record: record.name)
            if mesh in (None, record.mesh)
            and not record.workstation
            and (nodes is None or id_text(record.id) in nodes)
        ]

    async def ask(
        self,
        members: Iterable[Member],
        method: Method[Request, Response],
        request: Request | Callable[[Member], Request],
        timeout_s: float | None = None,
        *,
        needs: str | None = "rows",
    ) -> Responses[Response]:
        """Returns the responses of these nodes. A map without a list under the key `needs` counts as no response. A
        node's timeout, CALL_TIMEOUT_S by default, starts when one of CONCURRENT_MAX slots is free."""
        node_timeout_s = CALL_TIMEOUT_S if timeout_s is None else timeout_s

        async def call(member: Member) -> Response | Refused | None:
            node_request = request(member) if callable(request) else request
            try:
                async with self._slots, asyncio.timeout(node_timeout_s):
                    response, _ = await self._router.call(member, method, node_request, node_timeout_s)
                return response
            except Refused as error:
                return error
            except (QuarterdeckError, TimeoutError):
                return None

        nodes = list(members)
        results = await asyncio.gather(*map(call, nodes))
        responses: Responses[Response] = Responses()
        for member, result in zip(nodes, results, strict=True):
            if isinstance(result, Refused) and result.code == "unknown_method":
                responses.missing.old.add(member.record.name)
            elif isinstance(result, Refused):
                responses.missing.refused[member.record.name] = result
            elif result is None or not _is_complete(result, needs):
                responses.missing.silent.add(member.record.name)
            else:
                responses.given.append((member, result))
        return responses


def _is_complete(response: object, needs: str | None) -> bool:
    if isinstance(response, dict):
        return needs is None or isinstance(response.get(needs), list)
    # A Struct was validated on arrival.
    return isinstance(response, msgspec.Struct)


def rows_of(response: object, key: str = "rows") -> list[Row]:
    """Returns the rows of a response in wire form."""
    return checked_rows(response.get(key)) if isinstance(response, dict) else []


def checked_rows(rows: Sequence[RowType] | None) -> list[RowType]:
    """Returns the maps among the first ROWS_PER_NODE rows from another node, whose response wasn't validated."""
    if not isinstance(rows, list):
        return []
    return list(filter(_is_map, rows[:ROWS_PER_NODE]))


def _is_map(value: object) -> bool:
    return isinstance(value, dict)


def node_fields(member: Member) -> dict[str, str]:
    """Returns the fields by which a row names its node."""
    return {"node": member.record.name, "node_id": id_text(member.id), "mesh": member.record.mesh}
