"""RPC methods by which mesh members replicate chains (signed append-only logs).

The responses are msgspec Structs, so they are validated on arrival.
"""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

import msgspec

from agent.chain.journal.postmortem import Postmortem
from agent.chain.verify import Head, RecordRef, RecordRun, Span
from discovery.rpc import Method


class VectorsRequest(TypedDict):
    chain: str
    after: NotRequired[bytes]
    """The last writer of the previous page."""
    writers: NotRequired[list[bytes] | None]
    """Selects the feeds of these writers, in place of a page."""


class VectorsResponse(msgspec.Struct, frozen=True):
    heads: list[Head]
    more: bool = False


class PullRequest(TypedDict):
    chain: str
    wants: NotRequired[list[tuple[bytes, RecordRef]]]
    """Writers, each with the newest record that the caller has."""
    spans: NotRequired[list[tuple[bytes, Sequence[Span]]]]
    """Writers, each with ranges of record numbers."""


class PullResponse(msgspec.Struct, frozen=True):
    parcels: list[RecordRun]
    diverged: Sequence[bytes] = ()
    """Writers whose record in `wants` differs from this node's record with that number."""
    more: bool = False


class PushRequest(TypedDict):
    chain: str
    parcels: Sequence[RecordRun]


class PushResponse(msgspec.Struct, frozen=True):
    heads: list[Head]


class TraceRequest(TypedDict):
    chain: str
    writer: bytes
    first: int
    last: int


class TraceResponse(msgspec.Struct, frozen=True):
    hashes: list[RecordRef]


class LatestRequest(TypedDict):
    node: int


class LatestResponse(msgspec.Struct, frozen=True):
    page: Postmortem | None


CHAIN_VECTORS = Method("chain_vectors", VectorsRequest, VectorsResponse)
"""Returns the head of each feed of a chain, in pages."""
CHAIN_PULL = Method("chain_pull", PullRequest, PullResponse)
"""Returns as many of the requested records as fit into one frame."""
CHAIN_PUSH = Method("chain_push", PushRequest, PushResponse)
"""Stores records, and returns the new heads of their feeds."""
CHAIN_TRACE = Method("chain_trace", TraceRequest, TraceResponse)
"""Returns the hashes of a range of records, to locate a fork."""
CHAIN_LATEST = Method("chain_latest", LatestRequest, LatestResponse)
"""Returns the summary of a node's last records, if this node has a replica."""
