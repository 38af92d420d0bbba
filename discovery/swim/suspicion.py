"""The failure detector: tracks suspicions, and declares members dead.

An accusation (a signed suspect message) never kills a member by itself, and only makes this node run its own check. A
malicious member can therefore cause extra checks, but no false deaths. There are two verdicts:

- `exited`: enough members report refused TCP connections, and this node's own check doesn't contradict them.
- `silent`: the suspicion timeout has expired, and this node's final probe has failed.
"""

import logging
from collections.abc import Callable
from math import inf

import msgspec

from discovery import wire
from discovery.bounded_dict import BoundedDict
from discovery.lifecycle import Evidence, State
from discovery.member import Addr, Member
from discovery.swim import effects as fx
from discovery.swim.member_table import Contact, MemberTable
from discovery.swim.precedence import is_witness
from discovery.swim.refutation import Refuter
from discovery.swim.swim_config import refusals_needed, suspicion_timeout_s

logger = logging.getLogger(__name__)

_MAX_STAMPS = 8_192
_ACCUSATIONS_MAX = 16
_CONNECT_TIMEOUT_S = 5.0
_CONNECT_SPACING_S = 0.5
_REFUSAL_FRESH_S = 1.0
_PROVEN_ADDRS_MAX = 8
_ACCUSATIONS_FORWARDED = 2
_EPSILON_S = 1e-6
"""Tolerance for rounding errors when a deadline is compared with the current time."""
_REFUSALS_BROADCAST = 3
_UDP_ACK_TIMEOUT_S = 0.15
"""Time to wait for a UDP ack after refused TCP connections, which a firewall may cause for a live process.

There is no wait if the UDP port is closed too.
"""
_VERDICT_DELAY_S = 0.01
"""Delay between the end of the final probe and the verdict."""
_EXAMINERS = 8.0
"""Average number of members, besides the accusers, that fully check a suspect.

Examiners probe the suspect at once, directly, indirectly and over a new SSH link. Other members only ping it before
their verdict, because logins from all members would keep a busy suspect from refuting.
"""


class Suspicion(msgspec.Struct):
    """The state of a suspicion that a member has failed. It applies to one incarnation; times are monotonic seconds."""

    target: int
    incarnation: int
    started: float
    """Time from which the suspicion timeout counts."""
    accusations: dict[int, wire.Accuse] = msgspec.field(default_factory=dict)
    """Accusations by accuser, this node's own included."""
    refusal_at: float = -inf
    """Time of the latest report of a refused connection. Only a probe that was sent later can clear the suspicion."""
    failed_probe_at: float = -inf
    """Time at which this node's newest failed probe was sent."""
    refused_here: bool = False
    """True if the suspect refused this node's own TCP connections."""
    open_here: bool = False
    """True if the suspect accepted a TCP connection from this node."""
    final_probe_at: float = inf
    """Time at which the last probe before the verdict was sent, or infinity until then."""
    is_examiner: bool = False
    """True if this node has accused the suspect, or is in the random sample of `_EXAMINERS`."""
    link_ping_at: float = -inf
    """Time of the fallback ping over an SSH link. The verdict `silent` waits for the response."""
    expires: float = inf
    slowness: float = 1.0
    """Factor by which the timeout in `expires` is stretched."""


class FailureDetector:
    """Tracks suspected members, and clears them or declares them dead."""

    def __init__(self, view: MemberTable, refuter: Refuter) -> None:
        self.view = view
        self._refuter = refuter
        self.suspicions: dict[int, Suspicion] = {}
        self.ensure_probe: Callable[[int, float], None] = lambda node, since: None
        """Starts a probe of a member, unless a probe sent since the given time is open.

        `Swim` sets this to `Prober.ensure_probe`.
        """
        self._accusation_stamps = BoundedDict[tuple[int, int, int], int](_MAX_STAMPS)
        """Highest sequence number received, by (target, incarnation, accuser)."""
        self._retraction_stamps = BoundedDict[tuple[int, int, int], int](_MAX_STAMPS)
        self._stamp = min(view.local.record.incarnation, 2**40) << 20
        """Sequence number of this node's last accusation.

        It starts from the incarnation, to keep growing across restarts.
        """

    # own probes

    def is_updating(self, member: Member) -> bool:
        """Returns True if the member must not be suspected, because it announced an update and is within its deadline."""
        record = member.record
        config = self.view.config
        if member.state is not State.UPDATING or record.deadline_ms is None:
            return False
        return self.view.now < member.received + min(record.deadline_ms / 1000, config.update_deadline_max_s)

    def on_probe_failed(self, member: Member, sent_at: float) -> None:
        """Suspects `member` after a probe that was sent to it has timed out, and declares it dead once that is due."""
        if not member.present or self.is_updating(member):
            return
        # A retraction shows that the member responded to another node after this probe was sent.
        if sent_at < self.view.contacts[member.id].retraction_at and member.id not in self.suspicions:
            return
        suspicion = self.suspicions.get(member.id) or self._open_suspicion(member, probed=True)
        suspicion.failed_probe_at = sent_at
        needs_confirmation = len(suspicion.accusations) <= self.view.config.confirmations
        if needs_confirmation and self.view.id not in suspicion.accusations:
            self._accuse(member, suspicion, [])
            if not suspicion.is_examiner:
                suspicion.is_examiner = True
                suspicion.link_ping_at = -inf  # Ping again, this time with a new link if needed.
            self.ping_over_link(member.id)
        if self._conclude_exited(member, suspicion):
            return
        is_due = self.view.now >= self._silence_verdict_at(suspicion) - _EPSILON_S
        if is_due and sent_at >= suspicion.final_probe_at:
            self._conclude_silent(member, suspicion)

    def _accuse(self, member: Member, suspicion: Suspicion, refused: list[Addr]) -> None:
        """Signs and gossips a report that `member` may have failed. `refused` has the addresses that refused connections."""
        view = self.view
        logger.debug("accusing %s, refused at %s addresses", member.record.name, len(refused))
        self._stamp += 1
        statement = wire.accuse_statement(
            view.mesh, member.id, suspicion.incarnation, view.id, self._stamp, refused
        )
        accusation = wire.Accuse(
            target=member.id,
            incarnation=suspicion.incarnation,
            accuser=view.id,
            stamp=self._stamp,
            refused=refused,
            sig=view.sign(statement),
        )
        suspicion.accusations[view.id] = accusation
        contact = view.contacts[member.id]
        contact.accusation_stamp = self._stamp
        contact.accused_at = view.now
        view.broadcast(("accuse", member.id, view.id), accusation)
        self._update_timeout(member, suspicion)

    def _open_suspicion(self, member: Member, *, probed: bool) -> Suspicion:
        """Starts to suspect a member.

        If a failed probe is the cause (`probed`), the timeout is backdated by one probe interval, to the start of that
        probe.
        """
        view = self.view
        started = view.now - view.config.probe_interval_s if probed else view.now
        is_examiner = view.rng.random() * view.n < _EXAMINERS
        suspicion = Suspicion(member.id, member.record.incarnation, started, is_examiner=is_examiner)
        self.suspicions[member.id] = suspicion
        logger.debug("suspecting %s (examiner: %s)", member.record.name, is_examiner)
        if view.is_idle:
            # Idle mode makes `last_seen` stale. The member's predecessor would have detected an earlier failure.
            member.last_seen = max(member.last_seen, started - view.config.pulse_timeout_s)
        member.suspect_since = view.now
        view.emit_changed(member)
        self._update_timeout(member, suspicion)
        view.timers.set_sooner("review", view.now + view.config.probe_interval_s)
        return suspicion

    def review_timeouts(self) -> None:
        """Recomputes the timeouts of all suspected members, which grow when an overload begins and shrink when it ends."""
        view = self.view
        slowness = view.slowness_factor()
        for suspicion in self.suspicions.values():
            if suspicion.slowness != slowness:
                self._update_timeout(view.members[suspicion.target], suspicion)
        if self.suspicions:
            view.timers.set("review", view.now + view.config.probe_interval_s)

    def _update_timeout(self, member: Member, suspicion: Suspicion) -> None:
        """Recomputes when a suspected member may be declared dead, and reschedules the suspicion's timers.

        The timeout shrinks as more members confirm the suspicion. A final probe is sent one probe interval before it.
        """
        view = self.view
        confirmed = min(max(0, len(suspicion.accusations) - 1), view.config.confirmations)
        suspicion.slowness = view.slowness_factor()
        timeout_s = suspicion.slowness * suspicion_timeout_s(view.n, confirmed, view.config)
        suspicion.expires = suspicion.started + timeout_s
        if suspicion.link_ping_at == -inf:
            # Ping late, because most suspects refute first, but early enough for the shortest possible timeout.
            shortest_s = suspicion_timeout_s(view.n, view.config.confirmations, view.config)
            at = suspicion.started + suspicion.slowness * (shortest_s - view.config.link_timeout_s)
            view.timers.set(("link_ping", member.id), max(view.now, at))
        if suspicion.final_probe_at == inf:
            at = max(view.now, suspicion.expires - view.scale_timeout(view.config.probe_interval_s))
            view.timers.set(("suspect", member.id), at)
        else:
            view.timers.set_sooner(
                ("suspect", member.id), max(view.now, suspicion.expires + _VERDICT_DELAY_S)
            )

    def ping_over_link(self, node: int) -> None:
        """Pings a suspected member over SSH, once per suspicion, and includes the suspect message to refute.

        This must happen before an unresponsive member is declared dead, because many firewalls drop only UDP.
        """
        suspicion = self.suspicions.get(node)
        if suspicion is not None and suspicion.link_ping_at == -inf:
            suspicion.link_ping_at = self.view.now
            self.view.ping_over_link(node, self.encode_accusation(node), dial=suspicion.is_examiner)

    def is_left_to_others(self, node: int) -> bool:
        """Returns True if `node` is suspected, but this node isn't one of the few that check it thoroughly.

        Only the members that raised the suspicion, and a random sample of others, ping it indirectly and open an SSH
        connection to it.
        """
        suspicion = self.suspicions.get(node)
        return suspicion is not None and not suspicion.is_examiner

    def _silence_verdict_at(self, suspicion: Suspicion) -> float:
        """Returns the earliest time at which an unresponsive member may be declared dead.

        Both the suspicion and the fallback ping over SSH must have timed out by then.
        """
        return max(suspicion.expires, suspicion.link_ping_at + self.view.config.link_timeout_s)

    def start_final_probe(self, node: int) -> None:
        """Sends a last probe to a suspected member, or declares it dead if that probe has failed and the timeout is over."""
        member = self.view.members.get(node)
        suspicion = self.suspicions.get(node)
        if member is None or suspicion is None:
            return
        now = self.view.now
        suspicion.final_probe_at = min(suspicion.final_probe_at, now)
        self.ensure_probe(node, suspicion.final_probe_at)
        verdict_at = self._silence_verdict_at(suspicion)
        if suspicion.failed_probe_at < suspicion.final_probe_at:
            verdict_at = max(verdict_at, now + self.view.scale_timeout(self.view.config.probe_interval_s))
        elif now >= verdict_at:
            self._conclude_silent(member, suspicion)
            return
        self.view.timers.set(("suspect", node), verdict_at + _VERDICT_DELAY_S)

    # verdicts

    def _conclude_silent(self, member: Member, suspicion: Suspicion) -> None:
        by = tuple(sorted({*suspicion.accusations, self.view.id}))
        self.view.mark_dead(member, Evidence.SILENT, by, list(suspicion.accusations.values()))
        own_accusation = suspicion.accusations.get(self.view.id)
        if own_accusation is not None:
            # Repeat the accusation, because a member that missed it has a much longer timeout.
            self.view.broadcast(("accuse", member.id, self.view.id), own_accusation)

    def _has_enough_refusals(self, suspicion: Suspicion) -> bool:
        refusals = sum(1 for each in suspicion.accusations.values() if each.refused)
        return refusals >= refusals_needed(len(self.view.ring))

    def _conclude_exited(self, member: Member, suspicion: Suspicion) -> bool:
        """Declares the member dead if refused connections prove that its process exited. Returns True if so."""
        if suspicion.open_here or not self._has_enough_refusals(suspicion):
            return False
        refusals = [each for each in suspicion.accusations.values() if each.refused]
        # Reports of other members count only after this node's own connection or probe has failed.
        if not suspicion.refused_here and suspicion.failed_probe_at < suspicion.refusal_at:
            return False
        ack_timeout_s = max(_UDP_ACK_TIMEOUT_S, 2 * (member.rtt_s or 0.0))
        is_udp_port_closed = self.view.contacts[member.id].port_closed_at >= member.last_seen
        if not is_udp_port_closed and self.view.now < suspicion.refusal_at + ack_timeout_s - _EPSILON_S:
            self.view.timers.set(("exit", member.id), suspicion.refusal_at + ack_timeout_s)
            return False
        for accusation in refusals[:_REFUSALS_BROADCAST]:
            self.view.broadcast(("accuse", member.id, accusation.accuser), accusation)
        self.view.mark_dead(
            member, Evidence.EXITED, tuple(sorted(each.accuser for each in refusals)), refusals
        )
        return True

    def recheck_exited(self, node: int) -> None:
        """Declares a member dead if it refused TCP connections, and has sent no UDP ack during the grace period."""
        member = self.view.members.get(node)
        suspicion = self.suspicions.get(node)
        if member is not None and suspicion is not None and member.present:
            self._conclude_exited(member, suspicion)

    def forget(self, node: int) -> None:
        """Stops suspecting a member that was removed from the pool.

        If only one peer remains, any suspicion of that peer is re-evaluated: with no third node to confirm it, this
        node's refused connection is now enough to declare the peer dead.
        """
        self._close_suspicion(node)
        if len(self.view.ring) == 1:
            for suspicion in list(self.suspicions.values()):
                member = self.view.members.get(suspicion.target)
                if member is not None and member.present:
                    self._conclude_exited(member, suspicion)

    def _close_suspicion(self, node: int) -> Suspicion | None:
        suspicion = self.suspicions.pop(node, None)
        if suspicion is not None:
            for kind in ("suspect", "link_ping", "examine", "exit"):
                self.view.timers.cancel((kind, node))
        return suspicion

    def _clear_suspicion(self, node: int) -> Suspicion | None:
        """Stops suspecting a member that proved to be alive, and stops gossiping the suspect messages about it.

        Returns the ended suspicion, or None if there was none.
        """
        suspicion = self._close_suspicion(node)
        if suspicion is None:
            return None
        logger.debug("no longer suspecting %016x", node)
        for accuser in suspicion.accusations:
            self.view.broadcasts.drop(("accuse", node, accuser))
        if suspicion.refusal_at == -inf:  # else the process had exited, and has restarted
            self.view.false_suspicions.add(node, suspicion.accusations, self.view.now)
        return suspicion

    # accusations of others

    def on_accusation(self, accusation: wire.Accuse, sender: int | None, addr: Addr | None) -> None:
        """Verifies, rebroadcasts and applies a report that a member may have failed. `sender` may have only forwarded it."""
        view = self.view
        if accusation.target == view.id:
            self._refuter.on_claim_about_local(accusation.incarnation, sender, addr)
            return
        member = view.members.get(accusation.target)
        key = (accusation.target, accusation.incarnation, accusation.accuser)
        is_duplicate = self._accusation_stamps.get(key, -1) >= accusation.stamp
        if member is None or is_duplicate or not self._is_relevant(accusation, member):
            return

        accuser = view.members.get(accusation.accuser)
        if accuser is None or not accuser.present:
            view.count("unknown_accuser", sender, addr)
            return
        statement = wire.accuse_statement(view.mesh, *key, accusation.stamp, accusation.refused)
        if not view.verify(accuser.record.pub, statement, accusation.sig):
            view.count("forged_accusation", sender, addr)
            return
        if self.is_updating(member):
            logger.debug("ignoring an accusation of %s, which is updating", member.record.name)
            return

        self._accusation_stamps[key] = accusation.stamp
        if not all(is_witness(refused, accuser.record, member.record) for refused in accusation.refused):
            view.count("no_witness", sender, addr)
            return
        view.broadcast(("accuse", accusation.target, accusation.accuser), accusation)
        # Gossip may deliver a retraction before its accusation.
        if self._retraction_stamps.get(key, -1) < accusation.stamp:
            self._add_accusation(member, accusation)

    def _is_relevant(self, accusation: wire.Accuse, member: Member) -> bool:
        """Returns True if an accusation could affect the member's state, so that its signature is worth verifying."""
        if accusation.accuser == self.view.id or accusation.accuser == accusation.target:
            return False
        if not member.present or accusation.incarnation != member.record.incarnation:
            return False
        suspicion = self.suspicions.get(accusation.target)
        if suspicion is None or not accusation.refused or accusation.accuser in suspicion.accusations:
            return True
        return not self._has_enough_refusals(suspicion)

    def _add_accusation(self, member: Member, accusation: wire.Accuse) -> None:
        view = self.view
        now = self.view.now
        suspicion = self.suspicions.get(member.id) or self._open_suspicion(
            member, probed=not accusation.refused
        )
        previous = suspicion.accusations.get(accusation.accuser)
        if previous is None and len(suspicion.accusations) >= _ACCUSATIONS_MAX and not accusation.refused:
            return
        # A refused connection is stronger evidence than a timeout, so a timeout never replaces it.
        if previous is None or accusation.refused or not previous.refused:
            suspicion.accusations[accusation.accuser] = accusation
        self._update_timeout(member, suspicion)
        if not accusation.refused:
            if suspicion.is_examiner:
                delay_s = view.rng.random() * min(view.config.probe_interval_s, 0.002 * view.n)
                view.timers.set_sooner(("examine", member.id), now + delay_s)
            return
        suspicion.refusal_at = now
        self.ensure_probe(member.id, now)
        contact = view.contacts[member.id]
        if now < contact.all_refused_at + _REFUSAL_FRESH_S:
            suspicion.refused_here = True
        elif not suspicion.refused_here:
            self.request_connects(member)
        self._conclude_exited(member, suspicion)

    def on_retraction(self, retraction: wire.Retract, sender: int | None, addr: Addr | None) -> None:
        """Handles a message in which a node withdraws its reports that a member may have failed."""
        view = self.view
        member = view.members.get(retraction.target)
        accuser = view.members.get(retraction.accuser)
        key = (retraction.target, retraction.incarnation, retraction.accuser)
        if retraction.accuser == view.id or member is None or accuser is None:
            return
        is_duplicate = self._retraction_stamps.get(key, -1) >= retraction.stamp
        if is_duplicate or retraction.incarnation != member.record.incarnation:
            return
        statement = wire.retract_statement(
            view.mesh, retraction.target, retraction.incarnation, retraction.accuser, retraction.stamp
        )
        if not view.verify(accuser.record.pub, statement, retraction.sig):
            view.count("forged_seen", sender, addr)
            return
        self._retraction_stamps[key] = retraction.stamp
        view.contacts[retraction.target].retraction_at = view.now
        view.broadcasts.drop(("accuse", retraction.target, retraction.accuser))
        view.broadcast(("retract", retraction.target, retraction.accuser), retraction)
        suspicion = self.suspicions.get(retraction.target)
        accusation = suspicion.accusations.get(retraction.accuser) if suspicion else None
        if suspicion is not None and accusation is not None and accusation.stamp <= retraction.stamp:
            if len(suspicion.accusations) > 1:
                del suspicion.accusations[retraction.accuser]
                self._update_timeout(member, suspicion)
            else:
                self._end_suspicion(member)

    # signs of life

    def mark_alive(self, node: int, member: Member, sent_at: float, addr: Addr | None) -> None:
        """Records a member's authenticated response to a request sent at `sent_at`, and clears any suspicion.

        Pass `addr` only if the request went to that address and the response came from it.
        """
        view = self.view
        member.last_seen = view.now
        view.mark_vitals_changed(node)
        contact = view.contacts[node]
        if addr is not None:
            self._confirm_addr(member, contact, addr)
        if contact.accusation_stamp and sent_at >= contact.accused_at:
            self._retract_accusation(member, contact)
        suspicion = self.suspicions.get(node)
        # The process may have exited after it responded to a request that predates the refusal.
        if suspicion is None or sent_at < suspicion.refusal_at or not member.present:
            return
        others = [each for accuser, each in suspicion.accusations.items() if accuser != view.id]
        self._end_suspicion(member)
        member_addr = view.addr_of(member)
        if others and member_addr is not None:
            # Other nodes still suspect the member, which needs their accusations in order to refute.
            view.send(member_addr, [wire.encode(each) for each in others[:_ACCUSATIONS_FORWARDED]])

    def _confirm_addr(self, member: Member, contact: Contact, addr: Addr) -> None:
        """Makes `addr` the member's preferred address, after an authenticated response from there."""
        if addr not in contact.proven_addrs and len(contact.proven_addrs) >= _PROVEN_ADDRS_MAX:
            oldest = next(iter(contact.proven_addrs))
            del contact.proven_addrs[oldest]
        contact.proven_addrs[addr] = self.view.now
        if member.addr != addr:
            member.addr = addr
            self.view.index_addr(member.id, addr)

    def encode_accusation(self, node: int) -> list[bytes]:
        """Returns a list with one encoded suspect message about `node`, or an empty list if there is none.

        Probes carry the message, so that the node learns that it is suspected and can refute that.
        """
        suspicion = self.suspicions.get(node)
        if suspicion is None or not suspicion.accusations:
            return []
        first = next(iter(suspicion.accusations.values()))
        return [wire.encode(first)]

    def _retract_accusation(self, member: Member, contact: Contact) -> None:
        view = self.view
        incarnation = member.record.incarnation
        statement = wire.retract_statement(
            view.mesh, member.id, incarnation, view.id, contact.accusation_stamp
        )
        message = wire.Retract(
            member.id, incarnation, view.id, contact.accusation_stamp, view.sign(statement)
        )
        contact.accusation_stamp = 0
        view.broadcasts.drop(("accuse", member.id, view.id))
        view.broadcast(("retract", member.id, view.id), message)

    def _end_suspicion(self, member: Member) -> None:
        self._clear_suspicion(member.id)
        member.suspect_since = None
        self.view.emit_changed(member)

    def on_record_updated(self, member: Member, is_new_incarnation: bool) -> None:
        """Handles a newer record of a member. A higher incarnation or an announced update ends its suspicion."""
        view = self.view
        if (is_new_incarnation or self.is_updating(member)) and self._clear_suspicion(member.id) is not None:
            member.suspect_since = None
        if self.is_updating(member):
            assert member.record.deadline_ms is not None
            delay_s = min(member.record.deadline_ms / 1000, view.config.update_deadline_max_s)
            view.timers.set(("update_deadline", member.id), view.now + delay_s)
        else:
            view.timers.cancel(("update_deadline", member.id))

    def on_update_deadline(self, node: int) -> None:
        """Probes a member that announced an update of its agent, and hasn't returned by the announced deadline."""
        member = self.view.members.get(node)
        if member is not None and member.present:
            self.request_connects(member)
            self.ensure_probe(node, self.view.now)

    # TCP connects

    def on_failure_hint(self, node: int) -> None:
        """Checks a member after its link closed or its UDP port was reported unreachable. Neither proves a failure."""
        member = self.view.members.get(node)
        if member is None or not member.present:
            return
        suspicion = self.suspicions.get(node)
        if suspicion is not None and suspicion.refused_here:
            self._conclude_exited(member, suspicion)
        elif not self.is_updating(member):
            self.request_connects(member)

    def request_connects(self, member: Member) -> None:
        """Emits a rate-limited `Connect` effect, to test whether the member still accepts TCP connections.

        Tests the addresses at which the member has responded before, or all its addresses if it never has.
        """
        view = self.view
        contact = view.contacts[member.id]
        interval_s = _CONNECT_TIMEOUT_S if contact.connect_pending else _CONNECT_SPACING_S
        if view.now < contact.connect_requested_at + interval_s:
            return
        addrs = tuple(contact.proven_addrs) or tuple(view.addrs_of(member))
        if not addrs:
            return
        contact.connect_requested_at = view.now
        contact.connect_pending = set(addrs)
        contact.connect_addrs = set(addrs)
        contact.connect_refused = set()
        contact.connect_open = False
        view.effects.append(fx.Connect(member.id, member.record.incarnation, addrs))

    def on_connect_result(self, node: int, incarnation: int, addr: Addr, outcome: str) -> None:
        """Records the result of the TCP check of one address, and evaluates the check after the last result."""
        view = self.view
        member = view.members.get(node)
        if member is None or not member.present or member.record.incarnation != incarnation:
            return
        contact = view.contacts[node]
        if addr not in contact.connect_pending:
            return
        contact.connect_pending.discard(addr)
        if outcome == "refused":
            contact.connect_refused.add(addr)
        contact.connect_open = contact.connect_open or outcome == "open"
        if not contact.connect_pending and not self.is_updating(member):
            self._evaluate_connects(member, contact)

    def _evaluate_connects(self, member: Member, contact: Contact) -> None:
        """Updates the suspicion of a member from a completed TCP check, and probes the member."""
        view = self.view
        suspicion = self.suspicions.get(member.id)
        if contact.connect_open:
            if suspicion is not None:
                suspicion.open_here = True
                suspicion.refused_here = False
            self.ensure_probe(member.id, view.now)
            return

        has_evidence = bool(contact.proven_addrs) and all(
            addr in contact.connect_refused and is_witness(addr, view.local.record, member.record)
            for addr in contact.proven_addrs
        )
        if has_evidence:
            suspicion = suspicion or self._open_suspicion(member, probed=False)
            suspicion.refusal_at = view.now
            suspicion.refused_here = True
            suspicion.open_here = False
            if not self._has_enough_refusals(suspicion):
                self._accuse(member, suspicion, list(contact.proven_addrs))
            self._conclude_exited(member, suspicion)
        elif contact.connect_refused == contact.connect_addrs:
            # This isn't enough for an accusation, but confirms the accusations of other members.
            contact.all_refused_at = view.now
            if suspicion is not None:
                suspicion.refused_here = True
                suspicion.open_here = False
                self._conclude_exited(member, suspicion)
        self.ensure_probe(member.id, view.now if has_evidence else -inf)

    # pauses

    def shift_after_pause(self, gap: float) -> None:
        """Postpones all suspicions by `gap` seconds after a pause of this process, and discards their failed probes."""
        for suspicion in self.suspicions.values():
            suspicion.started += gap
            suspicion.expires += gap
            suspicion.failed_probe_at = -inf
            suspicion.final_probe_at = inf
            suspicion.link_ping_at = -inf
            member = self.view.members.get(suspicion.target)
            if member is not None:
                self._update_timeout(member, suspicion)
