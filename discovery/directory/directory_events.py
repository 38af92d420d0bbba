"""Events that `Directory.drain` returns."""

from __future__ import annotations

import msgspec

from discovery.member import Addr
from discovery.summary import SignedSummary


class MeshSeen(msgspec.Struct, frozen=True):
    """A mesh was listed for the first time."""

    mesh: str


class PublisherChanged(msgspec.Struct, frozen=True):
    """Another node publishes the mesh now. The rows stay until new ones are merged."""

    mesh: str
    old: bytes
    new: bytes
    """Node key of the new publisher, which is also its SSH host key."""
    epoch: int


class Expired(msgspec.Struct, frozen=True):
    """A mesh expired: no newer summary arrived within the TTL. Its rows stay, but are no longer live."""

    mesh: str
    silent_s: float
    """Time since the last summary arrived, or since its creation if that is longer ago."""


class Revived(msgspec.Struct, frozen=True):
    """An expired mesh has a new summary."""

    mesh: str


class Dropped(msgspec.Struct, frozen=True):
    """An expired mesh was removed with its rows. Its pin stays."""

    mesh: str


class Pinned(msgspec.Struct, frozen=True):
    """A new mesh name was pinned to this key (trust on first use). The caller should persist `Directory.remembered`."""

    mesh: str
    pub: bytes


class ImpostorSeen(msgspec.Struct, frozen=True):
    """A pinned mesh was published under another key. Reported at most once a minute for each key."""

    mesh: str
    pub: bytes
    publisher: str
    """Claimed name of the publisher."""
    addr: Addr | None
    """Address of the node that forwarded the summary: the impostor, or a node that believed it."""
    count: int


class PublisherBehind(msgspec.Struct, frozen=True):
    """A silent mesh was published with an outdated epoch or renewal, after a data loss or in a replay.

    Send `newest` to `node`. A real publisher then continues with a higher epoch, and is accepted again.
    """

    mesh: str
    node: int
    newest: SignedSummary


class RowsChanged(msgspec.Struct, frozen=True):
    """Rows changed since the last `drain`: ids of new or changed rows, and ids of removed ones."""

    mesh: str
    changed: tuple[int, ...]
    gone: tuple[int, ...]


Event = (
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
