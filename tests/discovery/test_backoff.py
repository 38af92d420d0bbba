"""The sequence of delays of an exponential backoff."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.backoff import Backoff

DELAYS = st.floats(0.001, 86_400)


@pytest.mark.parametrize(
    ("initial", "maximum", "expected"),
    [
        (0.5, 5.0, [0.5, 1, 2, 4, 5, 5]),
        (3.0, 3.0, [3, 3]),
        (9.0, 5.0, [5, 5]),
        (0.0, 5.0, [0, 0]),
        (1.0, math.inf, [1, 2, 4, 8]),
    ],
)
def test_delay_doubles_up_to_the_maximum(initial: float, maximum: float, expected: list[float]) -> None:
    backoff = Backoff(initial, maximum)
    assert [backoff.next_delay(previous) for previous in [0.0, *expected[:-1]]] == expected


def test_integer_delays_stay_integers() -> None:
    backoff = Backoff(500, 60_000)
    assert type(backoff.next_delay(500)) is int
    assert type(backoff.nth_delay(3)) is int


@given(DELAYS, DELAYS)
def test_both_methods_give_the_same_growing_sequence(initial: float, maximum: float) -> None:
    backoff = Backoff(initial, maximum)
    previous = 0.0
    for index in range(80):
        delay = backoff.next_delay(previous)
        assert previous <= delay <= maximum
        assert delay == backoff.nth_delay(index)
        previous = delay


@given(DELAYS, DELAYS, st.integers(min_value=1000))
def test_long_outage_does_not_overflow(initial: float, maximum: float, index: int) -> None:
    assert Backoff(initial, maximum).nth_delay(index) == maximum
