"""The member table: one node's view of the pool, and the state that all components of the gossip engine share."""

import logging
import random
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Callable, Hashable
from math import inf
from struct import Struct as Pack
from typing import Protocol
from zlib import crc32

import msgspec

from discovery import wire
from discovery.bounded_dict import BoundedDict
from discovery.errors import RemoteError
from discovery.lifecycle import Evidence, State
from discovery.member import (
    Addr,
    Member,
    Record,
    SignedRecord,
    Vitals,
    open_record,
    seal_record,
    supersedes,
    truncate_to_fit,
)
from discovery.swim import effects as fx
from discovery.swim.broadcasts import Broadcasts
from discovery.swim.delegate import AgingNote, Delegate
from discovery.swim.false_suspicions import FalseSuspicions
from discovery.swim.precedence import RecordAction, Tombstone, is_dialable, record_action, same_host
from discovery.swim.swim_config import SwimConfig, retransmit_limit
from discovery.swim.timers import Timers

logger = logging.getLogger(__name__)

type Sign = Callable[[bytes], bytes]
type Verify = Callable[[bytes, bytes, bytes], bool]

RTT_SMOOTHING = 8
"""Inverse weight of a new sample in a moving average of round-trip times."""
_MAX_ADDRS_TRIED = 4
_TOMBSTONE_ACCUSATIONS_MAX = 8
_KEPT_OUT_MAX = 1_000
_TOMBSTONE_SWEEP_S = 60.0
"""Minimum interval between two scans for expired tombstones."""
_CACHE_MIN = 16
"""Minimum capacity of each of the two generations of the verified-record cache.

The capacity grows to twice the number of members and tombstones. A record takes about 1 KiB.
"""
_MIN_MEMBERS_FOR_MEAN = 5
"""Number of members needed before a high mean round-trip time counts as a sign of overload."""
_FALSE_SUSPICIONS_MIN = 3
"""Number of recent false suspicions from which the pool counts as overloaded."""
_RECORD_KEY = Pack(">QQQ")
_NO_ADDRS: set[Addr] = set()
"""The empty set shared by all contacts without a connect request; `FailureDetector.request_connects` replaces it."""


class Contact(msgspec.Struct):
    """The failure detector's private state about one member: addresses, probes and TCP checks."""

    proven_addrs: dict[Addr, float] = msgspec.field(default_factory=dict)
    """Time of the last authenticated response from each address of the member's current process."""
    ping_source: Addr | None = None
    """Source address of the member's last ping. It is unverified, but may be the only route to a member behind NAT."""
    probe_nonce: int | None = None
    """Nonce of this node's open probe of the member."""
    load_version: tuple[int, int] = (0, 0)
    """Incarnation and sequence number of the newest `wire.Load` of the member."""
    connect_requested_at: float = -inf
    """Time of the last `Connect` effect."""
    connect_pending: set[Addr] = msgspec.field(default_factory=lambda: _NO_ADDRS)
    """Addresses of the last `Connect` effect that have no result yet."""
    connect_addrs: set[Addr] = msgspec.field(default_factory=lambda: _NO_ADDRS)
    """All addresses of the last `Connect` effect."""
    connect_refused: set[Addr] = msgspec.field(default_factory=lambda: _NO_ADDRS)
    all_refused_at: float = -inf
    """Time at which all addresses last refused a TCP connection, if that wasn't valid evidence for an accusation."""
    connect_open: bool = False
    accusation_stamp: int = 0
    """Sequence number of this node's outstanding accusation of the member, or 0 if there is none."""
    accused_at: float = -inf
    link_response_at: float = -inf
    """Time of the last response over a link."""
    port_closed_at: float = -inf
    """Time of the last ICMP "port unreachable" for a datagram to this member."""
    retraction_at: float = -inf
    """Time at which another node last retracted an accusation of the member."""
    late_ack_at: float = -inf
    """Time at which a late ack of the member was last included in the mean round-trip time."""
    udp_misses: int = 0
    """Number of consecutive probes without a direct UDP ack, in which the member responded by another route."""


class Gate(Protocol):
    """Decides which nodes may be members of a pool."""

    def admits(self, node: int) -> bool: ...

    def admits_record(self, record: Record, sender: int | None, addr: Addr | None) -> bool:
        """Returns True if the node that `record` describes may be a member. The record came from `sender` at `addr`."""


class _OpenGate:
    def admits(self, node: int) -> bool:
        return True

    def admits_record(self, record: Record, sender: int | None, addr: Addr | None) -> bool:
        return True


class MemberTable:
    """The gossip engine's shared state: current and former members, counters, timers, and queued output.

    Only this class changes a member's state. The engine sets `now` at each input.
    """

    def __init__(
        self, record: Record, sign: Sign, verify: Verify, config: SwimConfig, rng: random.Random, now: float
    ) -> None:
        self.sign = sign
        self.verify = verify
        self.config = config
        self.rng = rng
        self.now = now
        self.local = Member(
            record=record,
            signed=seal_record(record, sign),
            state=record.state,
            since=now,
            last_seen=now,
            received=now,
        )
        self.id = record.id
        self.mesh = record.mesh
        self.members: dict[int, Member] = {}
        self.contacts: dict[int, Contact] = {}
        self.tombstones: dict[int, Tombstone] = {}
        self.ring: list[int] = []
        """Sorted ids of the present members, without this node."""
        self.present: dict[int, Member] = {}
        """Present members by id, without this node."""
        self.change_watchers: list[set[int]] = []
        """Sets returned by `Swim.watch_changes`; each gets the ids of changed members."""
        self.vitals_watchers: list[set[int]] = []
        """The subset of `change_watchers` that also collects members with new load metrics or a new response."""
        self._indexed: dict[int, set[Addr]] = {}
        """Reverse index of `by_addr`. It may differ from the members' current addresses."""
        self.by_addr: dict[Addr, int] = {}
        self.counters: Counter[str] = Counter()
        self.timers = Timers()
        self.effects: list[fx.Effect] = []
        self.broadcasts = Broadcasts()
        self.udp_unreachable: dict[int, float] = {}
        """Maps each live member that is unreachable by UDP to the time of detection."""
        self.awareness = 0
        """Lifeguard's local health score. 0 is healthy, and higher values extend the timeouts."""
        self.mean_rtt_s = 0.0
        """Moving average of round trips to all members. On an overloaded host it is long for every member."""
        self.false_suspicions = FalseSuspicions()
        self.is_idle = False
        """True in idle mode, in which few probes are sent. See `Swim.set_idle`."""
        self.is_quiet = False
        self.synced = False
        self.leaving = False
        self.ring_changed = False
        self.changed_at = now
        """Time of the last change to any record. View hashes are compared only after a period without changes."""
        self.hash = self._record_hash(record)
        """XOR of the hashes of all present records. Pings and acks carry it to detect diverging views."""
        self.delegate: Delegate | None = None
        self.gate: Gate = _OpenGate()
        """Returns False for a node whose records are refused."""
        self.is_compatible: Callable[[Record], bool] = lambda record: True
        self.kept_out = BoundedDict[int, tuple[Record, float]](_KEPT_OUT_MAX)
        """The last incompatible record that each node has sent about itself, with its arrival time."""
        self.on_own_record: Callable[[Record], None] = lambda record: None
        self.on_record_updated: Callable[[Member, bool], None] = lambda member, is_new_incarnation: None
        self.on_member_removed: Callable[[int], None] = lambda node: None
        self._retransmit_limit = retransmit_limit(1, config)
        self._gossiped_at = -inf
        self.sentinels: tuple[int, ...] = ()
        self._verified: dict[bytes, tuple[bytes, Record | None]] = {}
        self._verified_before: dict[bytes, tuple[bytes, Record | None]] = {}

    # counters, health and timeouts

    @property
    def n(self) -> int:
        """The number of members that are neither dead nor leaving, including this node."""
        return len(self.ring) + 1

    def count(self, code: str, sender: int | None = None, addr: Addr | None = None) -> None:
        """Counts a refused or dropped input under the reason `code`, and emits `Counted`."""
        logger.debug("pool %s: counted %s, source %s", self.mesh, code, addr)
        self.counters[code] += 1
        self.effects.append(fx.Counted(code, sender, addr))

    def scale_timeout(self, seconds: float) -> float:
        """Returns the timeout `seconds`, lengthened while this node is unhealthy or the whole pool is slow.

        As in SWIM's Lifeguard extension, this keeps a slow node from suspecting healthy members.
        """
        return seconds * max(self.awareness + 1, self.slowness_factor())

    def slowness_factor(self) -> float:
        """Returns the multiplier for timeouts: normally 1, and more while the pool seems overloaded.

        The signs of overload are a high mean round-trip time, or several members that were wrongly suspected of
        failure.
        """
        if len(self.ring) < _MIN_MEMBERS_FOR_MEAN:
            return 1.0
        factor = 1.0
        if self.mean_rtt_s > self.config.probe_timeout_s / 2:
            factor += 4 * self.mean_rtt_s / self.config.probe_timeout_s
        false_suspicions = self.false_suspicions.count(self.now)
        if false_suspicions >= _FALSE_SUSPICIONS_MIN:
            factor = max(factor, false_suspicions)
        return min(factor, self.config.awareness_max)

    def probe_timeout(self) -> float:
        """Returns the timeout of a direct probe in seconds, adjusted for this node's health and recent round-trip times."""
        scaled_s = self.scale_timeout(self.config.probe_timeout_s)
        rtt_based_s = min(4 * self.mean_rtt_s, self.config.probe_timeout_max_s)
        return max(scaled_s, rtt_based_s)

    @property
    def slow(self) -> bool:
        """True if many members respond slowly, in which case extra probes would only add load.

        Either this host or the pool is overloaded, or this host is far from all others.
        """
        return self.slowness_factor() > 1

    def add_rtt(self, rtt_s: float) -> None:
        """Adds a measured round trip to the moving average."""
        rtt_s = min(rtt_s, 1.0)
        if self.mean_rtt_s:
            self.mean_rtt_s += (rtt_s - self.mean_rtt_s) / RTT_SMOOTHING
        else:
            self.mean_rtt_s = rtt_s

    def adjust_awareness(self, delta: int) -> None:
        """Changes the health score of this node by `delta`; 0 is healthy."""
        self.awareness = min(self.config.awareness_max - 1, max(0, self.awareness + delta))

    def emit_changed(self, member: Member) -> None:
        """Emits a `Changed` effect for a member whose state stays the same."""
        self._emit(
            member.id, fx.Changed(member, member.state, member.state, incarnation=member.record.incarnation)
        )

    def _emit(self, node: int, effect: fx.Effect) -> None:
        """Queues `effect` for the engine's caller, and marks `node` as changed for users of `watch_changes`."""
        self.effects.append(effect)
        for watcher in self.change_watchers:
            watcher.add(node)

    # sending

    def send(self, addr: Addr, parts: list[bytes]) -> None:
        """Sends these messages in one datagram, or in several if they are too long.

        Any remaining space is filled with queued gossip messages.
        """
        if sum(map(len, parts)) > self.config.max_body_bytes - wire.HEADER_MAX_BYTES:
            self.send_batched(addr, parts)
        else:
            self.effects.append(fx.Send(addr, self._with_broadcasts(parts)))

    def send_to_member(self, node: int, parts: list[bytes], *, dial: bool = False) -> None:
        """Sends encoded messages to a member by UDP, and also over an SSH link if UDP is known to be blocked."""
        addr = self.addr_of(self.members[node])
        if node in self.udp_unreachable:
            body = self._with_broadcasts(parts)
            self.effects.append(fx.SendOverLink(node, body, dial))
            if addr is not None:
                self.effects.append(fx.Send(addr, body))
        elif addr is not None:
            self.send(addr, parts)

    def ping_over_link(self, node: int, parts: list[bytes], *, dial: bool = True) -> None:
        """Pings a member over an SSH link, in case a firewall drops only UDP.

        `parts` are the encoded messages to include. Without `dial`, only an existing link is used.
        """
        self.effects.append(fx.SendOverLink(node, self._with_broadcasts(parts), dial))

    def _with_broadcasts(self, parts: list[bytes]) -> bytes:
        """Combines `parts` into one datagram body, and adds as many queued gossip messages as fit."""
        free_bytes = self.config.max_body_bytes - wire.HEADER_MAX_BYTES - sum(map(len, parts))
        if len(self.broadcasts):
            extra = self.broadcasts.take(free_bytes, self._retransmit_limit, self.now)
            parts = parts + extra
        return wire.join(parts)

    def send_batched(self, addr: Addr, parts: list[bytes]) -> None:
        """Sends messages in as many datagrams as they need."""
        free_bytes = 0
        batch = list[bytes]()
        for part in parts:
            if batch and len(part) > free_bytes:
                self.effects.append(fx.Send(addr, wire.join(batch)))
                batch = []
            if not batch:
                free_bytes = self.config.max_body_bytes - wire.HEADER_MAX_BYTES
            free_bytes -= len(part)
            batch.append(part)
        if batch:
            self.effects.append(fx.Send(addr, wire.join(batch)))

    def broadcast(self, subject: Hashable, message: wire.AnyMessage) -> None:
        """Queues a message for all members; gossip starts at once."""
        if self.ring and self.broadcasts.put(subject, wire.encode(message)):
            self._gossip_after(self.config.gossip_spacing_s)

    def broadcast_note(self, note: AgingNote) -> None:
        """Queues an application message for gossip, replacing any queued one with the same topic and subject."""
        if self.ring and self.broadcasts.put((note.topic, note.subject), note):
            self._gossip_after(self.config.gossip_spacing_s)

    def gossip(self) -> None:
        """Sends broadcasts to a few random members. Repeats after an interval while the queue isn't empty."""
        self._gossiped_at = self.now
        for node in self.random_members(self.config.gossip_fanout):
            if not len(self.broadcasts):
                return
            self.send_to_member(node, [])
        if len(self.broadcasts) and self.ring:
            self._gossip_after(self.config.gossip_interval_s)

    def _gossip_after(self, pause_s: float) -> None:
        """Schedules the next gossip round for `pause_s` after the previous round.

        In an overloaded pool the interval grows with the timeouts, because gossip about late acks would prolong the
        overload.
        """
        if self.slow:
            pause_s = self.slowness_factor() * self.config.gossip_interval_s
        self.timers.set_sooner("gossip", max(self.now, self._gossiped_at + pause_s))

    def random_members(self, count: int, *, exclude: tuple[int, ...] = ()) -> list[int]:
        """Returns the ids of up to `count` distinct random members that are neither dead nor leaving."""
        ring = self.ring
        if len(ring) <= count + len(exclude):
            chosen = [node for node in ring if node not in exclude]
            self.rng.shuffle(chosen)
            return chosen[:count]
        chosen = []
        pick = self.rng.random
        size = len(ring)
        while len(chosen) < count:
            node = ring[int(pick() * size)]
            if node not in exclude and node not in chosen:
                chosen.append(node)
        return chosen

    def addrs_of(self, member: Member) -> list[Addr]:
        """Returns the addresses to try for a member, starting with the address of its last response."""
        is_same_host = same_host(self.local.record, member.record)
        addrs = [] if member.addr is None else [member.addr]
        addrs += [
            addr for addr in member.record.addrs if addr != member.addr and is_dialable(addr, is_same_host)
        ]
        del addrs[_MAX_ADDRS_TRIED:]
        contact = self.contacts.get(member.id)
        ping_source = contact.ping_source if contact is not None else None
        if ping_source is not None and ping_source not in addrs and is_dialable(ping_source, is_same_host):
            addrs.append(ping_source)
        return addrs

    def addr_of(self, member: Member) -> Addr | None:
        """Returns the preferred address for sending to the member, or None if it has no usable address."""
        if member.addr is not None:
            return member.addr
        addrs = self.addrs_of(member)
        return addrs[0] if addrs else None

    # records

    def verified_record(self, signed: SignedRecord) -> Record | None:
        """Decodes a node's record. Returns None unless it is well formed and signed by that node. Results are cached."""
        key = signed.sig
        cached = self._verified.get(key) or self._verified_before.get(key)
        if cached is not None:
            blob, record = cached
            if blob == signed.blob:
                return record

        try:
            record = open_record(signed, self.verify)
        except RemoteError:
            record = None
        if len(self._verified) >= max(_CACHE_MIN, 2 * (len(self.members) + len(self.tombstones))):
            self._verified_before = self._verified
            self._verified = {}
        self._verified[key] = (signed.blob, record)
        return record

    def check_record(self, signed: SignedRecord, sender: int | None, addr: Addr | None) -> Record | None:
        """Returns the decoded record if it is valid for this pool, without merging it.

        Otherwise counts the reason and returns None.
        """
        record = self.verified_record(signed)
        if record is None:
            self.count("bad_record", sender, addr)
            return None
        if record.mesh != self.mesh:
            self.count("wrong_mesh", sender, addr)
            return None
        node = record.id
        pinned = self._current_record(node)
        # An id is only a prefix of the key, so a different key could have the same id.
        if pinned is not None and pinned.pub != record.pub:
            self.count("second_key", sender, addr)
            return None
        # This node refutes a record of its own past, whichever version made that record.
        if node != self.id and not self.is_compatible(record):
            # A forwarded record may be from before the node's upgrade.
            if sender == node:
                self._keep_out(record, addr)
            return None
        if node != self.id and not self.gate.admits_record(record, sender, addr):
            self.count("not_admitted", sender, addr)
            return None
        return record

    def _keep_out(self, record: Record, addr: Addr | None) -> None:
        """Records that a node runs an incompatible version, and removes its entry from before the restart, if any.

        That entry would otherwise stay alive, because the node's new process responds to probes.
        """
        node = record.id
        member = self.members.get(node)
        if member is not None:
            if member.present and not supersedes(record, member.record):
                return  # a delayed datagram, or a copy of the member's disk
            self.expel(node)
        self.count("incompatible", node, addr)
        self.kept_out[node] = (record, self.now)

    def _current_record(self, node: int) -> Record | None:
        """Returns the stored record of the given id, whether local, a member or a former member. None for an unknown id."""
        if node == self.id:
            return self.local.record
        entry = self.members.get(node) or self.tombstones.get(node)
        return entry.record if entry else None

    def merge_record(
        self, signed: SignedRecord, sender: int | None, addr: Addr | None, *, rebroadcast: bool = True
    ) -> Record | None:
        """Applies a node's signed self-description to the member table, which adds, updates or removes the node.

        Returns the decoded record, even if it is outdated and changes nothing. Returns None if it is invalid or belongs
        to another mesh. `sender` and `addr` identify the peer that forwarded the record, for reporting a refusal.
        """
        record = self.verified_record(signed)
        member = self.members.get(record.id) if record is not None else None
        # `verified_record` caches its results, so a duplicate yields the very object that is already stored.
        if member is not None and member.record is record:
            return record  # Fast path: gossip delivers each record about a dozen times.
        record = self.check_record(signed, sender, addr)
        if record is None:
            return None
        node = record.id
        if node == self.id:
            # Gossip never overwrites the local record, but a conflicting version may have to be refuted.
            if signed != self.local.signed:
                self.on_own_record(record)
            return record
        member = self.members.get(node)
        action = record_action(record, member.record if member else None, self.tombstones.get(node))
        if action is RecordAction.ADOPT:
            if member is None and len(self.members) >= self.config.max_members:
                self.count("members_full", sender, addr)
                return record
            self._apply_record(record, signed, member)
            if rebroadcast:
                self.broadcast(("record", node), wire.Update(signed))
        elif action is RecordAction.DEPART:
            self.apply_goodbye(record, signed)
        return record

    def _apply_record(self, record: Record, signed: SignedRecord, member: Member | None) -> None:
        self.changed_at = self.now
        self.tombstones.pop(record.id, None)
        self.kept_out.pop(record.id, None)
        if member is None:
            self._add_member(record, signed)
        else:
            self._update_member(member, record, signed)

    def _add_member(self, record: Record, signed: SignedRecord) -> None:
        logger.debug("pool %s: %s joined", self.mesh, record.name)
        now = self.now
        member = Member(
            record=record, signed=signed, state=record.state, since=now, last_seen=now, received=now
        )
        self.members[member.id] = member
        self.contacts[member.id] = Contact()
        self._add_to_ring(member)
        self._emit(member.id, fx.Joined(member))
        self.on_record_updated(member, True)

    def _update_member(self, member: Member, record: Record, signed: SignedRecord) -> None:
        """Replaces a member's record with a newer record, which revives a Dead member."""
        old_state = member.state
        was_dead = old_state is State.DEAD
        is_new_incarnation = record.incarnation > member.record.incarnation
        # Only a refutation has version 0, so the member hasn't restarted.
        is_same_process = record.version == 0 and not was_dead and record.addrs == member.record.addrs

        if not was_dead:
            self.hash ^= self._record_hash(member.record)
        self._unindex_addrs(member)
        if member.addr in member.record.addrs and member.addr not in record.addrs:
            member.addr = None  # The member no longer advertises this address.

        member.record = record
        member.signed = signed
        member.received = member.last_seen = self.now
        if record.state is not old_state:
            logger.debug("pool %s: %s is now %s", self.mesh, record.name, record.state.name)
            member.state = record.state
            member.since = self.now

        if was_dead:
            member.evidence = None
            member.evidence_by = ()
            member.rtt_s = None
            self.timers.cancel(("evict", member.id))
            self._add_to_ring(member)
        else:
            self.hash ^= self._record_hash(record)
            self._index_addrs(member)

        if is_new_incarnation:
            # Evidence against the previous incarnation no longer applies.
            contact = self.contacts[member.id]
            if not is_same_process:
                contact.proven_addrs.clear()
            contact.accusation_stamp = 0
            contact.all_refused_at = -inf
            contact.connect_pending.clear()
            member.suspect_since = None
        self.on_record_updated(member, is_new_incarnation)
        self._emit(member.id, fx.Changed(member, old_state, member.state, incarnation=record.incarnation))

    def _add_to_ring(self, member: Member) -> None:
        insort(self.ring, member.id)
        self.present[member.id] = member
        self.hash ^= self._record_hash(member.record)
        self._on_ring_resized()
        self._index_addrs(member)

    def _remove_from_ring(self, member: Member) -> None:
        index = bisect_left(self.ring, member.id)
        if index < len(self.ring) and self.ring[index] == member.id:
            del self.ring[index], self.present[member.id]
            self.hash ^= self._record_hash(member.record)
            self._on_ring_resized()
        self._unindex_addrs(member)
        self.udp_unreachable.pop(member.id, None)
        self.broadcasts.drop(("record", member.id))
        self.changed_at = self.now

    def _on_ring_resized(self) -> None:
        self.ring_changed = True
        self._retransmit_limit = retransmit_limit(len(self.ring) + 1, self.config)
        if not self.ring:
            self.broadcasts.clear()

    def _index_addrs(self, member: Member) -> None:
        for addr in self.addrs_of(member):
            self.index_addr(member.id, addr)

    def index_addr(self, node: int, addr: Addr) -> None:
        """Maps `addr` to `node` in the lookup table `by_addr`, until the member's record is replaced or removed."""
        self.by_addr[addr] = node
        self._indexed.setdefault(node, set()).add(addr)

    def _unindex_addrs(self, member: Member) -> None:
        for addr in self._indexed.pop(member.id, ()):
            if self.by_addr.get(addr) == member.id:
                del self.by_addr[addr]

    @staticmethod
    def _record_hash(record: Record) -> int:
        return crc32(_RECORD_KEY.pack(record.id, record.incarnation, record.version))

    # removal of members

    def apply_goodbye(self, record: Record, signed: SignedRecord) -> None:
        """Removes a member that left gracefully. A marker (tombstone) keeps it from rejoining with the same incarnation."""
        node = record.id
        self.add_tombstone(Tombstone(record, signed, Evidence.LEFT, self.now))
        self._remove(node, Evidence.LEFT, record, ())
        self.broadcast(("record", node), wire.Update(signed))

    def mark_dead(
        self, member: Member, evidence: Evidence, by: tuple[int, ...], accusations: list[wire.Accuse]
    ) -> None:
        """Marks a member as dead, and stores how it disappeared. It stays listed for a while, and is then removed."""
        logger.debug(
            "pool %s: %s is dead (%s), %s accusers", self.mesh, member.record.name, evidence, len(by)
        )
        old = member.state
        self._remove_from_ring(member)
        member.state = State.DEAD
        member.since = self.now
        member.evidence = evidence
        member.evidence_by = by
        member.suspect_since = None
        self.add_tombstone(
            Tombstone(
                member.record, member.signed, evidence, self.now, by, accusations[:_TOMBSTONE_ACCUSATIONS_MAX]
            )
        )
        self.timers.set(("evict", member.id), self.now + self.config.dead_shown_s)
        self.on_member_removed(member.id)
        incarnation = member.record.incarnation
        self._emit(member.id, fx.Changed(member, old, State.DEAD, evidence, by, incarnation))

    def evict(self, node: int) -> None:
        """Removes a dead member from the list. Its marker (tombstone) is kept, so that stale gossip can't revive it."""
        member = self.members.get(node)
        if member is not None and member.state is State.DEAD:
            self._remove(node, member.evidence or Evidence.SILENT, member.record, member.evidence_by)

    def expel(self, node: int) -> None:
        """Removes a member immediately, whatever its state, and keeps a tombstone as if the member had died.

        If the node is allowed back later, it rejoins by announcing a higher incarnation than the tombstone has.
        """
        member = self.members[node]
        if member.state is not State.DEAD:
            self.add_tombstone(Tombstone(member.record, member.signed, Evidence.SILENT, self.now))
        self._remove(node, member.evidence or Evidence.SILENT, member.record, member.evidence_by)

    def _remove(self, node: int, evidence: Evidence, record: Record, by: tuple[int, ...]) -> None:
        member = self.members.get(node)
        if member is None:
            return
        self._remove_from_ring(member)
        self.on_member_removed(node)
        logger.debug("pool %s: removed %s (%s)", self.mesh, record.name, evidence)
        del self.members[node], self.contacts[node]
        self.timers.cancel(("evict", node))
        self._emit(
            node, fx.Evicted(node, record.name, record.kind, record.mesh, evidence, record.incarnation, by)
        )

    def add_tombstone(self, tombstone: Tombstone) -> None:
        """Stores the marker of a dead or departed member, and schedules its expiry. It may come from a peer."""
        self.tombstones.pop(tombstone.record.id, None)
        if len(self.tombstones) >= self.config.max_tombstones:
            oldest = next((node for node in self.tombstones if node not in self.members), None)
            if oldest is None:
                return
            del self.tombstones[oldest]
            self.counters["tombstones_full"] += 1
        self.tombstones[tombstone.record.id] = tombstone
        self.timers.set_sooner("tombstones", tombstone.at + self.config.tombstone_s)

    def expire_tombstones(self) -> None:
        """Discards the markers of dead or departed members (tombstones) that are older than `tombstone_s`."""
        cutoff = self.now - self.config.tombstone_s
        expired = [
            node
            for node, tombstone in self.tombstones.items()
            if tombstone.at <= cutoff and node not in self.members
        ]
        for node in expired:
            del self.tombstones[node]
        if self.tombstones:
            oldest_at = min(tombstone.at for tombstone in self.tombstones.values())
            self.timers.set(
                "tombstones", max(oldest_at, cutoff + _TOMBSTONE_SWEEP_S) + self.config.tombstone_s
            )

    # this node's record

    def update_local(self, **changes: object) -> Record:
        """Signs and broadcasts a new version of this node's record."""
        old = self.local.record
        if "incarnation" not in changes:
            changes["version"] = old.version + 1
        untruncated = msgspec.structs.replace(old, **changes)
        record = truncate_to_fit(untruncated)
        if record is not untruncated:
            self.count("record_truncated")
        signed = seal_record(record, self.sign)
        self.hash ^= self._record_hash(old) ^ self._record_hash(record)
        self.local.record = record
        self.local.signed = signed
        self.local.received = self.now
        if record.state is not self.local.state:
            self.local.state = record.state
            self.local.since = self.now
        self.changed_at = self.now
        self.broadcast(("record", self.id), wire.Update(signed))
        return record

    # links and vitals

    def update_sentinels(self) -> None:
        """Selects the next few members after this node by id, which it monitors through open SSH connections.

        Emits a `Sentinels` effect if the selection has changed.
        """
        self.ring_changed = False
        sentinels: tuple[int, ...] = ()
        if self.synced and not self.leaving:
            count = min(self.config.sentinels, len(self.ring))
            start = bisect_right(self.ring, self.id)
            successors = self.ring[start : start + count] + self.ring[:count]  # wraps around
            sentinels = tuple(successors[:count])
        if sentinels != self.sentinels:
            self.sentinels = sentinels
            self.effects.append(fx.Sentinels(sentinels))

    def set_vitals(self, member: Member, vitals: Vitals | None) -> None:
        """Stores the load metrics that a member sent, for example with a ping or an ack. Ignores None."""
        if vitals is not None:
            member.vitals = vitals
            member.vitals_at = self.now
            self.mark_vitals_changed(member.id)

    def mark_vitals_changed(self, node: int) -> None:
        """Notifies the subscribers to load metrics that the metrics of `node` have changed."""
        for watcher in self.vitals_watchers:
            watcher.add(node)
