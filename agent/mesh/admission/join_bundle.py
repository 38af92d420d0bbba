"""Builds the bundle that this node sends to a joining host: the mesh's keys and the addresses of members."""

from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from agent.chain.admin.genesis import without_redundant_admins
from agent.context.node_context import NodeContext
from agent.mesh.admission.bootstrap import make_join_bundle
from agent.mesh.admission.key_rotation import KeyRotation
from agent.mesh.admission.keyring import Ring, key_checksum
from agent.protocol.api.admission import JoinBundle, MeshPreview
from agent.protocol.api.greet import SEEDS_MAX
from agent.system.home import read_secret
from agent.system.network.addresses import is_loopback
from agent.system.runtime.event_log import wall_ms
from discovery.errors import LocalError, Refused
from discovery.member import Addr
from discovery.swim import Swim


@dataclass
class JoinBundles:
    context: NodeContext
    swim: Swim
    keys: KeyRotation
    own_addrs: Callable[[], list[Addr]]
    has_signed: Callable[[str], bool]
    """Returns True if the key with this fingerprint has signed a valid record in the admin chain."""

    @property
    def ring(self) -> Ring:
        return self.keys.ring

    def preview(self, state: str, invitation: str) -> MeshPreview:
        """Returns the names and key checksums with which a host checks whether it can join.

        Raises Refused `incomplete` if a key file is unreadable.
        """
        backbone_file = self.context.home.backbone_key_file
        try:
            backbone_checksum = None
            if backbone_file.exists():
                backbone_checksum = key_checksum(read_secret(backbone_file, "backbone key"))
            pub = self.context.mesh_identity().pub
        except LocalError as error:
            raise Refused("incomplete", str(error)) from error
        return MeshPreview(
            mesh=self.context.mesh,
            node=self.context.name,
            mesh_pub=pub,
            ring=self.ring.order,
            backbone=backbone_checksum,
            wall_ms=wall_ms(),
            state=state,
            invitation=invitation,
        )

    def bundle(self) -> JoinBundle:
        """Returns the keys, addresses and founding operators for a new host.

        Raises Refused `incomplete` if a file is missing.
        """
        try:
            bundle = make_join_bundle(
                self.context.home, self.context.mesh, self.keys.packed_ring(), self.seeds()
            )
        except LocalError as error:
            raise Refused("incomplete", str(error)) from error
        # Only this machine has the admins that `qd operators revoke` saved here, so `check_first_keys` would refuse them.
        genesis = without_redundant_admins(bundle.genesis, self.has_signed)
        return msgspec.structs.replace(bundle, genesis=genesis)

    def seeds(self) -> list[Addr]:
        """Returns this node's addresses and one address of each running member, in case this node is down later.

        Loopback addresses are included only if this node has no other address.
        """
        own_addrs = self.own_addrs()
        allow_loopback = all(map(is_loopback, own_addrs))
        seeds = [addr for addr in own_addrs if allow_loopback or not is_loopback(addr)]
        for member in self.swim.members.values():
            if not member.present:
                continue
            addrs = [member.addr] if member.addr else []
            addrs += [(host, port) for host, port in member.record.addrs]
            usable = [addr for addr in addrs if allow_loopback or not is_loopback(addr)]
            seeds += usable[:1]
        return list(dict.fromkeys(seeds))[:SEEDS_MAX]
