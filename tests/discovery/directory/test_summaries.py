"""Meshes as others tell of them: which summary counts, for how long, and whether it is passed on."""

from math import inf, nan
from typing import Any

import pytest

from discovery import directory as d
from discovery.directory import DirectoryConfig
from discovery.lifecycle import State
from discovery.summary import SignedSummary
from tests.discovery.directory.directories import (
    ADDR,
    TTL_S,
    beta,
    entry,
    fed,
    kinds,
    new_directory,
    node_of,
    pub,
    summary,
)


def test_a_mesh_heard_of_first_is_listed_pinned_and_passed_on() -> None:
    one = new_directory()
    assert one.merge_summary(summary(), 1.5, 10.0, ADDR)
    assert one.drain() == [d.Pinned("beta", pub("beta")), d.MeshSeen("beta")]
    assert beta(one).summary.counts == {State.ALIVE: 3}
    assert not beta(one).has_rows
    assert one.expires_in_s("beta", 10.0) == 4.5
    assert one.live_summaries(11.0) == [(summary(), 2.5)]


def test_a_mere_renewal_extends_life_and_is_not_passed_on() -> None:
    one = new_directory()
    one.merge_summary(summary(), 0, 0.0)
    one.drain()
    assert not one.merge_summary(summary(renewal=1, version=5, cpu=None), 0, 2.0)
    assert one.expires_in_s("beta", 2.0) == TTL_S
    assert one.drain() == []


@pytest.mark.parametrize(
    "changes",
    [
        {"epoch": 2},
        {"renewal": 1, "counts": {State.ALIVE: 2, State.DEAD: 1}},
        {"renewal": 1, "addrs": [("10.0.0.10", 7000)]},
        {"renewal": 1, "publisher": pub("other")},
        {"renewal": 1, "publisher_name": "beta.other"},
        {"renewal": 1, "cpu": 10},
        {"renewal": 1, "mem": 10},
        {"renewal": 1, "host": b"other"},
        {"renewal": 1, "ttl_ms": 9000},
        {"version": 1, "counts": {State.ALIVE: 4}},
    ],
)
def test_a_newer_summary_that_says_something_new_is_passed_on_once(changes: dict[str, Any]) -> None:
    one = new_directory()
    one.merge_summary(summary(), 0, 0.0)
    assert one.merge_summary(summary(**changes), 0.1, 1.0)
    assert not one.merge_summary(summary(**changes), 0.1, 1.0)
    assert not one.merge_summary(summary(), 0.1, 1.0)
    assert beta(one).signed == summary(**changes)


def test_a_load_that_creeps_is_passed_on_when_it_has_moved_five_points() -> None:
    one = new_directory()
    loads = [100, 120, 149, 150, 170, 199, 220]
    news = [one.merge_summary(summary(renewal=i, cpu=cpu), 0, float(i)) for i, cpu in enumerate(loads)]
    assert news == [True, False, False, True, False, False, True]


@pytest.mark.parametrize("older", [{"epoch": 1, "renewal": 99}, {"epoch": 2, "renewal": 4}, {"epoch": 2}])
def test_an_older_summary_of_a_live_mesh_changes_nothing(older: dict[str, Any]) -> None:
    one = new_directory()
    one.merge_summary(summary(epoch=2, renewal=5), 0, 0.0)
    one.drain()
    assert not one.merge_summary(summary(**{**older, "counts": {}}), 0, 5.9)
    assert one.expires_in_s("beta", 5.9) == pytest.approx(0.1)
    assert (one.drain(), one.counters["old_summary"]) == ([], 1)


@pytest.mark.parametrize("age_s", [TTL_S, 7.0, 1e12, inf, nan])
def test_a_summary_past_its_ttl_is_not_taken(age_s: float) -> None:
    one = new_directory()
    assert not one.merge_summary(summary(), age_s, 0.0)
    assert (dict(one.meshes), one.drain(), one.counters["late_summary"]) == ({}, [], 1)


def test_a_ttl_out_of_all_proportion_counts_as_the_longest_allowed() -> None:
    one = new_directory()
    one.merge_summary(summary(ttl_ms=600_000), 0, 0.0)
    assert one.expires_in_s("beta", 0.0) == DirectoryConfig().ttl_max_s


def test_a_mesh_unheard_for_its_ttl_expires_is_revived_by_a_renewal_and_keeps_its_rows() -> None:
    one = fed(entry())
    assert one.deadline() == TTL_S
    one.wake(5.99)
    assert one.drain() == []
    one.wake(TTL_S)
    assert one.drain() == [d.Expired("beta", TTL_S)]
    assert (beta(one).expired, beta(one).expired_at, one.live_summaries(TTL_S)) == (True, TTL_S, [])
    assert one.find(node_of(1)) is not None
    assert one.merge_summary(summary(renewal=1), 0, 20.0)
    assert one.drain() == [d.Revived("beta")]
    assert one.find(node_of(1)) is not None
    assert one.expires_in_s("beta", 20.0) == TTL_S


def test_a_mesh_past_its_ttl_counts_as_expired_even_before_anybody_woke() -> None:
    one = new_directory()
    one.merge_summary(summary(), 0, 0.0)
    one.drain()
    assert not beta(one).is_live(TTL_S)
    assert one.live_summaries(TTL_S) == []
    one.merge_summary(summary(renewal=1), 0, 7.0)
    assert kinds(one) == ["Expired", "Revived"]


def test_an_expired_mesh_is_dropped_after_ten_minutes_with_its_rows() -> None:
    one = fed(entry(), entry(node=2))
    one.wake(605.9)
    assert kinds(one) == ["Expired"]
    one.wake(606.0)
    assert one.drain() == [
        d.Dropped("beta"),
        d.RowsChanged("beta", (), tuple(sorted([node_of(1), node_of(2)]))),
    ]
    assert (dict(one.meshes), one.rows, one.find(node_of(1)), one.deadline()) == ({}, 0, None, inf)


def test_a_replayed_summary_never_makes_a_silent_mesh_live_again() -> None:
    one = new_directory()
    recording = [summary(renewal=i) for i in range(4)]
    for i, signed in enumerate(recording):
        one.merge_summary(signed, 0, 2.0 * i)
    for at in (11.9, 12.0, 13.0, 100.0, 611.0, 612.0, 700.0, 10_000.0):
        for signed in recording:
            assert not one.merge_summary(signed, 0, at)
        assert [listing.mesh for listing in one.meshes.values() if listing.is_live(at)] == ["beta"] * (
            at < 12.0
        )
    assert "Revived" not in kinds(one)


def test_a_younger_copy_counts_but_never_beyond_one_ttl_from_when_it_was_first_taken() -> None:
    one = new_directory()
    one.merge_summary(summary(), 5.0, 10.0)
    one.merge_summary(summary(), 3.0, 10.5)
    assert one.expires_in_s("beta", 10.5) == 3.0
    one.merge_summary(summary(), 0.0, 13.0)
    assert one.expires_in_s("beta", 13.0) == 3.0


def test_a_mesh_that_expired_on_a_liars_word_is_revived_by_a_younger_copy_and_passed_on() -> None:
    one = new_directory()
    one.merge_summary(summary(), 5.0, 0.0)
    one.wake(1.0)
    assert one.merge_summary(summary(), 1.5, 1.5)
    assert [type(event) for event in one.drain()][2:] == [d.Expired, d.Revived]
    one.wake(6.0)
    assert one.drain() == [d.Expired("beta", TTL_S)]


def test_a_ttl_that_was_shortened_counts_at_once() -> None:
    one = new_directory()
    one.merge_summary(summary(ttl_ms=60_000), 0, 0.0)
    one.merge_summary(summary(renewal=1), 0, 1.0)
    assert one.deadline() == 7.0
    one.wake(7.0)
    assert beta(one).expired


@pytest.mark.parametrize("host", ["example.org", "", "fe80::1%\x1b[2J", "10.0.0.1 "])
def test_a_summary_whose_address_is_none_is_refused(host: str) -> None:
    one = new_directory()
    assert not one.merge_summary(summary(addrs=[ADDR, (host, 22)]), 0, 0.0)
    assert (dict(one.meshes), one.counters) == ({}, {"bad_addr": 1})


def test_a_copy_that_claims_a_greater_age_shortens_nothing() -> None:
    one = new_directory()
    one.merge_summary(summary(), 0, 0.0)
    one.merge_summary(summary(), 5.9, 1.0)
    one.merge_summary(summary(renewal=1), 5.9, 2.0)
    assert one.expires_in_s("beta", 2.0) == 4.0
    one.merge_summary(summary(renewal=1), 0, 2.0)
    assert one.expires_in_s("beta", 2.0) == TTL_S


def test_publisher_with_reset_epoch_gets_newest_summary_and_is_accepted_above_it() -> None:
    one = new_directory()
    newest = summary(epoch=7, renewal=3)
    one.merge_summary(newest, 0, 0.0)
    one.wake(6.0)
    one.drain()
    anew = [summary(epoch=1, renewal=i, publisher=pub("anew")) for i in range(4)]
    assert not one.merge_summary(anew[0], 0, 10.0)
    assert one.drain() == [d.PublisherBehind("beta", node_of("anew"), newest)]
    one.merge_summary(anew[1], 0, 12.0)
    assert one.drain() == []
    one.merge_summary(anew[2], 0, 15.0)
    assert kinds(one) == ["PublisherBehind"]
    publisher = new_directory(home="beta", home_pub=pub("beta"))
    assert not publisher.merge_summary(newest, 10.0, 0.0)
    assert publisher.home_order == (7, 3)
    assert one.merge_summary(summary(epoch=8, publisher=pub("anew")), 0, 16.0)
    assert kinds(one) == ["Revived", "PublisherChanged"]


def test_nobody_is_told_to_be_behind_on_a_strangers_word() -> None:
    one = new_directory()
    one.merge_summary(summary(epoch=7), 0, 0.0)
    one.wake(6.0)
    one.drain()
    forged = SignedSummary(summary(epoch=1).blob, bytes(64))
    assert not one.merge_summary(forged, 0, 10.0)
    assert not one.merge_summary(summary(epoch=1), TTL_S, 10.0)
    assert one.drain() == []


def test_a_takeover_is_told_and_blanks_no_row() -> None:
    one = fed(entry(), entry(node=2))
    assert one.merge_summary(summary(epoch=2, publisher=pub("other")), 0, 3.0)
    assert one.drain() == [d.PublisherChanged("beta", pub("beta gateway"), pub("other"), 2)]
    assert set(beta(one).members) == {node_of(1), node_of(2)}
    assert beta(one).rows_at == 0.0


def test_a_summary_of_ones_own_mesh_is_no_news_and_tells_the_order_to_go_on_above() -> None:
    one = new_directory()
    assert not one.merge_summary(summary("alpha", epoch=4, renewal=2), 1e6, 0.0)
    assert not one.merge_summary(summary("alpha", epoch=3), 0, 0.0)
    assert one.home_order == (4, 2)
    one.merge_summary(SignedSummary(summary("alpha", epoch=9).blob, bytes(64)), 0, 0.0)
    assert one.home_order == (4, 2)
    assert (dict(one.meshes), one.drain()) == ({}, [])


def test_a_home_without_a_key_takes_no_notice_of_its_own_name() -> None:
    one = new_directory(home_pub=None)
    assert not one.merge_summary(summary("alpha"), 0, 0.0)
    assert (dict(one.meshes), one.impostors, one.drain()) == ({}, {}, [])


def test_an_expired_mesh_told_by_a_member_of_ones_own_is_listed_as_expired() -> None:
    one = new_directory()
    assert not one.merge_summary(summary(), 48.0, 100.0, even_expired=True)
    assert one.drain() == [d.Pinned("beta", pub("beta")), d.MeshSeen("beta"), d.Expired("beta", 48.0)]
    assert beta(one).expired
    assert one.merge_rows("beta", [entry()], [], 100.0, full=True)
    one.wake(657.9)
    assert "beta" in one.meshes
    one.wake(658.0)
    assert "beta" not in one.meshes
    assert not one.merge_summary(summary("gamma"), 606.0, 100.0, even_expired=True)
    assert "gamma" not in one.meshes


def test_a_newer_summary_told_late_neither_blanks_a_live_mesh_nor_revives_a_silent_one() -> None:
    one = new_directory()
    one.merge_summary(summary(), 0, 0.0)
    one.merge_summary(summary(renewal=1, ttl_ms=60_000), 61.0, 1.0, even_expired=True)
    assert (one.expires_in_s("beta", 1.0), beta(one).summary.renewal) == (5.0, 0)
    one.wake(6.0)
    one.drain()
    assert not one.merge_summary(summary(renewal=1, ttl_ms=60_000), 61.0, 10.0, even_expired=True)
    assert (beta(one).expired, beta(one).summary.renewal, one.drain()) == (True, 1, [])
    assert (beta(one).expired_at, beta(one).silent_s(10.0)) == (9.0, 61.0)


def test_meshes_beyond_the_limit_are_refused_until_one_has_expired() -> None:
    one = new_directory(config=DirectoryConfig(max_meshes=2), pins={"mine": pub("mine")})
    assert one.merge_summary(summary("a"), 3.0, 0.0) and one.merge_summary(summary("b"), 0, 0.0)
    assert not one.merge_summary(summary("c"), 0, 1.0)
    assert one.counters["meshes_full"] == 1
    assert one.merge_summary(summary("mine"), 0, 1.0)
    assert one.merge_summary(summary("c", renewal=1), 0, 3.0)
    assert set(one.meshes) == {"b", "mine", "c"}


def test_awakenings_of_many_meshes_fall_together() -> None:
    one = new_directory()
    for i in range(40):
        one.merge_summary(summary(f"m{i}"), 0, i / 1_000)
    awakenings = 0
    while one.deadline() < 100.0:
        one.wake(one.deadline())
        awakenings += 1
    assert awakenings == 2
    assert all(listing.expired for listing in one.meshes.values())


def test_mesh_beyond_the_limit_replaces_the_first_expired_that_is_not_configured() -> None:
    one = new_directory(config=DirectoryConfig(max_meshes=2), pins={"mine": pub("mine")})
    for mesh, now in (("mine", 0.0), ("a", 1.0), ("b", 2.0), ("c", 20.0)):
        assert one.merge_summary(summary(mesh), 0, now)
    assert set(one.meshes) == {"mine", "b", "c"}


def test_publisher_of_a_dropped_mesh_is_behind_only_below_the_newest_summary() -> None:
    one = fed()
    one.merge_summary(summary(epoch=7), 0, 1.0)
    one.drop("beta")
    one.merge_summary(summary(epoch=7), 0, 2.0)
    assert kinds(one) == ["Dropped"]
    one.merge_summary(summary(epoch=2), 0, 2.0)
    assert one.drain() == [d.PublisherBehind("beta", node_of("beta gateway"), summary(epoch=7))]
