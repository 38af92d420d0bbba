"""The soft lease of one node, by plain calls: what it claims, follows, ignores and gives up."""

import itertools
from collections.abc import Callable
from hashlib import blake2b
from math import inf
from typing import Any

import pytest

from discovery import lease_effects as fx
from discovery.errors import RemoteError
from discovery.identity import Identity, node_id, verify
from discovery.lease import Lease, LeaseConfig
from discovery.lease_claim import (
    Claim,
    claim_weight,
    eligible_holders,
    pack_claim,
    seal_claim,
    unpack_claim,
)
from tests.discovery.lease_claims import open_claim

CONFIG = LeaseConfig()


def pub(index: int) -> bytes:
    return bytes([index]) * 32


def sign_as(index: int) -> Callable[[bytes], bytes]:
    return lambda data: blake2b(data, key=pub(index)).digest()


def check(key: bytes, data: bytes, sig: bytes) -> bool:
    return blake2b(data, key=key).digest() == sig


A, B, C, D = (node_id(pub(i)) for i in (1, 2, 3, 4))
ALL = {A: "gateway", B: "gateway", C: "console"}


def claim(index: int, epoch: int, renewal: int = 1, **changes: Any) -> Claim:
    fields = {"mesh": "alpha", "ttl_ms": 6000, "tier": 1 if index == 3 else 0, **changes}
    return Claim(epoch=epoch, renewal=renewal, holder=pub(index), **fields)


def note(index: int, epoch: int, renewal: int = 1, *, by: int | None = None, **changes: Any) -> bytes:
    made = claim(index, epoch, renewal, **changes)
    return pack_claim(seal_claim(made, sign_as(by or index)))


def lease(index: int, *, candidate: bool = True, ids: dict[int, str] | None = None) -> Lease:
    """One that has listened and sees the three; the time is 0."""
    made = Lease(
        mesh="alpha",
        pub=pub(index),
        candidate=candidate,
        sign=sign_as(index),
        verify=check,
        config=CONFIG,
        now=0.0,
    )
    made.set_candidates(ALL if ids is None else ids, 0.0)
    made.mark_synced(0.0)
    return made


def holding(index: int, *, epoch: int = 1, renewals: int = 1) -> Lease:
    """One that holds at `epoch` and has renewed so often, the last time at 2 s × renewals."""
    made = lease(index, ids={node_id(pub(index)): ALL[node_id(pub(index))]})
    made.raise_epoch(epoch - 1, 0.0)
    run(made, 2.0 * renewals)
    assert made.is_holder and (made.epoch, made.renewal) == (epoch, renewals)
    made.set_candidates(ALL, 2.0 * renewals)
    made.drain()
    return made


def run(one: Lease, until: float) -> None:
    while one.deadline() <= until:
        one.wake(one.deadline())


def reported[E](one: Lease, kind: type[E]) -> list[E]:
    return [effect for effect in one.drain() if isinstance(effect, kind)]


def opened(body: bytes) -> Claim:
    return open_claim(unpack_claim(body), check)


# the rule between two claims

EVERY_CLAIM = [
    (claim(index, epoch, renewal, tier=tier), live, fresh)
    for index, tier in ((1, 1), (2, 0), (3, 0))
    for epoch in (4, 5)
    for renewal in (0, 1)
    for live in (False, True)
    for fresh in (False, True)
]


def by_the_rule(one: tuple[Claim, bool, bool], other: tuple[Claim, bool, bool]) -> bool:
    """SEMANTICS 4 in the order of its words: whether `one` prevails over `other`."""
    (mine, my_live, my_fresh), (its, its_live, its_fresh) = one, other
    if my_live != its_live:
        return my_live
    stand = (my_live and my_fresh and mine.renewal > 0, its_live and its_fresh and its.renewal > 0)
    if stand[0] != stand[1]:
        return stand[0]
    if mine.epoch != its.epoch:
        return mine.epoch > its.epoch
    if mine.tier != its.tier:
        return mine.tier < its.tier
    return mine.holder_id < its.holder_id


def test_of_every_pair_of_claims_of_two_holders_exactly_one_prevails_as_the_rule_says() -> None:
    for one, other in itertools.product(EVERY_CLAIM, repeat=2):
        if one[0].holder == other[0].holder:
            continue
        weights = [
            claim_weight(made, live=live, is_active=fresh and made.renewal > 0)
            for made, live, fresh in (one, other)
        ]
        assert (weights[0] > weights[1]) is by_the_rule(one, other), (one, other)
        assert (weights[0] > weights[1]) is not (weights[1] > weights[0]), (one, other)


def test_a_claim_against_a_live_holder_is_followed_as_the_rule_says() -> None:
    """The holder is B at epoch 5, or I am B; it renewed `held_age_s` ago."""
    for mine, epoch, renewal, index, age_s, held_age_s in itertools.product(
        (True, False), (4, 5, 6), (0, 7), (1, 3), (0.0, 4.0, 7.0), (0.5, 4.5)
    ):
        now = 2.0 + held_age_s
        if mine:
            one = holding(2, epoch=5)
        else:
            one = lease(4, ids={**ALL, D: "console"})
            one.merge_claim(note(2, 5, 1), 0.0, B, 2.0)
        one.merge_claim(note(index, epoch, renewal), age_s, node_id(pub(index)), now)
        heard = (claim(index, epoch, renewal), age_s < 6, age_s < 3)
        held = (claim(2, 5, 1), True, held_age_s < 3)
        expected = node_id(pub(index)) if by_the_rule(heard, held) else B
        case = (mine, epoch, renewal, index, age_s, held_age_s)
        assert one.holder == expected, case
        assert one.is_holder is (mine and expected == B), case


# claims as bytes


def test_a_sealed_claim_opens_to_itself_and_fits_a_note() -> None:
    node = Identity.from_seed(bytes(32))
    made = Claim(mesh="m" * 64, epoch=2**62, renewal=2**62, holder=node.pub, ttl_ms=60_000, tier=255)
    body = pack_claim(seal_claim(made, node.sign))
    assert open_claim(unpack_claim(body), verify) == made
    assert len(body) < 400


def test_a_claim_changed_by_one_bit_anywhere_changes_nothing_and_raises_nothing() -> None:
    body = note(2, 1)
    for at in range(len(body)):
        one = lease(1)
        one.merge_claim(body[:at] + bytes([body[at] ^ 1]) + body[at + 1 :], 0.0, B, 0.1)
        assert one.holder is None and sum(one.counters.values()) == 1, at


@pytest.mark.parametrize("body", [b"", b"\xc1", b"\x90", b"\x92\xc4\x00\xc4\x00", bytes(900)])
def test_what_is_no_claim_is_counted(body: bytes) -> None:
    one = lease(1)
    assert one.merge_claim(body, 0.0, B, 0.1) is False
    assert one.counters == {"lease_malformed": 1}
    with pytest.raises(RemoteError):
        open_claim(unpack_claim(body), check)


def test_a_claim_on_another_mesh_is_refused_and_counted() -> None:
    one = lease(1)
    assert not one.merge_claim(note(2, 1, mesh="beta"), 0.0, B, 0.1)
    assert one.holder is None and one.counters == {"lease_foreign": 1}


def test_a_claim_in_anothers_name_is_refused_and_counted() -> None:
    one = lease(1)
    assert not one.merge_claim(note(2, 1, by=3), 0.0, C, 0.1)
    assert one.holder is None and one.counters == {"lease_forged": 1}


def test_a_claim_that_leaps_ahead_is_refused_so_that_epochs_last() -> None:
    one = lease(1)
    assert not one.merge_claim(note(2, 2**61), 0.0, B, 0.1)
    one.raise_epoch(2**61, 0.2)
    run(one, 5.0)
    assert one.epoch == 1 and one.counters == {"lease_leap": 2}


# who claims, and when


@pytest.mark.parametrize(("index", "after_s"), [(1, 0.0), (2, 0.5), (3, 1.0)])
def test_a_vacant_lease_is_claimed_by_rank_gateways_first(index: int, after_s: float) -> None:
    one = lease(index)
    run(one, after_s - 0.01)
    assert not one.is_holder
    run(one, after_s)
    assert one.is_holder and one.epoch == 1 and one.holder == one.id


def test_new_candidate_listens_before_it_claims() -> None:
    one = Lease(
        mesh="alpha", pub=pub(3), candidate=True, sign=sign_as(3), verify=check, config=CONFIG, now=100.0
    )
    one.set_candidates({C: "console"}, 100.0)
    assert one.deadline() == 104.0
    one.wake(103.9)
    assert not one.is_holder
    one.wake(104.0)
    assert one.is_holder


def test_push_pull_ends_listening_time() -> None:
    one = lease(1)
    assert one.deadline() == 0.0


@pytest.mark.parametrize(
    ("kinds", "holder", "want"),
    [
        ({1: "gateway", 2: "console", 3: "compute"}, 3, {1: 0, 2: 1}),
        ({5: "compute", 4: "broker", 7: "compute", 6: "x"}, None, {4: 2, 5: 2, 6: 2}),
        ({5: "compute", 4: "broker", 7: "compute", 6: "x"}, 7, {4: 2, 5: 2, 7: 2}),
        ({5: "compute"}, 9, {5: 2}),
        ({}, 9, {}),
    ],
)
def test_eligible_holders_are_gateways_consoles_or_stand_ins(
    kinds: dict[int, str], holder: int | None, want: dict[int, int]
) -> None:
    assert eligible_holders(kinds, holder) == want


def test_a_node_that_is_no_candidate_claims_nothing_ever() -> None:
    one = lease(4, candidate=False)
    assert one.deadline() == inf
    one.merge_claim(note(1, 1), 0.0, A, 1.0)
    one.set_candidates({}, 2.0)
    one.wake(500.0)
    assert not one.is_holder and one.deadline() == inf


def test_a_candidate_that_may_not_hold_claims_nothing() -> None:
    one = lease(1, ids={B: "gateway"})
    one.wake(60.0)
    assert not one.is_holder


def test_a_claim_is_above_every_epoch_known_and_durable_before_it_is_told() -> None:
    one = lease(1)
    one.raise_epoch(41, 0.0)
    one.wake(0.0)
    first, second, third, *rest = one.drain()
    assert first == fx.PersistEpoch(42)
    assert isinstance(second, fx.SendClaim) and opened(second.body).order == (42, 0)
    assert second.nodes == (B, C) and third == fx.BroadcastClaim(second.body, 0.0)
    assert rest == [fx.LeaseChanged(A, pub(1), 42, "claimed", True), fx.PublishSummary(42, 0)]


def test_the_first_renewals_are_told_to_everybody_for_those_whom_the_claim_missed() -> None:
    one = lease(1)
    run(one, 10.0)
    assert [opened(e.body).order for e in reported(one, fx.BroadcastClaim)] == [(1, 0), (1, 1), (1, 2)]


def test_a_later_renewal_goes_to_the_other_candidates_only_every_two_seconds() -> None:
    one = holding(1, renewals=2)
    run(one, 10.0)
    effects = one.drain()
    assert [type(effect) for effect in effects] == [fx.SendClaim, fx.PublishSummary] * 3
    assert [opened(e.body).renewal for e in effects if isinstance(e, fx.SendClaim)] == [3, 4, 5]
    assert all(e.nodes == (B, C) for e in effects if isinstance(e, fx.SendClaim))


def test_a_live_claim_is_respected_by_a_lower_id() -> None:
    one = lease(1, ids={A: "gateway", B: "gateway"})
    for n in range(20):
        one.merge_claim(note(2, 1, n), 0.0, B, 2.0 * n)
        run(one, 2.0 * n + 1.9)
    assert one.holder == B and not one.is_holder


# what is heard


def test_a_new_epoch_is_news_a_renewal_is_not_unless_it_is_to_be_passed_on() -> None:
    one = lease(3)
    assert one.merge_claim(note(2, 1, 0), 0.0, B, 0.1)
    assert not one.merge_claim(note(2, 1, 1), 0.0, B, 2.1)
    assert not one.merge_claim(note(2, 1, 1), 0.0, A, 2.2)
    assert one.merge_claim(note(2, 1, 2, aloud=True), 0.0, A, 4.2)
    assert one.renewal == 2


def test_a_replayed_claim_changes_nothing_not_even_its_expiry() -> None:
    one = lease(3)
    one.merge_claim(note(1, 3, 9), 0.0, A, 0.1)
    one.merge_claim(note(2, 4, 5), 0.0, B, 4.1)
    before = one.expires_in_s(5.0)
    one.drain()
    for body in (note(2, 4, 5), note(2, 4, 4), note(2, 3, 99), note(1, 3, 9)):
        assert not one.merge_claim(body, 0.0, B, 5.0)
    assert (one.holder, one.epoch, one.renewal) == (B, 4, 5)
    assert one.expires_in_s(5.0) == before and one.drain() == []


def test_a_claim_ages_with_every_hop_and_a_dead_one_only_tells_the_epoch() -> None:
    one = lease(3)
    one.merge_claim(note(2, 7, 5), 4.0, A, 0.1)
    body, age_s = one.current_claim(1.1) or (b"", 0.0)
    assert opened(body).order == (7, 5) and age_s == pytest.approx(5.0)
    assert one.expires_in_s(1.1) == pytest.approx(1.0)
    other = lease(1)
    other.merge_claim(body, 6.1, C, 0.1)
    assert other.holder is None
    run(other, 1.0)
    assert other.is_holder and other.epoch == 8


def test_a_lease_expires_one_ttl_after_it_was_made_and_goes_to_the_next() -> None:
    one = lease(2)
    one.merge_claim(note(1, 1, 5), 0.0, A, 0.1)
    run(one, 6.0)
    assert one.holder == A
    run(one, 6.1)
    assert one.is_holder and one.epoch == 2
    assert [(e.holder, e.reason) for e in reported(one, fx.LeaseChanged)] == [
        (A, "heard"),
        (None, "expired"),
        (B, "claimed"),
    ]


def test_a_holder_that_is_no_candidate_any_more_is_followed_at_once() -> None:
    """It left, is Dead, or is Updating: the caller tells by leaving it out."""
    one = lease(2)
    one.merge_claim(note(1, 1, 5), 0.0, A, 0.1)
    one.set_candidates({B: "gateway", C: "console"}, 1.0)
    assert one.holder is None and one.deadline() == 1.0
    one.wake(1.0)
    assert one.is_holder and one.epoch == 2


def test_a_late_renewal_of_a_holder_that_has_gone_does_not_bring_it_back() -> None:
    one = lease(3)
    one.merge_claim(note(1, 1, 5), 0.0, A, 0.1)
    one.set_candidates({B: "gateway", C: "console"}, 1.0)
    one.merge_claim(note(1, 1, 6), 0.9, B, 1.1)
    assert one.holder is None
    one.set_candidates(ALL, 1.2)
    assert one.holder == A, "it is back in view, and its claim still lives"


def test_a_claim_of_somebody_not_met_yet_counts_until_it_expires() -> None:
    one = lease(1, ids={A: "gateway"})
    one.merge_claim(note(4, 3, 2), 1.0, B, 0.0)
    assert one.holder == D and one.deadline() == 5.0


def test_a_release_hands_over_at_once() -> None:
    one = lease(2)
    one.merge_claim(note(1, 1, 5), 0.0, A, 0.1)
    assert one.merge_claim(note(1, 1, 6, released=True), 0.0, A, 0.2)
    assert one.holder is None and one.deadline() == 0.2
    run(one, 0.2)
    assert one.is_holder


def test_a_claim_against_a_holder_heard_lately_is_answered_with_the_live_one_and_shown_to_the_holder() -> (
    None
):
    one = lease(3)
    one.merge_claim(note(1, 1, 5), 0.0, A, 1.0)
    one.drain()
    challenge = note(2, 2, 0)
    assert not one.merge_claim(challenge, 0.0, D, 3.5)
    assert one.holder == A
    answers = {e.nodes: e for e in reported(one, fx.SendClaim)}
    assert answers[(B, D)].body == note(1, 1, 5) and answers[(B, D)].age_s == pytest.approx(2.5)
    assert answers[(A,)].body == challenge


def test_claimant_that_gets_live_claim_yields_and_sends_its_own() -> None:
    one = lease(2)
    run(one, 0.5)
    mine = reported(one, fx.BroadcastClaim)[0].body
    assert not one.merge_claim(note(1, 0, 5), 2.0, C, 0.6) or one.holder == A
    assert one.holder == A and not one.is_holder
    assert [(e.nodes, e.body) for e in reported(one, fx.SendClaim)] == [((A,), mine)]


def test_active_holder_outbids_competing_claim_and_broadcasts() -> None:
    one = holding(1)
    assert not one.merge_claim(note(2, 2, 0), 0.0, B, 3.0)
    assert one.is_holder and (one.epoch, one.renewal) == (3, 2)
    effects = one.drain()
    assert effects[0] == fx.PersistEpoch(3)
    assert [e.reason for e in effects if isinstance(e, fx.LeaseChanged)] == ["kept"]
    run(one, 5.0)
    renewals = [opened(e.body) for e in reported(one, fx.BroadcastClaim)]
    assert [(c.order, c.aloud) for c in renewals] == [((3, 3), True)]


def test_a_holder_that_learns_of_a_dead_claim_above_its_own_outbids_it() -> None:
    one = holding(1)
    one.merge_claim(note(2, 8, 3), 50.0, C, 3.0)
    assert one.is_holder and one.epoch == 9


def test_of_two_that_stood_on_either_side_of_a_partition_the_lower_epoch_yields_at_once() -> None:
    lower, higher = holding(1, epoch=5, renewals=4), holding(2, epoch=6, renewals=4)
    lower.merge_claim(note(2, 6, 40), 0.0, B, 9.0)
    assert not lower.is_holder and lower.holder == B
    effects = lower.drain()
    assert [(e.holder, e.reason) for e in effects if isinstance(e, fx.LeaseChanged)] == [(B, "yielded")]
    (last_word,) = [e for e in effects if isinstance(e, fx.SendClaim)]
    assert last_word.nodes == (B,) and opened(last_word.body).order == (5, 4)
    higher.merge_claim(last_word.body, last_word.age_s, A, 9.0)
    assert higher.is_holder and higher.epoch == 6
    assert [e.nodes for e in reported(higher, fx.SendClaim)] == [(A,)], "the other is told"
    run(higher, 10.0)
    assert [opened(e.body).aloud for e in reported(higher, fx.BroadcastClaim)] == [True], (
        "for those who followed the other"
    )


def test_of_two_at_one_epoch_the_higher_rank_yields() -> None:
    one = holding(3, epoch=5)
    one.merge_claim(note(2, 5, 40), 0.0, B, 3.0)
    assert one.holder == B


def test_a_live_claim_below_a_dead_one_is_followed_and_its_holder_told_to_go_above() -> None:
    one = lease(3)
    one.merge_claim(note(2, 6, 3), 5.5, B, 0.0)
    run(one, 0.6)
    assert one.holder is None
    one.drain()
    one.merge_claim(note(1, 5, 9), 0.0, A, 0.7)
    assert one.holder == A
    assert [(e.nodes, opened(e.body).epoch) for e in reported(one, fx.SendClaim)] == [((A,), 6)]


def test_a_claim_that_lost_counts_when_the_better_one_falls_vacant() -> None:
    """The successor's claim overtook its predecessor's release."""
    one = lease(3)
    one.merge_claim(note(1, 1, 5), 0.0, A, 1.0)
    one.merge_claim(note(2, 2, 0), 0.0, B, 2.0)
    assert one.holder == A
    one.merge_claim(note(1, 1, 6, released=True), 0.0, A, 2.1)
    assert one.holder == B and one.epoch == 2


def test_a_live_claim_heard_is_listening_enough() -> None:
    one = Lease(
        mesh="alpha", pub=pub(2), candidate=True, sign=sign_as(2), verify=check, config=CONFIG, now=0.0
    )
    one.set_candidates(ALL, 0.0)
    one.merge_claim(note(1, 1, 5), 0.0, A, 0.1)
    one.set_candidates({B: "gateway", C: "console"}, 0.5)
    assert one.deadline() == 0.5


# pauses


def test_a_holder_that_slept_longer_than_its_claim_is_none_and_looks_before_it_claims() -> None:
    one = holding(1)
    one.wake(30.0)
    assert not one.is_holder and one.holder is None
    assert [e.reason for e in reported(one, fx.LeaseChanged)] == ["paused"]
    assert one.deadline() > 30.0 + CONFIG.renew_s
    one.merge_claim(note(2, 2, 9), 0.0, B, 30.1)
    assert one.holder == B
    run(one, 35.0)
    assert not one.is_holder


def test_a_holder_that_wakes_by_the_news_of_its_successor_yields_to_it() -> None:
    one = holding(1)
    one.merge_claim(note(2, 2, 0), 15.0, B, 30.0)
    assert not one.is_holder and one.holder is None and one.epoch == 2
    one.merge_claim(note(2, 2, 1), 0.0, B, 30.0)
    assert one.holder == B


def test_a_holder_that_slept_and_is_missed_by_nobody_claims_anew() -> None:
    one = holding(1)
    one.wake(30.0)
    run(one, 30.0 + CONFIG.long_listen_s + 3 * CONFIG.rank_step_s)
    assert one.is_holder and one.epoch == 2


def test_holder_woken_late_reads_before_it_renews() -> None:
    one = holding(1)
    one.wake(6.5)
    assert one.is_holder and one.renewal == 1 and one.deadline() == 6.8
    one.merge_claim(note(2, 2, 0), 0.0, B, 6.5)
    assert one.holder == B


def test_a_candidate_that_slept_does_not_take_over_before_it_has_read() -> None:
    one = lease(2)
    one.merge_claim(note(1, 1, 5), 0.0, A, 0.1)
    one.wake(60.0)
    assert not one.is_holder and one.holder is None
    one.merge_claim(note(1, 1, 33), 0.5, A, 60.0)
    assert one.holder == A
    run(one, 64.0)
    assert not one.is_holder


def test_a_loop_that_is_always_late_still_claims() -> None:
    one = lease(3, ids={C: "console"})
    now = 0.0
    while not one.is_holder and now < 30:
        now = max(now, one.deadline()) + 1.0
        one.wake(now)
    assert one.is_holder


# giving up


def test_a_holder_that_resigns_says_so_and_claims_no_more() -> None:
    one = holding(1, renewals=3)
    one.resign(7.0)
    assert not one.is_holder and one.holder is None
    tell, changed = one.drain()
    assert isinstance(tell, fx.SendClaim) and opened(tell.body).released and tell.nodes == (B, C)
    assert isinstance(changed, fx.LeaseChanged) and changed.reason == "resigned"
    assert one.deadline() == inf
    one.wake(60.0)
    assert not one.is_holder


def test_resigned_node_may_hold_again_after_it_returned() -> None:
    """An update that failed: the node was Updating, and is Alive again."""
    one = holding(1)
    one.resign(3.0)
    one.set_candidates(ALL, 3.1)
    assert one.deadline() == inf, "the caller's view was still behind"
    one.set_candidates({B: "gateway", C: "console"}, 3.2)
    one.set_candidates({A: "gateway"}, 4.0)
    run(one, 4.1)
    assert one.is_holder and one.epoch == 2


def test_a_holder_that_cannot_publish_for_a_ttl_gives_up_and_ranks_last() -> None:
    one = lease(1)
    while one.deadline() < 5.9:
        now = one.deadline()
        one.wake(now)
        one.on_publish_result(False, now)
        assert one.is_holder
    one.drain()
    one.wake(one.deadline())
    one.on_publish_result(False, 6.0)
    assert not one.is_holder
    assert [opened(e.body).released for e in reported(one, fx.SendClaim)] == [False, True]
    assert one.deadline() == 6.0 + 5 * CONFIG.rank_step_s, "after both others, were they demoted as well"
    for n in range(16):
        one.merge_claim(note(2, 2, n), 0.0, B, 6.1 + 2 * n)
    one.merge_claim(note(2, 2, 16, released=True), 0.0, B, 40.0)
    assert one.deadline() == 40.0, "its time is over"


def test_holder_keeps_lease_after_one_successful_publish() -> None:
    one = holding(1)
    one.on_publish_result(False, 2.0)
    one.on_publish_result(True, 4.0)
    run(one, 9.0)
    one.on_publish_result(False, 9.0)
    assert one.is_holder


def test_a_lone_candidate_that_cannot_publish_has_nobody_to_give_up_for() -> None:
    one = lease(3, ids={C: "console"})
    for now in range(0, 60, 2):
        one.wake(float(now))
        one.on_publish_result(False, float(now))
    assert one.is_holder and one.epoch == 1


def test_lease_changes_rarely_when_no_node_can_publish() -> None:
    one = lease(1, ids={A: "gateway", B: "gateway"})
    claims = 0
    now = 0.0
    while now < 120:
        now = one.deadline()
        one.wake(now)
        one.on_publish_result(False, now)
        claims += len([e for e in reported(one, fx.LeaseChanged) if e.reason == "claimed"])
    assert claims <= 5


# those that get no renewals


def test_a_node_without_renewals_holds_a_claim_live_while_its_holder_is_a_candidate() -> None:
    one = lease(4, candidate=False)
    one.merge_claim(note(1, 1, 0), 0.0, A, 0.1)
    one.wake(900.0)
    assert one.holder == A and one.expires_in_s(900.0) is None
    one.set_candidates({B: "gateway"}, 901.0)
    assert one.holder is None


def test_a_node_without_renewals_follows_the_higher_epoch_however_old() -> None:
    one = lease(4, candidate=False)
    one.merge_claim(note(1, 1, 0), 0.0, A, 0.1)
    assert one.merge_claim(note(2, 2, 5), 100.0, C, 200.0)
    assert one.holder == B
    assert not one.merge_claim(note(1, 1, 90), 0.0, A, 200.1)
    assert one.holder == B
    assert not reported(one, fx.SendClaim)


# a restart


def test_a_holder_that_restarts_finds_its_own_live_claim_and_goes_on_above_it() -> None:
    one = lease(3)
    one.merge_claim(note(3, 6, 2), 1.0, A, 0.2)
    assert not one.is_holder and one.holder is None
    assert one.deadline() <= 0.2, "the others wait for it to expire: nobody is before it"
    one.wake(0.2)
    assert one.is_holder and one.epoch == 7


def test_holder_that_hears_a_higher_claim_of_its_earlier_process_goes_above_it() -> None:
    one = holding(1)
    assert not one.merge_claim(note(1, 7), 0.0, B, 3.0)
    assert one.is_holder and one.epoch == 8


@pytest.mark.parametrize(("age_s", "released"), [(7.0, False), (0.0, True)])
def test_restarted_holder_whose_claim_has_ended_ranks_last(age_s: float, released: bool) -> None:
    one = lease(1)
    one.merge_claim(note(1, 6, released=released), age_s, B, 0.0)
    assert one.deadline() == 2 * CONFIG.rank_step_s
    assert one.last_holder == (None if released else A)


def test_epoch_from_disk_never_lowers_a_known_one() -> None:
    one = lease(1)
    one.raise_epoch(9, 0.0)
    one.raise_epoch(3, 0.0)
    one.merge_claim(note(2, 2), 50.0, B, 0.0)
    run(one, 1.0)
    assert one.epoch == 10


# stand-ins

HOSTS = {A: "compute", B: "compute"}


def test_stand_in_claims_late_on_its_own_topic_and_releases_to_a_gateway() -> None:
    one = lease(1, candidate=False, ids=HOSTS)
    assert one.deadline() == CONFIG.stand_in_s
    run(one, 3.0)
    assert one.held_by_stand_in
    assert [e.stand_in for e in one.drain() if isinstance(e, fx.SendClaim | fx.BroadcastClaim)] == [
        True,
        True,
    ]
    one.set_candidates({**HOSTS, D: "gateway"}, 3.1)
    (release,) = reported(one, fx.SendClaim)
    assert opened(release.body).released and release.nodes == (B, D)


def test_resting_claim_is_broadcast_and_expires_again_once_it_is_renewed() -> None:
    holder, other = (lease(index, candidate=False, ids=HOSTS) for index in (1, 2))
    holder.allow_idle(True, 0.0)
    run(holder, 100.0)
    resting = reported(holder, fx.BroadcastClaim)[-1].body
    assert opened(resting).renewal == 3
    other.merge_claim(resting, 0.0, A, 1.0)
    assert (other.deadline(), other.expires_in_s(100.0)) == (inf, CONFIG.ttl_s)
    holder.allow_idle(False, 100.0)
    run(holder, 100.0)
    other.merge_claim(reported(holder, fx.SendClaim)[0].body, 0.0, A, 100.0)
    assert other.deadline() == 100.0 + CONFIG.ttl_s


def test_new_stand_in_gives_the_holder_a_ttl_to_send_a_renewal() -> None:
    one = lease(2, candidate=False, ids={A: "compute"})
    one.merge_claim(note(1, 1, tier=2), 0.0, A, 1.0)
    one.set_candidates(HOSTS, 100.0)
    one.set_candidates(HOSTS, 103.0)
    assert (one.holder, one.deadline()) == (A, 100.0 + CONFIG.ttl_s)


@pytest.mark.parametrize(("tier", "made_at", "holder"), [(2, 3.9, None), (2, 4.0, A), (0, 4.0, None)])
def test_claim_of_a_former_candidate_counts_only_from_a_stand_in_that_goes_on(
    tier: int, made_at: float, holder: int | None
) -> None:
    one = lease(4, candidate=False, ids=HOSTS)
    one.set_candidates({B: "compute"}, 1.0)
    one.merge_claim(note(1, 1, tier=tier), 0.0, A, made_at)
    assert one.holder == holder


# timing and reasons


def test_new_candidate_counts_its_rank_and_its_time_to_publish_from_then() -> None:
    one = lease(2, ids={A: "gateway"})
    one.set_candidates(ALL, 50.0)
    assert one.deadline() == 50.5
    one.wake(50.5)
    one.on_publish_result(False, 50.5)
    assert one.is_holder


@pytest.mark.parametrize("reason", ["released", "gone"])
def test_vacant_lease_is_reported_with_its_reason(reason: str) -> None:
    one = lease(3)
    one.merge_claim(note(1, 4), 0.0, A, 0.1)
    if reason == "released":
        one.merge_claim(note(1, 4, 2, released=True), 0.0, A, 0.2)
    else:
        one.set_candidates({C: "console"}, 0.2)
    assert reported(one, fx.LeaseChanged)[-1].reason == reason
    assert one.expires_in_s(0.2) is None


@pytest.mark.parametrize(("sender", "holder"), [(A, A), (D, B)])
def test_holder_counts_as_active_only_by_a_direct_claim_and_an_old_copy_shortens_nothing(
    sender: int, holder: int
) -> None:
    one = lease(3)
    one.merge_claim(note(1, 1, 5), 0.0, sender, 1.0)
    one.merge_claim(note(1, 1, 6), 5.0, D, 2.0)
    assert one.expires_in_s(2.0) == 5.0
    one.merge_claim(note(2, 2, 0), 0.0, B, 2.0)
    assert one.holder == holder


def test_competing_claims_in_a_burst_are_outbid_by_one_claim() -> None:
    one = holding(1)
    for epoch in (2, 4, 6):
        one.merge_claim(note(2, epoch, 0), 0.0, B, 2.1)
    run(one, 2.3)
    assert reported(one, fx.PersistEpoch) == [fx.PersistEpoch(7)]


def test_renewals_are_broadcast_briefly_for_a_new_competitor_and_long_for_a_repeated_one() -> None:
    one, spans = holding(1), []
    for now in (3.0, 63.5):
        one.merge_claim(note(2, one.epoch + 1, 0), 0.0, B, now)
        run(one, now + 60)
        spans.append(len(reported(one, fx.BroadcastClaim)) * CONFIG.renew_s)
    assert spans[0] == CONFIG.first_rebroadcast_s and spans[1] >= 60
