"""Probing: one member after the other, directly, and through other members if that fails."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable

import msgspec

from discovery import wire
from discovery.bounded_dict import BoundedDict
from discovery.lifecycle import State
from discovery.member import Addr, Member
from discovery.swim.ack_proof import AckProofs
from discovery.swim.member_table import MemberTable
from discovery.swim.suspicion import FailureDetector

_MAX_CLOSED_PROBES = 256
ANSWER_AGE_MAX_S = 120.0
"""Time after which a probe or hello is forgotten. A later answer says nothing about the present."""
_MAX_RELAYS = 1_024
_LATE_GRACE_S = 0.1
_MAX_LATE = 3
_UDP_MISSES_MAX = 2
"""Number of successive probes without an answer by datagram after which UDP counts as blocked; a single loss may be
chance."""
_UDP_RETRY_S = 10.0
_PROBES_AT_ONCE_MAX = 4
_MEMBERS_FOR_ANOTHER_PROBE = 6
"""Number of members for each further probe that is sent at the same time. A small pool has too few for several."""
_INTERVAL_STRETCH_MAX = 3.0
"""Greatest factor by which routine probes become rarer. Only their answers show that an overload is over."""
NONCE_BITS = 61
ATTEMPT_BITS = 2
"""Low bits of a nonce. They tell which ping of a probe an ack answers, so that the round trip is measured for that
ping."""
ATTEMPT = (1 << ATTEMPT_BITS) - 1


class Probe(msgspec.Struct):
    """A probe of one member: up to three direct pings, and one request to other members."""

    nonce: int
    """Nonce of the first ping; the later ones count up from it."""
    target: int
    sent_at: float
    ends_at: float
    addrs: list[Addr]
    routine: bool
    """True for a probe of the regular round, False for a check of a suspected member."""
    stage: int = 0
    pinged_at: list[float] = msgspec.field(default_factory=list)
    """Time of each ping."""
    helpers: list[int] = msgspec.field(default_factory=list)
    nacks: set[int] = msgspec.field(default_factory=set)
    late_count: int = 0
    """Number of times that the timeout was handled late. Then waiting datagrams are read first, and the member is
    pinged once more."""


class Relay(msgspec.Struct):
    """A probe for another member; `origin` gets the ack."""

    target: int
    origin: Addr
    nacked: bool = False


_FIRST_PROBE_WITHIN_S = 0.3
_FIRST_PROBES_PER_S = 100.0
"""Number of members of a large pool that probe a new member in one second."""


class Prober:
    """Sends probes in a random order of members, and relays probes for others."""

    def __init__(self, view: MemberTable, detector: FailureDetector, proofs: AckProofs) -> None:
        self.view, self.detector, self.proofs = view, detector, proofs
        self.probes: dict[int, Probe] = {}
        self.on_view_differs: Callable[[int], None] = lambda node: None
        """Called with the id of a member whose view differs from this node's, though neither has changed lately. Set by
        `Swim`."""
        self.on_load_request: Callable[[int, list[bytes]], None] = lambda sender, reply: None
        """Called for a load request; adds the answer to the reply. Set by `Swim`."""
        self._closed_probes = BoundedDict[int, Probe](_MAX_CLOSED_PROBES)
        self._relays: dict[int, Relay] = {}
        self._probe_order: list[int] = []
        self._calm_turns = 0

    # own probes

    def probe_next(self, due: float) -> None:
        """Probes the next members of the round, and sets the timer of the next probes. A larger pool sends several at a time
        and then waits longer: each member is probed as often, by fewer wake-ups."""
        view = self.view
        if view.is_calm or not view.ring:
            view.timers.set("tick", view.now + view.config.calm_mult * view.config.probe_interval_s)
            self._probe_calmly()
            return
        count = min(_PROBES_AT_ONCE_MAX, 1 + len(view.ring) // _MEMBERS_FOR_ANOTHER_PROBE)
        stretch = min(view.scale_timeout(1.0), _INTERVAL_STRETCH_MAX)
        interval_s = count * stretch * view.config.probe_interval_s
        view.timers.set("tick", max(due, view.now - 0.1) + interval_s)
        for _ in range(count):
            self._probe_one()

    def _probe_calmly(self) -> None:
        """Probes the next member by id, so that each one is probed in time by somebody, and every other time one of the
        round."""
        view = self.view
        if not view.ring:
            return
        node = view.ring[bisect_right(view.ring, view.id) % len(view.ring)]
        if view.contacts[node].probe_nonce is None:
            self.start_probe(node, view.members[node], routine=True)
        self._calm_turns += 1
        if self._calm_turns % 2 == 0:
            self._probe_one()

    def hurry(self) -> None:
        """Has the next probe follow within one interval."""
        self.view.timers.set_sooner("tick", self.view.now + self.view.config.probe_interval_s)

    def _probe_one(self) -> None:
        """Probes the next member. A new round has a new random order."""
        view = self.view
        for _ in range(8):
            if not self._probe_order:
                self._probe_order = list(view.ring)
                view.rng.shuffle(self._probe_order)
                if not self._probe_order:
                    return
            node = self._probe_order.pop()
            member = view.members.get(node)
            if member is not None and member.present and view.contacts[node].probe_nonce is None:
                self.start_probe(node, member, routine=True)
                return

    def add_to_order(self, node: int) -> None:
        """Puts a new member at a random place in the round, and sets the timer of its first probe. That comes soon,
        because only a node that has had an answer can be a witness when the process exits. In a large pool these first
        probes are spread over a longer time."""
        view = self.view
        self.hurry()
        self._probe_order.insert(int(view.rng.random() * (len(self._probe_order) + 1)), node)
        view.timers.set(
            ("meet", node),
            view.now + view.rng.random() * max(_FIRST_PROBE_WITHIN_S, view.n / _FIRST_PROBES_PER_S),
        )

    def probe_newcomer(self, node: int) -> None:
        """Probes a member that has never answered this node."""
        contact = self.view.contacts.get(node)
        if contact is not None and not contact.proven_addrs:
            self.ensure_probe(node, self.view.now)

    def ensure_probe(self, node: int, since: float) -> None:
        """Probes a member now, unless a probe sent at `since` or later is open."""
        view = self.view
        member = view.members.get(node)
        if member is None or not member.present:
            return
        open_nonce = view.contacts[node].probe_nonce
        if open_nonce is not None:
            if self.probes[open_nonce].sent_at >= since:
                return
            self._close_probe(self.probes[open_nonce])
        self.start_probe(node, member, routine=False)

    def start_probe(self, node: int, member: Member, *, routine: bool) -> None:
        """Starts a new probe with its first ping."""
        view, config = self.view, self.view.config
        addrs = [member.addr] if member.addr is not None else view.addrs_of(member)
        nonce = view.rng.getrandbits(NONCE_BITS) << ATTEMPT_BITS
        patience = view.probe_timeout()
        ends_at = view.now + max(view.scale_timeout(config.probe_interval_s), 2 * patience)
        probe = Probe(nonce, node, view.now, ends_at, addrs, routine)
        self.probes[nonce] = probe
        view.contacts[node].probe_nonce = nonce
        self._send_pings(probe, addrs)
        if view.contacts[node].udp_misses:
            view.ping_over_link(node, self.detector.encode_accusation(node))
        view.timers.set(("probe", nonce), view.now + patience / 2)

    def _send_pings(self, probe: Probe, addrs: list[Addr]) -> None:
        probe.pinged_at.append(self.view.now)
        parts = [
            self.encode_ping(probe.nonce + probe.stage, probe.target, accepts_mac=self.proofs.accepts_mac),
            *self.detector.encode_accusation(probe.target),
        ]
        for addr in addrs:
            self.view.send(addr, parts)

    def encode_ping(self, nonce: int, target: int, *, accepts_mac: bool) -> bytes:
        me = self.view.local
        record = me.record
        return wire.encode(
            wire.Ping(
                nonce,
                target,
                record.incarnation,
                record.version,
                self.view.hash,
                me.vitals,
                accepts_mac=accepts_mac,
                mac_bytes=wire.MAC_BYTES,
            )
        )

    def advance_probe(self, nonce: int, at: float) -> None:
        """Starts the next stage of a probe: pings to all addresses, then pings through other members, then failure."""
        view = self.view
        probe = self.probes.get(nonce)
        if probe is None:
            return
        member = view.members[probe.target]
        if probe.stage == 2:
            if view.now - at > _LATE_GRACE_S and probe.late_count < _MAX_LATE:
                probe.late_count += 1
                view.adjust_awareness(+1)
                self._send_pings(probe, probe.addrs)
                view.timers.set(("probe", nonce), view.now + view.probe_timeout())
            else:
                self._on_probe_failed(probe, member)
            return
        if probe.stage == 1 and self.detector.is_left_to_others(probe.target):
            probe.stage = 2  # no helpers and no login: the examiners have tried both
            view.timers.set(("probe", nonce), max(view.now, probe.ends_at))
            return
        timeout = view.probe_timeout()
        probe.stage += 1
        probe.addrs += [addr for addr in view.addrs_of(member) if addr not in probe.addrs]
        self._send_pings(probe, probe.addrs)
        if probe.stage == 1:
            view.timers.set(("probe", nonce), max(view.now, probe.sent_at + timeout))
            return
        probe.helpers = view.random_members(view.config.indirect_probes, exclude=(probe.target,))
        request = wire.encode(wire.PingRequest(nonce, probe.target))
        for helper in probe.helpers:
            addr = view.addr_of(view.members[helper])
            if addr is not None:
                view.send(addr, [request])
        if probe.routine and not (view.slow or view.contacts[probe.target].udp_misses):
            view.ping_over_link(probe.target, self.detector.encode_accusation(probe.target))
        view.timers.set(("probe", nonce), max(probe.ends_at, view.now + timeout / 2))

    def _on_probe_failed(self, probe: Probe, member: Member) -> None:
        self._close_probe(probe)
        if self.view.contacts[probe.target].link_answer_at >= probe.sent_at:
            self._count_udp_miss(member)
            return
        if probe.routine and not self.detector.is_left_to_others(probe.target):
            missing = len(probe.helpers) - len(probe.nacks)
            self.view.adjust_awareness(missing if probe.helpers else 1)
        self.detector.on_probe_failed(member, probe.sent_at)

    def _count_udp_miss(self, member: Member) -> None:
        """Counts a probe that got no answer by datagram though the member lives. Sets the timer of the next probe,
        which is soon at first and rarer later."""
        view, node = self.view, member.id
        contact = view.contacts[node]
        contact.udp_misses += 1
        if contact.udp_misses == _UDP_MISSES_MAX and node not in view.udp_unreachable:
            view.udp_unreachable[node] = view.now
            view.emit_changed(member)
        wait = (
            max(_UDP_RETRY_S, float(len(view.udp_unreachable)))
            if node in view.udp_unreachable
            else view.config.probe_interval_s
        )
        view.timers.set(("again", node), view.now + wait)

    def _reset_udp_misses(self, member: Member) -> None:
        """Resets the count, because the member answered by datagram."""
        view, node = self.view, member.id
        contact = view.contacts[node]
        if contact.udp_misses:
            contact.udp_misses = 0
            view.timers.cancel(("again", node))
        if view.udp_unreachable.pop(node, None) is not None:
            view.emit_changed(member)

    def _close_probe(self, probe: Probe) -> None:
        """Closes a probe, which then has no verdict. A late ack still proves life."""
        del self.probes[probe.nonce]
        self.view.timers.cancel(("probe", probe.nonce))
        contact = self.view.contacts.get(probe.target)
        if contact is not None and contact.probe_nonce == probe.nonce:
            contact.probe_nonce = None
        self._closed_probes.drop_oldest_while(lambda old: old.sent_at < self.view.now - ANSWER_AGE_MAX_S)
        self._closed_probes[probe.nonce] = probe

    def forget(self, node: int) -> None:
        """Closes the open probe of a removed member."""
        contact = self.view.contacts.get(node)
        if contact is not None and contact.probe_nonce is not None:
            self._close_probe(self.probes[contact.probe_nonce])

    def close_all_probes(self) -> None:
        """Closes all open probes, because this node slept: they prove nothing, and their answers waited here."""
        for probe in list(self.probes.values()):
            self._close_probe(probe)
            probe.pinged_at.clear()

    # messages

    def on_ping(self, m: wire.Ping, sender: int, addr: Addr, reply: list[bytes]) -> None:
        """Answers a ping with an ack, if the ping is for this node and from a member."""
        view = self.view
        if m.target != view.id:
            view.count("misdirected", sender, addr)
            return
        member = view.members.get(sender)
        if member is None:
            tomb = view.tombstones.get(sender)
            if tomb is not None and m.incarnation <= tomb.incarnation:
                reply.append(wire.encode(wire.DeadNotice(sender, tomb.incarnation)))
            return
        view.contacts[sender].ping_source = addr
        view.set_vitals(member, m.vitals)
        if m.looks:
            self.on_load_request(sender, reply)
            return
        me = view.local
        record = me.record
        statement = wire.ack_statement(view.mesh, m.nonce, view.id, record.incarnation)
        sig = self.proofs.create(statement, member.record.pub, m)
        reply.append(
            wire.encode(
                wire.Ack(m.nonce, view.id, record.incarnation, record.version, sig, view.hash, me.vitals)
            )
        )
        self._compare_versions(sender, member, m.incarnation, m.version, m.view, reply)

    def on_ack(self, m: wire.Ack, sender: int, addr: Addr, reply: list[bytes]) -> None:
        """Handles an ack: for this node's own probe it proves life; for a relayed probe it goes to the origin."""
        view = self.view
        nonce, attempt = m.nonce & ~ATTEMPT, m.nonce & ATTEMPT
        probe = self.probes.get(nonce) or self._closed_probes.get(nonce)
        if probe is None:
            relay = self._relays.get(m.nonce)
            if relay is not None and relay.target == m.node:
                del self._relays[m.nonce]
                view.timers.cancel(("relay", m.nonce))
                view.send(relay.origin, [wire.encode(m)])
            else:
                view.counters["unasked_ack"] += 1
            return
        member = view.members.get(probe.target)
        if member is None:
            return
        statement = wire.ack_statement(view.mesh, m.nonce, m.node, m.incarnation)
        if m.node != probe.target or not self.proofs.is_valid(statement, member.record.pub, m.sig):
            view.count("forged_ack", sender, addr)
            return
        asked = nonce in self.probes
        if asked:
            self._close_probe(probe)
            if probe.routine:
                view.adjust_awareness(-1)
        direct = sender == m.node and (addr in probe.addrs or addr in member.record.addrs)
        current = m.incarnation == member.record.incarnation
        if direct and attempt < len(probe.pinged_at):
            rtt = view.now - probe.pinged_at[attempt]
            if asked:
                view.add_rtt(rtt)
                self._update_rtt(member, rtt)
            else:
                self._add_late_rtt(probe.target, rtt)
        view.set_vitals(member, m.vitals)
        if sender == m.node:
            self._reset_udp_misses(member)
        elif asked and member.present:
            self._count_udp_miss(member)
        self.detector.mark_alive(probe.target, member, probe.sent_at, addr if direct and current else None)
        if sender == m.node:
            self._compare_versions(sender, member, m.incarnation, m.version, m.view, reply)

    def _add_late_rtt(self, node: int, rtt: float) -> None:
        """Counts the round trip of an answer that came too late: once in a round of probes for each member. After a
        pause a member answers many pings at once, which says nothing about this host."""
        view, contact = self.view, self.view.contacts[node]
        if view.now >= contact.late_answer_at + len(view.ring) * view.config.probe_interval_s:
            contact.late_answer_at = view.now
            view.add_rtt(rtt)

    def _update_rtt(self, member: Member, rtt: float) -> None:
        """Updates the round trip of a member. A value measured while all members were slow says little about this one,
        so it only stands until there is a better one."""
        slow = self.view.slow
        if member.rtt_s is None or member.rtt_rough:
            member.rtt_s, member.rtt_rough = rtt, slow
        elif not slow:
            member.rtt_s += (rtt - member.rtt_s) / 8

    def _compare_versions(
        self, node: int, member: Member, incarnation: int, version: int, seen: int, reply: list[bytes]
    ) -> None:
        """Compares a member's newest version and view hash with what this node knows, and adds what is missing to the
        reply."""
        view, record = self.view, member.record
        if (incarnation, version) > (record.incarnation, record.version):
            reply.append(wire.encode(wire.Want([node])))
        elif incarnation < record.incarnation:
            reply.append(wire.encode(wire.Update(member.signed)))
        elif member.state is State.DEAD:
            reply.append(wire.encode(wire.DeadNotice(node, incarnation)))
        elif seen != view.hash:
            self.on_view_differs(node)

    def on_request(self, m: wire.PingRequest, sender: int, addr: Addr, reply: list[bytes]) -> None:
        """Probes a member for another one, which gets a nack if there is no answer."""
        view = self.view
        target = view.members.get(m.target)
        where = view.addr_of(target) if target is not None else None
        if sender not in view.members or m.target == view.id:
            view.count("misdirected", sender, addr)
            return
        if where is None or len(self._relays) >= _MAX_RELAYS or m.nonce in self.probes:
            reply.append(wire.encode(wire.Nack(m.nonce)))
            return
        self._relays[m.nonce] = Relay(m.target, addr)
        ping = self.encode_ping(m.nonce, m.target, accepts_mac=False)
        view.send(where, [ping, *self.detector.encode_accusation(m.target)])
        view.timers.set(("relay", m.nonce), view.now + 0.8 * view.config.probe_timeout_s)

    def send_nack(self, nonce: int) -> None:
        relay = self._relays.get(nonce)
        if relay is None:
            return
        if relay.nacked:
            del self._relays[nonce]
            return
        relay.nacked = True
        self.view.send(relay.origin, [wire.encode(wire.Nack(nonce))])
        self.view.timers.set(("relay", nonce), self.view.now + 2 * self.view.config.probe_interval_s)

    def on_nack(self, m: wire.Nack, sender: int) -> None:
        probe = self.probes.get(m.nonce)
        if probe is not None and sender in probe.helpers:
            probe.nacks.add(sender)
