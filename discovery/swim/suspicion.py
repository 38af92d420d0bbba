"""Failure detector: suspicions, accusations, and the verdict of death.

No member dies here because another one says so. An accusation, signed by its accuser, only makes this node check for
itself. The verdict `exited` needs enough signed refusals that this node's own check doesn't contradict; `silent` needs
an expired suspicion timeout and a failed probe of this node. So a liar can cause checks, but no false verdicts.
"""

from __future__ import annotations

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
from discovery.swim.swim_config import refusals_needed, suspicion_timeout_s

_MAX_STAMPS = 8_192
_ACCUSATIONS_MAX = 16
_CONNECT_PATIENCE_S = 5.0
_CONNECT_SPACING_S = 0.5
_REFUSAL_FRESH_S = 1.0
_AWARENESS_SPACING_S = 5.0
"""Least time between two accusations that lower this node's health score. An accusation is a sign of bad health here,
but liars must not exploit that for long."""
_REFUSALS_BROADCAST = 3
_DATAGRAM_ANSWER_S = 0.15
"""Time for a datagram's answer after refused connects, because a firewall may refuse TCP for a live process. Not needed
if a datagram is refused too."""
_VERDICT_DELAY_S = 0.01
"""Extra delay of a verdict after the end of the probe that decides."""
_EXAMINERS = 8.0
"""Mean number of members that examine a suspect, besides its accusers: they probe it at once, ask other members to
probe it, and open a link to it. The others only ping it before their own verdict. If all members examined a suspect
that is only busy, their logins would keep it from refuting."""
_MAX_INCARNATION_STEP = 65_536
"""Greatest step by which another's claim raises this node's incarnation. A record signed by this node may raise it by
any step."""


class Suspicion(msgspec.Struct):
    """Suspicion of one member at one incarnation. Times are monotonic seconds of this node."""

    target: int
    incarnation: int
    started: float
    """Time from which the suspicion timeout counts."""
    accusations: dict[int, wire.Accuse] = msgspec.field(default_factory=dict)
    """Accusations by accuser, this node's own included."""
    refusal_at: float = -inf
    """Time of the newest refusal; only a question asked later can contradict it."""
    failed_probe_at: float = -inf
    """Time at which this node's newest failed probe was sent."""
    refused_here: bool = False
    open_here: bool = False
    final_probe_at: float = inf
    """Time of the probe that decides; infinity before it is sent."""
    is_examiner: bool = False
    """True if this node has accused the suspect, or is in the random sample of `_EXAMINERS`."""
    link_ping_at: float = -inf
    """Time of the request over a link. A verdict of silence waits for its answer."""
    expires: float = inf
    slowness: float = 1.0
    """Factor by which the timeout in `expires` is stretched."""


class FailureDetector:
    """Current suspicions, and the stamps of accusations and retractions seen so far."""

    def __init__(self, view: MemberTable) -> None:
        self.view = view
        self.suspicions: dict[int, Suspicion] = {}
        self.ensure_probe: Callable[[int, float], None] = lambda node, since: None
        """Starts a probe of a member, unless a probe sent since the given time is open. `Swim` sets this to
        `Prober.ensure_probe`."""
        self._accusation_stamps = BoundedDict[tuple[int, int, int], int](_MAX_STAMPS)
        self._retraction_stamps = BoundedDict[tuple[int, int, int], int](_MAX_STAMPS)
        self._stamp = min(view.local.record.incarnation, 2**40) << 20
        self._refuted_at = -inf
        self._next_incarnation = -1
        self._awareness_raised_at = -inf

    # own probes

    def is_excused(self, member: Member) -> bool:
        """Returns True if the member announced an absence: it is Updating, within its own signed deadline."""
        record, config = member.record, self.view.config
        if member.state is not State.UPDATING or record.deadline_ms is None:
            return False
        return self.view.now < member.received + min(record.deadline_ms / 1000, config.update_deadline_max_s)

    def on_probe_failed(self, member: Member, asked_at: float) -> None:
        """Handles a probe of this node, sent at `asked_at`, that got no answer in time."""
        if not member.present or self.is_excused(member):
            return
        if asked_at < self.view.contacts[member.id].retraction_at and member.id not in self.suspicions:
            return
        suspicion = self.suspicions.get(member.id) or self._open_suspicion(member, probed=True)
        suspicion.failed_probe_at = asked_at
        if (
            self.view.id not in suspicion.accusations
            and len(suspicion.accusations) <= self.view.config.confirmations
        ):
            self._accuse(member, suspicion, [])
            if not suspicion.is_examiner:
                suspicion.is_examiner = True
                suspicion.link_ping_at = -inf  # an earlier request opened no link
            self.ping_over_link(member.id)
        if self._conclude_exited(member, suspicion):
            return
        if (
            self.view.now >= self._silence_verdict_at(suspicion) - 1e-6
            and asked_at >= suspicion.final_probe_at
        ):
            self._conclude_silent(member, suspicion)

    def _accuse(self, member: Member, suspicion: Suspicion, refused: list[Addr]) -> None:
        view = self.view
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
        contact.accusation_stamp, contact.accused_at = self._stamp, view.now
        view.broadcast(("accuse", member.id, view.id), accusation)
        self._update_timeout(member, suspicion)

    def _open_suspicion(self, member: Member, *, probed: bool) -> Suspicion:
        """Opens a suspicion. Its time begins when the unanswered probe was sent (`probed`), here or at the accuser: at
        least one probe interval ago."""
        view = self.view
        started = view.now - view.config.probe_interval_s if probed else view.now
        is_examiner = view.rng.random() * view.n < _EXAMINERS
        suspicion = Suspicion(member.id, member.record.incarnation, started, is_examiner=is_examiner)
        self.suspicions[member.id] = suspicion
        if view.is_calm:  # this node has seldom asked, but the member before it would have doubted it earlier
            config = view.config
            member.last_seen = max(member.last_seen, started - config.calm_mult * config.probe_interval_s)
        member.suspect_since = view.now
        view.emit_changed(member)
        self._update_timeout(member, suspicion)
        view.timers.set_sooner("review", view.now + view.config.probe_interval_s)
        return suspicion

    def review_timeouts(self) -> None:
        """Stretches the timeouts of open suspicions when an overload begins, and shortens them when it ends."""
        view = self.view
        slowness = view.slowness_factor()
        for suspicion in self.suspicions.values():
            if suspicion.slowness != slowness:
                self._update_timeout(view.members[suspicion.target], suspicion)
        if self.suspicions:
            view.timers.set("review", view.now + view.config.probe_interval_s)

    def _update_timeout(self, member: Member, suspicion: Suspicion) -> None:
        """Sets the timers again, from the present number of confirmations. The probe that decides is sent one probe
        interval before the timeout."""
        view = self.view
        confirmed = min(max(0, len(suspicion.accusations) - 1), view.config.confirmations)
        suspicion.slowness = view.slowness_factor()
        timeout_s = suspicion.slowness * suspicion_timeout_s(view.n, confirmed, view.config)
        suspicion.expires = suspicion.started + timeout_s
        if suspicion.link_ping_at == -inf:
            # As late as possible, because most suspects refute before; but no confirmation may have to wait for it.
            shortest_s = suspicion_timeout_s(view.n, view.config.confirmations, view.config)
            at = suspicion.started + suspicion.slowness * (shortest_s - view.config.link_patience_s)
            view.timers.set(("ask", member.id), max(view.now, at))
        if suspicion.final_probe_at == inf:
            at = max(view.now, suspicion.expires - view.scale_timeout(view.config.probe_interval_s))
            view.timers.set(("suspect", member.id), at)
        else:
            view.timers.set_sooner(
                ("suspect", member.id), max(view.now, suspicion.expires + _VERDICT_DELAY_S)
            )

    def ping_over_link(self, node: int) -> None:
        """Sends the suspected member its accusation over a link. Many firewalls drop only datagrams, so silence proves
        no death before that."""
        suspicion = self.suspicions.get(node)
        if suspicion is not None and suspicion.link_ping_at == -inf:
            suspicion.link_ping_at = self.view.now
            self.view.ping_over_link(node, self.encode_accusation(node), dial=suspicion.is_examiner)

    def is_left_to_others(self, node: int) -> bool:
        """Returns True if the member is suspected, and other members than this node examine it."""
        suspicion = self.suspicions.get(node)
        return suspicion is not None and not suspicion.is_examiner

    def _silence_verdict_at(self, suspicion: Suspicion) -> float:
        """Returns the earliest time of a verdict of silence: after the suspicion timeout, and after the time for an
        answer over a link."""
        return max(suspicion.expires, suspicion.link_ping_at + self.view.config.link_patience_s)

    def start_final_probe(self, node: int) -> None:
        """Sends the probe that decides; the verdict follows at its timeout."""
        member, suspicion = self.view.members.get(node), self.suspicions.get(node)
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
        if (own := suspicion.accusations.get(self.view.id)) is not None:
            # A member that has missed it would wait much longer.
            self.view.broadcast(("accuse", member.id, self.view.id), own)

    def _has_enough_refusals(self, suspicion: Suspicion) -> bool:
        refusals = sum(1 for a in suspicion.accusations.values() if a.refused)
        return refusals >= refusals_needed(len(self.view.ring))

    def _conclude_exited(self, member: Member, suspicion: Suspicion) -> bool:
        if suspicion.open_here or not self._has_enough_refusals(suspicion):
            return False
        refusals = [a for a in suspicion.accusations.values() if a.refused]
        if not suspicion.refused_here and suspicion.failed_probe_at < suspicion.refusal_at:
            return False
        patience_s = max(_DATAGRAM_ANSWER_S, 2 * (member.rtt_s or 0.0))
        if self.view.contacts[member.id].port_closed_at < member.last_seen and (
            self.view.now < suspicion.refusal_at + patience_s - 1e-6
        ):
            self.view.timers.set(("exit", member.id), suspicion.refusal_at + patience_s)
            return False
        for accusation in refusals[:_REFUSALS_BROADCAST]:
            self.view.broadcast(("accuse", member.id, accusation.accuser), accusation)
        self.view.mark_dead(member, Evidence.EXITED, tuple(sorted(a.accuser for a in refusals)), refusals)
        return True

    def recheck_exited(self, node: int) -> None:
        """Decides about a member that refuses connections, once its time to answer a datagram is over."""
        member, suspicion = self.view.members.get(node), self.suspicions.get(node)
        if member is not None and suspicion is not None and member.present:
            self._conclude_exited(member, suspicion)

    def forget(self, node: int) -> None:
        """Ends the suspicion of a removed member. In a smaller pool fewer refusals are needed, so other suspicions may
        be decided now."""
        self._close_suspicion(node)
        if len(self.view.ring) == 1:
            for suspicion in list(self.suspicions.values()):
                member = self.view.members.get(suspicion.target)
                if member is not None and member.present:
                    self._conclude_exited(member, suspicion)

    def _close_suspicion(self, node: int) -> Suspicion | None:
        suspicion = self.suspicions.pop(node, None)
        if suspicion is not None:
            for kind in ("suspect", "ask", "look", "exit"):
                self.view.timers.cancel((kind, node))
        return suspicion

    def _clear_suspicion(self, node: int) -> Suspicion | None:
        """Ends the suspicion of a live member, and stops broadcasting its accusations."""
        suspicion = self._close_suspicion(node)
        if suspicion is None:
            return None
        for accuser in suspicion.accusations:
            self.view.broadcasts.drop(("accuse", node, accuser))
        if suspicion.refusal_at == -inf:  # else the process had exited, and has restarted
            self.view.false_suspicions.add(node, suspicion.accusations, self.view.now)
        return suspicion

    # accusations of others

    def on_accusation(self, accusation: wire.Accuse, sender: int | None, addr: Addr | None) -> None:
        """Handles an accusation. `sender` may only have passed it on."""
        view = self.view
        if accusation.target == view.id:
            self.on_claim_about_local(accusation.incarnation, sender, addr)
            return
        member, accuser = view.members.get(accusation.target), view.members.get(accusation.accuser)
        if (
            accusation.accuser == view.id
            or accusation.accuser == accusation.target
            or member is None
            or not member.present
        ):
            return
        key = (accusation.target, accusation.incarnation, accusation.accuser)
        if (
            accusation.incarnation != member.record.incarnation
            or self._accusation_stamps.get(key, -1) >= accusation.stamp
        ):
            return
        suspicion = self.suspicions.get(accusation.target)
        if (
            suspicion is not None
            and accusation.refused
            and accusation.accuser not in suspicion.accusations
            and self._has_enough_refusals(suspicion)
        ):
            return  # enough refusals: further witnesses would cost work and change nothing
        if accuser is None or not accuser.present:
            view.count("unknown_accuser", sender, addr)
            return
        statement = wire.accuse_statement(
            view.mesh,
            accusation.target,
            accusation.incarnation,
            accusation.accuser,
            accusation.stamp,
            accusation.refused,
        )
        if not view.verify(accuser.record.pub, statement, accusation.sig):
            view.count("forged_accusation", sender, addr)
            return
        if self.is_excused(member):
            return
        self._accusation_stamps[key] = accusation.stamp
        if not all(is_witness(at, accuser.record, member.record) for at in accusation.refused):
            view.count("no_witness", sender, addr)
            return
        view.broadcast(("accuse", accusation.target, accusation.accuser), accusation)
        if self._retraction_stamps.get(key, -1) >= accusation.stamp:
            return
        self._add_accusation(member, accusation)

    def _add_accusation(self, member: Member, accusation: wire.Accuse) -> None:
        view, now = self.view, self.view.now
        suspicion = self.suspicions.get(member.id) or self._open_suspicion(
            member, probed=not accusation.refused
        )
        old = suspicion.accusations.get(accusation.accuser)
        if old is None and len(suspicion.accusations) >= _ACCUSATIONS_MAX and not accusation.refused:
            return
        if old is None or accusation.refused or not old.refused:
            suspicion.accusations[accusation.accuser] = accusation
        self._update_timeout(member, suspicion)
        if not accusation.refused:
            if suspicion.is_examiner:
                wait = view.rng.random() * min(view.config.probe_interval_s, 0.002 * view.n)
                view.timers.set_sooner(("look", member.id), now + wait)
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
        """Handles an accuser's retraction of its accusations."""
        view = self.view
        member, accuser = view.members.get(retraction.target), view.members.get(retraction.accuser)
        key = (retraction.target, retraction.incarnation, retraction.accuser)
        if retraction.accuser == view.id or member is None or accuser is None:
            return
        if (
            retraction.incarnation != member.record.incarnation
            or self._retraction_stamps.get(key, -1) >= retraction.stamp
        ):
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
        view.broadcast(("seen", retraction.target, retraction.accuser), retraction)
        suspicion = self.suspicions.get(retraction.target)
        held = suspicion.accusations.get(retraction.accuser) if suspicion else None
        if suspicion is not None and held is not None and held.stamp <= retraction.stamp:
            if len(suspicion.accusations) > 1:
                del suspicion.accusations[retraction.accuser]
                self._update_timeout(member, suspicion)
            else:
                self._end_suspicion(member)

    # signs of life

    def mark_alive(self, node: int, member: Member, asked_at: float, addr: Addr | None) -> None:
        """Records an authenticated answer of a member to a question sent at `asked_at`. `addr` is set if the question
        went there and the answer came from there."""
        view = self.view
        member.last_seen = view.now
        view.mark_vitals_changed(node)
        contact = view.contacts[node]
        if addr is not None:
            if addr not in contact.proven_addrs and len(contact.proven_addrs) >= 8:
                del contact.proven_addrs[next(iter(contact.proven_addrs))]
            contact.proven_addrs[addr] = view.now
            if member.addr != addr:
                member.addr = addr
                view.index_addr(node, addr)
        if contact.accusation_stamp and asked_at >= contact.accused_at:
            self._retract_accusation(member, contact)
        suspicion = self.suspicions.get(node)
        if suspicion is None or asked_at < suspicion.refusal_at or not member.present:
            return
        others = [a for accuser, a in suspicion.accusations.items() if accuser != view.id]
        self._end_suspicion(member)
        where = view.addr_of(member)
        if others and where is not None:
            view.send(where, [wire.encode(a) for a in others[:2]])

    def encode_accusation(self, node: int) -> list[bytes]:
        """Returns an encoded accusation of the member, to send with a probe so that the member can refute; empty if
        there is none."""
        suspicion = self.suspicions.get(node)
        return [wire.encode(a) for a in list(suspicion.accusations.values())[:1]] if suspicion else []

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
        view.broadcast(("seen", member.id, view.id), message)

    def _end_suspicion(self, member: Member) -> None:
        self._clear_suspicion(member.id)
        member.suspect_since = None
        self.view.emit_changed(member)

    def on_record_updated(self, member: Member, reborn: bool) -> None:
        """Handles a newer record of a member. A higher incarnation or an announced update ends its suspicion."""
        view = self.view
        if (reborn or self.is_excused(member)) and self._clear_suspicion(member.id) is not None:
            member.suspect_since = None
        if self.is_excused(member):
            assert member.record.deadline_ms is not None
            wait = min(member.record.deadline_ms / 1000, view.config.update_deadline_max_s)
            view.timers.set(("excuse", member.id), view.now + wait)
        else:
            view.timers.cancel(("excuse", member.id))

    def on_excuse_expired(self, node: int) -> None:
        """Checks a member whose announced absence is over."""
        member = self.view.members.get(node)
        if member is not None and member.present:
            self.request_connects(member)
            self.ensure_probe(node, self.view.now)

    # TCP connects

    def on_failure_hint(self, node: int) -> None:
        """Checks a member after a closed link or an ICMP refusal. Neither proves a death."""
        member, suspicion = self.view.members.get(node), self.suspicions.get(node)
        if suspicion is not None and suspicion.refused_here:
            if member is not None and member.present:
                self._conclude_exited(member, suspicion)
            return
        if member is not None and member.present and not self.is_excused(member):
            self.request_connects(member)

    def request_connects(self, member: Member) -> None:
        """Requests new TCP connects to every address at which this incarnation has answered, or else to all known
        addresses."""
        view = self.view
        contact = view.contacts[member.id]
        patience = _CONNECT_PATIENCE_S if contact.connect_pending else _CONNECT_SPACING_S
        if view.now < contact.connect_requested_at + patience:
            return
        addrs = tuple(contact.proven_addrs) or tuple(view.addrs_of(member))
        if not addrs:
            return
        contact.connect_requested_at = view.now
        contact.connect_pending, contact.connect_addrs = set(addrs), set(addrs)
        contact.connect_refused, contact.connect_open = set(), False
        view.effects.append(fx.Connect(member.id, member.record.incarnation, addrs))

    def on_connect_result(self, node: int, incarnation: int, addr: Addr, outcome: str) -> None:
        """Handles the result for one address. The last result decides what the connects prove."""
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
        if contact.connect_pending or self.is_excused(member):
            return
        suspicion = self.suspicions.get(node)
        if contact.connect_open:
            if suspicion is not None:
                suspicion.open_here, suspicion.refused_here = True, False
            self.ensure_probe(node, view.now)
            return
        proven = [at for at in contact.proven_addrs if at in contact.connect_refused]
        witness = bool(proven) and len(proven) == len(contact.proven_addrs)
        witness = witness and all(is_witness(at, view.local.record, member.record) for at in proven)
        all_refused = contact.connect_refused == contact.connect_addrs
        if witness:
            suspicion = suspicion or self._open_suspicion(member, probed=False)
            suspicion.refusal_at = view.now
            suspicion.refused_here, suspicion.open_here = True, False
            if not self._has_enough_refusals(suspicion):
                self._accuse(member, suspicion, proven)
            self._conclude_exited(member, suspicion)
        elif all_refused:
            contact.all_refused_at = view.now
            if suspicion is not None:
                suspicion.refused_here, suspicion.open_here = True, False
                self._conclude_exited(member, suspicion)
        self.ensure_probe(node, view.now if witness else -inf)

    # claims about this node

    def on_claim_about_local(self, incarnation: int, sender: int | None, addr: Addr | None) -> None:
        """Handles a claim that this node is dead or suspected at this incarnation."""
        mine = self.view.local.record.incarnation
        if incarnation > mine + _MAX_INCARNATION_STEP:
            self.view.count("wild_claim", sender, addr)
        elif incarnation >= mine:
            self.refute(incarnation)

    def refute(self, incarnation: int) -> None:
        """Refutes a claim: takes the next incarnation, has it stored, and announces it."""
        view = self.view
        if view.leaving or incarnation < view.local.record.incarnation or incarnation >= 2**62:
            return
        self._next_incarnation = max(self._next_incarnation, incarnation + 1)
        wait = self._refuted_at + view.config.refute_spacing_s - view.now
        if wait > 0:
            view.timers.set_sooner("refute", view.now + wait)
            return
        if view.now >= self._awareness_raised_at + _AWARENESS_SPACING_S:
            self._awareness_raised_at = view.now
            view.adjust_awareness(+1)
        self._refuted_at = view.now
        view.effects.append(fx.PersistIncarnation(self._next_incarnation))
        view.update_local(incarnation=self._next_incarnation, version=0)

    def retry_refute(self) -> None:
        """Sends a refutation that had to wait for `refute_spacing_s`."""
        if self._next_incarnation > self.view.local.record.incarnation:
            self.refute(self._next_incarnation - 1)

    def shift_after_pause(self, gap: float) -> None:
        """Moves all suspicions by the time that this node slept; its failed probes no longer count."""
        for suspicion in self.suspicions.values():
            suspicion.started += gap
            suspicion.expires += gap
            suspicion.failed_probe_at = -inf
            suspicion.final_probe_at, suspicion.link_ping_at = inf, -inf
            member = self.view.members.get(suspicion.target)
            if member is not None:
                self._update_timeout(member, suspicion)
