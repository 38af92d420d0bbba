"""Arguments of the ops that decide which nodes are members. `agent.chain.admin.access_set` applies them."""

from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta

from agent.text.quantities import DEADLINE_MAX_MS

ADMITTED_MAX = 64
"""Maximum number of nodes in one `admit`, which has to fit into one signed message."""
HOSTS_MAX = 750
"""Maximum number of node ids in one op, for the same reason."""
REVOKED_MAX = 256
REMOVED_MAX = 200
KNOWN_MAX = 500

type NodeId = Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
type NodeName = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9._-]{0,127}\Z")]
type OpId = Annotated[str, Meta(pattern=r"^[0-7][0-9A-HJKMNP-TV-Z]{25}\Z")]
type Fingerprint = Annotated[str, Meta(pattern=r"^SHA256:[A-Za-z0-9+/]{43}\Z")]
type Pub = Annotated[bytes, Meta(min_length=32, max_length=32)]
"""An ed25519 public key."""


class Admitted(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pub: Pub
    name: NodeName
    secrets: bool | None
    """True if the node may hold all secrets. None keeps that right for an upgraded host until it is deployed."""
    had_secrets: bool = False
    """True if the host has held all secrets before, so that they all have to be replaced if it is stolen."""


class Admit(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    nodes: Annotated[tuple[Admitted, ...], Meta(min_length=1, max_length=ADMITTED_MAX)]


class KnownRecords(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Lists the known access records that a stolen key has signed, so that the key's other records become void.

    A cutoff date wouldn't be enough, because the thief can backdate records.
    """

    key: Fingerprint
    ids: Annotated[tuple[bytes, ...], Meta(min_length=2, max_length=KNOWN_MAX)]
    """Record ids in ascending order. The key's other records between the first and the last of them are void."""

    def excludes(self, record_id: bytes) -> bool:
        return self.ids[0] < record_id < self.ids[-1] and record_id not in self.ids


def known_records(key: str, ids: Iterable[bytes]) -> list[KnownRecords]:
    """Splits the ids of a stolen key's known records into `KnownRecords` that each fit into one signed message.

    Together, they void all other records of the key.
    """
    bounds = (b"", *sorted(ids), b"\xff" * 17)
    starts = range(0, len(bounds) - 1, KNOWN_MAX - 1)
    return [KnownRecords(key, bounds[start : start + KNOWN_MAX]) for start in starts]


class Remove(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    nodes: Annotated[tuple[NodeId, ...], Meta(max_length=REMOVED_MAX)]
    stolen: Annotated[tuple[NodeId, ...], Meta(max_length=REMOVED_MAX)] = ()
    """Those of `nodes` whose machines a thief has, as opposed to those that were undeployed or didn't respond."""
    invitations: Annotated[tuple[OpId, ...], Meta(max_length=REMOVED_MAX)] = ()
    """The invitations that become void, with any node key on which they were spent."""
    known: KnownRecords | None = None


class Invite(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    ttl_ms: Annotated[int, Meta(ge=0, le=DEADLINE_MAX_MS)]
    """Time for which the invitation admits one host."""
    pub: Pub | None = None
    """The key that the token's holder derives from it. Without it, the op is only a row of the audit log."""
    secrets: bool = True
    revoked: Annotated[tuple[Fingerprint, ...], Meta(max_length=REVOKED_MAX)] = ()
    """The revoked keys that the author knows, so that the inviting host can't hide them from the new one."""
    generation: Annotated[int, Meta(ge=0, le=2**53)] = 0
    """Generation of the key ring when the invitation was issued. The invitation ends with that mesh key."""


class Join(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Arguments of `join`, which redeems an invitation for a node's public key. Signed with the invitation token's key."""

    invitation: OpId
    pub: Pub


class ClaimName(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Arguments that set an invited node's name, which is unknown until its agent starts. Signed with the node's key."""

    name: NodeName


class LockOutArgs(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Arguments for removing stolen nodes from the mesh. The previous release sends them during an upgrade."""

    hosts: Annotated[tuple[NodeId, ...], Meta(min_length=1, max_length=HOSTS_MAX)]
    """The hosts that stay."""
    stolen: Annotated[tuple[NodeId, ...], Meta(max_length=64)] = ()
    """The nodes that are removed."""


class FinishLockOutArgs(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Arguments of an obsolete operation that replaced the mesh key after a theft. Only stored audit records have it."""

    lock_out: OpId
    generation: Annotated[int, Meta(ge=2, le=2**53, multiple_of=2)]
