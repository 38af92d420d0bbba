"""Compares the access sets of several peers when this node starts, or returns after it was cut off.

The node may have missed a revocation, and its first peer may be a host on which the revoked key has struck back. So it
asks its known peers before it stores anything. If they contradict each other, it can't tell the thief from the owner.
It then accepts neither members nor operators, until `qd deploy` decides.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec.structs import replace

from agent.chain.admin.access_set import AccessSet
from agent.mesh.admission.access_exchange import Draft, exchange_access
from agent.mesh.admission.node_access import NodeAccess
from agent.protocol.api.access import ACCESS
from agent.protocol.rights import NODE
from agent.system.runtime.tasks import Tasks
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import Identity, id_text
from discovery.links import dial
from discovery.member import Addr
from discovery.swim import Swim
from discovery.wording import some_names
lazy from agent.chain.admin.access_sides import merge_sides

logger = logging.getLogger(__name__)

PEERS_ASKED = 5
TIMEOUT_S = 3.0


@dataclass
class CatchUp:
    """Fetches missed access records, such as revocations, from a few peers, and stores them unless the peers disagree."""

    own: NodeAccess
    identity: Identity
    swim: Swim
    known_addrs: Callable[[], list[Addr]]
    """Returns the addresses at which this node has seen members of this version."""
    tasks: Tasks
    _is_due: bool = True
    _comparing: asyncio.Lock = field(default_factory=asyncio.Lock)

    def members_changed(self) -> None:
        if not self.swim.present:
            self._is_due = bool(self.known_addrs())
        elif self._is_due:
            self.tasks.spawn(self.run_if_due())

    async def run_if_due(self) -> None:
        """Fetches missed access records from peers, if this node has just started or was cut off from the mesh."""
        async with self._comparing:
            if not self._is_due or self.own.dispute or self.own.is_removed(self.identity.id):
                return
            addrs = self.known_addrs()[:PEERS_ASKED]
            is_alone = not self.swim.present
            sides = dict(filter(None, await asyncio.gather(*map(self._ask, addrs))))
            if any(not side.ids <= self.own.access.ids for side in sides.values()):
                await self._merge(sides)
            is_cut_off = bool(addrs) and is_alone and not sides
            self._is_due = is_cut_off or bool(self.own.dispute)

    async def _merge(self, sides: dict[str, AccessSet]) -> None:
        try:
            merged = merge_sides(sides)
        except Refused:
            name = self.swim.local.record.name
            self.own.set_dispute(
                f"{name} accepts nobody, because {some_names(sorted(sides))} disagree about which admin is revoked; "
                f"run `qd deploy` for {name}"
            )
        else:
            await self.own.add(merged.records)

    async def _ask(self, addr: Addr) -> tuple[str, AccessSet] | None:
        """Returns the name of the member at `addr`, and the union of its and our access records. Stores nothing."""
        with log_and_ignore(logger, "asking a peer for its access records", QuarterdeckError, TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                link = await dial(addr, identity=self.identity, username=NODE, expect_pub=None)
                try:
                    member = self.own.access.state.members.get(id_text(link.login.node or 0))
                    if member is None:
                        return None
                    draft = Draft(self.own.access)
                    await exchange_access(
                        lambda request: link.call(ACCESS, replace(request, is_preview=True), TIMEOUT_S),
                        draft,
                        may_send=lambda: False,
                    )
                    return member.name, draft.access
                finally:
                    link.abort()
        return None
