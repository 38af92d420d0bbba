"""The soft lease: it decides which node publishes its mesh's summary.

A holder signs a claim and renews it. A node that gets no renewal in time considers the lease vacant, and the candidates
claim it in the order of their rank. There is no consensus: for a moment there can be two holders (after a partition, or
after a lost renewal). The rule `claim_weight` then makes every node that knows both claims choose the same one. Ages
come from the notes and from this node's own monotonic clock, never from a wall clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from math import inf

import msgspec

from discovery.bounded_dict import BoundedDict
from discovery.errors import RemoteError
from discovery.identity import node_id
from discovery.lease_claim import (
    STAND_IN,
    Claim,
    Weight,
    claim_weight,
    decode_claim,
    eligible_holders,
    is_signed_by_holder,
    pack_claim,
    seal_claim,
    unpack_claim,
)
from discovery.lease_effects import (
    BroadcastClaim,
    Effect,
    LeaseChanged,
    PersistEpoch,
    PublishSummary,
    Reason,
    SendClaim,
)

EPOCH_LEAP_MAX = 2**32
"""Greatest step above the highest known epoch that a claim may take. Higher claims are refused, so that no single claim
can use up the numbers."""
_MAX_HOLDERS = 1_024


class LeaseConfig(msgspec.Struct, frozen=True):
    """Durations of the soft lease."""

    ttl_s: float = 6.0
    """Time for which a claim is valid after its creation."""
    renew_s: float = 2.0
    direct_fresh_s: float = 3.0
    """Time after a claim received from the holder itself in which the holder counts as active and isn't replaced."""
    rank_step_s: float = 0.5
    """Delay per rank: the candidate of rank k claims this × k after the lease became vacant."""
    listen_s: float = 4.0
    """Time for which a new node listens before it may claim, unless a push/pull is done earlier."""
    stand_in_s: float = 3.0
    """Additional delay of stand-in nodes before they claim a vacant lease; a restarted gateway is back by then."""
    demoted_s: float = 30.0
    """Time for which a node that could not publish has the last rank."""
    late_s: float = 0.25
    """Delay of a wake-up after which this node first reads waiting messages."""
    short_listen_s: float = 0.3
    """Time for reading them after a short delay."""
    long_listen_s: float = 2.5
    """Time for reading them after a long pause: enough to receive one renewal."""
    rebroadcast_s: float = 600.0
    """Time after a competing claim for which all members pass on the holder's renewals, if its node has competed before: it
    doesn't get them from the holder."""
    first_rebroadcast_s: float = 20.0
    """The same after the first competing claim of a node, such as one that has just started. Each broadcast costs every
    member several datagrams."""
    rebroadcast_renewals: int = 2
    """Number of first renewals that all members pass on, because a broadcast may miss some of them."""
    outbid_spacing_s: float = 0.2
    """Least time between two claims of a holder."""


class _HeardClaim(msgspec.Struct):
    """A received claim, with times of this node's clock."""

    claim: Claim
    body: bytes
    made_at: float
    expires: float
    direct_at: float = -inf
    """Time of the last copy that came from the holder itself."""


class Lease:
    """One node's view of its mesh's lease, and its own part in it. No I/O: inputs take the time in monotonic seconds,
    `drain` returns effects in order, and `deadline` the time of the next `wake`.

    `candidate` is True if this node's kind may hold the lease; other nodes become candidates when they stand in. Only
    candidates get renewals, so only they can judge a claim by its age. Any other node considers the current claim live,
    however old it is, as long as its holder is a candidate (`set_candidates`), and gets the next claim by gossip.
    """

    def __init__(
        self,
        *,
        mesh: str,
        pub: bytes,
        candidate: bool,
        sign: Callable[[bytes], bytes],
        verify: Callable[[bytes, bytes, bytes], bool],
        config: LeaseConfig,
        now: float,
    ) -> None:
        self.mesh, self.pub, self.id = mesh, pub, node_id(pub)
        self._regular = candidate
        self.config = config
        self.counters: Counter[str] = Counter()
        """Numbers of refused claims by reason code."""
        self._sign, self._verify = sign, verify
        self._candidates: dict[int, int] = {}
        """Candidates' tiers by node id."""
        self._former_candidates = BoundedDict[int, float](_MAX_HOLDERS)
        """Former candidates, and since when; see `_is_void`. A node that never was a candidate may just be unknown still,
        so its claims are valid until they expire."""
        self._newest_orders = BoundedDict[int, tuple[int, int]](_MAX_HOLDERS)
        """Newest (epoch, renewal) of each holder; anything not newer is a repetition."""
        self._highest_epoch = 0
        self._current: _HeardClaim | None = None
        self._runner_up: _HeardClaim | None = None
        """Newest claim that lost against the current one. It becomes current if that one ends."""
        self._is_holder = False
        self._resigned = False
        self._vacant_at: float | None = now
        self._eligible_at = now
        self._listen_until = now + config.listen_s
        self._listened_at = -inf
        self._demoted_until = -inf
        self._renew_at = inf
        self._may_rest = False
        self._outbidding = False
        self._rebroadcast_until = -inf
        self._competitors = BoundedDict[int, float](_MAX_HOLDERS)
        """Nodes whose claims this node has outbid, and the time of the first one."""
        self._published_at = now
        self._reported: tuple[int, int] | None = None
        self._pending_reason: Reason | None = None
        self._effects: list[Effect] = []
        self._expected_wake_at = self.deadline()

    # state

    @property
    def holder(self) -> int | None:
        """Id of the holder as far as this node knows; None if the lease is vacant (as of the last input)."""
        return None if self._reported is None else self._reported[0]

    @property
    def last_holder(self) -> int | None:
        """Id of the holder of the current claim, even if that has expired here; None after a release. A node that gets
        no renewals may only ever see old claims."""
        held = self._current
        return None if held is None or held.claim.released else held.claim.holder_id

    @property
    def candidate(self) -> bool:
        """True if this node may hold the lease, and therefore gets every renewal."""
        return self._regular or self.id in self._candidates

    @property
    def held_by_stand_in(self) -> bool:
        """True if the current claim is that of a stand-in node."""
        return self._current is not None and self._current.claim.tier >= STAND_IN

    @property
    def epoch(self) -> int:
        """Epoch of the current claim, live or not; 0 before the first."""
        return self._current.claim.epoch if self._current is not None else 0

    @property
    def renewal(self) -> int:
        return self._current.claim.renewal if self._current is not None else 0

    @property
    def is_holder(self) -> bool:
        """True if this node holds the lease, and so publishes the summary."""
        return self._is_holder

    def expires_in_s(self, now: float) -> float | None:
        """Returns the remaining time of the current claim. None if the lease is vacant, or if this node gets no
        renewals and can't know."""
        held = self._current
        if held is None or not self.candidate or not self._is_live(held, now):
            return None
        return held.claim.ttl_ms / 1000 if held.claim.resting else max(0.0, held.expires - now)

    def current_claim(self, now: float) -> tuple[bytes, float] | None:
        """Returns the claim for a push/pull and its age in seconds. A dead claim is included, because it carries the
        epoch."""
        held = self._current
        return None if held is None else (held.body, max(0.0, now - held.made_at))

    # inputs

    def set_candidates(self, kinds: Mapping[int, str], now: float) -> None:
        """Sets the kinds by id of all nodes that are present and not Updating, this node included if it may hold the
        lease. Call this on every change, also of `last_holder`. If the holder is no longer a candidate, the lease is vacant
        at once."""
        self._set_time(now)
        ids = eligible_holders(kinds, self.last_holder)
        for node in self._candidates.keys() - ids.keys():
            self._former_candidates[node] = now
        for node in ids:
            self._former_candidates.pop(node, None)
        was, was_candidate = self._is_eligible(), self.candidate
        if self.id not in ids:
            self._candidates |= ids  # the next holder gets the release too
            self._release(now, "resigned")
            self._resigned = False
        self._candidates = ids
        held = self._current
        if self.candidate and not was_candidate and held is not None and held.claim.holder_id in ids:
            # the holder renews its claim, but this node didn't get the renewals
            held.expires = max(held.expires, now + self.config.ttl_s)
        if self._is_eligible() and not was:
            self._eligible_at = now
        self._report_change(now)

    def merge_claim(self, body: bytes, age_s: float, sender: int, now: float) -> bool:
        """Merges a claim that member `sender` passed on `age_s` after its creation. Returns True if the claim is new
        and should be broadcast. Never raises: an invalid claim is counted."""
        self._set_time(now)
        claim = self._decode_new_claim(body)
        if claim is None:
            return False
        holder, age_s = claim.holder_id, max(0.0, age_s)
        self._newest_orders[holder] = claim.order
        self._highest_epoch = max(self._highest_epoch, claim.epoch)
        born = now - age_s
        entry = _HeardClaim(claim, body, born, inf if claim.resting else born + claim.ttl_ms / 1000)
        if sender == holder:
            entry.direct_at = born
        news = self._compare_claims(entry, sender, now)
        self._report_change(now)
        return news

    def mark_synced(self, now: float) -> None:
        """Ends the listening time of a new node, because a push/pull gave it what another node knew."""
        self._set_time(now)
        self._listen_until = min(self._listen_until, now)
        self._report_change(now)

    def raise_epoch(self, epoch: int, now: float) -> None:
        """Raises the least epoch of future claims above one that was in use, as known from disk or from the backbone. A
        claim that this node holds stays unchanged."""
        self._set_time(now)
        if epoch > self._highest_epoch + EPOCH_LEAP_MAX:
            self.counters["lease_leap"] += 1
        else:
            self._highest_epoch = max(self._highest_epoch, epoch)
        self._report_change(now)

    def on_publish_result(self, ok: bool, now: float) -> None:
        """Handles the result of a `PublishSummary`. After one ttl without success, this node releases the lease if
        there is another candidate, and has the last rank for a while. It doesn't do so twice within that time."""
        self._set_time(now)
        if ok:
            self._published_at = now
        elif (
            self._is_holder
            and now - self._published_at >= self.config.ttl_s
            and now >= self._demoted_until
            and len(self._candidates) > 1
        ):
            self._demoted_until = now + self.config.demoted_s
            self._release(now, "unpublished")
        self._report_change(now)

    def allow_rest(self, may_rest: bool, now: float) -> None:
        """Lets a stand-in keep the lease without renewals, as long as no other mesh reads its summaries."""
        self._set_time(now)
        self._may_rest = may_rest
        if self._is_holder and not may_rest:
            self._renew_at = min(self._renew_at, now)
        self._report_change(now)

    def resign(self, now: float) -> None:
        """Releases the lease at once and makes no more claims, because this node leaves or restarts. To undo this, call
        `set_candidates` without this node and then with it."""
        self._set_time(now)
        self._resigned = True
        self._release(now, "resigned")
        self._report_change(now)

    def wake(self, now: float) -> None:
        """Runs what is due. Calls at any time are harmless."""
        self._set_time(now)
        self._report_change(now)
        if now < self.deadline():
            return
        if self._is_holder:
            self._renew(now)
        elif self._reported is None and self._is_eligible():
            self._claim(now)
        self._report_change(now)

    def deadline(self) -> float:
        """Returns the time of the next `wake` call; infinity if only a new message can change anything."""
        if self._is_holder:
            return max(self._renew_at, self._listen_until)
        held = self._current
        if self._reported is not None and held is not None:
            return held.expires if self.candidate or self._reported[0] not in self._candidates else inf
        if self._is_eligible():
            return self._claimable_since() + self._delay_s()
        return inf

    def drain(self) -> list[Effect]:
        """Returns the effects since the last call, in the order in which they must be carried out."""
        out, self._effects = self._effects, []
        return out

    # time

    def _set_time(self, now: float) -> None:
        """Sets the time. After a late wake-up this node slept, so it first reads waiting messages before it claims or
        renews."""
        late, config, held = now - self._expected_wake_at, self.config, self._current
        lapsed = self._is_holder and held is not None and now >= held.expires
        if late > config.late_s and now - self._listened_at > config.ttl_s:
            long = late > config.renew_s and (lapsed or not self._is_holder)
            self._listened_at = now
            self._listen_until = max(
                self._listen_until, now + (config.long_listen_s if long else config.short_listen_s)
            )
        if lapsed:
            self._is_holder, self._renew_at = False, inf
            self._report_change(now, "paused")

    # received claims

    def _decode_new_claim(self, body: bytes) -> Claim | None:
        """Returns the claim if it is about this mesh, signed by its holder, and newer than the holder's last one; else
        None."""
        try:
            signed = unpack_claim(body)
            claim = decode_claim(signed)
        except RemoteError:
            self.counters["lease_malformed"] += 1
            return None
        if claim.mesh != self.mesh:
            self.counters["lease_foreign"] += 1
            return None
        last = self._newest_orders.get(claim.holder_id)
        if last is not None and claim.order <= last:
            return None
        if claim.epoch > self._highest_epoch + EPOCH_LEAP_MAX:
            self.counters["lease_leap"] += 1
            return None
        if not is_signed_by_holder(signed, claim, self._verify):
            self.counters["lease_forged"] += 1
            return None
        return claim

    def _is_live(self, entry: _HeardClaim, now: float) -> bool:
        """Returns True if this claim makes its holder the holder of the lease. A claim of this node does so only while
        it holds the lease; any other is from an earlier process."""
        claim, holder = entry.claim, entry.claim.holder_id
        if holder == self.id:
            return self._is_holder
        if claim.released or self._is_void(entry):
            return False
        return now < entry.expires or (not self.candidate and holder in self._candidates)

    def _is_void(self, entry: _HeardClaim) -> bool:
        """Returns True for a claim of a node that is no candidate any more.

        Later claims of a stand-in count again: it may be alive and only have lost its place among the few candidates. Two
        such holders would otherwise ignore and outbid each other for ever."""
        since = self._former_candidates.get(entry.claim.holder_id)
        if since is None:
            return False
        return entry.claim.tier < STAND_IN or entry.made_at < since + self.config.direct_fresh_s

    def _weight(self, entry: _HeardClaim, at: float, now: float) -> Weight:
        """Returns the weight of a claim whose holder was last known to be active at `at`. A node that gets no renewals
        can't judge activity, so it compares by precedence alone; then all such nodes choose the same claim."""
        if not self.candidate:
            return claim_weight(entry.claim, live=True, stands=False)
        fresh = entry.claim.renewal > 0 and now - at < self.config.direct_fresh_s
        return claim_weight(entry.claim, live=self._is_live(entry, now), stands=fresh)

    def _compare_claims(self, entry: _HeardClaim, sender: int, now: float) -> bool:
        held = self._current
        if held is None:
            return self._adopt(entry, now)
        if held.claim.holder == entry.claim.holder:
            if self._is_holder:
                self._outbid(now, self.id)
                return False
            return self._adopt(entry, now)
        working_at = held.made_at if self._is_holder else held.direct_at
        if self._weight(entry, entry.made_at, now) > self._weight(held, working_at, now):
            was_mine = self._is_holder
            if was_mine:
                self._is_holder, self._pending_reason = False, "yielded"
            news = self._adopt(entry, now)
            self._exchange_claims(entry, held, () if was_mine else (held.claim.holder_id,), now)
            return news
        if self.candidate:
            self._runner_up = entry
        self._exchange_claims(held, entry, (entry.claim.holder_id, sender), now)
        return False

    def _adopt(self, entry: _HeardClaim, now: float) -> bool:
        """Makes this the current claim. Returns True if other members should get it."""
        held, claim = self._current, entry.claim
        renewed = held is not None and held.claim.holder == claim.holder and held.claim.epoch == claim.epoch
        if held is not None and renewed and not claim.released:
            if not held.claim.resting:  # a resting claim never expires
                entry.expires = max(entry.expires, held.expires)
            entry.direct_at = max(entry.direct_at, held.direct_at)
        self._current = entry
        if claim.released:
            return True
        return self._is_live(entry, now) and (not renewed or claim.aloud)

    def _exchange_claims(
        self, winner: _HeardClaim, loser: _HeardClaim, losers: Iterable[int], now: float
    ) -> None:
        """Sends claims to those who may not know them, after this node compared two. The losing side gets the winner.
        The winner gets a loser that others may still follow: one with higher precedence (the winner then claims above
        it), or this node's own former claim."""
        if not self.candidate or not self._is_live(winner, now):
            return
        holder, outbid = winner.claim.holder_id, loser.claim.precedence > winner.claim.precedence
        if self._is_holder:
            self._rebroadcast_until = max(self._rebroadcast_until, now + self.config.ttl_s)
            if outbid:
                self._outbid(now, loser.claim.holder_id)
                return
        if loser.claim.holder_id != self.id and not loser.claim.released and now < loser.expires:
            self._send_claim({node for node in losers if node != holder}, winner, now)
        if outbid or loser.claim.holder_id == self.id:
            self._send_claim({holder}, loser, now)

    def _send_claim(self, nodes: set[int], entry: _HeardClaim, now: float) -> None:
        nodes -= {self.id}
        if nodes:
            age_s = max(0.0, now - entry.made_at)
            self._effects.append(
                SendClaim(tuple(sorted(nodes)), entry.body, age_s, entry.claim.tier >= STAND_IN)
            )

    # claiming, renewing, giving up

    def _is_eligible(self) -> bool:
        return self.candidate and self.id in self._candidates and not self._resigned

    def _claimable_since(self) -> float:
        """Returns the earliest time at which this node may claim if it has the first rank."""
        return max(self._vacant_at or -inf, self._listen_until, self._eligible_at)

    def _delay_s(self) -> float:
        """Returns the time for which this node leaves a vacant lease to those with a better rank. The last holder,
        which let the lease expire, ranks last. A node that finds its own valid claim from before a restart doesn't
        wait."""
        held, last = self._current, None
        if held is not None:
            last = held.claim.holder_id
            if last == self.id and not held.claim.released and (self._vacant_at or 0.0) < held.expires:
                return 0.0
        ranks = sorted((node == last, tier, node) for node, tier in self._candidates.items())
        rank = next((k for k, (_, _, node) in enumerate(ranks) if node == self.id), len(ranks))
        if self._claimable_since() < self._demoted_until:
            rank += len(ranks)
        patience = self.config.stand_in_s if self._candidates.get(self.id) == STAND_IN else 0.0
        return patience + rank * self.config.rank_step_s

    def _claim(self, now: float) -> None:
        """Claims the vacant lease."""
        self._is_holder, self._pending_reason = True, "claimed"
        self._published_at = now
        self._rebroadcast_until = -inf
        self._issue_claim(self._highest_epoch + 1, 0, now)

    def _renew(self, now: float) -> None:
        assert self._current is not None
        claim = self._current.claim
        if self._outbidding:
            self._pending_reason = "kept"
        self._issue_claim(
            self._highest_epoch + 1 if self._outbidding else claim.epoch, claim.renewal + 1, now
        )

    def _outbid(self, now: float, competitor: int) -> None:
        """Claims again with an epoch above all known ones, because some nodes may follow a claim that lost."""
        self._outbidding = True
        first_s = self.config.first_rebroadcast_s
        again = now - self._competitors.setdefault(competitor, now) >= first_s
        for_s = self.config.rebroadcast_s if again else first_s
        self._rebroadcast_until = max(self._rebroadcast_until, now + for_s)
        held = self._current
        assert held is not None
        self._renew_at = min(self._renew_at, max(now, held.made_at + self.config.outbid_spacing_s))
        if now >= self.deadline():
            self._renew(now)

    def _issue_claim(self, epoch: int, renewal: int, now: float, *, released: bool = False) -> None:
        """Creates a claim of this node, and sends it to all other candidates; to all members if its epoch is new."""
        config, old = self.config, self._current
        tier = self._candidates.get(self.id, 1)
        is_settled = renewal > config.rebroadcast_renewals and now >= self._rebroadcast_until
        resting = self._may_rest and tier >= STAND_IN and is_settled and not released
        claim = Claim(
            mesh=self.mesh,
            epoch=epoch,
            renewal=renewal,
            holder=self.pub,
            ttl_ms=round(config.ttl_s * 1000),
            tier=tier,
            aloud=resting or not is_settled,
            released=released,
            resting=resting,
        )
        body = pack_claim(seal_claim(claim, self._sign))
        fresh = old is None or old.claim.holder != self.pub or old.claim.epoch != epoch
        self._current = _HeardClaim(claim, body, now, inf if resting else now + config.ttl_s, now)
        self._newest_orders[self.id] = claim.order
        self._highest_epoch = max(self._highest_epoch, epoch)
        self._outbidding, self._renew_at = False, inf if resting else now + config.renew_s
        if fresh:
            self._effects.append(PersistEpoch(epoch))
        self._send_claim(set(self._candidates), self._current, now)
        if claim.aloud or fresh:
            self._effects.append(BroadcastClaim(body, 0.0, claim.tier >= STAND_IN))
        if not released:
            self._report_change(now)
            self._effects.append(PublishSummary(epoch, renewal))

    def _release(self, now: float, reason: Reason) -> None:
        """Releases the lease and announces that, so that no node has to wait for its expiry."""
        if not self._is_holder or self._current is None:
            return
        claim = self._current.claim
        self._issue_claim(claim.epoch, claim.renewal + 1, now, released=True)
        self._is_holder, self._renew_at = False, inf
        self._report_change(now, reason)

    def _report_change(self, now: float, reason: Reason | None = None) -> None:
        """Emits `LeaseChanged` if the holder or epoch differs from the last report."""
        held, other = self._current, self._runner_up
        live = held is not None and self._is_live(held, now)
        if other is not None and not live and self._is_live(other, now):
            self._current, self._runner_up, held, live = other, None, other, True
        state = (held.claim.holder_id, held.claim.epoch) if held is not None and live else None
        reason, self._pending_reason = reason or self._pending_reason, None
        if held is not None and state != self._reported:
            self._reported = state
            pub: bytes | None = None
            if state is not None:
                self._vacant_at, pub = None, held.claim.holder
                self._listen_until = min(self._listen_until, now)
                reason = reason or "heard"
            else:
                self._vacant_at = now
                gone = self._is_void(held)
                reason = reason or ("released" if held.claim.released else "gone" if gone else "expired")
            self._effects.append(LeaseChanged(state and state[0], pub, self.epoch, reason, self._is_holder))
        self._expected_wake_at = max(now, self.deadline())
