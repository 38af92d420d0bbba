"""Load reports: each probe and its answer carry load figures, and a member can be asked for them.

Loads change all the time, so nothing is sent that nobody reads. While a user looks at loads, each member is asked every
few seconds, and the number of requests per second has a limit that doesn't grow with the pool. Version 0.1.0 doesn't
know the request: it takes the request for a probe, and that answer has the figures too. It also gossips its own
figures, which are merged here and not passed on.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from math import inf

from discovery import wire
from discovery.member import Member, Vitals
from discovery.swim.member_table import MemberTable
from discovery.swim.probing import ATTEMPT_BITS, NONCE_BITS
from discovery.token_bucket import TokenBucket

REQUEST_FOR_S = 3.0
"""Time for which one call of `request_all` keeps the requests going."""
FRESH_S = 5.0
"""Interval at which nodes measure their load; younger figures aren't requested."""
BATCH_SPACING_S = 1.0
REQUESTS_PER_S = 50.0
REQUESTS_BURST = 250.0


class LoadReports:
    """Sends and answers load requests, and stores recent loads."""

    def __init__(self, view: MemberTable) -> None:
        self._view = view
        self._requested_until = self._newer_than = -inf
        self._queue: list[int] = []
        """Ids of the members to ask next, the last one first."""
        self._requests = TokenBucket(REQUESTS_BURST, view.now)
        self._asked_at: dict[int, float] = {}
        self.request_nonce = -1
        """Nonce of all load requests of this node; an answer to them proves nothing but its figures."""
        self._local_history: deque[int] = deque(maxlen=wire.PAST_SAMPLES)
        self._sampled_at = -inf
        self._answer_seq = 0
        self.history: dict[int, bytes] = {}
        """Recent processor load by node id, one sample per FRESH_S."""
        self.pending: set[int] = set()
        """Ids of members that haven't answered a request yet."""

    # requests

    def request_all(self, newer_than: float = -inf) -> None:
        """Requests the loads of all members for the next REQUEST_FOR_S seconds. Figures from before `newer_than` count as
        old."""
        idle = self._view.now >= self._requested_until or newer_than > self._newer_than
        self._requested_until = self._view.now + REQUEST_FOR_S
        self._newer_than = max(self._newer_than, newer_than)
        if idle:
            self.continue_requests()

    def continue_requests(self) -> None:
        """Sends requests to members with old figures, as many as the rate limit allows, and sets the timer for the next
        batch."""
        view = self._view
        self.pending.clear()
        if view.now >= self._requested_until or view.leaving:
            self._asked_at.clear()
            return
        for _ in range(len(view.ring)):
            if not self._queue:
                self._queue = list(view.ring)
            if not self.request((self._queue[-1],)):
                break
            self._queue.pop()
        view.timers.set("loads", view.now + BATCH_SPACING_S)

    def request(self, nodes: Iterable[int]) -> bool:
        """Sends requests to these members, except those with recent figures. Returns False when the rate limit is
        reached."""
        view = self._view
        old = max(view.now - FRESH_S, self._newer_than)
        for node in nodes:
            member = view.present.get(node)
            if member is None or self._figures_at(member) > old:
                continue
            if not self._requests.take(REQUESTS_PER_S, view.now):
                return False
            self._send_request(member)
        return True

    def _figures_at(self, member: Member) -> float:
        asked_at = self._asked_at.get(member.id, -inf)
        if member.vitals_at is None or member.id not in self.history:  # the answer to a probe has no history
            return asked_at
        return max(member.vitals_at, asked_at)

    def _send_request(self, member: Member) -> None:
        view, record = self._view, self._view.local.record
        if self.request_nonce < 0:
            self.request_nonce = view.rng.getrandbits(NONCE_BITS) << ATTEMPT_BITS
        self._asked_at[member.id] = view.now
        if member.suspect_since is None:
            self.pending.add(member.id)
        ping = wire.Ping(
            self.request_nonce,
            member.id,
            record.incarnation,
            record.version,
            view.hash,
            view.local.vitals,
            True,
        )
        view.send_to_member(member.id, [wire.encode(ping)], dial=True)

    # this node's load

    def set_local(self, vitals: Vitals) -> None:
        """Sets this node's own figures."""
        view = self._view
        view.local.vitals, view.local.vitals_at = vitals, view.now
        sample = wire.PAST_UNKNOWN if vitals.cpu is None else vitals.cpu // 5
        if view.now >= self._sampled_at + 0.9 * FRESH_S or not self._local_history:
            self._sampled_at = view.now
            self._local_history.append(sample)
        else:
            self._local_history[-1] = sample
        self.history[view.id] = bytes(self._local_history)

    def answer(self, sender: int, reply: list[bytes]) -> None:
        """Answers a load request."""
        view, me = self._view, self._view.local
        self._answer_seq += 1
        past = bytes(self._local_history)
        load = wire.Load(view.id, me.record.incarnation, self._answer_seq, me.vitals or Vitals(), past)
        if sender in view.udp_unreachable:
            view.send_to_member(sender, [wire.encode(load)], dial=True)
        else:
            reply.append(wire.encode(load))

    # answers

    def on_load(self, m: wire.Load) -> None:
        """Merges an answer, or the gossiped figures of a member of version 0.1.0."""
        view = self._view
        member = view.members.get(m.node)
        if member is None or not member.present or m.incarnation != member.record.incarnation:
            return
        contact = view.contacts[m.node]
        if (m.incarnation, m.seq) > contact.load_version:
            contact.load_version = (m.incarnation, m.seq)
            view.set_vitals(member, m.vitals)
            self.pending.discard(m.node)
            if m.past:
                self.history[m.node] = m.past

    def on_legacy_ack(self, m: wire.Ack, sender: int) -> None:
        """Merges the answer of version 0.1.0 to a load request."""
        member = self._view.members.get(sender)
        if member is not None and m.node == sender:
            self._view.set_vitals(member, m.vitals)
            self.pending.discard(sender)

    def forget(self, node: int) -> None:
        """Removes the data of a removed member."""
        self.history.pop(node, None)
        self._asked_at.pop(node, None)
        self.pending.discard(node)
