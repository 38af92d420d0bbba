"""Effects of the soft lease: each one tells the caller of `Lease.drain` what to do."""

from __future__ import annotations

from typing import Literal

import msgspec

Reason = Literal[
    "claimed", "kept", "heard", "yielded", "expired", "gone", "released", "resigned", "unpublished", "paused"
]
"""Reason for a change of the lease, as known to this node. With a holder: `claimed` (it was vacant and this node took
it), `kept` (this node holds it and outbid another), `heard` (another node holds it), `yielded` (this node gave way to
another). Without a holder: `expired` (no renewal in time), `gone` (the holder left, died or is updating), `released`
(the holder gave it up). For this node's own lease: `resigned`, `unpublished` (it could not publish), `paused` (it slept
longer than its claim is valid)."""


class BroadcastClaim(msgspec.Struct, frozen=True):
    """Broadcast this claim to the whole pool (`Swim.broadcast_note`)."""

    body: bytes
    age_s: float
    stand_in: bool = False
    """True for the claim of a stand-in node, which has a topic of its own."""


class SendClaim(msgspec.Struct, frozen=True):
    """Send this claim to these members directly, once (`Swim.send_note`)."""

    nodes: tuple[int, ...]
    body: bytes
    age_s: float
    stand_in: bool = False


class PersistEpoch(msgspec.Struct, frozen=True):
    """Store this epoch, and pass it to `Lease.raise_epoch` at the next start. Later effects don't wait for the disk: a node
    that has lost an epoch learns it from the claims of other nodes, or from the backbone."""

    epoch: int


class PublishSummary(msgspec.Struct, frozen=True):
    """Publish the summary, because this node has just claimed or renewed the lease. Report the result by
    `on_publish_result`."""

    epoch: int
    renewal: int


class LeaseChanged(msgspec.Struct, frozen=True):
    """The holder or the epoch changed; without a holder the lease is vacant. `epoch` is that of the current claim."""

    holder: int | None
    pub: bytes | None
    epoch: int
    reason: Reason
    is_holder: bool


Effect = BroadcastClaim | SendClaim | PersistEpoch | PublishSummary | LeaseChanged
