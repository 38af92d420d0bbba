"""Events that the engine folds: one frozen struct each, with its type in the `event` tag.

`at_ms` is the loop time in milliseconds. The loop sets it when it takes the event; publishers leave it at 0. The same
structs are the lines of a recorded run: see `encode_line` and `decode_line`. To add an event, add a struct and list it in
`Event`.
"""

from __future__ import annotations

import json
from enum import StrEnum
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import UNSET, Meta, UnsetType

from agent.core.daemon_health import DaemonHealth
from agent.core.maintenance_state import MaintenanceState
from discovery.errors import LocalError

Id: TypeAlias = int | str
"""Id of a node, chain or daemon. A number never equals a string; numbers sort first."""


def by_id(key: Id) -> tuple[bool, Id]:
    """Returns the sort key of an id: numbers first, each type in its own order."""
    return isinstance(key, str), key


class Health(StrEnum):
    """Health of a peer: it answers; it answers late or is suspected; it doesn't answer."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    UNREACHABLE = "unreachable"


class Stamped(msgspec.Struct, frozen=True, kw_only=True, tag_field="event"):
    """Base of all events."""

    at_ms: int = 0


Count: TypeAlias = Annotated[int, Meta(ge=0)]
Duration: TypeAlias = Annotated[int, Meta(ge=0)]


class Tick(Stamped, frozen=True, tag="tick"):
    """A tick of the loop. `late_ms`: the delay of this tick. `polled`: how many of the following events were polled within
    this tick; a replay folds them before it reconciles, as the loop did."""

    late_ms: int = 0
    polled: Count = 0


class Started(Stamped, frozen=True, tag="started"):
    """The process of this node started. `updated`: it replaced a process that was Updating, by the op `op_id` of `by`.
    `survey`: a `Surveyed` follows; until then maintenance doesn't proceed by itself."""

    updated: bool = False
    by: str | None = None
    op_id: str | None = None
    survey: bool = False


class Synced(Stamped, frozen=True, tag="synced"):
    """The node synced with a first peer, so it has joined."""


class Alone(Stamped, frozen=True, tag="alone"):
    """The node found no peer to join, or none answered in time, so it has joined as a mesh of one."""

    reason: str = "no other node is known"


class Stopping(Stamped, frozen=True, tag="stopping"):
    """The node is about to leave: its daemons have to end first."""

    by: str | None = None
    op_id: str | None = None


class Leaving(Stamped, frozen=True, tag="leaving"):
    """The node leaves the mesh. `reason` is the one of the event `node.stopping`."""

    reason: str
    by: str | None = None
    op_id: str | None = None


class UpdateStarted(Stamped, frozen=True, tag="update_started"):
    """An update began. `deadline_ms` is a duration."""

    deadline_ms: int
    by: str | None = None
    op_id: str | None = None


class UpdateFailed(Stamped, frozen=True, tag="update_failed"):
    """The update failed in its command or its self-check, and changed nothing."""

    reason: str


class SelfHealth(Stamped, frozen=True, tag="self_health"):
    """Load of this host in permille; None where it can't be measured."""

    cpu: int | None = None
    mem: int | None = None
    disk: int | None = None
    problem: str = ""
    """Another reason for Degraded that holds at this moment."""
    disk_full: int | None = None
    """Disk usage below which the node isn't Degraded, even above its budget."""


class RttSample(Stamped, frozen=True, tag="rtt_sample"):
    """Measured round trip to a peer. None, infinite and NaN values are ignored."""

    peer: Id
    rtt_ms: float | None


class NodeHealth(Stamped, frozen=True, tag="node_health"):
    """Health of a peer as gossip and its link see it."""

    peer: Id
    health: Health
    reason: str = ""


class DaemonIntent(Stamped, frozen=True, tag="daemon_intent"):
    """Intent for a daemon: `run`, `stop`, or `none` to forget the intent. `node`: the only node that may run the daemon.
    `after`: daemons of this node that must run well first. A changed `version` restarts a running daemon, unless only the
    part after a dot differs. `held`: the reason why a wanted daemon can't run here; it doesn't run while that is set.
    `overlaps`: a drain or maintenance leaves it running, because no other node has taken it over yet."""

    daemon: Id
    intent: Literal["run", "stop", "none"]
    node: Id | None = None
    after: tuple[Id, ...] = ()
    version: str = ""
    held: str = ""
    overlaps: bool = False


class DaemonLifecycle(Stamped, frozen=True, tag="daemon_lifecycle"):
    """Change or report of a daemon on this node. `starting`: the process exists and has not reported yet that it is ready;
    `started`: it has. `killed`: the process did not end in its grace period. `released`: the agent no longer manages the
    daemon; it may still run, or somebody on its host stopped it, and no crash is counted. `version`: the version that was
    started, if known; `grace_ms`: its grace period. `running_ms`: time for which the process had run at its start as this
    agent saw it, because an earlier agent or the host started it. `full_disk`: folder on a full disk that a crashed daemon
    uses."""

    daemon: Id
    signal: Literal[
        "starting", "started", "crashed", "exited_cleanly", "killed", "released", "health", "saturation"
    ]
    health: DaemonHealth | None = None
    reason: str = ""
    saturation: float | None = None
    version: str | None = None
    grace_ms: int | None = None
    running_ms: Duration = 0
    full_disk: str = ""


class DiskFreed(Stamped, frozen=True, tag="disk_freed"):
    """A folder has room again, which was the `full_disk` of a crash."""

    folder: str


class PlacementIntent(Stamped, frozen=True, tag="placement_intent"):
    """Wanted number of holders of a chain; None forgets it."""

    chain: Id
    count: Count | None


class ReplicaUpdate(Stamped, frozen=True, tag="replica_update"):
    """A node began or ceased to hold a chain. `leader` is set if the same change also changed the leader (None: no
    leader)."""

    chain: Id
    change: Literal["added", "removed"]
    holder: Id
    leader: Id | UnsetType | None = UNSET


class ReplicaLeader(Stamped, frozen=True, tag="replica_leader"):
    """Leader of a chain; None if it has none."""

    chain: Id
    leader: Id | None


class LocalReplicaIntent(Stamped, frozen=True, tag="local_replica_intent"):
    """Intent for this node's copy of a chain; `none` forgets the intent."""

    chain: Id
    intent: Literal["hold", "drop", "none"]


class Blob(Stamped, frozen=True, tag="blob"):
    """A node began or ceased to hold an artifact."""

    blob: Id
    change: Literal["added", "removed"]
    holder: Id


class Scores(Stamped, frozen=True, tag="scores"):
    """Scores of nodes as holders of a chain, from 0 to 1, by node id as text; None: unknown."""

    chain: Id
    scores: dict[str, float | None]


AdminVerb: TypeAlias = Literal[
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
    """Op of an operator for one node. `deadline_ms` is a duration; None: the default. `daemon`: the target of ops about a
    single daemon. A `stop_daemon` op ends the backoff only; the intent for the daemon is what stops it."""

    op: AdminVerb
    node: Id
    deadline_ms: int | None = None
    by: str | None = None
    op_id: str | None = None
    chains: tuple[Id, ...] = ()
    daemon: Id | None = None


class Admin(Stamped, frozen=True, tag="admin"):
    """An op that was authorized and accepted."""

    admin: AdminOp


class MaintenanceObserved(Stamped, frozen=True, tag="maintenance_observed"):
    """A committed maintenance transition of a node."""

    node: Id
    state: MaintenanceState
    reason: str | None = None


class Restored(Stamped, frozen=True, tag="restored"):
    """Operator settings that this node's last process left in force: the cordon, with the daemons that `ran` in spite of
    it, and the maintenance, which began `age_ms` ago and is due in `left_ms`. Comes before any other event about them."""

    cordoned: bool = False
    maintenance: MaintenanceState = MaintenanceState.ACTIVE
    reason: str = ""
    age_ms: Duration = 0
    left_ms: int | None = None
    by: str | None = None
    op_id: str | None = None
    ran: tuple[Id, ...] = ()


class Surveyed(Stamped, frozen=True, tag="surveyed"):
    """All daemons, replicas and intents of this node have been published since the start: the engine may now treat
    anything it does not know as absent."""


class BackoffRestored(Stamped, frozen=True, tag="backoff_restored"):
    """Backoff of a daemon that had crashed under this node's last process. Times are loop times of this process;
    `crashes_ms` has the crashes that still count, oldest first. `since_ms`: when the daemon ceased to run. `version`: the
    version that crashed, None if unknown."""

    daemon: Id
    until_ms: int | None
    looping: bool
    delay_ms: Duration
    crashes_ms: tuple[int, ...]
    since_ms: int
    reason: str = ""
    version: str | None = None
    full_disk: str = ""


class PeerState(Stamped, frozen=True, tag="peer_state"):
    """State that a peer reports about itself, as far as placement needs it."""

    peer: Id
    cordoned: bool = False
    draining: bool = False
    maintenance: MaintenanceState = MaintenanceState.ACTIVE


class Backpressure(Stamped, frozen=True, tag="backpressure"):
    """The number of waiting actions crossed a limit; `depth` is that number."""

    on: bool
    depth: Count


class ActionOutcome(Stamped, frozen=True, tag="action_outcome"):
    """Outcome of an action. `retry_after_ms` is a duration; with it, `failed` is not final: the executor tries again.
    `until_ms` is a loop time."""

    kind: str
    target: Id | None
    outcome: Literal["dispatched", "failed", "gated", "dropped"]
    reason: str = ""
    retry_after_ms: int | None = None
    until_ms: int | None = None


class LocalFailure(Stamped, frozen=True, tag="local_failure"):
    """A failure of the agent itself that it survived: in a probe, a callback or the recording."""

    source: str
    target: str
    reason: str
    retry_after_ms: int | None = None


class Shutdown(Stamped, frozen=True, tag="shutdown"):
    """Ends the loop; events queued behind this one are not folded."""


Event: TypeAlias = (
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
    """Returns an event as a line of a recorded run, with its newline."""
    return _encoder.encode(event) + b"\n"


def decode_line(line: bytes | str) -> Event:
    """Returns the event of a recorded line; raises LocalError with the reason if the line is invalid. Accepts `NaN` and
    `Infinity`, which are not JSON but which other writers produce."""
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
