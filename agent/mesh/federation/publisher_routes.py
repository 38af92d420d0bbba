"""Routes to the publishers of other meshes, for operators who reach a mesh only through this one.

A mesh's signed summary names its publisher, so a relay can find the publisher even if the meshes share only counts.
A publisher behind NAT can't be dialled, so it keeps backbone links open, over which other meshes relay to it.
"""

import logging
from collections.abc import Container, Iterable
from dataclasses import dataclass

from agent.mesh.federation.directory_client import publisher_member
from agent.mesh.federation.federation import Federation
from agent.mesh.network.router import Router
from discovery.links import Link
from discovery.member import Member, Record
from discovery.nat import has_only_private_ipv4, public_hosts
from discovery.swim import Swim

logger = logging.getLogger(__name__)

MAX_HELD_LINKS = 8
"""Number of other meshes to which a publisher behind NAT keeps a link."""
MAX_NEXT_HOPS = 3


@dataclass
class PublisherRoutes:
    """Finds routes for relaying to publishers, the nodes that represent their meshes to other meshes.

    Implements `agent.mesh.network.relay.OtherMeshes`. While this node is itself a publisher behind NAT, this class also
    keeps connections open over which other meshes can reach it.
    """

    swim: Swim
    router: Router
    federation: Federation

    def __post_init__(self) -> None:
        self._held: tuple[int, ...] = ()

    async def find_publisher(self, node: int) -> Member | None:
        """Returns the node with this id if it published another mesh's unexpired summary, and otherwise None."""
        federation = self.federation
        # A host that is not on the backbone loads the directory on demand.
        await federation.directory_client.ready()
        for listing in federation.directory.meshes.values():
            if listing.expired or listing.summary.publisher_id != node:
                continue
            publisher = publisher_member(listing.summary)
            on_backbone = federation.backbone.member(node)
            if on_backbone is not None:
                # Behind a port forwarding, the address that works is not among the advertised ones.
                publisher.addr = on_backbone.addr
            return publisher
        return None

    def backbone_link(self, node: int) -> Link | None:
        """Returns an open connection to `node` on the channel between meshes, whichever end opened it, or None."""
        connections = self.federation.backbone.connections
        if connections is None:
            return None
        return connections.open_link(node)

    def is_backbone_member(self, node: int) -> bool:
        return self.federation.backbone.member(node) is not None

    def next_hops(self) -> list[Member]:
        """Returns a few hosts of this mesh that can forward a connection to other meshes, best first."""
        hosts = [member for member in self.federation.candidates.sources() if member.record.is_host]
        return hosts[:MAX_NEXT_HOPS]

    async def link_to(self, hop: Member) -> Link:
        link, _ = await self.router.link_to(hop)
        return link

    def keep_links(self) -> None:
        """Keeps connections to other meshes open while this node publishes its mesh from behind NAT.

        Other meshes couldn't reach this node otherwise. Call this method every few seconds.
        """
        federation = self.federation
        connections = federation.backbone.connections
        if connections is None:
            return
        held: tuple[int, ...] = ()
        if federation.lease.is_holder:
            publishers = {listing.summary.publisher_id for listing in federation.directory.meshes.values()}
            held = choose_held_links(self.swim.local.record, federation.backbone.members(), publishers)
        if held != self._held:
            logger.debug("keeping backbone links to %d other meshes", len(held))
            self._held = held
        connections.keep_outside_links(held)


def choose_held_links(
    local: Record, backbone: Iterable[Member], publishers: Container[int]
) -> tuple[int, ...]:
    """Returns the ids of the other meshes' nodes to which this node keeps connections open, to be reachable behind NAT.

    One host with a public address is chosen per mesh. The result is empty if this node, `local`, has a public address.
    """
    if not has_only_private_ipv4(local):
        return ()
    by_mesh: dict[str, int] = {}
    for member in public_hosts(backbone):
        mesh = member.record.tags.get("mesh")
        if mesh is None or mesh == local.mesh:
            continue
        # A former stand-in stays on the backbone, but the hosts of its mesh no longer ask it to relay.
        is_next_hop = member.record.kind == "gateway" or member.id in publishers
        if is_next_hop:
            by_mesh.setdefault(mesh, member.id)
    return tuple(by_mesh.values())[:MAX_HELD_LINKS]
