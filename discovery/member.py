"""Defines `Record`, a node's signed description of itself, and `Member`, another node's view of that node.

Records are signed, so any node can forward them, and none can forge them. `supersedes` decides which of a node's
records is current. Local observations, such as a death or the round-trip time, are only in `Member`.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated

import msgspec
from msgspec import Meta

from discovery.errors import RemoteError
from discovery.identity import KIND_NAME, MESH_NAME, NODE_NAME, node_id
from discovery.lifecycle import Cause, CauseCode, Evidence, State

RECORD_MAX_BYTES = 900
RECORD_CONTEXT = b"quarterdeck/member/1\0"
MAX_ADDRS = 8
MAX_TAGS = 16
MAX_KEEPS_BYTES = 132
MAX_TELLS_BYTES = 48
MAX_MAINTENANCE = 24
MOUNT_MAX_BYTES = 128
MAX_ROLES = ("observe", "operate", "admin")
"""Values of the setting `max_role`."""
LONGEST_INT = 2**62
VERSION_MAX = 2**32 - 1
"""Highest record version; no node reaches it between two starts."""

type Addr = tuple[str, int]
"""An IP address as text, and the port for both gossip (UDP) and SSH (TCP)."""

U64 = Annotated[int, Meta(ge=0, le=LONGEST_INT)]
type Port = Annotated[int, Meta(ge=1, le=65535)]
type Short = Annotated[str, Meta(max_length=64)]
type Permille = Annotated[int, Meta(ge=0, le=1000)]

READ_ONLY = "read_only"
"""The `Record.restriction` of a read-only host."""


def addr_text(addr: Addr) -> str:
    """Returns `HOST:PORT`, with brackets around an IPv6 address."""
    host, port = addr
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class Record(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A node's signed description of itself.

    Fields are encoded by position, so only append new ones, each with a default.
    """

    pub: Annotated[bytes, Meta(min_length=32, max_length=32)]
    mesh: Annotated[str, Meta(max_length=64)]
    name: Annotated[str, Meta(max_length=128)]
    kind: Annotated[str, Meta(max_length=32)]
    incarnation: U64
    version: U64
    state: State
    addrs: Annotated[list[tuple[Short, Port]], Meta(max_length=MAX_ADDRS)]
    build: Annotated[str, Meta(max_length=12)] = ""
    wire: Annotated[int, Meta(ge=0, le=255)] = 1
    host: Annotated[bytes, Meta(max_length=8)] = b""
    """Hash of boot id and network namespace: equal for processes that share a loopback interface."""
    deadline_ms: U64 | None = None
    """Maximum time for Updating or Draining, counted from the arrival of this record at a viewer."""
    maintenance: Annotated[str, Meta(max_length=MAX_MAINTENANCE)] = "active"
    cordoned: bool = False
    """True if the node is cordoned.

    Workstations and limited or restricted nodes always set it, so read it through `has_cordon`.
    """
    tags: Annotated[dict[Short, Short], Meta(max_length=MAX_TAGS)] = {}
    reason: Annotated[str, Meta(max_length=96)] = ""
    """Reason for the node's state, in a few words for users (`cpu over 95 % for 15 s`)."""
    keeps: Annotated[bytes, Meta(max_length=MAX_KEEPS_BYTES)] = b""
    """Encoded set of the daemons that stay on this node (`agent.spec.assignment_bits`).

    It has the accepted daemons that reserve resources, and the running daemons that could also run elsewhere. While the
    node is cordoned, it has all daemons that still run there.
    """
    millicores: Annotated[int, Meta(ge=0, le=2**31)] | None = None
    """Processor capacity for daemons in thousandths of a core, measured at the node's start; None if unknown."""
    memory_mib: Annotated[int, Meta(ge=0, le=2**42)] | None = None
    """Memory for daemons in MiB, measured at the node's start; None if unknown."""
    fresh: bool | None = None
    """True if the running code matches the code installed on disk. None until the first check."""
    holds: bool | None = None
    """True if the node stores replicated data, so that lookups must query it. None until the node has checked."""
    tells: Annotated[bytes, Meta(max_length=MAX_TELLS_BYTES)] = b""
    """Alerts that the node can send, and its start time (`agent.alerts.election.notifier_election`)."""
    back_within_s: Annotated[int, Meta(ge=0, le=2**31)] | None = None
    """Seconds after a graceful leave until the node counts as dead.

    With 0 or None, the node isn't expected to return.
    """
    workstation: bool = False
    """True for an operator's own machine, which commands and specs leave out unless they name it."""
    level: Annotated[int, Meta(ge=0, le=255)] = 0
    """Level of the node's version, for `discovery.versions`. Records on the backbone have none."""
    causes: list[Cause] | None = None
    """Machine-readable form of `reason`. None if it isn't set yet, or if the record would be too long."""
    limit: Annotated[int, Meta(ge=0, le=127)] = 0
    """The node's `max_role`, as the number of steps below admin."""
    limited_and_cordoned: bool = False
    """True if an operator has cordoned a limited or restricted node, whose `cordoned` is always True."""
    outside: Annotated[bytes, Meta(max_length=4)] = b""
    """Public IPv4 address of the node's NAT router, as observed by an external member. Empty if there is none."""
    watched: bool = False
    """True while a console is attached to the node."""
    restriction: Annotated[str, Meta(max_length=16)] = ""
    """Name of the node's restriction (`agent.protocol.restrictions`); empty if it has none."""

    @property
    def id(self) -> int:
        return node_id(self.pub)

    @property
    def max_role(self) -> str:
        """The highest access role that this node grants. No key has more rights on the node than this role."""
        return MAX_ROLES[max(0, len(MAX_ROLES) - 1 - self.limit)]

    @property
    def runs_no_programs(self) -> bool:
        """True if the node may not run daemons, because its `max_role` is limited or it is restricted, like a console."""
        return self.limit > 0 or bool(self.restriction)

    @property
    def is_read_only(self) -> bool:
        """True if the agent monitors its host and the network, but changes nothing outside its own folders."""
        return self.restriction == READ_ONLY

    @property
    def is_limited(self) -> bool:
        """True if the node neither runs checks nor stores replicated data. False for a read-only host, which does both."""
        return self.limit > 0 or self.restriction not in ("", READ_ONLY)

    @property
    def takes_no_replicas(self) -> bool:
        """True if the node accepts no new copies of replicated logs (chains) and files."""
        return self.is_limited or self.has_cordon

    @property
    def has_wrong_clock(self) -> bool:
        """True if the node reports that its clock differs from the other members' clocks."""
        return any(cause.code == CauseCode.CLOCK for cause in self.causes or ())

    @property
    def has_cordon(self) -> bool:
        """True if an operator has cordoned the node."""
        return self.limited_and_cordoned if self.runs_no_programs else self.takes_no_work

    @property
    def is_host(self) -> bool:
        """True unless the node is a console or a workstation, which is online only while its operator uses it."""
        return self.kind != "console" and not self.workstation

    @property
    def takes_no_work(self) -> bool:
        """True if the node accepts no new daemons, because it is cordoned or may not run programs at all.

        The `cordoned` flag of a workstation is ignored, because a workstation still runs daemons that target it by
        name.
        """
        return self.runs_no_programs or (self.cordoned and not self.workstation)


class SignedRecord(msgspec.Struct, frozen=True, array_like=True):
    """The exact bytes of a record and their 64-byte signature. Nodes forward these bytes unchanged."""

    blob: Annotated[bytes, Meta(max_length=RECORD_MAX_BYTES)]
    sig: Annotated[bytes, Meta(min_length=64, max_length=64)]


class PatchCounts(msgspec.Struct, frozen=True, array_like=True):
    """A host's numbers of pending package upgrades (None if unknown), and whether it needs a reboot."""

    pending: Annotated[int, Meta(ge=0, le=65535)] | None
    security: Annotated[int, Meta(ge=0, le=65535)] | None
    reboot_needed: bool


class Vitals(msgspec.Struct, frozen=True, array_like=True):
    """A host's load in thousandths (None until measured), and its node's daemon and failure counts. For display only."""

    cpu: Permille | None = None
    mem: Permille | None = None
    disk: Permille | None = None
    """Usage of the file system with the node's state directory. It determines whether the node accepts replicas."""
    daemons_running: Annotated[int, Meta(ge=0, le=65535)] = 0
    daemons_total: Annotated[int, Meta(ge=0, le=65535)] = 0
    failures: Annotated[int, Meta(ge=0, le=2**31)] = 0
    disk_budget: Permille | None = None
    """Disk usage above which the node accepts no replicas."""
    patches: PatchCounts | None = None
    fullest_disk: Permille | None = None
    """Use of the fullest local file system."""
    fullest_mount: Annotated[str, Meta(max_length=MOUNT_MAX_BYTES)] | None = None
    load: U64 | None = None
    """This and the following fields are declared in `agent.protocol.host_metrics`."""
    swap: Permille | None = None
    pressure_cpu: Permille | None = None
    pressure_mem: Permille | None = None
    pressure_io: Permille | None = None
    temperature: Annotated[int, Meta(ge=-1000, le=2500)] | None = None
    net_in_bytes_s: U64 | None = None
    net_out_bytes_s: U64 | None = None
    read_bytes_s: U64 | None = None
    write_bytes_s: U64 | None = None


_encoder = msgspec.msgpack.Encoder()
_decode_record = msgspec.msgpack.Decoder(Record)


LONGEST_VALUES: dict[str, object] = {
    "incarnation": LONGEST_INT,
    "version": VERSION_MAX,
    "deadline_ms": LONGEST_INT,
    "maintenance": "m" * MAX_MAINTENANCE,
    "cordoned": True,
    "keeps": bytes(MAX_KEEPS_BYTES),
    "fresh": True,
    "holds": True,
    "limited_and_cordoned": True,
    "back_within_s": 2**31,
    "outside": bytes(4),
}
"""The longest possible value of each record field that changes at runtime. Tags must leave room for these."""
NEWER_BYTES = 12
"""Bytes of `keeps` that the fields after `tells` use, so that they take no room from the tags."""
DROPPABLE = ("tells", "keeps")
"""Fields that are emptied if a record is still too long without its causes and its reason."""


def truncate_to_fit(record: Record) -> Record:
    """Returns the record, shortened if its encoding exceeds RECORD_MAX_BYTES.

    First `causes` is dropped, then the text of `reason` is cut, and finally the DROPPABLE fields are emptied.
    """
    if len(_encoder.encode(record)) <= RECORD_MAX_BYTES:
        return record

    record = msgspec.structs.replace(record, causes=None)
    excess = max(0, len(_encoder.encode(record)) - RECORD_MAX_BYTES)
    reason = record.reason.encode()
    reason = reason[: max(0, len(reason) - excess)]
    record = msgspec.structs.replace(record, reason=reason.decode("utf-8", "ignore"))
    for name in DROPPABLE:
        if len(_encoder.encode(record)) > RECORD_MAX_BYTES:
            record = msgspec.structs.replace(record, **{name: b""})
    return record


def tags_excess(record: Record) -> int:
    """Returns the number of bytes by which the tags make the record too large, or 0 or less if they fit.

    This assumes that all other fields have the longest values that they can reach later.
    """
    # A restricted node runs no daemons, so the name of its restriction fits into the room of `keeps`.
    longest = msgspec.structs.replace(record, reason="", causes=None, restriction="", **LONGEST_VALUES)
    # The longest word of `maintenance` has 20 letters, and `incarnation` needs its last bytes after four billion starts.
    unused_bytes = 5
    return len(_encoder.encode(longest)) - NEWER_BYTES - unused_bytes - RECORD_MAX_BYTES


def seal_record(record: Record, sign: Callable[[bytes], bytes]) -> SignedRecord:
    """Returns the encoded and signed record. Raises ValueError if it exceeds RECORD_MAX_BYTES."""
    blob = _encoder.encode(record)
    if len(blob) > RECORD_MAX_BYTES:
        raise ValueError(f"member record of {len(blob)} bytes exceeds {RECORD_MAX_BYTES}")
    return SignedRecord(blob, sign(RECORD_CONTEXT + blob))


def open_record(signed: SignedRecord, verify: Callable[[bytes, bytes, bytes], bool]) -> Record:
    """Decodes a node's record, and validates its structure, names and signature.

    Raises RemoteError if any of them is invalid. `verify(pub, data, sig)` checks a signature.
    """
    try:
        record = _decode_record.decode(signed.blob)
    except (msgspec.MsgspecError, ValueError) as error:
        raise RemoteError(f"member record can't be decoded: {error}") from error
    if not (
        NODE_NAME.fullmatch(record.name)
        and MESH_NAME.fullmatch(record.mesh)
        and KIND_NAME.fullmatch(record.kind)
    ):
        raise RemoteError("member record with an illegal name")
    if record.state is State.DEAD:
        raise RemoteError("member record that calls itself dead")
    if not verify(record.pub, RECORD_CONTEXT + signed.blob, signed.sig):
        raise RemoteError("member record signed by another key")
    return record


def supersedes(new: Record, old: Record) -> bool:
    """Returns True if `new` is the newer of two records of one node, by incarnation and then by version."""
    return (new.incarnation, new.version) > (old.incarnation, old.version)


@dataclass(slots=True)
class Member:
    """A member as this node sees it: its record, and local observations. Times are local monotonic seconds."""

    record: Record
    signed: SignedRecord
    state: State
    """State in this view: the record's own, or Dead by verdict of observers."""
    since: float
    """Time of the last change of `state` in this view."""
    last_seen: float
    """Time of the last proof of life: a response, or a newer record."""
    received: float
    """Arrival time of the current record; its deadline counts from here."""
    evidence: Evidence | None = None
    evidence_by: tuple[int, ...] = ()
    suspect_since: float | None = None
    rtt_s: float | None = None
    is_rtt_provisional: bool = False
    """True if `rtt_s` was measured during an overload, and is therefore unreliable."""
    addr: Addr | None = None
    """The address from which the member last responded, if any."""
    vitals: Vitals | None = None
    vitals_at: float | None = None
    id: int = field(init=False)
    """Node id, computed once because it is read very often."""

    def __post_init__(self) -> None:
        self.id = self.record.id

    @property
    def heard_at(self) -> float:
        """The time at which this node last received a response, a record or load metrics from the member."""
        return max(self.last_seen, self.vitals_at or self.last_seen)

    @property
    def change_key(self) -> tuple[object, ...]:
        """A snapshot of the fields whose changes must be reported to subscribers immediately.

        Compare two snapshots to detect a change.
        """
        record = self.record
        suspected = self.suspect_since is not None
        return record.incarnation, record.version, self.state, self.evidence, suspected, self.addr

    @property
    def present(self) -> bool:
        """True if the member is still part of the gossip pool, which means that it is neither Dead nor Leaving."""
        return self.state is not State.DEAD and self.state is not State.LEAVING


def placeholder_member(
    pub: bytes, mesh: str, name: str, kind: str, addrs: list[Addr], host: bytes, now: float = 0.0
) -> Member:
    """Builds a minimal, unsigned `Member`, with just enough data to connect to a node and verify its key.

    Use it for a node that was found in a local runtime file or in a mesh summary, without its gossip record.
    """
    record = Record(
        pub=pub,
        mesh=mesh,
        name=name,
        kind=kind,
        incarnation=0,
        version=0,
        state=State.JOINING,
        addrs=addrs[:MAX_ADDRS],
        host=host,
    )
    unsigned = SignedRecord(b"", bytes(64))
    return Member(record, unsigned, State.JOINING, since=now, last_seen=now, received=now)
