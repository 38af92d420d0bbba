"""A node whose clock differs from most others says so, and takes it back once it is right."""

from typing import Any

import pytest

from agent.mesh.network import clock_skew
from agent.mesh.network.clock_skew import ClockSkew

HOUR = 3_600_000
AHEAD, BEHIND = "clock 1h ahead of the others", "clock 1h behind the others"


class Host:
    """A node with a clock that tests set, and the texts that it gave. `ahead_ms`: its difference from the true time."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *others: int) -> None:
        self.now_ms, self.ahead_ms = 1_800_000_000_000, 0
        self.others = set(others)
        self.texts: list[str] = []
        self.asked: list[int] = []
        self.skew = ClockSkew(lambda: self.others, self.asked.append, self.texts.append)
        monkeypatch.setattr(clock_skew, "wall_ms", lambda: self.now_ms + self.ahead_ms)
        monkeypatch.setattr(clock_skew, "boottime_s", lambda: self.now_ms / 1000 - 1_700_000_000)

    def ask(self, node: int, ahead_ms: int = 0) -> None:
        """Takes the answer of a member, 15 s after the one before."""
        self.now_ms += 15_000
        self.skew.handle_sync_note(node, self.now_ms + ahead_ms, act=True)


@pytest.mark.parametrize(
    ("own", "others", "texts"),
    [
        (0, (0, 0, 0), []),
        (HOUR, (0, 900, -2_000), [AHEAD]),
        (-HOUR, (0, 0, 0), [BEHIND]),
        (0, (0, HOUR, 0), []),  # another one is wrong
        (0, (HOUR, 0, 0), []),
        (29_000, (0, 0, 0), []),
        (40_000, (0, 0, 0), ["clock 40s ahead of the others"]),
        (HOUR, (0,), [AHEAD]),  # of two nodes only the one ahead is marked
        (0, (HOUR,), []),
    ],
)
def test_clock_that_differs_from_most_is_told(
    own: int, others: tuple[int, ...], texts: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    host = Host(monkeypatch, *range(len(others)))
    host.ahead_ms = own
    for _ in range(2):
        for node, ahead_ms in enumerate(others):
            host.ask(node, ahead_ms)
    assert host.texts == texts


@pytest.mark.parametrize(("own", "asked"), [(0, []), (HOUR, [2]), (-HOUR, [2])])
def test_first_answer_that_differs_asks_a_second_member_at_once(
    own: int, asked: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    host = Host(monkeypatch, 1, 2)
    host.ahead_ms = own
    host.ask(1)
    assert host.asked == asked
    host.ask(2)
    assert host.asked == asked


def test_corrected_clock_is_right_with_the_next_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, 1, 2, 3)
    host.ahead_ms = HOUR
    for node in (1, 2, 3):
        host.ask(node)
    host.ahead_ms = 0
    host.ask(1)
    assert host.texts == [AHEAD, ""]


def test_difference_near_the_limit_is_told_once(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, 1, 2)
    for ahead_ms in (30_500, 29_500, 30_100, 29_900, 36_000):
        host.ahead_ms = ahead_ms
        host.ask(1)
        host.ask(2)
    assert host.texts == ["clock 30s ahead of the others"]


@pytest.mark.parametrize("note", [None, "noon", True, 2**63, -(2**62), 1.5])
def test_member_without_a_valid_time_does_not_count(note: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, 1)
    host.ahead_ms = HOUR
    host.skew.handle_sync_note(1, note, act=True)
    assert host.texts == []


def test_gone_member_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, 1, 2, 3, 4)
    host.ask(1, HOUR)
    host.others.discard(1)
    host.ask(2, -HOUR)
    assert host.texts == []  # one answer of three is too few


def test_of_two_hosts_the_one_that_is_behind_its_own_past_is_wrong(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, 2)
    host.skew = ClockSkew(lambda: host.others, host.asked.append, host.texts.append, host.now_ms)
    host.ahead_ms = -HOUR
    host.ask(2)
    assert host.texts == [BEHIND] and host.skew.sync_note() is None
