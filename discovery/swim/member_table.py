"""One node's view of the mesh: its tables, and the operations that the other parts of the engine use on them."""

from __future__ import annotations

import random
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Callable, Hashable
from math import inf
from struct import Struct as Pack
from zlib import crc32

import msgspec

from discovery import wire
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
    truncate_to_fit,
)
from discovery.swim import effects as fx
from discovery.swim.broadcasts import Broadcasts
from discovery.swim.delegate import AgingNote, Delegate
from discovery.swim.false_suspicions import FalseSuspicions
from discovery.swim.precedence import RecordAction, Tombstone, is_dialable, record_action, same_host
from discovery.swim.swim_config import SwimConfig, retransmit_limit
from discovery.swim.timers import Timers

Sign = Callable[[bytes], bytes]
Verify = Callable[[bytes, bytes, bytes], bool]

_MAX_ADDRS_TRIED = 4
_CACHE_MIN = 16
"""Least number of verified records per cache generation (there are two generations); twice the number of members
and tombstones if that is more. A record is about 1 KiB."""
_MIN_MEMBERS_FOR_MEAN = 5
"""With fewer members than this, the mean round trip says nothing about this host."""
_FALSE_SUSPICIONS_MIN = 3
"""Number of recent false suspicions from which the pool counts as overloaded."""
_RECORD_KEY = Pack(">QQQ")
_NO_ADDRS: set[Addr] = set()
"""The empty set shared by all contacts without a connect request; `FailureDetector.request_connects` replaces it."""


class Contact(msgspec.Struct):
    """Connection state between this node and one member, beyond the member's row."""

    proven_addrs: dict[Addr, float] = msgspec.field(default_factory=dict)
    """Addresses at which this process answered this node, with the time of the last answer."""
    ping_source: Addr | None = None
    """Source address of the member's last ping. It proves nothing, but behind NAT it may be the only way back."""
    probe_nonce: int | None = None
    """Nonce of this node's open probe of the member."""
    load_version: tuple[int, int] = (0, 0)
    """Incarnation and sequence number of the newest `wire.Load` of the member."""
    connect_requested_at: float = -inf
    """Time of the last `Connect` effect."""
    connect_pending: set[Addr] = msgspec.field(default_factory=lambda: _NO_ADDRS)
    """Addresses of that `Connect` without a result yet."""
    connect_addrs: set[Addr] = msgspec.field(default_factory=lambda: _NO_ADDRS)
    """All addresses of that `Connect`."""
    connect_refused: set[Addr] = msgspec.field(default_factory=lambda: _NO_ADDRS)
    all_refused_at: float = -inf
    """Time when all addresses last refused a connect, though this node is no witness for them (`is_witness`)."""
    connect_open: bool = False
    accusation_stamp: int = 0
    """Stamp of this node's newest accusation of this incarnation that isn't retracted; 0 for none."""
    accused_at: float = -inf
    link_answer_at: float = -inf
    """Time of the last answer over a link."""
    port_closed_at: float = -inf
    """Time of the last ICMP "port unreachable" for a datagram to this member."""
    retraction_at: float = -inf
    """Time when another member last retracted an accusation of this one, because it had got an answer."""
    late_answer_at: float = -inf
    """Time of the last answer to a probe that had failed, of those that count for the mean round trip."""
    udp_misses: int = 0
    """Number of successive probes without an answer by datagram, though other ways proved that the member lives."""


class MemberTable:
    """Members, tombstones, counters, timers, broadcasts and effects of the engine.

    Only this class changes a member's state. The engine sets `now` at each input.
    """

    def __init__(
        self, record: Record, sign: Sign, verify: Verify, config: SwimConfig, rng: random.Random, now: float
    ) -> None:
        self.sign, self.verify, self.config, self.rng = sign, verify, config, rng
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
        """Sets that also get ids of members with new vitals or a new answer."""
        self._indexed: dict[int, set[Addr]] = {}
        """Addresses in `by_addr` for each member. Its present addresses may be others."""
        self.by_addr: dict[Addr, int] = {}
        self.counters: Counter[str] = Counter()
        self.timers = Timers()
        self.effects: list[fx.Effect] = []
        self.broadcasts = Broadcasts()
        self.udp_unreachable: dict[int, float] = {}
        """Ids of live members that exchange no datagrams with this node, and since when."""
        self.awareness = 0
        self.mean_rtt_s = 0.0
        """Moving average of round trips to all members. On an overloaded host it is long for every member."""
        self.false_suspicions = FalseSuspicions()
        self.is_calm = False
        """True while the caller watches the hosts of the sentinels, so that few probes are needed."""
        self.synced = False
        self.leaving = False
        self.ring_changed = False
        self.changed_at = now
        """Time of the last change to the set of records. Hashes of two views are compared only when both are at rest.
        """
        self.hash = self._record_hash(record)
        self.delegate: Delegate | None = None
        self.admits: Callable[[int], bool] = lambda node: True
        """Returns False for a node whose records are refused."""
        self.on_own_record: Callable[[Record], None] = lambda record: None
        self.on_record_updated: Callable[[Member, bool], None] = lambda member, reborn: None
        self.on_member_removed: Callable[[int], None] = lambda node: None
        self._retransmit_limit = retransmit_limit(1, config)
        self._gossiped_at = -inf
        self.sentinels: tuple[int, ...] = ()
        self._verified: dict[bytes, tuple[bytes, Record | None]] = {}
        self._verified_before: dict[bytes, tuple[bytes, Record | None]] = {}

    # counters, health and timeouts

    @property
    def n(self) -> int:
        """Number of present members, this node included."""
        return len(self.ring) + 1

    def count(self, code: str, sender: int | None = None, addr: Addr | None = None) -> None:
        self.counters[code] += 1
        self.effects.append(fx.Counted(code, sender, addr))

    def scale_timeout(self, seconds: float) -> float:
        """Returns a timeout extended by this node's health score (Lifeguard): an unhealthy node gives others more time."""
        return seconds * max(self.awareness + 1, self.slowness_factor())

    def slowness_factor(self) -> float:
        """Returns the factor by which timeouts grow while all members answer slowly, or several were wrongly
        suspected; 1 otherwise."""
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
        """Returns the timeout of a direct probe in seconds: from the configuration, this node's health, and recent
        round trips."""
        config = self.config
        return max(
            self.scale_timeout(config.probe_timeout_s), min(4 * self.mean_rtt_s, config.probe_patience_max_s)
        )

    @property
    def slow(self) -> bool:
        """True if many members answer slowly, not just one: this host or the pool is overloaded, or this host is far
        from every other. More probes would make it worse."""
        return self.slowness_factor() > 1

    def add_rtt(self, rtt_s: float) -> None:
        """Adds a measured round trip to the moving average."""
        rtt_s = min(rtt_s, 1.0)
        self.mean_rtt_s += (rtt_s - self.mean_rtt_s) / 8 if self.mean_rtt_s else rtt_s

    def adjust_awareness(self, delta: int) -> None:
        """Changes the health score of this node by `delta`; 0 is healthy."""
        self.awareness = min(self.config.awareness_max - 1, max(0, self.awareness + delta))

    def emit_changed(self, member: Member) -> None:
        """Emits a `Changed` effect for a member whose state stays the same."""
        self._emit(
            member.id, fx.Changed(member, member.state, member.state, incarnation=member.record.incarnation)
        )

    def _emit(self, node: int, effect: fx.Effect) -> None:
        """Adds an effect about a member, and the member's id to the watchers' sets."""
        self.effects.append(effect)
        for watcher in self.change_watchers:
            watcher.add(node)

    # sending

    def send(self, addr: Addr, parts: list[bytes]) -> None:
        """Sends these messages in one datagram, or in several if they are too long. Free space is filled with
        broadcasts."""
        if sum(map(len, parts)) > self.config.max_body_bytes - wire.HEADER_MAX_BYTES:
            self.send_batched(addr, parts)
        else:
            self.effects.append(fx.Send(addr, self._with_broadcasts(parts)))

    def send_to_member(self, node: int, parts: list[bytes], *, dial: bool = False) -> None:
        """Sends these messages to a member; where datagrams are known to get lost, over a link as well."""
        addr = self.addr_of(self.members[node])
        if node in self.udp_unreachable:
            body = self._with_broadcasts(parts)
            self.effects.append(fx.SendOverLink(node, body, dial))
            if addr is not None:
                self.effects.append(fx.Send(addr, body))
        elif addr is not None:
            self.send(addr, parts)

    def ping_over_link(self, node: int, parts: list[bytes], *, dial: bool = True) -> None:
        """Sends messages to a member over a link, for an answer where a firewall drops only datagrams. Without
        `dial`, only an open link is used."""
        self.effects.append(fx.SendOverLink(node, self._with_broadcasts(parts), dial))

    def _with_broadcasts(self, parts: list[bytes]) -> bytes:
        """Returns one message body of these parts, with as many broadcasts as fit."""
        room = self.config.max_body_bytes - wire.HEADER_MAX_BYTES - sum(map(len, parts))
        if len(self.broadcasts):
            extra = self.broadcasts.take(room, self._retransmit_limit, self.now)
            parts = parts + extra
        return wire.join(parts)

    def send_batched(self, addr: Addr, parts: list[bytes]) -> None:
        """Sends messages in as many datagrams as they need."""
        room, batch = 0, list[bytes]()
        for part in parts:
            if batch and len(part) > room:
                self.effects.append(fx.Send(addr, wire.join(batch)))
                batch = []
            if not batch:
                room = self.config.max_body_bytes - wire.HEADER_MAX_BYTES
            room -= len(part)
            batch.append(part)
        if batch:
            self.effects.append(fx.Send(addr, wire.join(batch)))

    def broadcast(self, subject: Hashable, message: wire.AnyMessage) -> None:
        """Queues a message for all members; gossip starts at once."""
        if self.ring and self.broadcasts.put(subject, wire.encode(message)):
            self._gossip_after(self.config.gossip_spacing_s)

    def broadcast_note(self, note: AgingNote) -> None:
        """Queues a note for all members. A newer note about the same subject replaces it."""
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
        """Sets the timer of the next round. While all members are slow the pause grows as the timeouts do: else the gossip
        about their late answers keeps them slow."""
        if self.slow:
            pause_s = self.slowness_factor() * self.config.gossip_interval_s
        self.timers.set_sooner("gossip", max(self.now, self._gossiped_at + pause_s))

    def random_members(self, count: int, *, exclude: tuple[int, ...] = ()) -> list[int]:
        """Returns up to `count` different present members at random."""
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
        """Returns the addresses of a member, with the one that answered last in first place."""
        near = same_host(self.local.record, member.record)
        addrs = [] if member.addr is None else [member.addr]
        addrs += [addr for addr in member.record.addrs if addr != member.addr and is_dialable(addr, near)]
        del addrs[_MAX_ADDRS_TRIED:]
        contact = self.contacts.get(member.id)
        heard = contact.ping_source if contact is not None else None
        if heard is not None and heard not in addrs and is_dialable(heard, near):
            addrs.append(heard)
        return addrs

    def addr_of(self, member: Member) -> Addr | None:
        """Returns the first address to try, or None."""
        if member.addr is not None:
            return member.addr
        addrs = self.addrs_of(member)
        return addrs[0] if addrs else None

    # records

    def verified_record(self, signed: SignedRecord) -> Record | None:
        """Returns the record if it is well formed and signed by its subject, else None. Results are cached."""
        key = signed.sig
        held = self._verified.get(key) or self._verified_before.get(key)
        if held is not None and held[0] == signed.blob:
            return held[1]
        try:
            record = open_record(signed, self.verify)
        except RemoteError:
            record = None
        if len(self._verified) >= max(_CACHE_MIN, 2 * (len(self.members) + len(self.tombstones))):
            self._verified_before, self._verified = self._verified, {}
        self._verified[key] = (signed.blob, record)
        return record

    def check_record(self, signed: SignedRecord, sender: int | None, addr: Addr | None) -> Record | None:
        """Returns the record if it is valid and about a member of this mesh, else counts the reason and returns None.
        Changes nothing."""
        record = self.verified_record(signed)
        if record is None:
            self.count("bad_record", sender, addr)
            return None
        if record.mesh != self.mesh:
            self.count("wrong_mesh", sender, addr)
            return None
        node = record.id
        if node != self.id and not self.admits(node):
            self.count("locked_out", sender, addr)
            return None
        held = self.members.get(node)
        tomb = self.tombstones.get(node)
        pinned = (
            self.local.record if node == self.id else held.record if held else tomb.record if tomb else None
        )
        if pinned is not None and pinned.pub != record.pub:
            self.count("second_key", sender, addr)
            return None
        return record

    def merge_record(
        self, signed: SignedRecord, sender: int | None, addr: Addr | None, *, rebroadcast: bool = True
    ) -> Record | None:
        """Merges a record that came from any member. Returns None if the record is invalid or of another mesh."""
        record = self.verified_record(signed)
        held = self.members.get(record.id) if record is not None else None
        if held is not None and held.record is record:
            return record  # the current record: every member passes it on, so it comes a dozen times
        record = self.check_record(signed, sender, addr)
        if record is None:
            return None
        node = record.id
        if node == self.id:
            if signed != self.local.signed:
                self.on_own_record(record)
            return record
        held = self.members.get(node)
        action = record_action(record, held.record if held else None, self.tombstones.get(node))
        if action is RecordAction.ADOPT:
            if held is None and len(self.members) >= self.config.max_members:
                self.count("members_full", sender, addr)
                return record
            self._apply_record(record, signed, held)
            if rebroadcast:
                self.broadcast(("record", node), wire.Update(signed))
        elif action is RecordAction.DEPART:
            self.apply_goodbye(record, signed)
        return record

    def _apply_record(self, record: Record, signed: SignedRecord, held: Member | None) -> None:
        node, now = record.id, self.now
        self.changed_at = now
        self.tombstones.pop(node, None)
        if held is None:
            member = Member(
                record=record, signed=signed, state=record.state, since=now, last_seen=now, received=now
            )
            self.members[node] = member
            self.contacts[node] = Contact()
            self._add_to_ring(member)
            self._emit(node, fx.Joined(member))
            self.on_record_updated(member, True)
            return
        old = held.state
        reborn = record.incarnation > held.record.incarnation
        # Only a refutation has version 0, so the process is the one that answered before.
        is_same_process = record.version == 0 and old is not State.DEAD and record.addrs == held.record.addrs
        if old is not State.DEAD:
            self.hash ^= self._record_hash(held.record)
        self._unindex_addrs(held)
        if held.addr in held.record.addrs and held.addr not in record.addrs:
            held.addr = None
        held.record, held.signed, held.received, held.last_seen = record, signed, now, now
        if record.state is not old:
            held.state, held.since = record.state, now
        if old is State.DEAD:
            held.evidence, held.evidence_by, held.rtt_s = None, (), None
            self.timers.cancel(("evict", node))
            self._add_to_ring(held)
        else:
            self.hash ^= self._record_hash(record)
            self._index_addrs(held)
        if reborn:
            contact = self.contacts[node]
            if not is_same_process:
                contact.proven_addrs.clear()
            contact.accusation_stamp = 0
            contact.all_refused_at = -inf
            contact.connect_pending.clear()
            held.suspect_since = None
        self.on_record_updated(held, reborn)
        self._emit(node, fx.Changed(held, old, held.state, incarnation=record.incarnation))

    def _add_to_ring(self, member: Member) -> None:
        insort(self.ring, member.id)
        self.present[member.id] = member
        self.hash ^= self._record_hash(member.record)
        self._on_ring_resized()
        self._index_addrs(member)

    def _remove_from_ring(self, member: Member) -> None:
        at = bisect_left(self.ring, member.id)
        if at < len(self.ring) and self.ring[at] == member.id:
            del self.ring[at], self.present[member.id]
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
        """Enters an address into `by_addr`, until the member gets a new record or is removed."""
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
        """Removes a member that said goodbye. Its tombstone keeps this incarnation from coming back."""
        node = record.id
        self.add_tombstone(Tombstone(record, signed, Evidence.LEFT, self.now))
        self._remove(node, Evidence.LEFT, record, ())
        self.broadcast(("record", node), wire.Update(signed))

    def mark_dead(
        self, member: Member, evidence: Evidence, by: tuple[int, ...], accusations: list[wire.Accuse]
    ) -> None:
        """Marks a member Dead, with the evidence. Its row is shown for a while and then evicted."""
        old = member.state
        self._remove_from_ring(member)
        member.state, member.since = State.DEAD, self.now
        member.evidence, member.evidence_by, member.suspect_since = evidence, by, None
        self.add_tombstone(Tombstone(member.record, member.signed, evidence, self.now, by, accusations[:8]))
        self.timers.set(("evict", member.id), self.now + self.config.dead_shown_s)
        self.on_member_removed(member.id)
        incarnation = member.record.incarnation
        self._emit(member.id, fx.Changed(member, old, State.DEAD, evidence, by, incarnation))

    def evict(self, node: int) -> None:
        """Removes the row of a Dead member; the tombstone stays."""
        member = self.members.get(node)
        if member is not None and member.state is State.DEAD:
            self._remove(node, member.evidence or Evidence.SILENT, member.record, member.evidence_by)

    def expel(self, node: int) -> None:
        """Removes a member at once, whatever its state. If the node is admitted again, it refutes its tombstone."""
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
        del self.members[node], self.contacts[node]
        self.timers.cancel(("evict", node))
        self._emit(
            node, fx.Evicted(node, record.name, record.kind, record.mesh, evidence, record.incarnation, by)
        )

    def add_tombstone(self, tomb: Tombstone) -> None:
        """Stores a tombstone, made here or by another member."""
        self.tombstones.pop(tomb.record.id, None)
        if len(self.tombstones) >= self.config.max_tombstones:
            oldest = next((node for node in self.tombstones if node not in self.members), None)
            if oldest is None:
                return
            del self.tombstones[oldest]
            self.counters["tombstones_full"] += 1
        self.tombstones[tomb.record.id] = tomb
        self.timers.set_sooner("tombstones", tomb.at + self.config.tombstone_s)

    def expire_tombstones(self) -> None:
        """Drops tombstones older than `tombstone_s`."""
        limit = self.now - self.config.tombstone_s
        old = [
            node for node, tomb in self.tombstones.items() if tomb.at <= limit and node not in self.members
        ]
        for node in old:
            del self.tombstones[node]
        if self.tombstones:
            first = min(tomb.at for tomb in self.tombstones.values())
            self.timers.set("tombstones", max(first, limit + 60.0) + self.config.tombstone_s)

    # this node's record

    def update_local(self, **changes: object) -> Record:
        """Signs and broadcasts a new version of this node's record."""
        old = self.local.record
        if "incarnation" not in changes:
            changes["version"] = old.version + 1
        wanted = msgspec.structs.replace(old, **changes)
        record = truncate_to_fit(wanted)
        if record is not wanted:
            self.count("record_truncated")
        signed = seal_record(record, self.sign)
        self.hash ^= self._record_hash(old) ^ self._record_hash(record)
        self.local.record, self.local.signed, self.local.received = record, signed, self.now
        if record.state is not self.local.state:
            self.local.state, self.local.since = record.state, self.now
        self.changed_at = self.now
        self.broadcast(("record", self.id), wire.Update(signed))
        return record

    # links and vitals

    def update_sentinels(self) -> None:
        """Emits a `Sentinels` effect if the set of members to keep links to has changed."""
        self.ring_changed = False
        ring = self.ring
        count = min(self.config.sentinels, len(ring))
        start = bisect_right(ring, self.id)
        wanted = (
            ()
            if self.leaving or not self.synced
            else tuple((ring[start : start + count] + ring[:count])[:count])
        )
        if wanted != self.sentinels:
            self.sentinels = wanted
            self.effects.append(fx.Sentinels(wanted))

    def set_vitals(self, member: Member, vitals: Vitals | None) -> None:
        """Stores vitals that a member sent with a probe or an ack."""
        if vitals is not None:
            member.vitals, member.vitals_at = vitals, self.now
            self.mark_vitals_changed(member.id)

    def mark_vitals_changed(self, node: int) -> None:
        """Adds the member's id to the sets that also follow vitals."""
        for watcher in self.vitals_watchers:
            watcher.add(node)
