"""Effects of the publisher lease: the actions and events that `Lease.drain` returns to its caller."""

from typing import Literal

import msgspec

type Reason = Literal[
    "claimed", "kept", "heard", "yielded", "expired", "gone", "released", "resigned", "unpublished", "paused"
]
"""The reason for a change of the lease, from this node's perspective.

- `claimed`: this node took the vacant lease.
- `kept`: this node holds the lease, and raised its epoch above a competing claim.
- `heard`: another node holds the lease.
- `yielded`: this node lost the lease to another node.
- `expired`: no renewal arrived in time.
- `gone`: the holder left, died or is updating.
- `released`: the holder gave up the lease.
- `resigned`: this node gave up the lease.
- `unpublished`: this node gave up the lease because it couldn't publish.
- `paused`: this node's claim expired while its process was paused.
"""


class BroadcastClaim(msgspec.Struct, frozen=True):
    """Asks the caller to gossip a lease claim to all members, with `Swim.broadcast_note`."""

    body: bytes
    age_s: float
    stand_in: bool = False
    """True for the claim of a stand-in node, which has a topic of its own."""


class SendClaim(msgspec.Struct, frozen=True):
    """Asks the caller to send a lease claim once, directly to the given members, with `Swim.send_note`."""

    nodes: tuple[int, ...]
    body: bytes
    age_s: float
    stand_in: bool = False


class PersistEpoch(msgspec.Struct, frozen=True):
    """Asks the caller to save the lease's epoch on disk, for `Lease.raise_epoch` at the next start.

    The caller needn't wait for the write. If the write is lost, the node learns the epoch from the claims of other
    nodes, or from the gossip between meshes.
    """

    epoch: int


class PublishSummary(msgspec.Struct, frozen=True):
    """Asks the caller to publish the mesh's summary, because this node has claimed or renewed the lease.

    The caller passes the result to `on_publish_result`.
    """

    epoch: int
    renewal: int


class LeaseChanged(msgspec.Struct, frozen=True):
    """Reports that the lease has a new holder or a new epoch.

    `holder` is None if the lease is vacant. `epoch` is the epoch of the current lease claim.
    """

    holder: int | None
    pub: bytes | None
    epoch: int
    reason: Reason
    is_holder: bool


type Effect = BroadcastClaim | SendClaim | PersistEpoch | PublishSummary | LeaseChanged
