"""The state that the admin chain defines: the roles of the operators, and the desired state of each node."""

from collections.abc import Collection
from typing import Any, Literal

import msgspec

from agent.chain.admin.membership import Membership
from agent.chain.admin.orders import Order
from agent.chain.admin.secrets import Contact, Secret
from agent.chain.hlc import Position
from agent.protocol.ops.exec_args import Confirm
from agent.protocol.ops.job_args import JobArgs, Window
from agent.protocol.ops.operator_lines import Line, parse_operators
from discovery.errors import LocalError
from discovery.sshkey import PublicKey
from discovery.time_units import MINUTE_MS


class Grant(msgspec.Struct, frozen=True):
    """The role of one operator key or certificate authority in the roster, the mesh's list of operators."""

    fingerprint: str
    line: str
    """The line of `authorized_keys`."""
    role: str
    comment: str
    by: str | None = None
    """Operator who granted it, or None for a key of the first roster."""
    at_ms: int | None = None
    op_id: str | None = None
    granted_by: tuple[str, ...] = ()
    """Fingerprints of all other keys that have granted this key a role.

    Earlier grants count too, so that a key can't hide its origin by granting itself again.
    """


class Revocation(msgspec.Struct, frozen=True):
    """The revocation of a key, also called a cut. Records that the key signed after the position `upto` are invalid."""

    fingerprint: str
    upto: Position
    by: str
    op_id: str | None
    at: Position
    """Position of the revocation."""
    held: Grant | None = None
    """The grant that the key had before it was revoked."""

    def voids(self, position: Position) -> bool:
        """Returns True if this revocation invalidates the record at `position`, because the record is after the cutoff.

        The record's sequence number is ignored, because resolving a fork changes it.
        """
        return position._replace(number=self.upto.number) > self.upto


class Drain(msgspec.Struct, frozen=True):
    at_ms: int
    deadline_ms: int | None
    """A duration from `at_ms`, or None for the default of the target."""
    by: str
    op_id: str


SAME_TIME_MS = 120_000
"""Maximum difference at which the clocks of an operator and a node are considered to agree."""


class Planned(msgspec.Struct, frozen=True):
    """The details of a cordon, drain or maintenance: which operator requested it, when and why."""

    by: str
    at_ms: int
    reason: str | None = None
    until_ms: int | None = None
    """The planned end, if one was given."""
    signed_ms: int | None = None
    """`at_ms` by the operator's clock, if that differed from the node's."""

    def as_of(self, now_ms: int) -> Planned:
        """Returns a copy with the start and end times corrected for a possibly wrong clock.

        The start was recorded twice: by the node's clock (`at_ms`) and by the operator's (`signed_ms`). The later time
        is used, unless it is in the future. The end moves by the same amount as the start.
        """
        starts = sorted({self.at_ms, self.signed_ms or self.at_ms})
        at_ms = starts[-1] if starts[-1] <= now_ms + SAME_TIME_MS else starts[0]
        return Planned(self.by, at_ms, self.reason, self.until_ms and self.until_ms + at_ms - self.at_ms)


class Ended(msgspec.Struct, frozen=True):
    """Marks a node that an operator has killed or forgotten, so that it isn't reported as missing."""

    at_ms: int
    incarnation: int | None = None
    """The last incarnation that was forgotten.

    None if the node was killed; `at_ms` is then by the node's own clock.
    """


class Desired(msgspec.Struct, frozen=True):
    """The desired state of one node.

    A drain implies a cordon, but ending the drain doesn't lift an explicit cordon.
    """

    cordoned: bool = False
    drain: Drain | None = None
    maintenance: bool = False
    """True if operators want the node in maintenance."""
    maintenance_deadline_ms: int | None = None
    maintenance_state: str = "active"
    """The progress of the maintenance, as the node reports it."""
    maintenance_reason: str | None = None
    changed: Position | None = None
    stopped: dict[str, str] = {}
    """Maps each manually stopped service to the operator who stopped it.

    It stays stopped until it is started by name.
    """
    ended: Ended | None = None
    """The last time that operators killed or forgot the node."""
    planned: dict[str, Planned] = {}
    """Details of the node's active cordon, drain and maintenance, under the keys `cordon`, `drain` and `maintenance`."""


class Spec(msgspec.Struct, frozen=True):
    """Metadata of an applied spec. `AdminChain.spec_bytes` reads the spec's content."""

    op_id: str
    sha256: str
    by: str
    position: Position
    at_ms: int
    """Time at which it was applied, by the clock of the node that accepted it."""
    fingerprint: str = ""
    """Fingerprint of the key that signed the spec."""
    confirm: Confirm | None = None
    """If set, the spec is rolled back unless an operator confirms it in time."""
    before: Spec | None = None
    """The spec to roll back to. Only set together with `confirm`."""
    undone: bool = False
    """True if the spec was rolled back because it wasn't confirmed in time."""
    signer: bytes = b""
    """The key or certificate that signed the spec. Each host authorizes it again before patching in a window."""
    unknown_builtins: tuple[str, ...] = ()
    """Names of the built-in alerts that didn't exist for the spec's author. Only `agent.migrations` sets this."""
    has_old_selectors: bool = False
    """True if its selectors are in an earlier grammar. Only `agent.migrations` sets this."""


class Acked(msgspec.Struct, frozen=True):
    """An operator's acknowledgement of an alert."""

    by: str
    at_ms: int
    reason: str | None = None


class Silence(msgspec.Struct, frozen=True):
    """A rule that mutes the notifications about all rows that match the filter `locator`, until `until_ms`."""

    locator: str
    until_ms: int
    by: str
    at_ms: int
    reason: str | None = None
    is_literal: bool = False
    """The value of `Locator.is_literal` for `locator`. Only `agent.migrations` sets this."""
    after_ms: int = 0
    """Time from `at_ms` until the silence begins."""

    @property
    def from_ms(self) -> int:
        return self.at_ms + self.after_ms

    def is_pending(self, now_ms: int) -> bool:
        """Returns True if the silence is scheduled for a later time."""
        return bool(self.after_ms) and now_ms < self.from_ms

    def is_active(self, now_ms: int) -> bool:
        return not self.is_pending(now_ms) and now_ms < self.until_ms

    @property
    def key(self) -> str:
        """The silence's unique key: its filter, plus its start minute if it is scheduled, as a filter can have several."""
        return f"{self.locator}\n{round(self.from_ms / MINUTE_MS)}" if self.after_ms else self.locator


class Job(msgspec.Struct, frozen=True):
    """The definition and desired state of a job. `agent.jobs` tracks its progress."""

    args: JobArgs
    by: str
    at_ms: int
    signer: bytes
    """The key that signed the job. Each host authorizes the key again."""
    wanted: Literal["running", "paused", "cancelled"] = "running"
    wanted_by: str | None = None
    """Operator who paused, resumed or cancelled it last."""
    skipped: tuple[str, ...] = ()
    """Failed hosts that an operator has skipped so that the job can continue."""
    retries: dict[str, int] = {}
    """Number of retries that operators have requested, by host id."""
    retried_at_ms: int = 0
    """Time of the latest retry request."""
    forgotten: tuple[str, ...] = ()
    """Nodes that were forgotten after the job started. They don't run the job or count towards its quorum."""
    window: Window | None = None
    """The patch window that started this job automatically, if any. `by` and `signer` then come from the spec."""

    @property
    def missed(self) -> str | None:
        """The reason why the job's patch window was missed, or None."""
        return self.window.missed if self.window else None


class AdminState(msgspec.Struct, frozen=True):
    """An immutable snapshot of the state that the admin chain defines.

    `nodes` and `members` are keyed by node id. `roster` (the operators) and `cuts` (the revocations) are keyed by key
    fingerprint. `roster`, `cuts`, `members` and `removed` are computed from the mesh's access records.
    """

    nodes: dict[str, Desired] = {}
    roster: dict[str, Grant] = {}
    cuts: dict[str, Revocation] = {}
    spec: Spec | None = None
    unseen: dict[str, str] = {}
    """Conflicting specs: maps the op id of a spec to that of a replacement whose author hadn't seen it."""
    acks: dict[str, Acked] = {}
    """Acknowledged alerts, by id."""
    silences: dict[str, Silence] = {}
    """Silences by key; some may have ended."""
    specs: tuple[Spec, ...] = ()
    """The specs that were applied, oldest first; the last one is active."""
    jobs: dict[str, Job] = {}
    """The last jobs by op id, oldest first."""
    orders: dict[str, Order] = {}
    """Ops that were queued for offline hosts, by op id, oldest first."""
    secrets: dict[str, Secret] = {}
    contacts: dict[str, Contact] = {}
    contacts_since_ms: int | None = None
    """Time since which the mesh has had a contact that receives notifications, or None if it has none."""
    forgotten_meshes: dict[str, int] = {}
    """Serial number of the last `forget_mesh` for each mesh name. A later op has a higher number."""
    members: dict[str, Membership] = {}
    removed: Collection[str] = ()
    """Ids of the nodes that are never admitted again."""

    @property
    def has_removal(self) -> bool:
        """True if operators have removed a node or revoked a key."""
        return bool(self.removed or self.cuts)

    def is_locked_out(self, node: str) -> bool:
        return node in self.removed

    def desired(self, node: str) -> Desired:
        """Returns the desired state of a node, or the default state if no op has changed it."""
        return self.nodes.get(node, Desired())


class FoldState(msgspec.Struct):
    """The mutable working state to which admin records are applied. `AdminState` documents the shared fields.

    The values inside the dicts are immutable, so `copy` can be shallow.
    """

    nodes: dict[str, Desired] = {}
    roster: dict[str, Grant] = {}
    """The roles at this position of the chain, which later grants and revocations don't change."""
    revoked: frozenset[str] = frozenset()
    """The keys whose revocation precedes this position."""
    assumed: dict[str, str] = {}
    """The answers of `AccessState.verdict` on which this state depends, by op id or fingerprint."""
    spec: Spec | None = None
    last: dict[str, Position] = {}
    """Position of each key's newest valid record."""
    unseen: dict[str, str] = {}
    acks: dict[str, Acked] = {}
    silences: dict[str, Silence] = {}
    specs: tuple[Spec, ...] = ()
    jobs: dict[str, Job] = {}
    orders: dict[str, Order] = {}
    secrets: dict[str, Secret] = {}
    contacts: dict[str, Contact] = {}
    contacts_since_ms: int | None = None
    forgotten_meshes: dict[str, int] = {}

    def copy(self) -> FoldState:
        return FoldState(
            dict(self.nodes),
            dict(self.roster),
            self.revoked,
            dict(self.assumed),
            self.spec,
            dict(self.last),
            dict(self.unseen),
            dict(self.acks),
            dict(self.silences),
            self.specs,
            dict(self.jobs),
            dict(self.orders),
            self.secrets,
            self.contacts,
            self.contacts_since_ms,
            self.forgotten_meshes,
        )


def genesis_roster(lines: str | list[str]) -> dict[str, Grant]:
    """Parses the initial operators of a mesh from `authorized_keys` lines. Raises LocalError for an invalid line."""
    text = lines if isinstance(lines, str) else "\n".join(lines)
    roster: dict[str, Grant] = {}
    for raw in text.splitlines():
        if raw.strip() and not raw.strip().startswith("#"):
            grant, _ = parse_grant(raw.strip())
            roster.setdefault(grant.fingerprint, grant)
    return roster


def parse_grant(line: str, **grant_fields: Any) -> tuple[Grant, Line]:
    """Returns (grant, parsed line) for one `authorized_keys` line.

    Raises LocalError if the line is invalid, or if nodes could interpret it differently.
    """
    lines, problems = parse_operators(line)
    if problems or len(lines) != 1:
        raise LocalError(problems[0] if problems else "not one line with a key")
    parsed = lines[0]
    if parsed.expires_s is not None and not _is_in_utc(line):
        raise LocalError(
            "its expiry-time has no Z, so each host would read it in its own time zone; add the Z"
        )
    # Accepting these options would make void grants in the admin chain valid, and so change who is an operator.
    if parsed.ineffective:
        raise LocalError(
            f"a mesh's operators can't have {', '.join(parsed.ineffective)}; remove that, it has no effect"
        )
    key: PublicKey = parsed.key
    return Grant(key.fingerprint, line, parsed.role, parsed.comment, **grant_fields), parsed


def _is_in_utc(line: str) -> bool:
    value = line[line.lower().find('expiry-time="') + len('expiry-time="') :]
    return value.partition('"')[0].upper().endswith("Z")
