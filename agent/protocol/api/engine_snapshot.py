"""Wire types for the state of a node's reconciliation engine, such as its daemons, replicas and peers.

They are part of a node's details (`NodePage`). `until_ms` and `deadline_ms` are points in time on the engine's own
clock. Keys that end in `_in_ms` have the remaining time.
"""

from typing import NotRequired, Required, TypedDict

type Key = int | str
"""The name or id of a node, daemon or chain."""


class EngineDaemon(TypedDict):
    daemon: Key
    name: str
    intent: str | None
    node: Key | None
    state: str
    health: str | None
    reason: str | None
    saturation: float | None
    restarts: int
    until_ms: int | None
    until_in_ms: int | None
    age_ms: int | None
    held_back: str | None


class ReplicaStatus(TypedDict):
    chain: Key
    holders: list[Key]
    desired: int | None
    leader: Key | None
    intent: str | None
    eviction_pending: bool
    last_rebalance_age_ms: int | None
    held: NotRequired[int]
    """Number of holders that are reachable and not drained."""


class PeerStatus(TypedDict):
    peer: Key
    rtt_ms: float | None
    rtt_age_ms: int | None
    health: str | None
    reason: str | None
    health_age_ms: int | None
    maintenance: str
    cordoned: bool
    draining: bool


class AvoidedPeer(TypedDict):
    peer: Key
    reason: str
    age_ms: int
    expires_in_ms: int


class DrainStatus(TypedDict):
    age_ms: int
    deadline_in_ms: int | None
    past_deadline: bool
    left: list[str]
    by: str | None
    op_id: str | None


class LifecycleStatus(TypedDict, total=False):
    """A node's lifecycle state."""

    state: str
    since_ms: int
    reason: str
    by: str | None
    op_id: str | None
    cordoned: bool
    drain: DrainStatus | None
    update_deadline_in_ms: int | None
    backpressure: bool


class MaintenanceStatus(TypedDict, total=False):
    """A node's maintenance status. If another node responds on its behalf, only `state` is set."""

    state: Required[str]
    since_ms: int | None
    reason: str | None
    deadline_ms: int | None
    deadline_in_ms: int | None
    left: list[str]
    by: str | None
    op_id: str | None


class HeldBackStep(TypedDict):
    what: str
    reason: str | None
    in_ms: int | None


class EmittedAction(TypedDict):
    kind: str
    target: Key | None
    age_ms: int


class RecentFailure(TypedDict):
    """A recent failure. A live node reports `until_in_ms`; a dead node's records have `at_ms` and `until_ms` instead."""

    age_ms: int
    source: str
    action: str | None
    target: Key | float | None
    reason: str | None
    retry_after_ms: int | None
    until_in_ms: NotRequired[int | None]
    at_ms: NotRequired[int]
    until_ms: NotRequired[int | None]


class EngineSnapshot(TypedDict):
    daemons: list[EngineDaemon]
    replicas: list[ReplicaStatus]
    peers: list[PeerStatus]
    avoid_list: list[AvoidedPeer]
    local: LifecycleStatus
    local_maintenance: MaintenanceStatus
    held_back: list[HeldBackStep]
    recently_emitted: list[EmittedAction]
    recent_failures: list[RecentFailure]
    stats: dict[str, int]
