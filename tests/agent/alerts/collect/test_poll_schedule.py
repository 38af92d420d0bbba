"""When the sender of alerts fetches the rows of a view."""

from math import inf

import pytest

from agent.alerts.collect.poll_schedule import IDLE_AFTER_S, PollSchedule
from agent.host.host_events import FIRST_WAIT_MS
from agent.node.upkeep import ANNOUNCE_INTERVAL_MIN_S

CALM_S = 1000.0


def schedule_after_fetch(
    at_s: float, *, notifies: bool = True, is_change_driven: bool = True
) -> PollSchedule:
    polls = PollSchedule(lambda now_s, every_s: now_s + every_s)
    polls.set_views(["checks"], 0.0)
    assert polls.take_due(at_s, lambda view: notifies) == ["checks"]
    assert polls.next_s == inf
    polls.fetched("checks", at_s, notifies=notifies, is_change_driven=is_change_driven)
    return polls


def test_view_is_fetched_often_after_news_and_rarely_in_a_calm() -> None:
    assert schedule_after_fetch(IDLE_AFTER_S - 1).next_s == IDLE_AFTER_S + 4
    assert schedule_after_fetch(CALM_S).next_s == CALM_S + 60
    assert schedule_after_fetch(CALM_S, is_change_driven=False).next_s == CALM_S + 5


def test_news_in_a_calm_makes_a_view_due_but_not_sooner_than_its_period() -> None:
    polls = schedule_after_fetch(CALM_S)
    polls.note_change(CALM_S + 1)
    assert polls.take_due(CALM_S + 1, lambda view: True) == []
    assert polls.take_due(CALM_S + 5, lambda view: True) == ["checks"]


def test_news_during_a_fetch_starts_no_second_one_and_the_next_comes_soon() -> None:
    polls = schedule_after_fetch(CALM_S)
    assert polls.take_due(CALM_S + 60, lambda view: True) == ["checks"]
    polls.note_change(CALM_S + 61)
    assert polls.take_due(CALM_S + 61, lambda view: True) == []
    polls.fetched("checks", CALM_S + 62, notifies=True, is_change_driven=True)
    assert polls.next_s == CALM_S + 67


def test_standby_node_fetches_at_once_when_it_takes_over() -> None:
    polls = schedule_after_fetch(1.0, notifies=False)
    assert (polls.next_s, polls.old_views) == (31.0, {"checks"})
    assert polls.take_due(2.0, lambda view: False) == []
    assert polls.take_due(2.0, lambda view: True) == ["checks"]
    polls.fetched("checks", 2.0, notifies=True, is_change_driven=True)
    assert not polls.old_views


def test_calm_begins_after_all_that_comes_unannounced() -> None:
    assert max(ANNOUNCE_INTERVAL_MIN_S, FIRST_WAIT_MS / 1000) + 10 < IDLE_AFTER_S


def test_each_view_has_its_own_interval_and_a_removed_view_none() -> None:
    polls = schedule_after_fetch(0.0)
    polls.set_views(["meshes", "disks"], 0.0)
    for only_builtin, next_s in ((False, 1), (True, 5)):
        for view in ("checks", "meshes", "disks"):
            polls.fetched(view, 0.0, notifies=True, is_change_driven=False, only_builtin=only_builtin)
        assert polls.next_s == next_s
    assert polls.take_due(9.0, lambda view: True) == ["meshes"]
    assert polls.take_due(10.0, lambda view: True) == ["disks"]


def test_failover_starts_one_poll() -> None:
    polls = schedule_after_fetch(1.0, notifies=False)
    assert [polls.take_due(2.0, lambda view: True) for _ in range(2)] == [["checks"], []]


@pytest.mark.parametrize(
    ("view", "every_s"), [("disks", 600), ("unwatched", 180), ("jobs", 60), ("meshes", 60)]
)
def test_without_alerts_only_announced_lists_are_fetched_rarely(view, every_s):
    polls = PollSchedule(lambda now_s, every_s: now_s + every_s)
    polls.set_views([view], 0.0)
    polls.fetched(view, CALM_S, notifies=True, is_change_driven=True, has_alerts=False)
    assert polls.next_s == CALM_S + every_s
