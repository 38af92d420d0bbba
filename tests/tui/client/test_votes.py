"""Tests the counting of votes. `tests/fleet/test_witnesses.py` collects them from real agents."""

import itertools

import pytest

from tui.client.witnesses import VOTES_MAX, Votes


def votes(accepting, rejecting):
    return Votes(["yes"] * accepting, ["no"] * rejecting)


def result(counted):
    return counted.is_accepted, counted.is_outvoted


@pytest.mark.parametrize(
    ("accepting", "rejecting", "is_accepted", "is_outvoted"),
    [
        (0, 0, True, False),
        (1, 0, True, False),
        (0, 1, False, True),
        (1, 1, False, False),
        (2, 1, True, False),
        (1, 2, False, True),
    ],
)
def test_majority_decides_and_no_vote_at_all_accepts(accepting, rejecting, is_accepted, is_outvoted):
    assert result(votes(accepting, rejecting)) == (is_accepted, is_outvoted)


def test_voting_ends_only_when_the_remaining_witnesses_cannot_change_the_result():
    counts = range(VOTES_MAX + 1)
    for accepting, rejecting, left in itertools.product(counts, repeat=3):
        if accepting + rejecting + left <= VOTES_MAX and votes(accepting, rejecting).is_decided(left):
            outcomes = {
                result(votes(accepting + left, rejecting)),
                result(votes(accepting, rejecting + left)),
            }
            assert outcomes == {result(votes(accepting, rejecting))}


def test_large_mesh_needs_only_two_logins_if_both_witnesses_accept():
    assert not votes(2, 0).is_decided(60)
    assert votes(3, 0).is_decided(60)
