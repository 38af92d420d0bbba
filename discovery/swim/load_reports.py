"""Exchanges load metrics. Every ping and ack carries them, and members can also be polled for them.

Metrics change constantly, so members are polled only while a user views them: each every few seconds, under a rate
limit that is independent of the pool's size.
"""

from collections import deque
from collections.abc import Iterable
from math import inf

from discovery import wire
from discovery.member import Member, Vitals
from discovery.swim.member_table import MemberTable
from discovery.token_bucket import TokenBucket

REQUEST_FOR_S = 3.0
"""Time for which one call of `request_all` keeps the requests going."""
FRESH_S = 5.0
"""Interval at which nodes measure their load. A member with more recent metrics isn't polled."""
BATCH_SPACING_S = 1.0
REQUESTS_PER_S = 50.0
REQUESTS_BURST = 250.0
_PERMILLE_PER_SAMPLE_UNIT = 5


class LoadReports:
    """Sends and serves load requests, and stores each member's recent CPU load."""

    def __init__(self, view: MemberTable) -> None:
        self._view = view
        self._requested_until = self._newer_than = -inf
        self._queue: list[int] = []
        """Stack of the member ids to poll next."""
        self._requests = TokenBucket(REQUESTS_BURST, view.now)
        self._requested_at: dict[int, float] = {}
        self._local_history: deque[int] = deque(maxlen=wire.PAST_SAMPLES)
        self._sampled_at = -inf
        self._response_seq = 0
        self.request_count = 0
        """Number of requests for load metrics, by this node's users or by its members."""
        self.history: dict[int, bytes] = {}
        """Recent CPU load by node id, one sample per FRESH_S."""
        self.pending: set[int] = set()
        """Ids of members that haven't responded to a request yet."""

    # requests

    def request_all(self, newer_than: float = -inf) -> None:
        """Keeps polling all members for their load metrics during the next REQUEST_FOR_S seconds.

        Metrics from before the time `newer_than` count as stale, and are requested again.
        """
        self.request_count += 1
        must_start = self._view.now >= self._requested_until or newer_than > self._newer_than
        self._requested_until = self._view.now + REQUEST_FOR_S
        self._newer_than = max(self._newer_than, newer_than)
        if must_start:
            self.continue_requests()

    def continue_requests(self) -> None:
        """Requests load metrics from members whose data is stale, up to the rate limit, and schedules the next batch."""
        view = self._view
        self.pending.clear()
        if view.now >= self._requested_until or view.leaving:
            self._requested_at.clear()
            return
        for _ in range(len(view.ring)):
            if not self._queue:
                self._queue = list(view.ring)
            if not self.request((self._queue[-1],)):
                break
            self._queue.pop()
        view.timers.set("loads", view.now + BATCH_SPACING_S)

    def request(self, nodes: Iterable[int]) -> bool:
        """Requests load metrics from these members, except from those whose metrics are recent.

        Returns False when the rate limit is reached.
        """
        view = self._view
        stale_before = max(view.now - FRESH_S, self._newer_than)
        for node in nodes:
            member = view.present.get(node)
            if member is None or self._refreshed_at(member) > stale_before:
                continue
            if not self._requests.take(REQUESTS_PER_S, view.now):
                return False
            self._send_request(member)
        return True

    def _refreshed_at(self, member: Member) -> float:
        """Returns the time at which the member's metrics were last received or requested."""
        requested_at = self._requested_at.get(member.id, -inf)
        # The response to a probe has no history.
        if member.vitals_at is None or member.id not in self.history:
            return requested_at
        return max(member.vitals_at, requested_at)

    def _send_request(self, member: Member) -> None:
        view = self._view
        record = self._view.local.record
        self._requested_at[member.id] = view.now
        if member.suspect_since is None:
            self.pending.add(member.id)
        ping = wire.Ping(
            0,  # the response repeats no nonce, so it doesn't prove that the member is alive
            member.id,
            record.incarnation,
            record.version,
            view.hash,
            view.local.vitals,
            looks=True,
        )
        view.send_to_member(member.id, [wire.encode(ping)], dial=True)

    # this node's load

    def set_local(self, vitals: Vitals) -> None:
        """Sets this node's own metrics."""
        view = self._view
        view.local.vitals = vitals
        view.local.vitals_at = view.now
        sample = wire.PAST_UNKNOWN if vitals.cpu is None else vitals.cpu // _PERMILLE_PER_SAMPLE_UNIT
        if view.now >= self._sampled_at + 0.9 * FRESH_S or not self._local_history:
            self._sampled_at = view.now
            self._local_history.append(sample)
        else:
            self._local_history[-1] = sample
        self.history[view.id] = bytes(self._local_history)

    def respond(self, sender: int, reply: list[bytes]) -> None:
        """Responds to a load request, over an SSH link as well if the sender is unreachable by UDP."""
        view = self._view
        local = self._view.local
        self._response_seq += 1
        self.request_count += 1
        history = bytes(self._local_history)
        load = wire.Load(
            view.id, local.record.incarnation, self._response_seq, local.vitals or Vitals(), history
        )
        if sender in view.udp_unreachable:
            view.send_to_member(sender, [wire.encode(load)], dial=True)
        else:
            reply.append(wire.encode(load))

    # responses

    def on_load(self, message: wire.Load) -> None:
        """Stores a member's load metrics if they are newer than the stored metrics."""
        view = self._view
        member = view.members.get(message.node)
        if member is None or not member.present or message.incarnation != member.record.incarnation:
            return
        contact = view.contacts[message.node]
        if (message.incarnation, message.seq) > contact.load_version:
            contact.load_version = (message.incarnation, message.seq)
            view.set_vitals(member, message.vitals)
            self.pending.discard(message.node)
            if message.past:
                self.history[message.node] = message.past

    def forget(self, node: int) -> None:
        """Discards the load history and the pending request of a member that was removed from the pool."""
        self.history.pop(node, None)
        self._requested_at.pop(node, None)
        self.pending.discard(node)
