"""The argument types of ops, and their limits.

`Args` is the union of all argument types, including those of the other `*_args` modules.
"""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from agent.protocol.ops.access_args import (
    Admit,
    ClaimName,
    Fingerprint,
    FinishLockOutArgs,
    Invite,
    Join,
    LockOutArgs,
    Remove,
)
from agent.protocol.ops.exec_args import SIZE_MAX_BYTES, Confirm, ConfirmArgs, CopyArgs, RunArgs
from agent.protocol.ops.job_args import JobArgs, JobRef
from agent.protocol.ops.order_args import OrderArgs, OrderRef
from agent.protocol.ops.secret_args import AddContact, SecretRef, SetSecret
from agent.text.quantities import DEADLINE_MAX_MS, YEAR_MS

RETIRE_MIN_MS = 1000
CHAINS_MAX = 256
ALERTS_MAX = 256
"""Maximum number of alerts in one `ack`."""
TAGS_MAX = 16
PID_MAX = 2**22
SILENCE_MAX_MS = YEAR_MS
APPEND_MAX_BYTES = 192 * 1024
"""Maximum size of one record of a user's chain, limited by the frames between members."""

type Time = Annotated[int, Meta(ge=0, le=2**53)]
type ChainName = Annotated[str, Meta(max_length=128, pattern=r"^[^\x00-\x1f\x7f\ud800-\udfff]+\Z")]
type Duration = Annotated[int, Meta(ge=0, le=DEADLINE_MAX_MS)]
REASON_MAX = 200
type Reason = Annotated[
    str, Meta(min_length=1, max_length=REASON_MAX, pattern=r"^[^\x00-\x1f\x7f\ud800-\udfff]+\Z")
]
"""An operator's explanation for an op."""
type PlannedTime = Annotated[int, Meta(ge=1, le=YEAR_MS)]
"""The time for which a node is expected to be out of service.

Afterwards the node is reported as a problem, but doesn't resume by itself.
"""


class NoArgs(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The empty arguments of an operation that takes none."""


class SetState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    state: Literal["alive", "updating", "draining"]
    deadline_ms: Duration | None = None
    """Maximum duration of a drain; not a timestamp."""
    reason: Reason | None = None
    """The operator's explanation. Only allowed for `draining`."""
    for_ms: PlannedTime | None = None
    """The expected time out of service. Only allowed for `draining`."""


class Deadline(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    deadline_ms: Duration | None = None
    """Maximum duration of entering maintenance; not a timestamp."""
    reason: Reason | None = None
    for_ms: PlannedTime | None = None


class Cordon(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    reason: Reason | None = None
    for_ms: PlannedTime | None = None


class Chains(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    chains: Annotated[list[ChainName], Meta(max_length=CHAINS_MAX)]


class Retire(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    retire_ms: Annotated[int, Meta(ge=RETIRE_MIN_MS, le=DEADLINE_MAX_MS)] | None = None
    """Time for which nodes still accept packets encrypted with the old mesh key."""


class Grant(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    line: Annotated[str, Meta(min_length=1, max_length=8192, pattern=r"^[^\x00-\x1f\x7f]+\Z")]
    """A line of `authorized_keys` that includes the role."""


class Revoke(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    fingerprint: Fingerprint
    last: tuple[Time, Time, Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")], Time] | None = None
    """Position in the admin chain of the last record that the revoked key validly signed.

    The tuple is (wall_ms, counter, node, number). None means the position of the revocation itself.
    """


class ApplySpec(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    sha256: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    """Hash of the spec, which is sent beside the message."""
    base: Annotated[str, Meta(pattern=r"^([0-7][0-9A-HJKMNP-TV-Z]{25})?\Z")] | None = None
    """Op id of the spec that the operator's diff was based on; empty if the mesh had no spec.

    The op is refused if a different spec is active by now.
    """
    confirm: Confirm | None = None
    """If set, the mesh rolls back unless the same spec is applied again in time, without `confirm`."""


class Append(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    chain: Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9._-]{0,63}\Z")]
    sha256: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    """Hash of the record, which is sent beside the message."""


class Forget(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    node: Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
    """The absent node to forget. The op's target is the node that commits it to the admin chain."""
    name: Annotated[str, Meta(min_length=1, max_length=128, pattern=r"^[^\x00-\x1f\x7f\ud800-\udfff]+\Z")]
    """The forgotten node's name, for the audit log."""
    incarnation: Annotated[int, Meta(ge=0, le=2**62)]
    """The forgotten node's last known incarnation. A node that returns later is an ordinary member again."""


class ForgetMesh(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9-]{0,63}\Z")]
    """The other mesh, which is no longer watched until it is seen again."""


type ServiceName = Annotated[
    str, Meta(pattern=r"^((daemon|unit|container|guest):)?[^\s:/\x00-\x1f\x7f\ud800-\udfff]{1,255}\Z")
]
"""A service on the target: `web`, or `KIND:NAME` for anything but a daemon."""


class Service(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: ServiceName

    @property
    def kind(self) -> str:
        return self.name.rpartition(":")[0] or "daemon"

    @property
    def plain(self) -> str:
        """The service's name without the optional `daemon:` prefix: `web` for `daemon:web`."""
        return self.name.removeprefix("daemon:")


class Unit(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Arguments of an operation on a systemd unit, other than starting or stopping it."""

    name: ServiceName


class StopProcess(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Arguments for signalling a process. `start_ticks` and `boot`, from the list `processes`, guard against pid reuse."""

    pid: Annotated[int, Meta(ge=1, le=PID_MAX)]
    start_ticks: Time
    boot: Annotated[str, Meta(pattern=r"^[0-9a-f]{0,8}\Z")]
    signal: Literal["TERM", "KILL"]


class Ack(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    ids: Annotated[
        list[Annotated[str, Meta(pattern=r"^[0-9a-z]{1,32}\Z")]], Meta(min_length=1, max_length=ALERTS_MAX)
    ]
    """Ids of the alerts to acknowledge, which stops their further notifications."""
    reason: Reason | None = None


class Silence(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    locator: Annotated[str, Meta(min_length=1, max_length=1024, pattern=r"^[^\x00-\x1f\x7f\ud800-\udfff]+\Z")]
    """A view locator; no notifications are sent for its rows."""
    for_ms: Annotated[int, Meta(ge=0, le=SILENCE_MAX_MS)]
    """Duration of the silence; 0 ends all silences of the same locator."""
    reason: Reason | None = None
    after_ms: Annotated[int, Meta(ge=0, le=SILENCE_MAX_MS)] = 0
    """Time from now until the silence begins."""


type TagKey = Annotated[str, Meta(pattern=r"^[^=\x00-\x1f\x7f\ud800-\udfff]{1,64}\Z")]


class Tags(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    add: Annotated[
        dict[TagKey, Annotated[str, Meta(pattern=r"^[^\x00-\x1f\x7f\ud800-\udfff]{0,64}\Z")]],
        Meta(max_length=TAGS_MAX),
    ] = {}
    """The tags to add or overwrite."""
    remove: Annotated[list[TagKey], Meta(max_length=TAGS_MAX)] = []
    """The keys of the tags to remove."""


class Put(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Arguments of `put`, which stores a file (an artifact) in the mesh under a name.

    `hash` is the hash of the whole file. The file is transferred in chunks, and `list` is a hash over all chunk hashes
    (`agent.storage.chunks.list_digest`).
    """

    name: Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9._-]{0,63}\Z")]
    hash: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    list: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    size: Annotated[int, Meta(ge=0, le=SIZE_MAX_BYTES)]
    replicas: Annotated[int, Meta(ge=0, le=64)]
    """Number of replicas to maintain. With 0, only the first node stores the file, and hands it over when drained."""


type Args = (
    NoArgs
    | SetState
    | Deadline
    | Cordon
    | Chains
    | Retire
    | Invite
    | Admit
    | Remove
    | Join
    | ClaimName
    | Grant
    | Revoke
    | ApplySpec
    | Append
    | Put
    | Service
    | Unit
    | StopProcess
    | Forget
    | ForgetMesh
    | Ack
    | Silence
    | Tags
    | RunArgs
    | CopyArgs
    | ConfirmArgs
    | OrderArgs
    | OrderRef
    | JobArgs
    | JobRef
    | SetSecret
    | AddContact
    | SecretRef
    | LockOutArgs
    | FinishLockOutArgs
)
