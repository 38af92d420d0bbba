"""A lease without consensus, which elects the node that publishes the mesh's summary.

The holder signs a claim and renews it periodically. If no renewal arrives in time, the lease is vacant, and the
candidates claim it in rank order. After a partition or a lost renewal there can briefly be two holders; `claim_weight`
then makes all nodes choose the same claim. Only ages and monotonic clocks are used.

Gateways and consoles are the regular candidates. In a mesh without them, a few other nodes are *stand-ins*. A holder
*outbids* a competing claim by issuing a new claim with a higher epoch.
"""

import logging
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

logger = logging.getLogger(__name__)

EPOCH_LEAP_MAX = 2**32
"""Maximum amount by which a claim may exceed the highest known epoch, so that no claim can exhaust the range."""
_MAX_HOLDERS = 1_024


class LeaseConfig(msgspec.Struct, frozen=True):
    """The timing settings of the lease that elects a mesh's publisher."""

    ttl_s: float = 6.0
    """Time for which a claim is valid after its creation."""
    renew_s: float = 2.0
    direct_fresh_s: float = 3.0
    """Time after a claim received from the holder itself in which the holder counts as active and isn't replaced."""
    rank_step_s: float = 0.5
    """Delay per rank before a candidate claims a vacant lease."""
    listen_s: float = 4.0
    """Time for which a new node listens before it may claim, unless a push/pull is done earlier."""
    stand_in_s: float = 3.0
    """Additional delay of stand-in nodes before they claim a vacant lease; a restarted gateway is back by then."""
    demoted_s: float = 30.0
    """Time for which a node that could not publish has the last rank."""
    late_s: float = 0.25
    """Lateness of a timer above which this node assumes a pause, and reads pending messages before it claims or renews."""
    short_listen_s: float = 0.3
    """Time to read pending messages after a short pause of this process."""
    long_listen_s: float = 2.5
    """Time to read pending messages after a long pause of this process: enough to receive one renewal."""
    rebroadcast_s: float = 600.0
    """Time for which renewals are gossiped to all members after a node has competed for the lease repeatedly.

    Such a node evidently doesn't receive the holder's direct renewals.
    """
    first_rebroadcast_s: float = 20.0
    """Time for which renewals are gossiped after a node's first competing claim, which is common after its start.

    It is short because each broadcast costs every member several datagrams.
    """
    rebroadcast_renewals: int = 2
    """Number of first renewals that all members forward, because a broadcast may miss some of them."""
    outbid_spacing_s: float = 0.2
    """Minimum time between two claims of a holder."""


class _ReceivedClaim(msgspec.Struct):
    """A lease claim received from another node, with timestamps on this node's clock."""

    claim: Claim
    body: bytes
    made_at: float
    expires: float
    direct_at: float = -inf
    """Time of the last copy that came from the holder itself."""


class Lease:
    """One node's state machine for electing the publisher of its mesh's summary. It does no I/O.

    The caller passes in the time in monotonic seconds, executes the actions that `drain` returns, and calls `wake` at
    the time that `deadline` returns.

    Set `candidate` for a gateway or console, which may hold the lease. Other nodes become candidates (stand-ins) only
    in a mesh without those. The holder sends its renewals to the candidates, so only they can detect an expiry. All
    other nodes treat the lease as valid while its holder is a candidate, and receive the next claim by gossip.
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
        self.mesh = mesh
        self.pub = pub
        self.id = node_id(pub)
        self._is_regular_candidate = candidate
        self.config = config
        self.counters: Counter[str] = Counter()
        """Numbers of refused claims by reason code."""
        self._sign = sign
        self._verify = verify
        self._candidates: dict[int, int] = {}
        """Candidates' tiers by node id."""
        self._former_candidates = BoundedDict[int, float](_MAX_HOLDERS)
        """Time at which each former candidate lost that status, by node id. See `_is_void`.

        A node that never was a candidate may just not be known yet, so its claims are valid until they expire.
        """
        self._newest_orders = BoundedDict[int, tuple[int, int]](_MAX_HOLDERS)
        """Newest (epoch, renewal) of each holder; anything not newer is a repetition."""
        self._highest_epoch = 0
        self._current: _ReceivedClaim | None = None
        self._runner_up: _ReceivedClaim | None = None
        """The newest losing claim, which takes over if the current claim ends."""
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
        """The (holder id, epoch) of the last `LeaseChanged` effect, or None while the lease is vacant."""
        self._pending_reason: Reason | None = None
        self._effects: list[Effect] = []
        self._expected_wake_at = self.deadline()

    # state

    @property
    def holder(self) -> int | None:
        """The id of the lease holder as of the last input to this state machine, or None if no node holds the lease."""
        return None if self._reported is None else self._reported[0]

    @property
    def last_holder(self) -> int | None:
        """Id of the last known lease holder, even if its claim has expired. None if the lease was released.

        Expiry is ignored because a node that isn't a candidate receives no renewals, so a valid claim can look expired
        to it.
        """
        current = self._current
        return None if current is None or current.claim.released else current.claim.holder_id

    @property
    def candidate(self) -> bool:
        """True if this node is eligible to hold the lease. The holder sends every renewal to such nodes."""
        return self._is_regular_candidate or self.id in self._candidates

    @property
    def held_by_stand_in(self) -> bool:
        """True if the lease was last claimed by a stand-in: an ordinary node, in a mesh without a gateway or console."""
        return self._current is not None and self._current.claim.tier >= STAND_IN

    @property
    def epoch(self) -> int:
        """The election number of the latest lease claim, even if that has expired. 0 before the first claim."""
        return self._current.claim.epoch if self._current is not None else 0

    @property
    def renewal(self) -> int:
        return self._current.claim.renewal if self._current is not None else 0

    @property
    def is_holder(self) -> bool:
        """True if this node holds the lease, and so publishes the summary."""
        return self._is_holder

    def expires_in_s(self, now: float) -> float | None:
        """Returns the seconds until the current lease claim expires.

        Returns None if no node holds the lease, or if this node receives no renewals and so can't know.
        """
        current = self._current
        if current is None or not self.candidate or not self._is_live(current, now):
            return None
        return current.claim.ttl_ms / 1000 if current.claim.resting else max(0.0, current.expires - now)

    def current_claim(self, now: float) -> tuple[bytes, float] | None:
        """Returns (encoded lease claim, age in seconds) for a full state exchange with a peer, or None without a claim.

        An expired claim is returned too, because the peer's next claim must exceed its epoch (election number).
        """
        current = self._current
        return None if current is None else (current.body, max(0.0, now - current.made_at))

    # inputs

    def set_candidates(self, kinds: Mapping[int, str], now: float) -> None:
        """Recomputes which nodes may hold the lease. If the current holder no longer may, the lease becomes vacant.

        `kinds` maps node ids to kinds, such as `gateway`, for all present nodes that aren't updating. It includes this
        node if it may hold the lease. Call this whenever `kinds` or `last_holder` changes.
        """
        self._set_time(now)
        candidates = eligible_holders(kinds, self.last_holder)
        for node in self._candidates.keys() - candidates.keys():
            self._former_candidates[node] = now
        for node in candidates:
            self._former_candidates.pop(node, None)
        was_eligible = self._is_eligible()
        was_candidate = self.candidate
        if self.id not in candidates:
            self._candidates |= candidates  # the next holder gets the release too
            self._release(now, "resigned")
            self._resigned = False
        self._candidates = candidates
        current = self._current
        if (
            self.candidate
            and not was_candidate
            and current is not None
            and current.claim.holder_id in candidates
        ):
            # This node received no renewals until now, so the claim only appears to be old.
            current.expires = max(current.expires, now + self.config.ttl_s)
        if self._is_eligible() and not was_eligible:
            self._eligible_at = now
        self._report_change(now)

    def merge_claim(self, body: bytes, age_s: float, sender: int, now: float) -> bool:
        """Merges a lease claim that is `age_s` seconds old, and was received from the member `sender`.

        Returns True if the claim is new and should be broadcast. Never raises: an invalid claim is only counted.
        """
        self._set_time(now)
        claim = self._decode_new_claim(body)
        if claim is None:
            return False
        holder = claim.holder_id
        age_s = max(0.0, age_s)
        self._newest_orders[holder] = claim.order
        self._highest_epoch = max(self._highest_epoch, claim.epoch)
        created_at = now - age_s
        entry = _ReceivedClaim(
            claim, body, created_at, inf if claim.resting else created_at + claim.ttl_ms / 1000
        )
        if sender == holder:
            entry.direct_at = created_at
        should_broadcast = self._compare_claims(entry, sender, now)
        self._report_change(now)
        return should_broadcast

    def mark_synced(self, now: float) -> None:
        """Ends the period in which a new node waits for existing lease claims before making its own.

        Call this after a full state exchange with a peer, which has delivered any existing claim.
        """
        self._set_time(now)
        self._listen_until = min(self._listen_until, now)
        self._report_change(now)

    def raise_epoch(self, epoch: int, now: float) -> None:
        """Makes future lease claims use an election number above `epoch`, which comes from disk or from other meshes.

        A claim that this node already holds is unchanged.
        """
        self._set_time(now)
        if epoch > self._highest_epoch + EPOCH_LEAP_MAX:
            self._count_refusal("lease_leap")
        else:
            self._highest_epoch = max(self._highest_epoch, epoch)
        self._report_change(now)

    def on_publish_result(self, ok: bool, now: float) -> None:
        """Records whether this node, as the lease holder, succeeded in publishing the mesh's summary.

        If publishing has failed for `config.ttl_s` and another candidate exists, this node releases the lease. For the
        next `config.demoted_s`, it is the last in line to claim the lease, and doesn't release it for this reason
        again.
        """
        self._set_time(now)
        is_failing = self._is_holder and now - self._published_at >= self.config.ttl_s
        can_hand_over = now >= self._demoted_until and len(self._candidates) > 1
        if ok:
            self._published_at = now
        elif is_failing and can_hand_over:
            self._demoted_until = now + self.config.demoted_s
            self._release(now, "unpublished")
        self._report_change(now)

    def allow_idle(self, may_rest: bool, now: float) -> None:
        """Sets whether this node may keep the lease without sending renewals.

        That is safe while no other mesh reads this mesh's summaries. It applies only to a stand-in, which is a holder
        that is neither a gateway nor a console.
        """
        self._set_time(now)
        self._may_rest = may_rest
        if self._is_holder and not may_rest:
            self._renew_at = min(self._renew_at, now)
        self._report_change(now)

    def resign(self, now: float) -> None:
        """Releases the lease at once and makes no more claims, because this node leaves or restarts.

        To undo this, call `set_candidates` without this node and then with it.
        """
        self._set_time(now)
        self._resigned = True
        self._release(now, "resigned")
        self._report_change(now)

    def wake(self, now: float) -> None:
        """Expires, renews or claims the lease if that is due. It is safe to call at any time."""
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
        """Returns the time at which `wake` must be called next, or infinity if no timer is pending."""
        if self._is_holder:
            return max(self._renew_at, self._listen_until)
        current = self._current
        if self._reported is not None and current is not None:
            can_expire = self.candidate or self.holder not in self._candidates
            return current.expires if can_expire else inf
        if self._is_eligible():
            return self._claimable_since() + self._claim_delay_s()
        return inf

    def drain(self) -> list[Effect]:
        """Returns and clears the pending actions (effects), in the order in which the caller must execute them."""
        effects = self._effects
        self._effects = []
        return effects

    # time

    def _set_time(self, now: float) -> None:
        """Advances the clock. If an overdue timer shows that this process was paused, gives up an expired lease.

        After a pause, claims and renewals are briefly delayed, so that any claims that other nodes have sent in the
        meantime are read first.
        """
        late_s = now - self._expected_wake_at
        config = self.config
        current = self._current
        has_lapsed = self._is_holder and current is not None and now >= current.expires
        if late_s > config.late_s and now - self._listened_at > config.ttl_s:
            is_long_pause = late_s > config.renew_s and (has_lapsed or not self._is_holder)
            listen_s = config.long_listen_s if is_long_pause else config.short_listen_s
            logger.debug("lease timer was %.1f s late: listening for %s s", late_s, listen_s)
            self._listened_at = now
            self._listen_until = max(self._listen_until, now + listen_s)
        if has_lapsed:
            self._is_holder = False
            self._renew_at = inf
            self._report_change(now, "paused")

    # received claims

    def _decode_new_claim(self, body: bytes) -> Claim | None:
        """Decodes a lease claim. Returns None unless it is for this mesh, validly signed, and its holder's newest."""
        try:
            signed = unpack_claim(body)
            claim = decode_claim(signed)
        except RemoteError:
            self._count_refusal("lease_malformed")
            return None
        if claim.mesh != self.mesh:
            self._count_refusal("lease_foreign")
            return None
        last = self._newest_orders.get(claim.holder_id)
        if last is not None and claim.order <= last:
            return None
        if claim.epoch > self._highest_epoch + EPOCH_LEAP_MAX:
            self._count_refusal("lease_leap")
            return None
        if not is_signed_by_holder(signed, claim, self._verify):
            self._count_refusal("lease_forged")
            return None
        return claim

    def _count_refusal(self, code: str) -> None:
        logger.debug("refused a lease claim or epoch: %s", code)
        self.counters[code] += 1

    def _is_live(self, entry: _ReceivedClaim, now: float) -> bool:
        """Returns True if the claim is currently valid.

        This node's own claim is valid only while this process holds the lease, because it may date from before a
        restart.
        """
        claim = entry.claim
        holder = entry.claim.holder_id
        if holder == self.id:
            return self._is_holder
        if claim.released or self._is_void(entry):
            return False
        return now < entry.expires or (not self.candidate and holder in self._candidates)

    def _is_void(self, entry: _ReceivedClaim) -> bool:
        """Returns True if a lease claim must be ignored, because its node is no longer a candidate for the lease.

        There is an exception for stand-ins, the few ordinary nodes that are candidates in a mesh without a gateway or
        console. A stand-in can drop out of that group while it is alive, so claims that it makes later are accepted.
        Otherwise two such holders would ignore each other's claims and compete forever.
        """
        since = self._former_candidates.get(entry.claim.holder_id)
        if since is None:
            return False
        return entry.claim.tier < STAND_IN or entry.made_at < since + self.config.direct_fresh_s

    def _weight(self, entry: _ReceivedClaim, active_at: float, now: float) -> Weight:
        """Returns the key by which competing lease claims are compared. The greater key wins.

        A claim is preferred if it is valid, and if its holder was recently active (`active_at`). Nodes that aren't
        candidates receive no renewals and can't judge either. They use only `Claim.precedence`, so that they all agree.
        """
        if not self.candidate:
            return claim_weight(entry.claim, live=True, is_active=False)
        is_active = entry.claim.renewal > 0 and now - active_at < self.config.direct_fresh_s
        return claim_weight(entry.claim, live=self._is_live(entry, now), is_active=is_active)

    def _compare_claims(self, entry: _ReceivedClaim, sender: int, now: float) -> bool:
        """Decides whether a received lease claim replaces the current one. Returns True if it should be rebroadcast."""
        current = self._current
        if current is None:
            return self._adopt(entry, now)
        if current.claim.holder == entry.claim.holder:
            if self._is_holder:
                # A newer claim under this node's own key comes from an earlier process.
                self._outbid(now, self.id)
                return False
            return self._adopt(entry, now)
        active_at = current.made_at if self._is_holder else current.direct_at
        if self._weight(entry, entry.made_at, now) > self._weight(current, active_at, now):
            was_holder = self._is_holder
            if was_holder:
                self._is_holder = False
                self._pending_reason = "yielded"
            should_broadcast = self._adopt(entry, now)
            self._exchange_claims(entry, current, () if was_holder else (current.claim.holder_id,), now)
            return should_broadcast
        if self.candidate:
            self._runner_up = entry
        self._exchange_claims(current, entry, (entry.claim.holder_id, sender), now)
        return False

    def _adopt(self, entry: _ReceivedClaim, now: float) -> bool:
        """Accepts `entry` as the current lease claim. Returns True if it should be rebroadcast to other members."""
        current = self._current
        claim = entry.claim
        is_renewal = (
            current is not None
            and current.claim.holder == claim.holder
            and current.claim.epoch == claim.epoch
        )
        if current is not None and is_renewal and not claim.released:
            if not current.claim.resting:  # a resting claim never expires
                entry.expires = max(entry.expires, current.expires)
            entry.direct_at = max(entry.direct_at, current.direct_at)
        self._current = entry
        if claim.released:
            return True
        return self._is_live(entry, now) and (not is_renewal or claim.aloud)

    def _exchange_claims(
        self, winner: _ReceivedClaim, loser: _ReceivedClaim, losers: Iterable[int], now: float
    ) -> None:
        """Notifies the nodes involved after two lease claims have conflicted.

        The nodes in `losers` are sent the winning claim. The winning node is sent the losing claim in two cases,
        because other nodes may still accept that claim:
        - The losing claim has the higher `precedence`. The winner must then claim again with a higher epoch.
        - The losing claim is this node's own.
        """
        if not self.candidate or not self._is_live(winner, now):
            return
        holder = winner.claim.holder_id
        must_outbid = loser.claim.precedence > winner.claim.precedence
        if self._is_holder:
            self._rebroadcast_until = max(self._rebroadcast_until, now + self.config.ttl_s)
            if must_outbid:
                self._outbid(now, loser.claim.holder_id)
                return
        if loser.claim.holder_id != self.id and not loser.claim.released and now < loser.expires:
            self._send_claim({node for node in losers if node != holder}, winner, now)
        if must_outbid or loser.claim.holder_id == self.id:
            self._send_claim({holder}, loser, now)

    def _send_claim(self, nodes: set[int], entry: _ReceivedClaim, now: float) -> None:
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
        """Returns the earliest time at which this node may claim the vacant lease, before adding `_claim_delay_s`."""
        return max(self._vacant_at or -inf, self._listen_until, self._eligible_at)

    def _claim_delay_s(self) -> float:
        """Returns how long this node waits before claiming a free lease, which depends on its rank among the candidates.

        The previous holder ranks last, but doesn't wait at all if its claim from before a restart is still valid.
        """
        current = self._current
        last_holder = None
        if current is not None:
            last_holder = current.claim.holder_id
            if (
                last_holder == self.id
                and not current.claim.released
                and (self._vacant_at or 0.0) < current.expires
            ):
                return 0.0
        ranks = sorted((node == last_holder, tier, node) for node, tier in self._candidates.items())
        rank = next((index for index, (_, _, node) in enumerate(ranks) if node == self.id), len(ranks))
        if self._claimable_since() < self._demoted_until:
            rank += len(ranks)
        base_delay_s = self.config.stand_in_s if self._candidates.get(self.id) == STAND_IN else 0.0
        return base_delay_s + rank * self.config.rank_step_s

    def _claim(self, now: float) -> None:
        """Claims the vacant lease."""
        self._is_holder = True
        self._pending_reason = "claimed"
        self._published_at = now
        self._rebroadcast_until = -inf
        self._issue_claim(self._highest_epoch + 1, 0, now)

    def _renew(self, now: float) -> None:
        assert self._current is not None
        claim = self._current.claim
        epoch = claim.epoch
        if self._outbidding:
            self._pending_reason = "kept"
            epoch = self._highest_epoch + 1
        self._issue_claim(epoch, claim.renewal + 1, now)

    def _outbid(self, now: float, competitor: int) -> None:
        """Schedules a renewal of this node's lease with an epoch (election number) above all known ones.

        Some nodes may have accepted the claim of `competitor`. The higher epoch makes them switch to this node.
        """
        logger.debug("outbidding the lease claim of %016x", competitor)
        self._outbidding = True
        first_s = self.config.first_rebroadcast_s
        is_repeated = now - self._competitors.setdefault(competitor, now) >= first_s
        duration_s = self.config.rebroadcast_s if is_repeated else first_s
        self._rebroadcast_until = max(self._rebroadcast_until, now + duration_s)
        current = self._current
        assert current is not None
        self._renew_at = min(self._renew_at, max(now, current.made_at + self.config.outbid_spacing_s))
        if now >= self.deadline():
            self._renew(now)

    def _issue_claim(self, epoch: int, renewal: int, now: float, *, released: bool = False) -> None:
        """Signs and sends a claim that acquires or renews the lease for this node, or gives it up if `released`.

        `epoch` numbers the election, and `renewal` counts this holder's renewals. The claim is always sent directly to
        the other candidates for the lease, and is sometimes gossiped to all members too.
        """
        config = self.config
        old = self._current
        # 0 for a gateway, 1 for a console, `STAND_IN` for any other node
        tier = self._candidates.get(self.id, 1)

        # The first renewals, and those after a conflict, are gossiped (`aloud`) in case a member missed the claim.
        is_settled = renewal > config.rebroadcast_renewals and now >= self._rebroadcast_until
        # A resting claim never expires and needs no renewals. `allow_idle` permits that while no other mesh is reading.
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

        is_new_epoch = old is None or old.claim.holder != self.pub or old.claim.epoch != epoch
        self._current = _ReceivedClaim(claim, body, now, inf if resting else now + config.ttl_s, now)
        self._newest_orders[self.id] = claim.order
        self._highest_epoch = max(self._highest_epoch, epoch)
        self._outbidding = False
        self._renew_at = inf if resting else now + config.renew_s

        if is_new_epoch:
            self._effects.append(PersistEpoch(epoch))
        self._send_claim(set(self._candidates), self._current, now)
        if claim.aloud or is_new_epoch:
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
        self._is_holder = False
        self._renew_at = inf
        self._report_change(now, reason)

    def _report_change(self, now: float, reason: Reason | None = None) -> None:
        """Emits `LeaseChanged` if the holder or epoch differs from the last report."""
        current = self._current
        is_live = current is not None and self._is_live(current, now)
        if not is_live and self._runner_up is not None and self._is_live(self._runner_up, now):
            current = self._current = self._runner_up
            self._runner_up = None
            is_live = True

        reason = reason or self._pending_reason
        self._pending_reason = None
        if current is not None:
            state = (current.claim.holder_id, current.claim.epoch) if is_live else None
            if state != self._reported:
                self._reported = state
                self._emit_change(current, is_live, now, reason)
        self._expected_wake_at = max(now, self.deadline())

    def _emit_change(self, entry: _ReceivedClaim, is_live: bool, now: float, reason: Reason | None) -> None:
        if is_live:
            self._vacant_at = None
            self._listen_until = min(self._listen_until, now)
            reason = reason or "heard"
        else:
            self._vacant_at = now
            if entry.claim.released:
                reason = reason or "released"
            elif reason is None:
                reason = "gone" if self._is_void(entry) else "expired"
        logger.debug("lease of %016x, epoch %s: %s", entry.claim.holder_id, self.epoch, reason)
        pub = entry.claim.holder if is_live else None
        self._effects.append(LeaseChanged(self.holder, pub, self.epoch, reason, self._is_holder))
