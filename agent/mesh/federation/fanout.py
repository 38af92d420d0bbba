"""Calls an RPC method on many nodes in parallel, with a short timeout, and reports which nodes didn't respond."""

import asyncio
import logging
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field

import msgspec

from agent.mesh.federation.federation import Federation
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.network.router import Router
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import AWAY, ROWS_PER_NODE, Note
from agent.protocol.unanswered import Unanswered
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import id_text
from discovery.member import Member
from discovery.rpc import Method
from discovery.swim import Swim

logger = logging.getLogger(__name__)


CALL_TIMEOUT_S = 1.0
CONCURRENT_MAX = 64


@dataclass
class Responses[Response]:
    """The result of a parallel call: each successful node with its response, and the names of the nodes that failed."""

    received: list[tuple[Member, Response]] = field(default_factory=list)
    missing: Unanswered = field(default_factory=Unanswered)

    def rows(self, key: str = "rows") -> list[tuple[Member, Row]]:
        """Returns (sender, row) for each row that the responses list under `key`. The rows are plain dicts."""
        return [(member, row) for member, response in self.received for row in rows_of(response, key)]


class Fanout:
    """Lists the running nodes of all visible meshes, and calls them in parallel."""

    def __init__(self, swim: Swim, federation: Federation, router: Router) -> None:
        self._swim = swim
        self._federation = federation
        self._router = router
        self._slots = asyncio.Semaphore(CONCURRENT_MAX)

    @property
    def inventory(self) -> Inventory:
        """The inventory of this mesh's nodes, which includes the absent ones."""
        return self._federation.inventory

    async def live_nodes(self, mesh: str | None = None) -> list[Member]:
        """Returns the running nodes of all visible meshes, or only of `mesh`, excluding this node.

        Raises Refused with the code `unknown_mesh` if `mesh` names no known mesh.
        """
        if mesh == self._swim.local.record.mesh:
            return self.live_members()
        federation = self._federation
        with federation.directory_client.reading():
            await federation.directory_client.ready()
        federation.mesh_names(mesh)
        nodes: list[Member] = self.live_members()
        nodes += [
            member for listing, member in federation.remote_nodes() if member.present and not listing.expired
        ]
        return [member for member in nodes if mesh in (None, member.record.mesh)]

    def live_members(self) -> list[Member]:
        """Returns every other live node of this mesh."""
        return [member for member in self._swim.members.values() if member.present]

    def is_cut_off(self) -> bool:
        """Returns True if no other member is reachable, although the mesh has other nodes."""
        return not self.live_members() and bool(self._federation.inventory.away())

    def away_notes(
        self, consequence: str, mesh: str | None, nodes: Container[str] | None = None
    ) -> list[Note]:
        """Returns a note for each absent host of this mesh, to explain what a result lacks without that host.

        A host is absent if it is dead or has left. Each note reads "away, so <consequence>". If `mesh` or `nodes` is
        set, only hosts of that mesh or with those ids are included.
        """
        inventory = self._federation.inventory
        # Just after this node has started or joined, some hosts are absent although no departure is recorded yet.
        records = [entry.record for entry in (*inventory.away(), *inventory.not_yet_seen())]
        notes = []
        for record in sorted(records, key=lambda record: record.name):
            if record.workstation or mesh not in (None, record.mesh):
                continue
            if nodes is None or id_text(record.id) in nodes:
                notes.append(Note(record.name, f"away, so {consequence}", AWAY))
        return notes

    async def call_all[Request, Response](
        self,
        members: Iterable[Member],
        method: Method[Request, Response],
        request: Request | Callable[[Member], Request],
        timeout_s: float | None = None,
        *,
        needs: str | None = "rows",
    ) -> Responses[Response]:
        """Calls a method on each member in parallel, and collects the responses and failures.

        `request` can be a function that builds each member's request. A dict response counts as missing unless it has a
        list under the key `needs`. At most CONCURRENT_MAX calls run at once, and each timeout (by default
        CALL_TIMEOUT_S) starts with its call.
        """
        node_timeout_s = CALL_TIMEOUT_S if timeout_s is None else timeout_s

        async def call(member: Member) -> Response | Refused | None:
            node_request = request(member) if callable(request) else request
            try:
                async with self._slots, asyncio.timeout(node_timeout_s):
                    response, _ = await self._router.call(member, method, node_request, node_timeout_s)
                return response
            except Refused as error:
                return error
            except (QuarterdeckError, TimeoutError) as error:
                logger.debug(
                    "%s: no response to a parallel call: %s", member.record.name, type(error).__name__
                )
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
                responses.received.append((member, result))
        return responses


def _is_complete(response: object, needs: str | None) -> bool:
    if isinstance(response, dict):
        return needs is None or isinstance(response.get(needs), list)
    # A Struct was validated on arrival.
    return isinstance(response, msgspec.Struct)


def rows_of(response: object, key: str = "rows") -> list[Row]:
    """Returns the row dicts that an RPC response lists under `key`; empty if the response isn't a dict."""
    return checked_rows(response.get(key)) if isinstance(response, dict) else []


def checked_rows[RowType](rows: Sequence[RowType] | None) -> list[RowType]:
    """Sanitizes unvalidated rows from another node: keeps the first ROWS_PER_NODE, and drops those that aren't dicts."""
    if not isinstance(rows, list):
        return []
    return list(filter(_is_map, rows[:ROWS_PER_NODE]))


def _is_map(value: object) -> bool:
    return isinstance(value, dict)


def node_fields(member: Member) -> dict[str, str]:
    """Returns the `node`, `node_id` and `mesh` fields that identify a node in a row."""
    return {"node": member.record.name, "node_id": id_text(member.id), "mesh": member.record.mesh}
