"""The size of a receive window, on a simulated line."""

import random
from collections import deque
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from discovery.links import flow
from discovery.links.flow import GROWTH_MAX_BYTES, WINDOW_MAX_BYTES, RoundTrip, Window

INITIAL = 2**18
PIECE = 2**15


@dataclass
class Time:
    now: float = 0.0


@pytest.fixture(autouse=True)
def time(monkeypatch: pytest.MonkeyPatch) -> Time:
    time = Time()
    monkeypatch.setattr(flow, "time", SimpleNamespace(monotonic=lambda: time.now))
    monkeypatch.setattr(flow, "_grown_windows", set())
    return time


def transfer(time: Time, round_trip_s: float, bytes_per_s: float, pieces: int = 1000) -> Window:
    """Returns the window of a stream after that many pieces."""
    round_trip = RoundTrip()
    round_trip.observe(time.now - round_trip_s)
    window = Window(INITIAL, round_trip)
    earliest_arrivals = deque([time.now + round_trip_s] * (INITIAL // PIECE))
    for _ in range(pieces):
        time.now = max(time.now, earliest_arrivals.popleft()) + PIECE / bytes_per_s
        earliest_arrivals += [time.now + round_trip_s] * (window.consume(PIECE) // PIECE)
    return window


@pytest.mark.parametrize("round_trip_s", [0.03, 0.1, 0.3])
def test_window_on_a_fast_and_distant_line_grows_to_the_maximum(time: Time, round_trip_s: float) -> None:
    assert transfer(time, round_trip_s, 10**8).size == WINDOW_MAX_BYTES


@pytest.mark.parametrize(("round_trip_s", "bytes_per_s"), [(0.001, 10**7), (0.03, 10**6), (0.3, 10**5)])
def test_window_on_a_slow_line_keeps_its_size(time: Time, round_trip_s: float, bytes_per_s: float) -> None:
    assert transfer(time, round_trip_s, bytes_per_s).size == INITIAL


def test_window_shrinks_when_its_consumer_slows_down(time: Time) -> None:
    window = transfer(time, 0.1, 10**8)
    for _ in range(2 * WINDOW_MAX_BYTES // PIECE):
        time.now += 1
        window.consume(PIECE)
    assert window.size == INITIAL


def test_windows_share_one_limit_until_they_are_closed(time: Time) -> None:
    stalled = [transfer(time, 0.1, 10**8) for _ in range(8)]
    assert sum(window.size - INITIAL for window in stalled) == GROWTH_MAX_BYTES
    stalled[0].close()
    assert transfer(time, 0.1, 10**8).size == WINDOW_MAX_BYTES


def test_credit_of_the_sender_always_equals_the_free_window(time: Time, rng: random.Random) -> None:
    window = Window(INITIAL, RoundTrip())
    credit = INITIAL
    for _ in range(2000):
        time.now += rng.choice([0, 0, 0, 0.01, 1])
        count = rng.randint(1, credit)
        window.outstanding_bytes += count
        granted = window.consume(count)
        credit += granted - count
        assert granted >= 0 and 0 < credit == window.size - window.outstanding_bytes
