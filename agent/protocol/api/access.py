"""Methods by which agents and `qd` exchange a mesh's access records."""

from typing import Annotated

import msgspec
from msgspec import Meta

from discovery.rpc import Empty, Method

RECORDS_PER_CALL = 200

type RecordId = Annotated[bytes, Meta(min_length=16, max_length=16)]
type WireRecord = tuple[bytes, str, int, int]
type WireRecords = Annotated[list[WireRecord], Meta(max_length=RECORDS_PER_CALL)]
"""The fields of each `AccessRecord`, in the order of the sender's log."""


class AccessRequest(msgspec.Struct, frozen=True):
    known: list[RecordId]
    """Ids of the records that the caller doesn't need."""
    records: WireRecords = []
    refused: list[RecordId] = []
    """Those of the `known` records that the caller doesn't store."""
    is_preview: bool = False
    """True if the caller hasn't decided which of the `known` records it stores."""


class AccessResponse(msgspec.Struct, frozen=True):
    records: WireRecords
    """The first of the records that the caller lacks."""
    lacking: list[RecordId]
    """Those of the caller's ids that the node doesn't store."""
    problem: str | None = None
    """The reason why the node has refused one of the caller's records, or couldn't write them to disk."""
    genesis: str = ""
    """The node's first operators, for a caller that has none."""


class SpreadRequest(msgspec.Struct, frozen=True):
    ids: list[RecordId]


class LaggingHost(msgspec.Struct, frozen=True):
    id: str
    name: str
    answers: bool
    """False if the host is away, or didn't respond."""
    problem: str


class SpreadResponse(msgspec.Struct, frozen=True):
    lagging: list[LaggingHost]


class UnsignedNode(msgspec.Struct, frozen=True):
    """The self-reported identity of a node that has no signed record admitting it to the mesh."""

    pub: Annotated[bytes, Meta(min_length=32, max_length=32)]
    name: Annotated[str, Meta(max_length=128)]
    kind: Annotated[str, Meta(max_length=32)] = ""
    addr: Annotated[str, Meta(max_length=300)] = ""


class UnsignedNodes(msgspec.Struct, frozen=True):
    inherited: list[UnsignedNode]
    """The members that the connected node has only inherited."""
    waiting: list[UnsignedNode]
    """The nodes that have recently called a member with the mesh key, but aren't admitted."""


ACCESS = Method("access", AccessRequest, AccessResponse)
"""Stores the caller's records, and returns those that the caller lacks. See `exchange_access`."""
SPREAD_ACCESS = Method("spread_access", SpreadRequest, SpreadResponse)
"""Exchanges the records with every running member now, and lists the hosts that haven't stored the given ones."""
MEMBERS = Method("unsigned_nodes", Empty, UnsignedNodes)
"""Lists the nodes for which no admin has signed."""
OWN_WAITING = Method("own_waiting", Empty, UnsignedNodes)
"""Lists the waiting nodes that have called this node."""
