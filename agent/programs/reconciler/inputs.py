"""The engine's input events: one frozen struct each, with its type in the `event` tag.

`at_ms` is the time in milliseconds on the clock of the node loop. Publishers leave it at 0, and the node loop sets it
when it takes the event. `qd agent --record` writes these structs to a file, one per line: see `encode_line` and
`decode_line`. To add an event, add a struct and list it in `Event`.
"""

import json
from enum import StrEnum
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from agent.protocol.daemon_health import DaemonHealth
from agent.protocol.maintenance_state import MaintenanceState
from discovery.errors import LocalError

type Id = int | str
"""Id of a node, chain or daemon. A number never equals a string; numbers sort first."""


def by_id(key: Id) -> tuple[bool, Id]:
    """Returns a sort key for ids of mixed types, which puts all integers before all strings."""
    return isinstance(key, str), key


class Health(StrEnum):
    """Health of a peer. DEGRADED means that the peer responds late, or that gossip suspects it has failed."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    UNREACHABLE = "unreachable"


class Stamped(msgspec.Struct, frozen=True, kw_only=True, tag_field="event"):
    """The base class of all events that the node loop processes."""

    at_ms: int = 0


type Count = Annotated[int, Meta(ge=0)]
type Duration = Annotated[int, Meta(ge=0)]


class Tick(Stamped, frozen=True, tag="tick"):
    """One iteration of the node loop, which started `late_ms` behind schedule."""

    late_ms: int = 0
    polled: Count = 0
    """Number of following events that this tick polled. A replay folds them before reconciling, like the node loop."""


class Started(Stamped, frozen=True, tag="started"):
    """The agent process started."""

    updated: bool = False
    """True if the process was started by an update. `by` and `op_id` then identify the operator and the op."""
    by: str | None = None
    op_id: str | None = None
    survey: bool = False
    """True if a `Surveyed` event will follow. Automatic maintenance transitions wait for that event."""


class Synced(Stamped, frozen=True, tag="synced"):
    """The node has joined the mesh, by exchanging its state with a first peer."""


class Alone(Stamped, frozen=True, tag="alone"):
    """The node found no peer to join, or none answered in time, so it has joined as a mesh of one."""

    reason: str = "no other node is known"


class Stopping(Stamped, frozen=True, tag="stopping"):
    """The node is about to leave the mesh, and must stop its daemons first."""

    by: str | None = None
    op_id: str | None = None


class Leaving(Stamped, frozen=True, tag="leaving"):
    """The node is leaving the mesh. `reason` is the same as in the `node.stopping` event."""

    reason: str
    by: str | None = None
    op_id: str | None = None


class UpdateStarted(Stamped, frozen=True, tag="update_started"):
    """An update of this agent began. `deadline_ms` is how long it may take, not a point in time."""

    deadline_ms: int
    by: str | None = None
    op_id: str | None = None


class UpdateFailed(Stamped, frozen=True, tag="update_failed"):
    """An agent update failed and changed nothing, because its command or the self-check of the new version failed."""

    reason: str


class SelfHealth(Stamped, frozen=True, tag="self_health"):
    """A sample of this host's load in permille. A value that can't be measured is None."""

    cpu: int | None = None
    mem: int | None = None
    disk: int | None = None
    problem: str = ""
    """A current problem other than load that makes the node Degraded; empty if there is none."""
    disk_full: int | None = None
    """Disk usage below which the node isn't Degraded, even above its budget."""


class RttSample(Stamped, frozen=True, tag="rtt_sample"):
    """Measured round trip to a peer. None, infinite and NaN values are ignored."""

    peer: Id
    rtt_ms: float | None


class NodeHealth(Stamped, frozen=True, tag="node_health"):
    """A sample of a peer's health, derived from gossip and from the connection to the peer."""

    peer: Id
    health: Health
    reason: str = ""


class DaemonIntent(Stamped, frozen=True, tag="daemon_intent"):
    """Sets the desired state of a daemon. The intent `none` removes the daemon from the desired state."""

    daemon: Id
    intent: Literal["run", "stop", "none"]
    node: Id | None = None
    """The only node that may run the daemon; None for any node."""
    after: tuple[Id, ...] = ()
    """Daemons on this node that must be healthy before this daemon starts."""
    version: str = ""
    """Fingerprint of the daemon's definition. A change restarts the daemon, unless only the part after the dot
    differs.
    """
    held: str = ""
    """Reason why the daemon must not run despite the intent `run`; empty if it may run."""
    overlaps: bool = False
    """True if the daemon keeps running during a drain or maintenance, because no other node has replaced it yet."""


class DaemonLifecycle(Stamped, frozen=True, tag="daemon_lifecycle"):
    """A daemon on this node started, exited, or reported its health or saturation.

    The less obvious signals are:

    - `starting`: the process exists, but isn't ready yet. `started` follows when it is ready.
    - `killed`: the process didn't exit within its grace period.
    - `released`: the agent no longer manages the daemon, or it was stopped on the host. This is never a crash.
    """

    daemon: Id
    signal: Literal[
        "starting", "started", "crashed", "exited_cleanly", "killed", "released", "health", "saturation"
    ]
    health: DaemonHealth | None = None
    reason: str = ""
    saturation: float | None = None
    version: str | None = None
    """The version that was started, if known."""
    grace_ms: int | None = None
    """Time that the daemon gets to exit after a stop request."""
    running_ms: Duration = 0
    """Uptime of a process that was already running, because an earlier agent or the host had started it."""
    full_disk: str = ""
    """For a crash, a folder of the daemon whose disk is full; empty if there is none."""


class DiskFreed(Stamped, frozen=True, tag="disk_freed"):
    """A disk that was full when a daemon crashed has free space again."""

    folder: str


class PlacementIntent(Stamped, frozen=True, tag="placement_intent"):
    """Sets the desired number of replicas of a chain. A `count` of None removes the setting."""

    chain: Id
    count: Count | None


class ReplicaUpdate(Stamped, frozen=True, tag="replica_update"):
    """A node has added or deleted its replica of a chain.

    `leader` is set if this also changed the chain's leader. It is None if no leader remains.
    """

    chain: Id
    change: Literal["added", "removed"]
    holder: Id
    leader: Id | UnsetType | None = UNSET


class ReplicaLeader(Stamped, frozen=True, tag="replica_leader"):
    """An event that sets a chain's leader, the node that manages its replicas. None means that there is no leader."""

    chain: Id
    leader: Id | None


class LocalReplicaIntent(Stamped, frozen=True, tag="local_replica_intent"):
    """Sets whether this node should store (`hold`) or delete (`drop`) a replica. `none` removes the setting."""

    chain: Id
    intent: Literal["hold", "drop", "none"]


class Blob(Stamped, frozen=True, tag="blob"):
    """A node has added or deleted its copy of an artifact."""

    blob: Id
    change: Literal["added", "removed"]
    holder: Id


class Scores(Stamped, frozen=True, tag="scores"):
    """Rates how suitable each node is for storing a replicated log, from 0 (worst) to 1 (best).

    The keys of `scores` are node ids as text. A score of None is unknown.
    """

    chain: Id
    scores: dict[str, float | None]


type AdminVerb = Literal[
    "drain",
    "resume",
    "cordon",
    "uncordon",
    "enter_maintenance",
    "exit_maintenance",
    "restart_all_daemons",
    "clear_avoid_list",
    "drop_replicas",
    "invalidate_placement",
    "start_daemon",
    "stop_daemon",
    "restart_daemon",
]


class AdminOp(msgspec.Struct, frozen=True):
    """An operator's command for one node.

    `stop_daemon` only resets the daemon's backoff. A separate `DaemonIntent` stops the daemon.
    """

    op: AdminVerb
    node: Id
    deadline_ms: int | None = None
    """Time allowed for a drain or for entering maintenance; None for the default."""
    by: str | None = None
    op_id: str | None = None
    chains: tuple[Id, ...] = ()
    daemon: Id | None = None
    """The daemon to start, stop or restart."""


class Admin(Stamped, frozen=True, tag="admin"):
    """An event that delivers an operator's command, such as a drain, after it was authorized and accepted."""

    admin: AdminOp


class MaintenanceObserved(Stamped, frozen=True, tag="maintenance_observed"):
    """An event reporting that a node's move to the maintenance state `state` was committed and can be applied."""

    node: Id
    state: MaintenanceState
    reason: str | None = None


class Restored(Stamped, frozen=True, tag="restored"):
    """Restores the cordon and maintenance state that the previous agent process saved.

    This event precedes all other cordon and maintenance events.
    """

    cordoned: bool = False
    maintenance: MaintenanceState = MaintenanceState.ACTIVE
    reason: str = ""
    age_ms: Duration = 0
    """Time since the last maintenance transition."""
    left_ms: int | None = None
    """Time until the deadline for entering maintenance."""
    by: str | None = None
    op_id: str | None = None
    ran: tuple[Id, ...] = ()
    """Daemons that were running on the cordoned node, and so may start again."""


class Surveyed(Stamped, frozen=True, tag="surveyed"):
    """An event signalling that start-up has reported all daemons, replicas and desired states to the engine."""


class BackoffRestored(Stamped, frozen=True, tag="backoff_restored"):
    """Restores a daemon's crash backoff from the previous agent process. Times are in this process's loop time."""

    daemon: Id
    until_ms: int | None
    looping: bool
    delay_ms: Duration
    crashes_ms: tuple[int, ...]
    """Times of the crashes that still count towards a crash loop, oldest first."""
    since_ms: int
    """Time at which the daemon stopped running."""
    reason: str = ""
    version: str | None = None
    """The version that crashed; None if unknown."""
    full_disk: str = ""
    history: tuple[tuple[int, int, str], ...] = ()
    """The value of `Daemon.crashes`."""


class PeerState(Stamped, frozen=True, tag="peer_state"):
    """A peer's own report of whether it is cordoned, draining or in maintenance. Used for placing replicas."""

    peer: Id
    cordoned: bool = False
    draining: bool = False
    maintenance: MaintenanceState = MaintenanceState.ACTIVE


class Backpressure(Stamped, frozen=True, tag="backpressure"):
    """The number of queued actions, `depth`, has crossed the threshold that turns backpressure on or off."""

    on: bool
    depth: Count


class ActionOutcome(Stamped, frozen=True, tag="action_outcome"):
    """The executor's result for one action."""

    kind: str
    target: Id | None
    outcome: Literal["dispatched", "failed", "gated", "dropped"]
    reason: str = ""
    retry_after_ms: int | None = None
    """Delay until the executor retries a failed action; None if the failure is final."""
    until_ms: int | None = None
    """Loop time until which a gated action is refused."""


class LocalFailure(Stamped, frozen=True, tag="local_failure"):
    """A non-fatal error in the agent itself: in a probe, in a callback, or while recording events."""

    source: str
    target: str
    reason: str
    retry_after_ms: int | None = None


class Shutdown(Stamped, frozen=True, tag="shutdown"):
    """An event that ends the node loop. Events that are queued after it aren't applied."""


Event = (
    Tick
    | Started
    | Synced
    | Alone
    | Stopping
    | Leaving
    | UpdateStarted
    | UpdateFailed
    | SelfHealth
    | RttSample
    | NodeHealth
    | PeerState
    | DaemonIntent
    | DaemonLifecycle
    | DiskFreed
    | PlacementIntent
    | ReplicaUpdate
    | ReplicaLeader
    | LocalReplicaIntent
    | Blob
    | Scores
    | Admin
    | MaintenanceObserved
    | Restored
    | Surveyed
    | BackoffRestored
    | Backpressure
    | ActionOutcome
    | LocalFailure
    | Shutdown
)

_decoder = msgspec.json.Decoder(Event)
_encoder = msgspec.json.Encoder()


def encode_line(event: Event) -> bytes:
    """Encodes an event as one line of a recording, including the newline."""
    return _encoder.encode(event) + b"\n"


def decode_line(line: bytes | str) -> Event:
    """Decodes one line of a recording as an event. Raises LocalError with the reason if the line is invalid.

    Accepts `NaN` and `Infinity`, which aren't valid JSON but which other programs write.
    """
    try:
        event: Event
        try:
            event = _decoder.decode(line)
        except msgspec.ValidationError:
            raise
        except msgspec.DecodeError:
            event = msgspec.convert(json.loads(line), Event)
    except (ValueError, RecursionError) as error:
        raise LocalError(str(error)) from error
    if isinstance(event, DaemonLifecycle) and event.signal == "health" and event.health is None:
        raise LocalError("the signal `health` needs a `health`")
    return event
