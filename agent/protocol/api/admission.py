"""Methods by which a new host joins a mesh, and the status of the mesh's keys."""

from typing import Annotated, TypedDict

import msgspec
from msgspec import Meta

from agent.protocol.api.access import WireRecord, WireRecords
from discovery.rpc import Empty, Method

type Pub = Annotated[bytes, Meta(min_length=32, max_length=32)]
"""An ed25519 public key."""
ADDRS_MAX = 4
"""Maximum number of the inviter's addresses in a token."""
GENERATIONS_PER_ROTATION = 2
"""The key ring's generation rises once when the new key is added, and again when the mesh switches to that key."""


class MeshPreview(msgspec.Struct, frozen=True, kw_only=True):
    """Information about a mesh that lets a new host check whether it can join, before it redeems its token."""

    mesh: Annotated[str, Meta(max_length=64)]
    node: Annotated[str, Meta(max_length=128)]
    mesh_pub: Pub
    ring: tuple[int, bytes]
    """The sort key of the mesh's key ring (`Ring.order`), for determining which of two rings is newer."""
    backbone: bytes | None
    """`key_checksum` of the backbone key."""
    wall_ms: int
    state: str
    """`open`, `used`, `expired` or `withdrawn`."""
    invitation: str = ""
    """Id of the `invite` op."""


class Inviter(msgspec.Struct, frozen=True):
    """The details of a node that are needed to invite a new host through that node, such as its addresses."""

    addrs: Annotated[list[tuple[str, int]], Meta(min_length=1, max_length=ADDRS_MAX)]
    generation: int
    """Generation of the node's key ring."""
    open: int
    """Number of the node's unused invitations."""


class JoinRequest(msgspec.Struct, frozen=True):
    """A new host's request to join, with a signed `join` record."""

    message: bytes
    signature: str


class PageRequest(msgspec.Struct, frozen=True):
    start: Annotated[int, Meta(ge=0)]


class AccessPage(msgspec.Struct, frozen=True):
    records: WireRecords


class JoinBundle(msgspec.Struct, frozen=True, kw_only=True):
    """The keys and addresses that a new host receives when it joins a mesh."""

    ring: bytes
    """The keys of the mesh, signed by its identity key (`keyring.pack_ring`)."""
    identity: bytes
    """The identity key of the mesh, in OpenSSH format."""
    backbone: bytes | None
    seeds: list[tuple[str, int]]
    """Last known addresses of members."""
    genesis: str = ""
    """The mesh's initial list of operators."""
    access: list[WireRecord] = []
    """The mesh's access records. `qd` adds them, because they may not fit into one response."""


class MemberKeyStatus(TypedDict):
    id: str
    name: str
    state: str
    generation: int | None
    """Generation of the newest key ring that the member is known to have."""
    reason: str | None
    """Error of the last key exchange, if the rotation waits for this member."""


class KeysResponse(TypedDict):
    mesh: str
    generation: int
    stage: str
    """`spreading`, `switched` or `settled`."""
    retires_in_ms: int | None
    """Time until the last old key is dropped."""
    members: list[MemberKeyStatus]
    waiting_for: list[str]
    """Names of the live members that lack the current key ring."""
    away: list[str]
    """Names of the dead members."""


class KeptOutNode(msgspec.Struct, frozen=True):
    id: int
    name: Annotated[str, Meta(max_length=128)]
    is_host: bool


class KeptOutNodes(msgspec.Struct, frozen=True):
    nodes: list[KeptOutNode]


ADMISSION = Method("admission", Empty, MeshPreview)
"""Describes the mesh to the holder of an invitation, which stays valid."""
JOIN = Method("join", JoinRequest, JoinBundle)
"""Redeems the invitation with which the caller logged in."""
JOINED_ACCESS = Method("joined_access", PageRequest, AccessPage)
"""Returns the next of the mesh's access records to a caller that has just joined."""
JOIN_KEYS = Method("join_keys", Empty, JoinBundle)
"""Returns the keys for a new host to an admin of the mesh."""
INVITER = Method("inviter", Empty, Inviter)
"""Returns this node's part of a token. Refuses if the node can't take another invitation."""
KEYS = Method("keys", Empty, KeysResponse)
"""Returns the progress of the key rotation, as this node knows it."""
OWN_KEPT_OUT = Method("own_kept_out", Empty, KeptOutNodes)
"""Returns the agents that have recently contacted this node, but are too old to be members."""
