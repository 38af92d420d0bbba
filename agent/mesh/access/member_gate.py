"""Lets only admitted nodes take part in gossip and open member links, and lists the others that try."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass

from agent.mesh.admission.node_access import NodeAccess
from agent.mesh.federation.fanout import Fanout
from agent.mesh.network.router import Router
from agent.protocol.api.access import MEMBERS, OWN_WAITING, UnsignedNode, UnsignedNodes
from agent.protocol.api.doctor import DoctorCheck
from discovery.bounded_dict import BoundedDict
from discovery.gossip_pool import GossipPool
from discovery.identity import id_text, node_id
from discovery.links import Handler, Link
from discovery.member import Addr, Record, addr_text
from discovery.rpc import Empty
from discovery.time_units import MINUTE_S

logger = logging.getLogger(__name__)

WAITING_MAX = 256
WAITING_SHOWN_S = 5 * MINUTE_S
CALL_TIMEOUT_S = 3.0


@dataclass
class MemberGate:
    """Keeps nodes that haven't been admitted to the mesh out of the gossip member list."""

    access: NodeAccess
    pool: GossipPool
    router: Router
    fanout: Fanout
    ask: Callable[[int], None]
    """Requests the access records of the member with this id."""
    recognise: Callable[[Record], None]
    """Makes a node a member if it was one before admissions were signed."""

    def __post_init__(self) -> None:
        self._swim = self.pool.swim
        self._refused = BoundedDict[int, Record](WAITING_MAX)
        """The records that were refused, so that their nodes can be called once they are admitted."""
        self._callers = BoundedDict[int, tuple[UnsignedNode, float]](WAITING_MAX)
        """The unadmitted nodes that have called this node themselves, with the time."""
        self.pool.swim.admit_only(self)

    def admits(self, node: int) -> bool:
        """Returns True if both this node and `node` are admitted members, and peers agree on who has access."""
        if not self.access.is_member(node):
            self.access.reload()  # A node of the same folder writes its admission just before it calls.
        are_members = self.access.is_member(node) and self.access.is_member(self._swim.local.id)
        return are_members and not self.access.dispute

    def admits_record(self, record: Record, sender: int | None, addr: Addr | None) -> bool:
        self.recognise(record)
        if self._is_admitted(record):
            return True
        if self.access.is_removed(record.id):
            return False
        self._refused[record.id] = record
        if sender == record.id:
            caller = UnsignedNode(record.pub, record.name, record.kind, addr_text(addr) if addr else "")
            self._callers[record.id] = (caller, time.monotonic())
        elif sender is not None:
            self.ask(sender)
        return False

    def _is_admitted(self, record: Record) -> bool:
        if not self.admits(record.id):
            return False
        member = self.access.access.state.members[id_text(record.id)]
        return (member.pub, member.name) == (record.pub, record.name)

    def access_changed(self) -> None:
        """Applies a change of membership: disconnects the removed nodes, and contacts the newly admitted ones."""
        swim = self._swim
        now = time.monotonic()
        for member in [member for member in swim.members.values() if not self._is_admitted(member.record)]:
            logger.debug("node %s: expelled from the mesh", id_text(member.id))
            swim.expel(member.id, now)
            if self.access.is_removed(member.id):
                swim.greet(member.record, now, over_ssh=True)  # tells it of its removal
        self.router.abort_member_links(lambda node: not self.admits(node))
        for record in [record for record in self._refused.values() if self._is_admitted(record)]:
            del self._refused[record.id]
            self._callers.pop(record.id, None)
            swim.greet(record, now, over_ssh=True)  # tells it of its admission
        self.pool.flush()

    # --- nodes without an admission

    async def waiting(self) -> list[UnsignedNode]:
        """Returns the nodes that tried to join but aren't admitted. Asks all members, as a node may know only one."""
        members = self.fanout.live_members()
        responses = await self.fanout.call_all(members, OWN_WAITING, Empty(), CALL_TIMEOUT_S)
        reported = [node for _, response in responses.received for node in response.waiting]
        by_id = {node_id(node.pub): node for node in (*reported, *self._own_waiting())}
        waiting = (node for key, node in by_id.items() if not self.access.is_removed(key))
        return sorted(waiting, key=lambda node: node.name)

    def _own_waiting(self) -> list[UnsignedNode]:
        since = time.monotonic() - WAITING_SHOWN_S
        return [node for node, called_at in self._callers.values() if called_at > since]

    async def checks(self) -> list[DoctorCheck]:
        """Returns a `qd doctor` result for each node that awaits admission, and for this node if it isn't a member."""
        own = self._swim.local.record
        if self.access.is_removed(own.id):
            text = f"{own.name} was removed from the mesh; to add it again, use `qd deploy` or an invitation"
            return [DoctorCheck(what="membership", ok=False, text=text)]
        if not self._is_admitted(own):
            return [_waiting_check(own.name, own.kind)]
        return [_waiting_check(node.name, node.kind) for node in await self.waiting()]

    def methods(self) -> dict[str, Handler]:
        return {**MEMBERS.serve(self._serve_unsigned), **OWN_WAITING.serve(self._serve_own_waiting)}

    async def _serve_unsigned(self, link: Link, request: Empty) -> UnsignedNodes:
        members = self.access.access.state.members.values()
        inherited = [UnsignedNode(member.pub, member.name) for member in members if member.op_id is None]
        return UnsignedNodes(inherited, await self.waiting())

    async def _serve_own_waiting(self, link: Link, request: Empty) -> UnsignedNodes:
        return UnsignedNodes([], self._own_waiting())


def _waiting_check(name: str, kind: str) -> DoctorCheck:
    text = f"{name} has the mesh key, but no admin has admitted it; if it is yours, run `qd admit {name}`"
    return DoctorCheck(what="membership", ok=None if kind == "console" else False, text=text, of_mesh=True)
