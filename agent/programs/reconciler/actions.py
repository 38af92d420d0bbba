"""Actions that reconcile emits: one frozen struct each, with its type in the tag `kind`.

An action is identified by its kind and its target. While an action is under way, reconcile doesn't emit the same one
again. `document` returns the fields that recordings and replays show.
"""

from typing import ClassVar

import msgspec

from agent.programs.reconciler.inputs import Id
from agent.protocol.maintenance_state import MaintenanceState
from discovery.errors import LocalError

type Key = tuple[str, Id | None]


class DispatchError(LocalError):
    """Raised if an action couldn't be executed. `retry_after_ms` is the delay before a retry, if one makes sense."""

    def __init__(self, reason: str, retry_after_ms: int | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.retry_after_ms = retry_after_ms


class _Action(msgspec.Struct, frozen=True, tag_field="kind"):
    KIND: ClassVar[str]
    ENDS_AT_WRITE_BACK: ClassVar[bool] = False
    """True for actions that only change the engine's state, and so are never in flight."""


class _DaemonAction(_Action, frozen=True):
    daemon: Id

    @property
    def target(self) -> Id:
        return self.daemon


class _ChainAction(_Action, frozen=True):
    chain: Id

    @property
    def target(self) -> Id:
        return self.chain


class StartDaemon(_DaemonAction, frozen=True, tag="start_daemon"):
    """An action that starts a daemon which should run on this node but isn't running."""

    KIND = "start_daemon"


class StopDaemon(_DaemonAction, frozen=True, tag="stop_daemon"):
    """An action that stops a daemon, and kills it if it is still running at `deadline_ms` on the node loop's clock."""

    KIND = "stop_daemon"
    deadline_ms: int


class ApplyBackoff(_DaemonAction, frozen=True, tag="apply_backoff"):
    """An action that delays a crashed daemon's restart until `until_ms`. It only changes the engine's own state."""

    KIND = "apply_backoff"
    ENDS_AT_WRITE_BACK = True
    until_ms: int


class PullReplica(_ChainAction, frozen=True, tag="pull_replica"):
    """An action that copies a chain (a replicated log) from the node `source` to this node."""

    KIND = "pull_replica"
    source: Id
    overtaken_ms: int | None = None
    """Loop time at which the local copy became outdated. The pull ignores any cooldown that began before then."""


class DropReplica(_ChainAction, frozen=True, tag="drop_replica"):
    """An action that deletes this node's copy of a chain (a replicated log)."""

    KIND = "drop_replica"


class RequestPlacement(_ChainAction, frozen=True, tag="request_placement"):
    """An action that requests another replica of a chain, on any node that isn't in `exclude`.

    Only the chain's leader, the node that manages its replicas, takes this action.
    """

    KIND = "request_placement"
    exclude: tuple[Id, ...]


class RequestEviction(_ChainAction, frozen=True, tag="request_eviction"):
    """An action by which a chain's leader requests the node `victim` to delete its replica of the chain."""

    KIND = "request_eviction"
    victim: Id
    by_score: bool = False
    """True if the eviction only rebalances replicas. Backpressure defers such evictions."""


class MigrateBlob(_Action, frozen=True, tag="migrate_blob", rename={"receiver": "target"}):
    """An action that copies an artifact to another node, because only this node has it.

    In JSON, the field `receiver` is named `target`.
    """

    KIND = "migrate_blob"

    blob: Id
    receiver: Id

    @property
    def target(self) -> Id:
        return self.blob


class MarkAvoid(_Action, frozen=True, tag="mark_avoid"):
    """An action that excludes a slow peer from receiving new replicas for `ttl_ms`."""

    KIND = "mark_avoid"
    ENDS_AT_WRITE_BACK = True

    peer: Id
    reason: str
    ttl_ms: int

    @property
    def target(self) -> Id:
        return self.peer


class CommitMaintenanceTransition(
    _Action, frozen=True, tag="commit_maintenance_transition", rename={"state": "target"}
):
    """An action that durably records this node's change to the maintenance state `state`.

    In JSON, the field `state` is named `target`. `reason` is set if the new state is `drain_failed`.
    """

    KIND = "commit_maintenance_transition"

    state: MaintenanceState
    reason: str | None = None

    @property
    def target(self) -> Id:
        return self.state.value


type Action = (
    StartDaemon
    | StopDaemon
    | ApplyBackoff
    | PullReplica
    | DropReplica
    | RequestPlacement
    | RequestEviction
    | MigrateBlob
    | MarkAvoid
    | CommitMaintenanceTransition
)

DAEMON_KINDS = frozenset({"start_daemon", "stop_daemon", "apply_backoff"})
CHAIN_KINDS = frozenset({"pull_replica", "drop_replica", "request_placement", "request_eviction"})


def key_of(action: Action) -> Key:
    """Returns the key of an action: its kind and its target."""
    return action.KIND, action.target


def document(action: Action) -> dict[str, object]:
    """Returns the action as JSON fields: `kind` and its own fields."""
    return {
        key: list(value) if key == "exclude" else value
        for key, value in msgspec.to_builtins(action).items()
        if key not in ("by_score", "overtaken_ms")
    }
