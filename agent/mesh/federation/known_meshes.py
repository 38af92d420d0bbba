"""Loads this mesh's identity key and the directory of other meshes, and looks up nodes and relays in any mesh."""

from collections.abc import Iterable
from typing import Annotated

import msgspec

from agent.chain.journal.journal import Journal
from agent.context.node_context import NodeContext
from agent.mesh.federation.authorized_meshes import AuthorizedMeshes
from agent.mesh.federation.directory_client import publisher_member
from agent.mesh.network.relay_choice import relays_among
from discovery.directory import Directory
from discovery.errors import LocalError
from discovery.identity import Identity, verify
from discovery.member import Member
from discovery.swim import Swim

PINS_KEY = "mesh_pins"


class KnownMeshes:
    """Holds the directory of other meshes, and the key with which this mesh authenticates to them."""

    def __init__(self, context: NodeContext, swim: Swim) -> None:
        self._mesh = context.mesh
        self._swim = swim
        self.identity = _mesh_identity(context)
        """The identity key of this node's mesh; None if this machine doesn't have it."""
        self.authorized = AuthorizedMeshes(context.home, context.mesh)
        self.directory = Directory(
            home=context.mesh,
            home_pub=self.identity.pub if self.identity else None,
            verify=verify,
            pins={name: pub for pub, name in self.authorized.home_meshes().items()},
            remembered=_read_pins(context.journal),
        )

    def name_of(self, node: int) -> str | None:
        """Returns the name of a node of another mesh, even if that mesh has expired. Returns None for an unknown node."""
        member = self.directory.find(node)
        return None if member is None else member.record.name

    def members(self, mesh: str) -> Iterable[Member]:
        """Returns the nodes of a mesh, excluding this node. Empty for an unknown or expired mesh."""
        if mesh == self._mesh:
            return self._swim.members.values()
        listing = self.directory.meshes.get(mesh)
        return () if listing is None or listing.expired else listing.members.values()

    def relays(self, mesh: str) -> list[Member]:
        """Returns the nodes that can relay a connection into `mesh`, best first: its publisher, gateways and consoles."""
        if mesh == self._mesh:
            return relays_among(self._swim.members.values())
        listing = self.directory.meshes.get(mesh)
        if listing is None or listing.expired:
            return []
        publisher_id = listing.summary.publisher_id
        others = (member for member in listing.members.values() if member.id != publisher_id)
        return [publisher_member(listing.summary), *relays_among(others)]


def _mesh_identity(context: NodeContext) -> Identity | None:
    try:
        return context.mesh_identity()
    except LocalError as error:
        context.events.emit("backbone.changed", to="none", reason=str(error))
        return None


def _read_pins(journal: Journal) -> dict[str, bytes]:
    """Returns the pinned public key of each mesh name, which is the first key that this node ever saw for that name."""
    pins = journal.get(PINS_KEY, {}, dict[str, Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]])
    return {name: bytes.fromhex(pub) for name, pub in pins.items()}
