"""Selects the members that may hold the publisher lease: the right to send this mesh's summary to others.

Gateways and consoles are the regular candidates, and are always on the backbone, the channel between meshes. While none
of them is running, a few other nodes become candidates, called stand-ins. A stand-in subscribes to the other meshes
only while it holds the lease. It stays on the backbone until its process exits, because other members would interpret a
leave message as a shutdown.
"""

import time
from itertools import islice

from agent.context.node_context import NodeContext
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.relay_choice import relays_among
from agent.system.runtime.shutdown import Shutdown
from discovery.lease import Lease
from discovery.lease_claim import STAND_INS, TIERS
from discovery.lifecycle import State
from discovery.member import Member
from discovery.swim import Swim


class PublisherCandidates:
    """Tracks which members, including this node, are eligible to send this mesh's summary to other meshes."""

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        shutdown: Shutdown,
        connections: ConnectionPool,
        lease: Lease,
        has_mesh_key: bool,
    ) -> None:
        self._kind = context.settings.kind
        self._swim = swim
        self._shutdown = shutdown
        self._connections = connections
        self._lease = lease
        self._has_mesh_key = has_mesh_key
        self.is_locked_out = False
        """True if the mesh has locked this node out. Its summary would then report all other hosts as down."""
        self._is_regular = self._kind in TIERS
        self._is_stand_in = False
        self._changed = swim.watch_changes()
        self._regulars: dict[int, Member] = {}
        """Present gateways and consoles, with this node if it is one."""
        self._holder: int | None = None
        """Holder of the lease when the candidates were last chosen."""

    @property
    def active(self) -> bool:
        """True if this node is a gateway, a console or the current publisher, and so subscribes to other meshes directly."""
        return self._is_regular or self._is_stand_in

    @property
    def has_gateway(self) -> bool:
        """True if a gateway of this mesh is present."""
        return any(member.record.kind == "gateway" for member in self._regulars.values())

    def update_if_holder_changed(self) -> None:
        """Recomputes which members may publish this mesh's summary, if another node has become the publisher.

        The candidates depend on the holder, because an ordinary host stays a candidate while it holds the lease.
        """
        if self._lease.last_holder != self._holder:
            self.update()

    def update(self) -> None:
        """Recomputes which members may publish this mesh's summary, after a membership change.

        Also updates the gateways that this node may stay connected to, so that they can relay connections to it.
        """
        swim = self._swim
        self._holder = self._lease.last_holder
        for node in (swim.local.id, *self._changed):
            member = swim.local if node == swim.local.id else swim.present.get(node)
            if member is not None and member.present and member.record.kind in TIERS:
                self._regulars[node] = member
            else:
                self._regulars.pop(node, None)
        self._changed.clear()
        candidates = {
            node: member.record.kind for node, member in self._regulars.items() if self._may_hold(member)
        }
        if not candidates:
            candidates = self._stand_ins()
        self._lease.set_candidates(candidates, time.monotonic())
        if self._kind != "gateway":
            self._connections.keep_gateway_link(tuple(member.id for member in self.relays()))

    def relays(self) -> list[Member]:
        """Returns the other members that can relay connections to this node: gateways first, then consoles."""
        return relays_among(member for node, member in self._regulars.items() if node != self._swim.local.id)

    def _stand_ins(self) -> dict[int, str]:
        """Returns {node id: kind} of the nodes that may publish this mesh when no gateway or console can.

        The result has the first few eligible members in the order of their ids. This node and the current publisher are
        added if they are eligible.
        """
        swim = self._swim
        holder = self._holder
        candidates = [swim.local] if self._may_hold(swim.local) else []
        others = (swim.present[node] for node in swim.ring)
        candidates += islice((member for member in others if self._may_hold(member)), STAND_INS)
        publisher = None if holder is None else swim.present.get(holder)
        if publisher is not None and self._may_hold(publisher):
            candidates.append(publisher)
        return {member.id: member.record.kind for member in candidates}

    def _may_hold(self, member: Member) -> bool:
        """Returns True if `member` is eligible for the lease to publish this mesh's summary to other meshes."""
        if not member.present or member.state is State.UPDATING:
            return False
        if member is self._swim.local:
            return self._has_mesh_key and not self._shutdown.stopping and not self.is_locked_out
        return True

    def set_publishing(self, is_holder: bool) -> bool:
        """Records whether this node holds the lease to publish its mesh's summary.

        Returns True if the value has changed and this node is neither a gateway nor a console. The caller must then
        subscribe to the other meshes, or unsubscribe. Gateways and consoles are always subscribed.
        """
        if self._is_regular or is_holder is self._is_stand_in:
            return False
        self._is_stand_in = is_holder
        return True

    def sources(self) -> list[Member]:
        """Returns the members from which this node can fetch the list of other meshes, best first.

        The member that publishes this mesh comes first. Members that are suspected to have failed come last.
        """
        lease = self._lease
        members = dict(self._regulars)
        if lease.holder is not None and lease.holder in self._swim.present:
            members[lease.holder] = self._swim.present[lease.holder]
        candidates = [member for node, member in members.items() if node != self._swim.local.id]
        return sorted(
            candidates,
            key=lambda member: (
                member.suspect_since is not None,
                member.id != lease.holder,
                member.record.kind != "gateway",
            ),
        )
