"""The table of moves, over every pair of states."""

import itertools

import pytest

from discovery.lifecycle import (
    EVIDENCE_TEXT,
    TRANSITIONS,
    Actor,
    Evidence,
    State,
    can_transition,
)

J, A, D, U, R, L, X = State

BY_HAND = {
    J: {A, D, R, L, X},
    A: {D, R, U, L, X},
    D: {A, R, U, L, X},
    U: {J, A, D, R, L, X},
    R: {A, D, U, L, X},
    L: {X},
    X: {J, A, D, U, R, L},
}
"""The legal moves, written down a second time from the prose."""


@pytest.mark.parametrize(("old", "new"), list(itertools.product(State, State)))
def test_a_move_is_legal_exactly_when_the_prose_says_so(old: State, new: State) -> None:
    assert can_transition(old, new) == (new in BY_HAND[old])


@pytest.mark.parametrize("pair", list(TRANSITIONS))
def test_a_move_to_dead_is_made_by_observers_and_no_other_is(pair: tuple[State, State]) -> None:
    assert (TRANSITIONS[pair] is Actor.OBSERVER) == (pair[1] is X)


def test_the_numbers_that_travel_never_change() -> None:
    words = ["joining", "alive", "degraded", "updating", "draining", "leaving", "dead"]
    assert [(state.value, state.word) for state in State] == list(enumerate(words))


def test_every_evidence_has_its_sentence() -> None:
    assert set(EVIDENCE_TEXT) == set(Evidence)
