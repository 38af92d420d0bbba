"""Summary of a mesh in one message: its publisher, its nodes by state, and its load, signed with the mesh's own key.

A summary is soft state. It is valid for `ttl_ms` from its creation, and a newer one (by epoch, then renewal) replaces
it. It is signed, so any node can forward it.
"""

from collections.abc import Callable
from typing import Annotated

import msgspec
from msgspec import Meta

from discovery.errors import RemoteError
from discovery.identity import MESH_NAME, NODE_NAME, node_id
from discovery.lifecycle import State
from discovery.member import MAX_ADDRS, U64, Port, Short

SUMMARY_MAX_BYTES = 800
SUMMARY_CONTEXT = b"quarterdeck/summary/1\0"
LEASE_TOPIC = 1
SUMMARY_TOPIC = 2
STAND_IN_TOPIC = 4
"""Topics of notes: lease claims on a mesh's own pool, summaries on the backbone, and claims of stand-in nodes."""

type Permille = Annotated[int, Meta(ge=0, le=1000)]
type Count = Annotated[int, Meta(ge=0, le=1_000_000)]
GRACE_MAX_S = 2**31


class HostReport(msgspec.Struct, frozen=True, array_like=True):
    """Host counts of a mesh, excluding consoles and workstations. This is a wire format, so only append fields."""

    running: Count
    total: Count
    grace_s: Annotated[int, Meta(ge=0, le=GRACE_MAX_S)] | None
    """Time for which the mesh may be silent after this summary, because all hosts are off as planned; None for no limit."""
    by_host: bool
    """True if the publisher is a host."""


class Summary(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A mesh's signed description of itself.

    Fields are encoded by position, so only append new ones, each with a default.
    """

    mesh: Annotated[str, Meta(max_length=64)]
    mesh_pub: Annotated[bytes, Meta(min_length=32, max_length=32)]
    epoch: U64
    renewal: U64
    publisher: Annotated[bytes, Meta(min_length=32, max_length=32)]
    """Node key of the publisher, which is also its SSH host key."""
    publisher_name: Annotated[str, Meta(max_length=128)]
    addrs: Annotated[list[tuple[Short, Port]], Meta(max_length=MAX_ADDRS)]
    host: Annotated[bytes, Meta(max_length=8)] = b""
    """Hash of boot id and network namespace, as in a member record: equal for processes that share a loopback
    interface."""
    counts: Annotated[dict[State, Count], Meta(max_length=8)] = {}
    cpu: Permille | None = None
    mem: Permille | None = None
    version: U64 = 0
    """Version of the publisher's directory, which grows with every change within an epoch."""
    ttl_ms: Annotated[int, Meta(ge=1, le=600_000)] = 6_000
    hosts: HostReport | None = None
    """A mesh that sends no report can't be monitored."""

    @property
    def publisher_id(self) -> int:
        return node_id(self.publisher)

    @property
    def order(self) -> tuple[int, int]:
        """The sort key (epoch, renewal) among the summaries of one mesh. A newer summary has a greater key."""
        return self.epoch, self.renewal


class SignedSummary(msgspec.Struct, frozen=True, array_like=True):
    """The exact bytes of a summary, and the 64-byte signature by its mesh's identity key."""

    blob: Annotated[bytes, Meta(max_length=SUMMARY_MAX_BYTES)]
    sig: Annotated[bytes, Meta(min_length=64, max_length=64)]


_encode = msgspec.msgpack.Encoder().encode
_summary = msgspec.msgpack.Decoder(Summary)
_signed = msgspec.msgpack.Decoder(SignedSummary)


def seal_summary(summary: Summary, sign: Callable[[bytes], bytes]) -> SignedSummary:
    """Returns the summary encoded and signed with the mesh's identity key.

    Raises ValueError if it exceeds SUMMARY_MAX_BYTES.
    """
    blob = _encode(summary)
    if len(blob) > SUMMARY_MAX_BYTES:
        raise ValueError(f"summary of {len(blob)} bytes exceeds {SUMMARY_MAX_BYTES}")
    return SignedSummary(blob, sign(SUMMARY_CONTEXT + blob))


def open_summary(signed: SignedSummary, verify: Callable[[bytes, bytes, bytes], bool]) -> Summary:
    """Decodes a mesh summary, and validates its structure, names and signature.

    Raises RemoteError if any of them is invalid. `verify(pub, data, sig)` checks a signature.
    """
    try:
        summary = _summary.decode(signed.blob)
    except (msgspec.MsgspecError, ValueError) as error:
        raise RemoteError(f"summary can't be decoded: {error}") from error
    if not (MESH_NAME.fullmatch(summary.mesh) and NODE_NAME.fullmatch(summary.publisher_name)):
        raise RemoteError("summary with an illegal name")
    if not verify(summary.mesh_pub, SUMMARY_CONTEXT + signed.blob, signed.sig):
        raise RemoteError("summary signed by another key")
    return summary


def pack_summary(signed: SignedSummary) -> bytes:
    """Encodes a signed mesh summary for storage, or as the body of a gossip message (`wire.Note`)."""
    return _encode(signed)


def unpack_summary(body: bytes) -> SignedSummary:
    """Decodes a signed mesh summary from the body of a gossip message. Raises RemoteError if it is malformed."""
    try:
        return _signed.decode(body)
    except (msgspec.MsgspecError, ValueError) as error:
        raise RemoteError(f"signed summary can't be decoded: {error}") from error
