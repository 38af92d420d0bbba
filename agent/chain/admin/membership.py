"""What a mesh's access records say about one of its members."""

import msgspec


class Membership(msgspec.Struct, frozen=True):
    pub: bytes
    name: str
    secrets: bool
    """True if the node may hold all secrets, and copies of other hosts' logs, reports and snapshots."""
    is_right_inherited: bool = False
    """True if the node has `secrets` only because it had them before the mesh was upgraded."""
    op_id: str | None = None
    """The op that admitted or invited the node. None for an inherited member, for which nobody has signed."""
    by: str | None = None
    keys: tuple[str, ...] = ()
    """Fingerprints of the keys that authorised that op."""
    at_ms: int | None = None


class InheritedMember(msgspec.Struct, frozen=True):
    """A node that counts as a member without an admission record, because it joined under a release that had none."""

    pub: bytes
    name: str
    met_ms: int
    """Time at which the agent first saw the node's current process."""
