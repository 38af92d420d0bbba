"""SWIM's probe cycle: pings each member in turn, directly at first and then indirectly through other members."""

import logging
from bisect import bisect_left, bisect_right
from collections.abc import Callable

import msgspec

from discovery import wire
from discovery.bounded_dict import BoundedDict
from discovery.lifecycle import State
from discovery.member import Addr, Member
from discovery.swim.ack_proof import AckProofs
from discovery.swim.member_table import RTT_SMOOTHING, MemberTable
from discovery.swim.suspicion import FailureDetector

logger = logging.getLogger(__name__)

_MAX_CLOSED_PROBES = 256
RESPONSE_AGE_MAX_S = 120.0
"""Time after which the response to a probe or hello is too old to prove that the member is alive."""
_MAX_RELAYS = 1_024
_LATE_GRACE_S = 0.1
"""Lateness of a probe's timer above which this node, rather than the target, is considered slow."""
_EXTENSIONS_MAX = 3
_UDP_MISSES_MAX = 2
"""Number of successive probes without a response by datagram after which UDP counts as blocked; a single loss may be
chance."""
_UDP_RETRY_S = 10.0
_PROBES_AT_ONCE_MAX = 4
_MEMBERS_PER_EXTRA_PROBE = 6
"""Each multiple of this pool size adds one probe to the batch that is sent per tick."""
_INTERVAL_STRETCH_MAX = 3.0
"""Maximum factor by which overload extends the probe interval. Probes must continue, to detect the recovery."""
NONCE_BITS = 61
ATTEMPT_BITS = 2
"""Number of low bits of a nonce that identify the ping within its probe, for measuring the round-trip time."""
_ATTEMPT_MASK = (1 << ATTEMPT_BITS) - 1
_STAGE_DIRECT = 0
_STAGE_ALL_ADDRS = 1
_STAGE_INDIRECT = 2
_TARGET_ATTEMPTS_MAX = 8
"""Number of members that are examined to find one without a probe in flight."""
_ALONE_TICK_S = 60.0
_PULSES_PER_PROBE = 12
"""Number of pulses between two probes in idle mode. Only a probe tests both directions, and gets a signed response."""


class Probe(msgspec.Struct):
    """A probe of one member: up to three direct pings, and one round of indirect pings."""

    nonce: int
    """Nonce of the first ping; the later ones count up from it."""
    target: int
    sent_at: float
    ends_at: float
    addrs: list[Addr]
    routine: bool
    """True for a probe of the regular round, False for a check of a suspected member."""
    stage: int = _STAGE_DIRECT
    pinged_at: list[float] = msgspec.field(default_factory=list)
    """Time of each ping."""
    helpers: list[int] = msgspec.field(default_factory=list)
    """Ids of the members that were sent an indirect ping request."""
    nacks: set[int] = msgspec.field(default_factory=set)
    late_count: int = 0
    """Number of times that the probe was extended because this node handled its timeout late."""


class Relay(msgspec.Struct):
    """A ping that this node sends on behalf of the member at `origin`, whose own ping got no response."""

    target: int
    origin: Addr
    nacked: bool = False


_FIRST_PROBE_WITHIN_S = 0.3
_FIRST_PROBES_PER_S = 100.0
"""Number of members of a large pool that probe a new member in one second."""


class Prober:
    """Probes the members in random order to detect failures, and pings members on behalf of other nodes."""

    def __init__(self, view: MemberTable, detector: FailureDetector, proofs: AckProofs) -> None:
        self.view = view
        self.detector = detector
        self.proofs = proofs
        self.probes: dict[int, Probe] = {}
        self.on_view_differs: Callable[[int], None] = lambda node: None
        """Called with the id of a member whose view differs from this node's, though neither has changed lately.

        Set by `Swim`.
        """
        self.on_load_request: Callable[[int, list[bytes]], None] = lambda sender, reply: None
        """Called for a load request; adds the response to the reply. Set by `Swim`."""
        self._closed_probes = BoundedDict[int, Probe](_MAX_CLOSED_PROBES)
        self._relays: dict[int, Relay] = {}
        self._probe_order: list[int] = []
        self._pulse_count = 0

    # own probes

    def probe_next(self, due: float) -> None:
        """Probes the next members in the probe order, and schedules the next call. `due` is this call's due time.

        A large pool probes several members at once at longer intervals, which gives the same rate with fewer wake-ups.
        """
        view = self.view
        if not view.ring:  # A new member brings the next call forward.
            view.timers.set("tick", view.now + _ALONE_TICK_S)
            return
        if view.is_idle:
            view.timers.set("tick", view.now + view.config.pulse_interval_s)
            self._send_pulse()
            return
        count = min(_PROBES_AT_ONCE_MAX, 1 + len(view.ring) // _MEMBERS_PER_EXTRA_PROBE)
        stretch = min(view.scale_timeout(1.0), _INTERVAL_STRETCH_MAX)
        interval_s = count * stretch * view.config.probe_interval_s
        view.timers.set("tick", max(due, view.now - 0.1) + interval_s)
        for _ in range(count):
            self._probe_one()

    def _send_pulse(self) -> None:
        """Sends a pulse to the member with the next lower id, and now and then probes one from the random order.

        The ids wrap around, so every member has a predecessor that notices when its pulses stop.
        """
        view = self.view
        predecessor = view.ring[bisect_left(view.ring, view.id) - 1]
        addr = view.addr_of(view.members[predecessor])
        if addr is not None:
            view.send(addr, [self.encode_ping(0, predecessor, is_pulse=True)])
        if view.timers.at("pulse") is None:
            self.probe_successor()
        self._pulse_count += 1
        if self._pulse_count % _PULSES_PER_PROBE == 0:
            self._probe_one()

    def probe_successor(self) -> None:
        """Probes the member with the next higher id, from which no pulse has arrived. Does nothing outside idle mode."""
        view = self.view
        if not view.is_idle or not view.ring:
            return
        node = self._successor()
        if view.contacts[node].probe_nonce is None:
            self.start_probe(node, view.members[node], routine=True)
        self._await_pulse()

    def _successor(self) -> int:
        ring = self.view.ring
        return ring[bisect_right(ring, self.view.id) % len(ring)]

    def _await_pulse(self) -> None:
        self.view.timers.set("pulse", self.view.now + self.view.config.pulse_timeout_s)

    def schedule_probe_soon(self) -> None:
        """Schedules the next routine probe for no later than one probe interval from now."""
        self.view.timers.set_sooner("tick", self.view.now + self.view.config.probe_interval_s)

    def _probe_one(self) -> None:
        """Probes the next member in the random probe order, which is reshuffled after each pass."""
        view = self.view
        for _ in range(_TARGET_ATTEMPTS_MAX):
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
        """Inserts a new member at a random position in the probe order, and schedules an early first probe.

        The early probe confirms the member's address. Only at a confirmed address does a refused connection later show
        that the member has exited. A large pool spreads these first probes over a longer time.
        """
        view = self.view
        self.schedule_probe_soon()
        position = int(view.rng.random() * (len(self._probe_order) + 1))
        self._probe_order.insert(position, node)
        window_s = max(_FIRST_PROBE_WITHIN_S, view.n / _FIRST_PROBES_PER_S)
        view.timers.set(("first_probe", node), view.now + view.rng.random() * window_s)

    def probe_newcomer(self, node: int) -> None:
        """Probes a member that has never responded to this node."""
        contact = self.view.contacts.get(node)
        if contact is not None and not contact.proven_addrs:
            self.ensure_probe(node, self.view.now)

    def ensure_probe(self, node: int, since: float) -> None:
        """Probes a member now, unless a probe sent at or after the time `since` is still awaiting its ack."""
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
        """Starts to probe a member: sends the first ping, and sets the timer for the next attempt.

        `routine` is True for a probe of the periodic cycle, and False for an extra probe.
        """
        view = self.view
        config = self.view.config
        addrs = [member.addr] if member.addr is not None else view.addrs_of(member)
        nonce = view.rng.getrandbits(NONCE_BITS) << ATTEMPT_BITS
        timeout_s = view.probe_timeout()
        ends_at = view.now + max(view.scale_timeout(config.probe_interval_s), 2 * timeout_s)
        probe = Probe(nonce, node, view.now, ends_at, addrs, routine)
        self.probes[nonce] = probe
        view.contacts[node].probe_nonce = nonce
        self._send_pings(probe, addrs)
        if view.contacts[node].udp_misses:
            view.ping_over_link(node, self.detector.encode_accusation(node))
        view.timers.set(("probe", nonce), view.now + timeout_s / 2)

    def _send_pings(self, probe: Probe, addrs: list[Addr]) -> None:
        probe.pinged_at.append(self.view.now)
        parts = [
            self.encode_ping(probe.nonce + probe.stage, probe.target, accepts_mac=self.proofs.accepts_mac),
            *self.detector.encode_accusation(probe.target),
        ]
        for addr in addrs:
            self.view.send(addr, parts)

    def encode_ping(
        self, nonce: int, target: int, *, accepts_mac: bool = False, is_pulse: bool = False
    ) -> bytes:
        local = self.view.local
        record = local.record
        return wire.encode(
            wire.Ping(
                nonce,
                target,
                record.incarnation,
                record.version,
                self.view.hash,
                local.vitals,
                accepts_mac=accepts_mac,
                is_pulse=is_pulse,
            )
        )

    def advance_probe(self, nonce: int, at: float) -> None:
        """Starts the next stage of a probe: pings to all addresses, then pings through other members, then failure."""
        view = self.view
        probe = self.probes.get(nonce)
        if probe is None:
            return
        member = view.members[probe.target]
        if probe.stage == _STAGE_INDIRECT:
            self._on_probe_timeout(probe, member, at)
            return
        if probe.stage == _STAGE_ALL_ADDRS and self.detector.is_left_to_others(probe.target):
            # Other members have already tried indirect pings and an SSH link.
            probe.stage = _STAGE_INDIRECT
            view.timers.set(("probe", nonce), max(view.now, probe.ends_at))
            return

        timeout_s = view.probe_timeout()
        probe.stage += 1
        probe.addrs += [addr for addr in view.addrs_of(member) if addr not in probe.addrs]
        self._send_pings(probe, probe.addrs)
        if probe.stage == _STAGE_ALL_ADDRS:
            view.timers.set(("probe", nonce), max(view.now, probe.sent_at + timeout_s))
        else:
            self._ping_indirectly(probe)
            view.timers.set(("probe", nonce), max(probe.ends_at, view.now + timeout_s / 2))

    def _ping_indirectly(self, probe: Probe) -> None:
        """Asks random members to ping the probe's target. A periodic probe also pings the target over SSH."""
        view = self.view
        probe.helpers = view.random_members(view.config.indirect_probes, exclude=(probe.target,))
        logger.debug("no ack from %016x: pinging through %s members", probe.target, len(probe.helpers))
        request = wire.encode(wire.PingRequest(probe.nonce, probe.target))
        for helper in probe.helpers:
            addr = view.addr_of(view.members[helper])
            if addr is not None:
                view.send(addr, [request])
        # A login would add to an overload. After UDP misses, `start_probe` has already used the link.
        if probe.routine and not (view.slow or view.contacts[probe.target].udp_misses):
            view.ping_over_link(probe.target, self.detector.encode_accusation(probe.target))

    def _on_probe_timeout(self, probe: Probe, member: Member, due_at: float) -> None:
        view = self.view
        if view.now - due_at > _LATE_GRACE_S and probe.late_count < _EXTENSIONS_MAX:
            # This node is slow, so the ack may be waiting unread in its socket.
            logger.debug("extending the probe of %s, because its timer ran late", member.record.name)
            probe.late_count += 1
            view.adjust_awareness(+1)
            self._send_pings(probe, probe.addrs)
            view.timers.set(("probe", probe.nonce), view.now + view.probe_timeout())
        else:
            self._on_probe_failed(probe, member)

    def _on_probe_failed(self, probe: Probe, member: Member) -> None:
        self._close_probe(probe)
        if self.view.contacts[probe.target].link_response_at >= probe.sent_at:
            self._count_udp_miss(member)
            return
        if probe.routine and not self.detector.is_left_to_others(probe.target):
            # Lifeguard: missing nacks suggest that the problem is on this node's side.
            missing_nacks = len(probe.helpers) - len(probe.nacks)
            self.view.adjust_awareness(missing_nacks if probe.helpers else 1)
        self.detector.on_probe_failed(member, probe.sent_at)

    def _count_udp_miss(self, member: Member) -> None:
        """Counts a probe of a live member that got no direct UDP ack, and schedules a retry.

        Retries become less frequent once the member counts as unreachable by UDP.
        """
        view = self.view
        node = member.id
        contact = view.contacts[node]
        contact.udp_misses += 1
        if contact.udp_misses == _UDP_MISSES_MAX and node not in view.udp_unreachable:
            logger.debug("%s is alive, but unreachable by UDP", member.record.name)
            view.udp_unreachable[node] = view.now
            view.emit_changed(member)
        if node in view.udp_unreachable:
            # With many such members, this amounts to one retry per second in total.
            retry_s = max(_UDP_RETRY_S, float(len(view.udp_unreachable)))
        else:
            retry_s = view.config.probe_interval_s
        view.timers.set(("udp_retry", node), view.now + retry_s)

    def _reset_udp_misses(self, member: Member) -> None:
        """Marks a member as reachable by UDP, after a direct ack."""
        view = self.view
        node = member.id
        contact = view.contacts[node]
        if contact.udp_misses:
            contact.udp_misses = 0
            view.timers.cancel(("udp_retry", node))
        if view.udp_unreachable.pop(node, None) is not None:
            logger.debug("%s is reachable by UDP again", member.record.name)
            view.emit_changed(member)

    def _close_probe(self, probe: Probe) -> None:
        """Stops a probe without counting it as failed. A late ack still marks the member as alive."""
        del self.probes[probe.nonce]
        self.view.timers.cancel(("probe", probe.nonce))
        contact = self.view.contacts.get(probe.target)
        if contact is not None and contact.probe_nonce == probe.nonce:
            contact.probe_nonce = None
        self._closed_probes.drop_oldest_while(lambda old: old.sent_at < self.view.now - RESPONSE_AGE_MAX_S)
        self._closed_probes[probe.nonce] = probe

    def forget(self, node: int) -> None:
        """Closes the open probe of a removed member."""
        contact = self.view.contacts.get(node)
        if contact is not None and contact.probe_nonce is not None:
            self._close_probe(self.probes[contact.probe_nonce])

    def close_all_probes(self) -> None:
        """Abandons all probes after a pause of this process, which invalidates their timeouts and round-trip times."""
        for probe in list(self.probes.values()):
            self._close_probe(probe)
            probe.pinged_at.clear()

    # messages

    def on_ping(self, message: wire.Ping, sender: int, addr: Addr, reply: list[bytes]) -> None:
        """Responds to a ping with an ack, if the ping is addressed to this node and comes from a member."""
        view = self.view
        if message.target != view.id:
            view.count("misdirected", sender, addr)
            return
        member = view.members.get(sender)
        if member is None:
            tombstone = view.tombstones.get(sender)
            if tombstone is not None and message.incarnation <= tombstone.incarnation:
                reply.append(wire.encode(wire.DeadNotice(sender, tombstone.incarnation)))
            return
        view.contacts[sender].ping_source = addr
        view.set_vitals(member, message.vitals)
        if message.looks:  # a load request
            self.on_load_request(sender, reply)
            return
        if not message.is_pulse:
            reply.append(self._encode_ack(message, member))
        elif view.is_idle and member.present and sender == self._successor():
            self._await_pulse()
        self._compare_versions(sender, member, message.incarnation, message.version, message.view, reply)

    def _encode_ack(self, ping: wire.Ping, member: Member) -> bytes:
        view = self.view
        local = view.local
        record = local.record
        statement = wire.ack_statement(view.mesh, ping.nonce, view.id, record.incarnation)
        sig = self.proofs.create(statement, member.record.pub, ping)
        return wire.encode(
            wire.Ack(ping.nonce, view.id, record.incarnation, record.version, sig, view.hash, local.vitals)
        )

    def on_ack(self, message: wire.Ack, sender: int, addr: Addr, reply: list[bytes]) -> None:
        """Handles an ack: marks the member as alive, or forwards the ack if it belongs to an indirect ping."""
        view = self.view
        nonce = message.nonce & ~_ATTEMPT_MASK
        probe = self.probes.get(nonce) or self._closed_probes.get(nonce)
        if probe is None:
            self._forward_ack(message)
            return
        member = view.members.get(probe.target)
        if member is None:
            return
        statement = wire.ack_statement(view.mesh, message.nonce, message.node, message.incarnation)
        if message.node != probe.target or not self.proofs.is_valid(
            statement, member.record.pub, message.sig
        ):
            view.count("forged_ack", sender, addr)
            return

        is_on_time = nonce in self.probes
        if is_on_time:
            self._close_probe(probe)
            if probe.routine:
                view.adjust_awareness(-1)
        view.set_vitals(member, message.vitals)

        if sender == message.node:
            self._on_direct_ack(message, probe, member, addr, is_on_time)
            self._compare_versions(sender, member, message.incarnation, message.version, message.view, reply)
        else:
            # An indirect ack arrived first, so the direct path may be blocked.
            if is_on_time and member.present:
                self._count_udp_miss(member)
            self.detector.mark_alive(probe.target, member, probe.sent_at, None)

    def _forward_ack(self, ack: wire.Ack) -> None:
        """Forwards an ack to the member that requested the indirect ping, or counts the ack as unsolicited."""
        relay = self._relays.get(ack.nonce)
        if relay is None or relay.target != ack.node:
            self.view.counters["unasked_ack"] += 1
            return
        del self._relays[ack.nonce]
        self.view.timers.cancel(("relay", ack.nonce))
        self.view.send(relay.origin, [wire.encode(ack)])

    def _on_direct_ack(
        self, ack: wire.Ack, probe: Probe, member: Member, addr: Addr, is_on_time: bool
    ) -> None:
        """Records the round-trip time and the source address of an ack from the probed member itself."""
        attempt = ack.nonce & _ATTEMPT_MASK
        is_expected_addr = addr in probe.addrs or addr in member.record.addrs
        if is_expected_addr and attempt < len(probe.pinged_at):
            rtt_s = self.view.now - probe.pinged_at[attempt]
            if is_on_time:
                self.view.add_rtt(rtt_s)
                self._update_rtt(member, rtt_s)
            else:
                self._add_late_rtt(probe.target, rtt_s)

        self._reset_udp_misses(member)
        is_addr_proven = is_expected_addr and ack.incarnation == member.record.incarnation
        self.detector.mark_alive(probe.target, member, probe.sent_at, addr if is_addr_proven else None)

    def _add_late_rtt(self, node: int, rtt_s: float) -> None:
        """Adds a late ack to the mean round-trip time, at most once per member and probe round.

        A member that was paused sends many late acks at once, which must not look like an overload of this host.
        """
        view = self.view
        contact = self.view.contacts[node]
        if view.now >= contact.late_ack_at + len(view.ring) * view.config.probe_interval_s:
            contact.late_ack_at = view.now
            view.add_rtt(rtt_s)

    def _update_rtt(self, member: Member, rtt_s: float) -> None:
        """Updates a member's smoothed round-trip time.

        A sample taken during an overload is provisional: it is used only while no reliable sample exists.
        """
        is_slow = self.view.slow
        if member.rtt_s is None or member.is_rtt_provisional:
            member.rtt_s = rtt_s
            member.is_rtt_provisional = is_slow
        elif not is_slow:
            member.rtt_s += (rtt_s - member.rtt_s) / RTT_SMOOTHING

    def _compare_versions(
        self, node: int, member: Member, incarnation: int, version: int, view_hash: int, reply: list[bytes]
    ) -> None:
        """Detects missed gossip from the version numbers in a member's ping or ack, and starts the repair.

        If the stored record of the member disagrees with `incarnation` and `version`, or the member is marked dead, a
        request or correction is appended to `reply`. Otherwise, a different `view_hash` (the hash of the sender's
        member table) can trigger a full state sync.
        """
        view = self.view
        record = member.record
        if (incarnation, version) > (record.incarnation, record.version):
            reply.append(wire.encode(wire.Want([node])))
        elif incarnation < record.incarnation:
            reply.append(wire.encode(wire.Update(member.signed)))
        elif member.state is State.DEAD:
            reply.append(wire.encode(wire.DeadNotice(node, incarnation)))
        elif view_hash != view.hash:
            self.on_view_differs(node)

    def on_ping_request(self, message: wire.PingRequest, sender: int, addr: Addr, reply: list[bytes]) -> None:
        """Pings a member on behalf of `sender` (SWIM's ping-req), and schedules a nack in case no ack arrives."""
        view = self.view
        target = view.members.get(message.target)
        target_addr = view.addr_of(target) if target is not None else None
        if sender not in view.members or message.target == view.id:
            view.count("misdirected", sender, addr)
            return
        if target_addr is None or len(self._relays) >= _MAX_RELAYS or message.nonce in self.probes:
            reply.append(wire.encode(wire.Nack(message.nonce)))
            return
        self._relays[message.nonce] = Relay(message.target, addr)
        ping = self.encode_ping(message.nonce, message.target)
        view.send(target_addr, [ping, *self.detector.encode_accusation(message.target)])
        view.timers.set(("relay", message.nonce), view.now + 0.8 * view.config.probe_timeout_s)

    def send_nack(self, nonce: int) -> None:
        """Tells the requester of an indirect ping that the target hasn't responded in time.

        A late ack is still forwarded for two probe intervals. A timer then calls this again, to discard the request.
        """
        relay = self._relays.get(nonce)
        if relay is None:
            return
        if relay.nacked:
            del self._relays[nonce]
            return
        relay.nacked = True
        self.view.send(relay.origin, [wire.encode(wire.Nack(nonce))])
        self.view.timers.set(("relay", nonce), self.view.now + 2 * self.view.config.probe_interval_s)

    def on_nack(self, message: wire.Nack, sender: int) -> None:
        probe = self.probes.get(message.nonce)
        if probe is not None and sender in probe.helpers:
            probe.nacks.add(sender)
