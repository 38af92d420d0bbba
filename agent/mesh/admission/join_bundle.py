"""The data that a new host gets from this one: the keys of the mesh, and addresses of members."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from agent.chain.admin.genesis import without_redundant_admins
from agent.context.node_context import NodeContext
from agent.core.api.admission import JoinBundle
from agent.core.api.greet import SEEDS_MAX
from agent.mesh.admission.bootstrap import make_join_bundle
from agent.mesh.admission.invitations import MeshFacts, key_checksum
from agent.mesh.admission.key_rotation import KeyRotation
from agent.process.home import read_secret
from agent.process.system.addresses import is_loopback
from discovery.errors import LocalError, Refused
from discovery.member import Addr
from discovery.swim import Swim


class JoinBundles:
    """Builds the data for each new host. `whereabouts()` returns the current addresses of this node.
    `has_signed(fingerprint)` returns True if that key has a valid record in the admin chain."""

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        keys: KeyRotation,
        whereabouts: Callable[[], list[Addr]],
        has_signed: Callable[[str], bool],
    ) -> None:
        self._context = context
        self._swim = swim
        self._keys = keys
        self._whereabouts = whereabouts
        self._has_signed = has_signed

    def preview(self) -> MeshFacts:
        """Returns the facts that let a new host check whether it can join. Refused `incomplete`."""
        backbone = self._context.home.backbone_key_file
        try:
            mark = key_checksum(read_secret(backbone, "backbone key")) if backbone.exists() else None
            pub = self._context.mesh_identity().pub
        except LocalError as error:
            raise Refused("incomplete", str(error)) from error
        return {
            "mesh": self._context.mesh,
            "node": self._context.name,
            "mesh_pub": pub,
            "ring": self._keys.ring.order,
            "backbone": mark,
        }

    def bundle(self) -> JoinBundle:
        """Returns the data for a new host. Refused `incomplete` if this host lacks a part of it."""
        try:
            bundle = make_join_bundle(
                self._context.home, self._context.mesh, self._keys.packed_ring(), self.seeds()
            )
        except LocalError as error:
            raise Refused("incomplete", str(error)) from error
        # Only this machine has the admins that `qd operators revoke` saved here, so `check_first_keys` would refuse them.
        genesis = without_redundant_admins(bundle.genesis, self._has_signed)
        return msgspec.structs.replace(bundle, genesis=genesis)

    def seeds(self) -> list[Addr]:
        """Returns addresses of members, in case this node is down later. Loopback addresses are included only
        if this node has no other."""
        found = self._whereabouts()
        local = all(map(is_loopback, found))
        found = [addr for addr in found if local or not is_loopback(addr)]
        for member in self._swim.members.values():
            where = [member.addr] if member.addr else []
            where += [(host, port) for host, port in member.record.addrs]
            found += [a for a in where if member.present and (local or not is_loopback(a))][:1]
        return list(dict.fromkeys(found))[:SEEDS_MAX]
