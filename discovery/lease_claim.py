"""The wire format of lease claims, and the rule that decides between two claims.

A claim is signed by its holder, so any node can forward it.
"""

from collections.abc import Callable, Mapping
from heapq import nsmallest
from typing import Annotated

import msgspec
from msgspec import Meta

from discovery.errors import RemoteError
from discovery.identity import MESH_NAME, node_id
from discovery.member import U64

CLAIM_MAX_BYTES = 300
CLAIM_CONTEXT = b"quarterdeck/lease/1\0"
type Verify = Callable[[bytes, bytes, bytes], bool]
TIERS = {"gateway": 0, "console": 1}
STAND_IN = 2
"""Tier of the fallback candidates, which hold the lease only if the mesh has no gateway or console."""
STAND_INS = 3
"""Number of fallback candidates."""


class Claim(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A node's claim to hold the lease that entitles one node to publish its mesh's summary.

    Fields are encoded by position, so only append new ones, each with a default.
    """

    mesh: Annotated[str, Meta(max_length=64)]
    epoch: U64
    renewal: U64
    """Number of renewals. A claim that was never renewed gives way to a renewed one."""
    holder: Annotated[bytes, Meta(min_length=32, max_length=32)]
    ttl_ms: Annotated[int, Meta(ge=1, le=60_000)]
    tier: Annotated[int, Meta(ge=0, le=255)] = 1
    """Tier of the holder, the first half of its rank: 0 for a gateway, 1 for a console, 2 for a stand-in node."""
    aloud: bool = False
    """True if all members should forward this claim, because some may not get it directly."""
    released: bool = False
    """True if the holder releases the lease with this claim."""
    resting: bool = False
    """True if the claim isn't renewed, and stays valid as long as its holder is a candidate."""

    @property
    def holder_id(self) -> int:
        return node_id(self.holder)

    @property
    def order(self) -> tuple[int, int]:
        """The sort key (epoch, renewal) among the lease claims of one holder. A newer claim has a greater key."""
        return self.epoch, self.renewal

    @property
    def precedence(self) -> tuple[int, int, int]:
        """The key that breaks a tie between the lease claims of different nodes. The greater key wins.

        The higher epoch wins, then the lower tier (a gateway beats a console), and finally the lower node id.
        """
        return self.epoch, -self.tier, -self.holder_id


class SignedClaim(msgspec.Struct, frozen=True, array_like=True):
    """The exact bytes of a claim, and the 64-byte signature by its holder's node key."""

    blob: Annotated[bytes, Meta(max_length=CLAIM_MAX_BYTES)]
    sig: Annotated[bytes, Meta(min_length=64, max_length=64)]


type Weight = tuple[bool, bool, int, int, int]

_encode = msgspec.msgpack.Encoder().encode
_claim = msgspec.msgpack.Decoder(Claim)
_signed = msgspec.msgpack.Decoder(SignedClaim)


def eligible_holders(kinds: Mapping[int, str], holder: int | None) -> dict[int, int]:
    """Returns the nodes that may hold the lease, as a map from node id to priority tier (lower is better).

    `kinds` maps each node id to its kind. Normally only gateways and consoles are eligible. If there are none, up to
    STAND_INS other nodes are eligible, including the current `holder`. That limit avoids sending lease renewals to all
    members.
    """
    regular = {node: TIERS[kind] for node, kind in kinds.items() if kind in TIERS}
    if regular:
        return regular
    stand_ins = nsmallest(STAND_INS, kinds)
    if holder is not None and holder in kinds and holder not in stand_ins:
        stand_ins = [holder, *stand_ins[: STAND_INS - 1]]
    return dict.fromkeys(stand_ins, STAND_IN)


def claim_weight(claim: Claim, *, live: bool, is_active: bool) -> Weight:
    """Returns the sort key of a lease claim. The claim with the greater key wins the lease.

    An unexpired (`live`) claim beats an expired claim. Next, a recently renewed claim (`is_active`) beats a new claim,
    so that an active holder isn't replaced. If both are active, as after a network partition, `Claim.precedence`
    decides.
    """
    return live, live and is_active, *claim.precedence


def seal_claim(claim: Claim, sign: Callable[[bytes], bytes]) -> SignedClaim:
    """Encodes a lease claim and signs it with the holder's node key. Raises ValueError if it exceeds CLAIM_MAX_BYTES."""
    blob = _encode(claim)
    if len(blob) > CLAIM_MAX_BYTES:
        raise ValueError(f"claim of {len(blob)} bytes exceeds {CLAIM_MAX_BYTES}")
    return SignedClaim(blob, sign(CLAIM_CONTEXT + blob))


def decode_claim(signed: SignedClaim) -> Claim:
    """Returns the claim without verifying its signature. Raises RemoteError if it is invalid."""
    try:
        claim = _claim.decode(signed.blob)
    except (msgspec.MsgspecError, ValueError) as error:
        raise RemoteError(f"claim can't be decoded: {error}") from error
    if not MESH_NAME.fullmatch(claim.mesh):
        raise RemoteError("claim with an illegal name")
    return claim


def is_signed_by_holder(signed: SignedClaim, claim: Claim, verify: Verify) -> bool:
    """Returns True if the key named in `claim` made this signature. `verify(pub, data, sig)` checks a signature."""
    return verify(claim.holder, CLAIM_CONTEXT + signed.blob, signed.sig)


def pack_claim(signed: SignedClaim) -> bytes:
    """Encodes a signed lease claim as the body of a gossip message (`wire.Note`)."""
    return _encode(signed)


def unpack_claim(body: bytes) -> SignedClaim:
    """Decodes a signed lease claim from the body of a gossip message. Raises RemoteError if it is malformed."""
    try:
        return _signed.decode(body)
    except (msgspec.MsgspecError, ValueError) as error:
        raise RemoteError(f"signed claim can't be decoded: {error}") from error
