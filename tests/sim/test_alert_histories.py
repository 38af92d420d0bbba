"""Plays seeded histories against the code that decides on messages: nothing is lost, false or sent twice."""

from collections.abc import Callable

import pytest

from agent.alerts.evaluate.matchers import RuleMatcher
from agent.alerts.group.inhibitor import Inhibitor
from agent.alerts.group.partition import PartitionDetector
from tests.sim.alerts.history import History

HISTORIES = 100
"""Number for each seed."""


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow), *range(2, 30)])
def test_messages_keep_their_promises_in_any_history(seed: int) -> None:
    for number in range(seed * HISTORIES, (seed + 1) * HISTORIES):
        history = History(number)
        faults = history.play()
        assert not faults, f"history {number}: {faults[0]}\n{history.story()}"


@pytest.mark.parametrize("number", [811, 888, 1028, 2889, 3956, 700213, 702413])
def test_history_that_once_broke_a_promise(number: int) -> None:
    assert History(number).play() == []


def take_a_full_disk_for_the_failure_of_a_daemon(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RuleMatcher, "_is_about_failure", lambda self, row, now: True)


def send_without_checking(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Inhibitor, "missed_nodes", lambda self, alert: [])
    patch.setattr(Inhibitor, "has_happened", lambda self, alert: True)


def forget_who_has_not_answered(patch: pytest.MonkeyPatch) -> None:
    as_gossip_has_it = property(lambda self: self._peers.last_loss_at(), lambda self, at: None)
    patch.setattr(PartitionDetector, "_loss_at", as_gossip_has_it, raising=False)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("break_it", "fault"),
    [
        (take_a_full_disk_for_the_failure_of_a_daemon, "lost"),
        (send_without_checking, "false"),
        (forget_who_has_not_answered, "not over"),
    ],
)
def test_histories_find_a_fault_that_is_put_in(
    monkeypatch: pytest.MonkeyPatch, break_it: Callable[[pytest.MonkeyPatch], None], fault: str
) -> None:
    break_it(monkeypatch)
    assert any(found.startswith(fault) for number in range(2_000) for found in History(number).play())
