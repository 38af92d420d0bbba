"""Nodes of other meshes: the wire format `NodeEntry`, and the stored form `RemoteNode`.

Only the node's record is signed by the node. The other fields are its publisher's observations, so a publisher can
misreport its own mesh but no other. Entries carry ages instead of timestamps, so clocks needn't agree.
"""

from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_address
from sys import intern
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import force_setattr

from discovery.errors import RemoteError
from discovery.host_facts import HostFacts, with_later_uptime
from discovery.identity import NODE_NAME
from discovery.lifecycle import Evidence, State
from discovery.member import Addr, Member, Port, Record, Short, SignedRecord, Vitals

ENTRIES_PER_CALL = 400
"""Maximum number of entries that a caller encodes at once: a frame of a link holds 1 MiB, and an entry takes at most
2.3 KiB."""
ENTRIES_MAX = 1_000
ENTRIES_MAX_BYTES = 1_000_000
NAMES_MAX = 8
AGE_MAX_MS = 2**48

type Age = Annotated[int, Meta(ge=0, le=AGE_MAX_MS)]
type Name = Annotated[str, Meta(max_length=128)]


class NodeEntry(msgspec.Struct, frozen=True, array_like=True):
    """The wire format in which a mesh's publisher describes one of its nodes to other meshes.

    Fields are encoded by position, so only append new ones, each with a default.
    """

    record: SignedRecord
    state: State
    """State of the record, or Dead if the node's own mesh declared it dead."""
    since_ms: Age
    """Time for which the node has been in `state`. All ages are measured by the publisher."""
    seen_ms: Age
    received_ms: Age
    suspect: bool = False
    evidence: Evidence | None = None
    by: Annotated[list[Name], Meta(max_length=NAMES_MAX)] = []
    """Names (or ids) of the members that declared the node dead."""
    vitals: Vitals | None = None
    vitals_age_ms: Age | None = None
    addr: tuple[Short, Port] | None = None
    """Address at which the publisher last reached the node. It may be valid only on the publisher's host."""
    machine: HostFacts | None = None
    """Facts about the node's host, if the publisher knows them."""


@dataclass(slots=True)
class RemoteNode(Member):
    """A node of another mesh, as reported by the node that publishes that mesh. Times are on this node's clock.

    `addr` is where the publisher reached the node, and may not be reachable from here.
    """

    by_names: tuple[str, ...] = ()
    """Names of the members that declared the node dead.

    `evidence_by` is empty, because ids of another mesh mean nothing here.
    """
    machine: HostFacts | None = None
    """Facts about the host, valid at `machine_reported_at`."""
    machine_reported_at: float = 0.0

    def machine_at(self, now: float) -> HostFacts | None:
        """Returns the node's host facts, with the uptime extrapolated to `now`."""
        if self.machine is None:
            return None
        return with_later_uptime(self.machine, (now - self.machine_reported_at) * 1000)


def to_node_entry(
    member: Member,
    now: float,
    name_of: Callable[[int], str],
    *,
    mine: bool = False,
    machine: HostFacts | None = None,
) -> NodeEntry:
    """Converts a member or a `RemoteNode` to its wire format.

    `name_of` maps a node id to a name, and is used for the nodes that reported the member as dead. Set `mine` if the
    member is the local node, which always counts as just seen.
    """
    is_dead = member.state is State.DEAD
    by = member.by_names if isinstance(member, RemoteNode) else [name_of(node) for node in member.evidence_by]
    has_vitals = member.vitals is not None and member.vitals_at is not None
    return NodeEntry(
        record=member.signed,
        state=member.state,
        since_ms=_age_ms(now, member.since),
        seen_ms=0 if mine else _age_ms(now, member.heard_at),
        received_ms=_age_ms(now, member.received),
        suspect=member.suspect_since is not None and not is_dead,
        evidence=member.evidence if is_dead else None,
        by=list(by[:NAMES_MAX]) if is_dead else [],
        vitals=member.vitals if has_vitals else None,
        vitals_age_ms=_age_ms(now, member.vitals_at) if has_vitals and member.vitals_at is not None else None,
        addr=member.addr,
        machine=member.machine_at(now) if isinstance(member, RemoteNode) else machine,
    )


def _age_ms(now: float, at: float) -> int:
    return min(AGE_MAX_MS, max(0, round((now - at) * 1000)))


_encode = msgspec.msgpack.Encoder().encode
_entries = msgspec.msgpack.Decoder(Annotated[list[NodeEntry], Meta(max_length=ENTRIES_MAX)])


def encode_entries(entries: list[NodeEntry]) -> bytes:
    """Encodes node entries for one message. The caller should pass at most `ENTRIES_PER_CALL`."""
    return _encode(entries)


def decode_entries(body: bytes) -> list[NodeEntry]:
    """Returns the decoded entries; their records aren't verified yet.

    Raises RemoteError if `body` isn't a list of up to ENTRIES_MAX entries.
    """
    if len(body) > ENTRIES_MAX_BYTES:
        raise RemoteError(f"directory entries of {len(body)} bytes exceed {ENTRIES_MAX_BYTES}")
    try:
        entries: list[NodeEntry] = _entries.decode(body)
    except (msgspec.MsgspecError, ValueError, RecursionError, OverflowError) as error:
        raise RemoteError(f"directory entries do not decode: {error}") from None
    return entries


def entry_refusal_code(entry: NodeEntry, record: Record, mesh: str) -> str | None:
    """Validates a received entry for a node of `mesh`. Returns an error code such as `wrong_mesh`, or None if valid.

    `record` is the node's own signed record from the entry, already decoded and verified.
    """
    if record.mesh != mesh:
        return "wrong_mesh"
    is_dead = entry.state is State.DEAD
    if not is_dead and entry.state is not record.state:
        return "impossible_state"
    if is_dead != (entry.evidence in (Evidence.EXITED, Evidence.SILENT)) or (entry.by and not is_dead):
        return "impossible_evidence"
    if (entry.vitals is None) != (entry.vitals_age_ms is None):
        return "ageless_vitals"
    if not all(map(NODE_NAME.fullmatch, entry.by)):
        return "illegal_name"
    if entry.addr is not None and not is_ip(entry.addr[0]):
        return "bad_addr"
    return None


def is_ip(host: str) -> bool:
    """Returns True for a plain IP address: no host name, and no IPv6 zone, which may contain any text."""
    if "%" in host:
        return False
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def intern_strings(record: Record) -> None:
    """Interns the strings of a decoded node record, because thousands of records repeat the same values.

    This saves a fifth of the memory for each listed node.
    """
    for field in ("mesh", "kind", "build", "maintenance"):
        force_setattr(record, field, intern(getattr(record, field)))
    if record.tags:
        force_setattr(record, "tags", {intern(key): intern(value) for key, value in record.tags.items()})


def to_remote_node(entry: NodeEntry, record: Record, now: float) -> RemoteNode:
    """Creates a `RemoteNode` from a received entry and its verified record."""
    return RemoteNode(
        record=record,
        signed=entry.record,
        state=entry.state,
        since=_time_of_age(now, entry.since_ms),
        last_seen=_time_of_age(now, entry.seen_ms),
        received=_time_of_age(now, entry.received_ms),
        evidence=entry.evidence,
        suspect_since=now if entry.suspect else None,
        addr=_interned_addr(entry, record),
        vitals=entry.vitals,
        vitals_at=_vitals_at(entry, now),
        by_names=tuple(entry.by),
        machine=entry.machine,
        machine_reported_at=now,
    )


def update_row(row: RemoteNode, entry: NodeEntry, record: Record, now: float) -> bool:
    """Updates a stored node of another mesh from a newly received entry. Returns True if anything visible changed.

    If the node's record and state are unchanged, the earliest known start of that state is kept, so that a publisher
    that only just discovered the node doesn't reset it. Ages that merely grew with the passing time don't count as a
    change.
    """
    same_record = row.signed == entry.record
    same_state = same_record and row.state is entry.state
    since = _time_of_age(now, entry.since_ms)
    received = _time_of_age(now, entry.received_ms)
    last_seen = _time_of_age(now, entry.seen_ms)
    vitals_at = _vitals_at(entry, now)
    reported = (
        entry.suspect,
        entry.evidence,
        tuple(entry.by),
        entry.vitals,
        entry.addr,
        _static_facts(entry.machine),
    )
    stored = (
        row.suspect_since is not None,
        row.evidence,
        row.by_names,
        row.vitals,
        row.addr,
        _static_facts(row.machine),
    )
    has_changed = not same_state or reported != stored or _times_differ(row.last_seen, last_seen)
    if not (has_changed or _times_differ(row.vitals_at, vitals_at)):
        return False
    row.since = min(row.since, since) if same_state else since
    row.received = min(row.received, received) if same_record else received
    if not same_record:
        row.record = record
        row.signed = entry.record
    row.state = entry.state
    row.evidence = entry.evidence
    row.by_names = tuple(entry.by)
    if not entry.suspect:
        row.suspect_since = None
    elif row.suspect_since is None:
        row.suspect_since = now
    row.last_seen = last_seen
    row.addr = _interned_addr(entry, row.record)
    row.vitals = entry.vitals
    row.vitals_at = vitals_at
    row.machine = entry.machine
    row.machine_reported_at = now
    return True


def _static_facts(machine: HostFacts | None) -> tuple[str, str] | None:
    """Returns the facts that stay the same while the host is up."""
    return None if machine is None else (machine.host, machine.os)


def _interned_addr(entry: NodeEntry, record: Record) -> Addr | None:
    """Returns the entry's address. To save memory, reuses the equal tuple in `record` if there is one."""
    return next((addr for addr in record.addrs if addr == entry.addr), entry.addr)


def _vitals_at(entry: NodeEntry, now: float) -> float | None:
    return None if entry.vitals_age_ms is None else _time_of_age(now, entry.vitals_age_ms)


def _time_of_age(now: float, age_ms: int) -> float:
    return now - age_ms / 1000


def _times_differ(old: float | None, new: float | None) -> bool:
    """Returns True if two timestamps differ by at least a second, or if only one of them is None."""
    if old is None or new is None:
        return old is not new
    return abs(old - new) >= 1.0
