"""Pure functions that resolve conflicting gossip about a node, such as a record versus a death report."""

from enum import Enum
from functools import lru_cache
from ipaddress import ip_address

import msgspec

from discovery.lifecycle import Evidence, State
from discovery.member import Addr, Record, SignedRecord, supersedes
from discovery.wire import Accuse


class Tombstone(msgspec.Struct):
    """Marks a member that left or died, so that stale gossip can't revive it.

    `record` is the member's last known record, which has the state Leaving after a graceful leave.
    """

    record: Record
    signed: SignedRecord
    evidence: Evidence
    at: float
    """Time of the removal in this view, in monotonic seconds."""
    by: tuple[int, ...] = ()
    accusations: list[Accuse] = msgspec.field(default_factory=list)

    @property
    def incarnation(self) -> int:
        return self.record.incarnation

    @property
    def name(self) -> str:
        return self.record.name

    @property
    def kind(self) -> str:
        return self.record.kind

    @property
    def mesh(self) -> str:
        return self.record.mesh

    @property
    def has_left(self) -> bool:
        """True if the member left gracefully. No message of the same incarnation can undo a leave."""
        return self.evidence is Evidence.LEFT


class RecordAction(Enum):
    """Result of `record_action`: ignore the record, adopt it as the member's newest, or remove the member because it
    left."""

    IGNORE = "ignore"
    ADOPT = "adopt"
    DEPART = "depart"


def record_action(new: Record, current: Record | None, tombstone: Tombstone | None) -> RecordAction:
    """Decides how to merge the record `new`, given the node's stored record `current` and its tombstone.

    A tombstone blocks its own incarnation and all earlier ones, so that late packets can't revive a node. As an
    exception, a leave message of the same incarnation replaces a death, because the member had really left.
    """
    is_leaving = new.state is State.LEAVING
    if tombstone is not None and new.incarnation <= tombstone.incarnation:
        is_late_goodbye = is_leaving and not tombstone.has_left and new.incarnation == tombstone.incarnation
        return RecordAction.DEPART if is_late_goodbye else RecordAction.IGNORE
    if current is not None and not supersedes(new, current):
        return RecordAction.IGNORE
    return RecordAction.DEPART if is_leaving else RecordAction.ADOPT


class TombstoneAction(Enum):
    """The possible ways to handle a peer's report that a member died: ignore it, store it, or probe the member."""

    IGNORE = "ignore"
    KEEP = "keep"
    CHECK = "check"
    REFUTED = "refuted"
    """This node knows a later incarnation; the sender will learn it from the records that this node sends."""


def tombstone_action(
    incarnation: int, current: Record | None, local_tombstone: Tombstone | None
) -> TombstoneAction:
    """Decides how to handle a peer's report (tombstone) that a node died at `incarnation`.

    A peer's tombstone never marks a present member as dead, and only triggers a probe. A tombstone of an unknown node
    is stored, and any higher incarnation refutes it.
    """
    if local_tombstone is not None and incarnation <= local_tombstone.incarnation:
        return TombstoneAction.IGNORE
    if current is None:
        return TombstoneAction.KEEP
    if local_tombstone is not None and current.incarnation <= local_tombstone.incarnation:
        return TombstoneAction.KEEP
    return TombstoneAction.REFUTED if current.incarnation > incarnation else TombstoneAction.CHECK


@lru_cache(maxsize=8_192)
def _reachability(host: str) -> str:
    """Returns "yes" for a unicast IP address, "loopback" for a loopback address, and "no" for anything else."""
    try:
        ip = ip_address(host)
    except ValueError:
        return "no"
    if ip.is_multicast or ip.is_unspecified or (ip.version == 4 and host == "255.255.255.255"):
        return "no"
    return "loopback" if ip.is_loopback else "yes"


def is_loopback(addr: Addr) -> bool:
    """Returns True for a loopback address, which is only valid on its own host."""
    return _reachability(addr[0]) == "loopback"


def is_dialable(addr: Addr, same_host: bool) -> bool:
    """Returns True if another node can be contacted at `addr`, which must be a unicast IP address.

    Host names are never resolved. A loopback address is usable only if that node runs on this host (`same_host`).
    """
    reach = _reachability(addr[0])
    return reach == "yes" or (same_host and reach == "loopback")


def same_host(a: Record, b: Record) -> bool:
    """Returns True if both processes share a loopback interface: same boot id and network namespace."""
    return bool(a.host) and a.host == b.host


def is_witness(addr: Addr, accuser: Record, target: Record) -> bool:
    """Returns True if a connection that was refused at `addr` is valid evidence that `target` has exited.

    An address of the accuser's own host counts only if the target runs on that host too.
    """
    if same_host(accuser, target):
        return True
    return not is_loopback(addr) and all(addr[0] != own[0] for own in accuser.addrs)
