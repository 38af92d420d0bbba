"""Counting of suspicions that proved wrong."""

from discovery.swim.false_suspicions import WINDOW_S, FalseSuspicions


def test_suspects_count_until_the_window_has_passed() -> None:
    recent = FalseSuspicions()
    for suspect in range(3):
        recent.add(suspect, [10 + suspect], now=suspect)
    assert recent.count(WINDOW_S) == 3
    assert recent.count(WINDOW_S + 1.5) == 1
    assert recent.count(WINDOW_S + 3) == 0


def test_one_suspect_of_many_accusers_counts_once() -> None:
    recent = FalseSuspicions()
    for accuser in range(10, 15):
        recent.add(1, [accuser], now=0)
    assert recent.count(0) == 1


def test_one_accuser_of_many_suspects_counts_once() -> None:
    recent = FalseSuspicions()
    for suspect in range(5):
        recent.add(suspect, [10], now=0)
    assert recent.count(0) == 1
