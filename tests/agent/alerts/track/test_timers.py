"""Tests when an alert begins and ends: matches and a clock go in, alerts come out."""

import msgspec
import pytest

from agent.alerts.records.alert_record import Alert, KnownAlerts, new_alert_id
from agent.alerts.records.moment import NEVER, Now
from agent.alerts.records.notice_kinds import FIRING, RESOLVED
from agent.alerts.track.timers import AGAIN_AFTER_S, AlertTimers, Rule
from agent.protocol.lists.problem import Problem

DOWN = ("host down", "n1")
ROW = Problem("web-1", "web-1", "n1", text="web-1 is dead")
START_MS = 1_750_000_000_000


class Play:
    """One node that evaluates, the known alerts, and a clock."""

    def __init__(self, for_s: float = 0.0) -> None:
        self.known_alerts = KnownAlerts()
        self.now_s = 100.0
        self.rule = Rule(DOWN[0], for_s)
        self.another(1)

    def another(self, node: int) -> None:
        """Goes on with a node that knows what the chain says."""
        self.due = AlertTimers(self.known_alerts, lambda key, at_ms: new_alert_id("alpha", key, at_ms, node))
        self.due.set_rules([self.rule])

    @property
    def now(self) -> Now:
        return Now(self.now_s, START_MS + round(self.now_s * 1000))

    def dead(self, since_s: float = 0.0) -> None:
        self.due.add_match(DOWN, ROW._replace(since_ms=since_s * 1000), self.now)

    def happened(self, since_s: float) -> None:
        self.due.add_match(DOWN, ROW._replace(since_ms=since_s * 1000, is_event=True), self.now)

    def back(self) -> None:
        self.due.clear(DOWN, self.now)

    def turn(self, after_s: float = 0.0) -> list[str]:
        """Lets time pass, and returns the states of the alerts that have changed."""
        self.now_s += after_s
        changed = self.due.due_changes(self.now, lambda name: True, lambda key, match: False)
        for alert in changed:
            self.known_alerts.put(alert)
        return [FIRING if alert.is_firing else RESOLVED for alert in changed]

    @property
    def alert(self) -> Alert:
        """The newest one."""
        found = self.known_alerts.latest(DOWN)
        assert found is not None
        return found


def test_match_fires_only_after_its_duration() -> None:
    play = Play(for_s=30)
    play.dead()
    assert play.turn(29) == []
    assert play.turn(1) == [FIRING]
    assert play.now.ms - play.alert.began_ms == 30_000


def test_match_that_ends_early_never_fires() -> None:
    play = Play(for_s=30)
    play.dead()
    play.turn(20)
    play.back()
    play.turn(5)
    play.dead()
    assert play.turn(20) == []
    assert play.turn(10) == [FIRING]


def test_match_with_a_known_age_waits_only_for_the_rest() -> None:
    play = Play(for_s=30)
    play.dead(since_s=25)
    assert play.turn(4) == []
    assert play.turn(1) == [FIRING]


def test_flapping_alert_lasts_until_it_is_calm() -> None:
    play, changes = Play(), []
    for _ in range(20):
        play.dead()
        changes += play.turn(1)
        play.back()
        changes += play.turn(1)
    assert changes == [FIRING, RESOLVED] * 2 + [FIRING]
    assert "flapping, 3 times" in play.alert.text
    assert play.turn(2) == [] and play.turn(1) == [RESOLVED]
    play.dead()
    assert play.turn(3600) == [FIRING]


def test_alert_of_an_unseen_row_stays_open() -> None:
    play = Play()
    play.dead()
    play.turn()
    play.another(node=2)  # which has never seen the row
    assert play.turn(24 * 3600) == []
    assert play.alert.is_firing


def test_row_that_still_matches_after_another_node_ended_its_alert_fires_again() -> None:
    play = Play()
    play.dead()
    play.turn()
    play.known_alerts.put(msgspec.structs.replace(play.alert, over_ms=play.now.ms, end="web-1 is back"))
    assert play.turn(1) == []
    assert play.turn(AGAIN_AFTER_S) == [FIRING]


def test_event_is_over_at_once_and_begins_once_an_hour_at_most() -> None:
    play = Play()
    play.happened(10)
    play.back()
    assert play.turn() == [RESOLVED]
    play.another(node=2)
    for since_s in (10, 0):
        play.happened(since_s)
        assert play.turn(1799) == []
    play.now_s += 20
    play.happened(1819)
    assert play.turn() == []
    play.happened(10)
    assert play.turn() == [RESOLVED]


def test_event_that_nobody_was_notified_of_does_not_hide_the_next() -> None:
    play = Play()
    play.happened(10)
    play.turn()
    play.known_alerts.put(msgspec.structs.replace(play.alert, told_over_ms=play.now.ms))
    play.happened(10)
    assert play.turn(120) == []
    play.happened(10)
    assert play.turn() == [RESOLVED]


@pytest.mark.parametrize("for_s", [30, 90])
def test_new_duration_applies_to_a_pending_match(for_s: int) -> None:
    play = Play(60)
    play.dead()
    assert play.turn(10) == []
    play.due.set_rules([Rule(DOWN[0], for_s)])
    assert play.turn(for_s - 11) == []
    assert play.turn(1) == [FIRING]


def test_pending_match_of_a_removed_rule_never_fires() -> None:
    play = Play(60)
    play.dead()
    play.due.set_rules([])
    assert play.turn(60) == []


def test_pending_event_fires_although_its_row_has_gone() -> None:
    play = Play(10)
    play.happened(0)
    play.back()
    assert play.turn(10) == [RESOLVED]


def test_standby_neither_fires_nor_resolves_until_it_takes_over() -> None:
    play = Play()
    for change, state in ((play.dead, FIRING), (play.back, RESOLVED)):
        change()
        assert play.due.due_changes(play.now, lambda name: False, lambda key, match: False) == []
        play.due.next_s = 0.0
        assert play.turn() == [state]


def test_match_beyond_the_limit_fires_when_another_alert_resolves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.alerts.track.timers.FIRING_MAX", 1)
    play = Play()
    play.dead()
    play.due.add_match((DOWN[0], "n2"), ROW, play.now)
    assert play.turn() == [FIRING]
    play.back()
    assert play.turn() == [RESOLVED]
    assert play.turn(5) == [FIRING]


@pytest.mark.parametrize(
    ("gaps_s", "delay_s"),
    [
        ([10], 0),
        ([10, 40], 80),
        ([200, 200], 300),
        ([301, 301], 0),
        ([10] * 5, 300),
        ([310] * 11, 300),
        ([330] * 11, 0),
    ],
)
def test_recovery_is_delayed_by_how_often_the_alert_fired(gaps_s: list[int], delay_s: int) -> None:
    play = Play()
    play.dead()
    play.turn()
    began = [play.now.ms - 1000 * sum(gaps_s[index:]) for index in range(len(gaps_s) + 1)]
    play.known_alerts.put(msgspec.structs.replace(play.known_alerts.all_firing()[0], began=began))
    play.back()
    assert play.due.next_s == play.now_s + delay_s


@pytest.mark.parametrize("is_muted", [True, False])
def test_new_alert_has_the_fields_of_its_match_within_the_record_limits(is_muted: bool) -> None:
    play = Play()
    limits = {"text": 1024, "state": 32, "batch_key": 256, "not_to": 256}
    fields = {"cause": "c", "title": "t", "more": "m", "daemons": ["d"], "details": ["e"], "causes": ["f"]}
    match = ROW._replace(since_ms=7000, worse=("w",), **fields, **{key: key * 300 for key in limits})
    play.due.add_match(DOWN, match, play.now)
    pending_id = play.due.pending[DOWN].id
    [alert] = play.due.due_changes(play.now, lambda name: True, lambda key, match: is_muted)
    fields |= {key: (key * 300)[:limit] for key, limit in limits.items()}
    assert {key: getattr(alert, key) for key in fields} == fields
    assert (alert.id, alert.began_ms, alert.steps) == (pending_id, play.now.ms - 7000, ["w"])
    assert (alert.quiet, alert.owed, alert.owed_ms) == (
        is_muted,
        not is_muted,
        None if is_muted else play.now.ms,
    )
    assert play.due.pending == {}


@pytest.mark.parametrize(("gap_s", "count"), [(1, 12), (1800, 3), (1801, 2)])
def test_alert_counts_up_to_twelve_firings_of_the_last_hour(gap_s: int, count: int) -> None:
    play = Play()
    for _ in range(14):
        play.dead()
        play.turn(gap_s)
        play.known_alerts.put(msgspec.structs.replace(play.alert, over_ms=play.now.ms))
        play.back()
    assert (play.alert.count, play.alert.began[-1]) == (count, play.now.ms)


def test_blocked_transitions_are_checked_again() -> None:
    play = Play()
    for change, pause_s, state in ((play.dead, 0.2, FIRING), (play.back, 5, RESOLVED)):
        change()
        assert not play.due.due_changes(
            play.now, lambda name: True, lambda key, match: False, lambda match: False, lambda alert: True
        )
        assert play.due.next_s == play.now_s + pause_s
        assert play.turn(pause_s) == [state]
    assert play.due.next_s == NEVER


def test_earliest_of_several_timers_is_next() -> None:
    play = Play(30)
    play.turn()
    for row, since_ms in (("a", 20_000), ("b", 10_000), ("c", 0)):
        play.due.add_match((DOWN[0], row), ROW._replace(since_ms=since_ms), play.now)
    assert [play.turn(10) for _ in range(3)] == [[FIRING]] * 3


def test_alerts_from_both_sides_of_a_partition_resolve_after_the_longer_delay() -> None:
    play = Play()
    play.dead()
    play.turn()
    play.known_alerts.put(msgspec.structs.replace(play.alert, id="theirs", began=[play.now.ms] * 6))
    play.back()
    play.due.set_rules([play.rule])
    assert play.turn(299) == []
    play.back()
    assert play.due.is_resolution_delayed(DOWN, play.now)
    play.now_s += 1
    assert not play.due.is_resolution_delayed(DOWN, play.now)
    assert play.turn() == [RESOLVED] * 2


def test_firings_in_the_future_delay_no_recovery() -> None:
    play = Play()
    play.dead()
    play.turn()
    play.known_alerts.put(msgspec.structs.replace(play.alert, began=[play.now.ms + 1] * 6))
    play.back()
    assert play.turn() == [RESOLVED]


@pytest.mark.parametrize(("for_s", "end", "wait_s"), [(0, "back", 15), (40, "back", 40), (0, "", NEVER)])
def test_match_waits_in_full_again_after_another_node_saw_a_recovery(for_s, end, wait_s) -> None:
    play = Play(for_s)
    play.dead()
    play.turn(for_s)
    play.known_alerts.put(msgspec.structs.replace(play.alert, over_ms=play.now.ms, end=end))
    play.turn()
    assert play.due.next_s == play.now_s + wait_s


def test_pending_event_that_another_node_has_reported_is_dropped() -> None:
    play = Play()
    play.happened(0)
    standby = play.due
    play.another(node=2)
    play.happened(0)
    assert play.turn() == [RESOLVED]
    play.due = standby
    assert play.turn() == []


@pytest.mark.parametrize(("told_ms", "apart_s"), [(None, 20), (1, 3600)])
def test_closed_event_hides_repetitions_for_longer_if_it_was_sent(told_ms, apart_s) -> None:
    play = Play()
    play.happened(0)
    play.turn()
    play.known_alerts.put(msgspec.structs.replace(play.alert, told_ms=told_ms, told_over_ms=2))
    play.now_s += apart_s
    for since_s, changes in ((1, []), (0, [RESOLVED])):
        play.happened(since_s)
        assert play.turn() == changes
