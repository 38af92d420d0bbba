"""Events that `Directory.drain` returns."""

import msgspec

from discovery.member import Addr
from discovery.summary import SignedSummary


class MeshSeen(msgspec.Struct, frozen=True):
    """A mesh was listed for the first time."""

    mesh: str


class PublisherChanged(msgspec.Struct, frozen=True):
    """A different node now publishes a mesh's summary. The mesh's stored node list is kept until it is updated."""

    mesh: str
    old: bytes
    new: bytes
    """Node key of the new publisher, which is also its SSH host key."""
    epoch: int


class Expired(msgspec.Struct, frozen=True):
    """A mesh expired, because no newer summary arrived within the TTL. Its last known node list is kept."""

    mesh: str
    silent_s: float
    """Time since the last summary arrived, or since its creation if that is longer ago."""


class Revived(msgspec.Struct, frozen=True):
    """An expired mesh has a new summary."""

    mesh: str


class Dropped(msgspec.Struct, frozen=True):
    """An expired mesh and its nodes were removed from the directory. Its key remains trusted for that name."""

    mesh: str


class Pinned(msgspec.Struct, frozen=True):
    """A new mesh name was pinned to this key (trust on first use). The caller should persist `Directory.remembered`."""

    mesh: str
    pub: bytes


class ImpostorSeen(msgspec.Struct, frozen=True):
    """A summary used a known mesh's name with an untrusted key. Reported at most once a minute for each key."""

    mesh: str
    pub: bytes
    publisher: str
    """Claimed name of the publisher."""
    addr: Addr | None
    """Address of the node that forwarded the summary: the impostor, or a node that believed it."""
    count: int


class PublisherBehind(msgspec.Struct, frozen=True):
    """An expired mesh sent a summary whose sequence numbers (epoch, renewal) are older than ones already accepted.

    Either its publisher has lost its data, or the summary is a replay. The caller should send the last accepted
    summary, `newest`, to the publisher, `node`. A real publisher then continues with a higher epoch, and is accepted
    again.
    """

    mesh: str
    node: int
    newest: SignedSummary


class RowsChanged(msgspec.Struct, frozen=True):
    """The node list of another mesh has changed. `changed` has the new or updated node ids, `gone` the removed ones."""

    mesh: str
    changed: tuple[int, ...]
    gone: tuple[int, ...]


type Event = (
    MeshSeen
    | PublisherChanged
    | Expired
    | Revived
    | Dropped
    | Pinned
    | ImpostorSeen
    | PublisherBehind
    | RowsChanged
)
