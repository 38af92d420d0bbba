"""The state that the admin chain defines: the roles of the operators, and the desired state of each node."""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from agent.chain.admin.orders import Order
from agent.chain.admin.secrets import Contact, Secret
from agent.chain.hlc import BEGINNING, Position
from agent.core.ops.exec_args import Confirm
from agent.core.ops.job_args import JobArgs, Window
from agent.core.ops.operators_file import Line, parse_operators
from discovery import levels
from discovery.errors import LocalError
from discovery.sshkey import PublicKey


class Grant(msgspec.Struct, frozen=True):
    """A key or certificate authority in the roster."""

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
    """Fingerprints of all other keys that have granted this key a role. Earlier grants count too, so that a key can't
    hide its origin by granting itself again."""


class Revocation(msgspec.Struct, frozen=True):
    """A revocation: what the key signed at a position later than `upto` is void."""

    fingerprint: str
    upto: Position
    by: str
    op_id: str | None
    at: Position
    """Position of the revocation."""
    set_at: Position = BEGINNING
    """Position of the revocation that set `upto`."""
    held: Grant | None = None
    """Grant that the key had before."""


class Drain(msgspec.Struct, frozen=True):
    at_ms: int
    deadline_ms: int | None
    """A duration from `at_ms`, or None for the default of the target."""
    by: str
    op_id: str


SAME_TIME_MS = 120_000
"""Clocks that differ by less count as agreeing."""


class Planned(msgspec.Struct, frozen=True):
    """Operator, time and reason of a cordon, a drain or a maintenance."""

    by: str
    at_ms: int
    reason: str | None = None
    until_ms: int | None = None
    """The planned end, if one was given."""
    signed_ms: int | None = None
    """`at_ms` by the operator's clock, if that differed from the node's."""

    def as_of(self, now_ms: int) -> Planned:
        """Returns it with the times of the clock that seems right now: the later of the two that isn't ahead."""
        starts = sorted({self.at_ms, self.signed_ms or self.at_ms})
        at_ms = starts[-1] if starts[-1] <= now_ms + SAME_TIME_MS else starts[0]
        return Planned(self.by, at_ms, self.reason, self.until_ms and self.until_ms + at_ms - self.at_ms)


class Ended(msgspec.Struct, frozen=True):
    """Operators killed a node, or forgot one that was away. Such a node is not reported as missing."""

    at_ms: int
    incarnation: int | None = None
    """The last incarnation that was forgotten. None: the node was killed, at a time by its own clock."""


class Desired(msgspec.Struct, frozen=True):
    """The desired state of one node. A drain also cordons the node, and its end lifts only that."""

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
    """Services that must not run there until they are started by name, with the operator who stopped each."""
    ended: Ended | None = None
    """The last time that operators killed or forgot the node."""
    planned: dict[str, Planned] = {}
    """By `cordon`, `drain` and `maintenance`, for those that haven't been ended."""


class Spec(msgspec.Struct, frozen=True):
    """The spec in force. `AdminChain.spec_bytes` reads its bytes from the record."""

    op_id: str
    sha256: str
    by: str
    position: Position
    at_ms: int
    """Time at which it was applied, by the clock of the node that accepted it."""
    fingerprint: str = ""
    """The key that signed it."""
    confirm: Confirm | None = None
    """Condition under which it stays in force."""
    before: Spec | None = None
    """With `confirm`: the spec that is in force again if nobody confirms."""
    undone: bool = False
    """True if nobody confirmed it in time."""
    signer: bytes = b""
    """The key or certificate that signed it. Hosts check its rights again before each turn in a window."""
    level: int = 0
    """Level of the node that accepted it; 0 before 0.6.0."""


class Acked(msgspec.Struct, frozen=True):
    """An operator's acknowledgement of an alert."""

    by: str
    at_ms: int
    reason: str | None = None


class Silence(msgspec.Struct, frozen=True):
    """No notifications are sent for the rows of a locator until a given time."""

    locator: str
    until_ms: int
    by: str
    at_ms: int
    reason: str | None = None
    level: int = 0
    """Level of the node that committed the silence, which decides how `locator` is read; 0 before 0.6.0."""


class Job(msgspec.Struct, frozen=True):
    """A job of an operator, as it is wanted now. `agent.jobs` has its progress."""

    args: JobArgs
    by: str
    at_ms: int
    signer: bytes
    """The key that signed it. Each host checks its rights again."""
    wanted: Literal["running", "paused", "cancelled"] = "running"
    wanted_by: str | None = None
    """Operator who paused, resumed or cancelled it last."""
    skipped: tuple[str, ...] = ()
    """Hosts that failed, and without which an operator had the job go on."""
    retries: dict[str, int] = {}
    """Number of times that operators had a host try again, by its id."""
    retried_at_ms: int = 0
    """Time of the last of these."""
    forgotten: tuple[str, ...] = ()
    """Nodes of the job that operators have forgotten since. They have no turn, and don't count for the majority."""
    window: Window | None = None
    """Given for a job that the hosts began by themselves. `by` and `signer` are then those of the spec."""

    @property
    def missed(self) -> str | None:
        """The reason why this window never began, or None."""
        return self.window.missed if self.window else None

    @property
    def level(self) -> int:
        """The level that a node needs to read all that was signed for this job."""
        return max(self.args.level, levels.SETTLING) if self.retries else self.args.level


class LockOut(msgspec.Struct, frozen=True):
    """The latest lock-out of stolen machines. See `agent.mesh.access.lock_out`."""

    op_id: str
    hosts: frozenset[str]
    """Ids of the hosts that get the new mesh key."""
    generation: int | None = None
    """Generation of the new mesh key; None until the key is replaced."""


class AdminState(msgspec.Struct, frozen=True):
    """The result of the admin chain's fold. `nodes` is keyed by id text, `roster` and `cuts` by fingerprint. It
    is never changed after it was returned."""

    nodes: dict[str, Desired] = {}
    roster: dict[str, Grant] = {}
    cuts: dict[str, Revocation] = {}
    spec: Spec | None = None
    forks: dict[int, int] = {}
    """Forked feeds by node, with the record number at which each is frozen."""
    unseen: dict[str, str] = {}
    """Specs that were replaced by an author who did not know them, with the op id of the new one."""
    acks: dict[str, Acked] = {}
    """Acknowledged alerts, by id."""
    silences: dict[str, Silence] = {}
    """Silences by locator; some may have ended."""
    specs: tuple[Spec, ...] = ()
    """The specs that were applied, oldest first; the last one is in force."""
    jobs: dict[str, Job] = {}
    """The last jobs by op id, oldest first."""

    orders: dict[str, Order] = {}
    """Orders for hosts that are or were away, by op id, oldest first."""
    secrets: dict[str, Secret] = {}
    contacts: dict[str, Contact] = {}
    contacts_since_ms: int | None = None
    """Time since which the mesh has had a contact that gets messages; None if it has none."""
    forgotten_meshes: dict[str, int] = {}
    """Serial number of the last `forget_mesh` for each mesh name. A later op has a higher number."""
    lock_out: LockOut | None = None
    stolen: frozenset[str] = frozenset()
    """Ids of the nodes that are never admitted again."""

    def is_locked_out(self, node: str) -> bool:
        """Returns True if a node was stolen, or is left out of a lock-out whose key hasn't been replaced yet."""
        lock_out = self.lock_out
        is_left_out = lock_out is not None and lock_out.generation is None and node not in lock_out.hosts
        return is_left_out or node in self.stolen

    def desired(self, node: str) -> Desired:
        """Returns the desired state of a node. Without any op it is the default."""
        return self.nodes.get(node, Desired())


class Folded(msgspec.Struct):
    """The state that the fold changes with each record, with the data that judges the next one. It is copied
    before a refold; the values in it are never changed."""

    nodes: dict[str, Desired] = {}
    roster: dict[str, Grant] = {}
    cuts: dict[str, Revocation] = {}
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
    lock_out: LockOut | None = None
    stolen: frozenset[str] = frozenset()

    def copy(self) -> Folded:
        return Folded(
            dict(self.nodes),
            dict(self.roster),
            dict(self.cuts),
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
            self.lock_out,
            self.stolen,
        )


def genesis_roster(lines: str | list[str]) -> dict[str, Grant]:
    """Returns the first roster of a mesh from lines of `authorized_keys`. Raises LocalError for the first void
    line."""
    text = lines if isinstance(lines, str) else "\n".join(lines)
    roster: dict[str, Grant] = {}
    for raw in text.splitlines():
        if raw.strip() and not raw.strip().startswith("#"):
            grant, _ = parse_grant(raw.strip())
            roster.setdefault(grant.fingerprint, grant)
    return roster


def parse_grant(line: str, **how: Any) -> tuple[Grant, Line]:
    """Returns the grant in a line of `authorized_keys`. Raises LocalError if the line would not mean the same
    on every node."""
    found, problems = parse_operators(line)
    if problems or len(found) != 1:
        raise LocalError(problems[0] if problems else "not one line with a key")
    parsed = found[0]
    if parsed.expires_s is not None and not _is_in_utc(line):
        raise LocalError(
            "its expiry-time has no Z, so each host would read it in its own time zone; add the Z"
        )
    if parsed.newer:
        raise LocalError(
            f"older versions can't read {', '.join(parsed.newer)} in it; remove that, it has no effect"
        )
    key: PublicKey = parsed.key
    return Grant(key.fingerprint, line, parsed.role, parsed.comment, **how), parsed


def _is_in_utc(line: str) -> bool:
    value = line[line.lower().find('expiry-time="') + len('expiry-time="') :]
    return value.partition('"')[0].upper().endswith("Z")
