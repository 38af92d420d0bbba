"""What is due: rows, what was told and a clock in; alerts and words out."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import msgspec

from agent.alerts.alert_record import CLOSED_KEPT_MS, Alert, KnownAlerts, Match, new_alert_id
from agent.alerts.evaluation import FIRING, FLAPPING_CALM_S, OVER, Evaluation, Now, Rule, mark_notified
from agent.core.chain.hlc import Position

DOWN = ("host down", "n1")
ROW = Match("web-1", "web-1", "n1", "web-1 is dead")
START_MS = 1_750_000_000_000


class Play:
    """One node that tells, its known_alerts, and a clock."""

    def __init__(self, **rule: Any) -> None:
        self.known_alerts = KnownAlerts()
        self.now_s = 100.0
        self.hushed = False
        self.acked: Collection[str] = ()
        self.words: list[tuple[str, str]] = []
        """(id, word) of all that was told."""
        self.due = self.another(**rule)

    def another(self, node: int = 1, **rule: Any) -> Evaluation:
        """A node that knows what the chain says."""
        self.due = Evaluation(
            self.known_alerts, lambda key, began_ms: new_alert_id("alpha", key, began_ms, node)
        )
        self.due.set_rules([Rule(DOWN[0], **rule)])
        return self.due

    @property
    def now(self) -> Now:
        return Now(self.now_s, START_MS + round(self.now_s * 1000))

    def dead(self, since_s: float = 0.0) -> None:
        self.due.add_match(DOWN, ROW._replace(since_s=since_s), self.now)

    def back(self) -> None:
        self.due.clear(DOWN, self.now)

    def turn(self, after_s: float = 0.0, *, fails: bool = False) -> list[str]:
        """Time passes, and what is due is done; the words that were told."""
        self.now_s += after_s
        printed: list[str] = []
        for alert in self.due.due_changes(self.now, lambda name: True, lambda key, match: self.hushed):
            self.known_alerts.put(alert)
        while True:
            words, changed = self.due.due_notifications(
                self.now, lambda name: True, lambda alert: self.hushed, self.acked
            )
            for alert in changed:
                self.known_alerts.put(alert)
            if fails or not words:
                return printed
            for alert, word in words:
                printed.append(word)
                self.words.append((alert.id, word))
                now_ms = self.now.ms
                self.known_alerts.put(
                    mark_notified(self.known_alerts.alerts[alert.id], word, by="a", left=(), now_ms=now_ms)
                )

    @property
    def alert(self) -> Alert:
        """The newest one."""
        found = self.known_alerts.latest(DOWN)
        assert found is not None
        return found


def test_alert_notifies_when_it_fires_and_when_it_is_over() -> None:
    play = Play()
    play.dead()
    assert play.turn() == [FIRING]
    play.dead()
    assert play.turn(3600) == []
    play.back()
    assert play.turn() == [OVER]
    assert play.turn(3600) == []
    assert len({alert for alert, _ in play.words}) == 1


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


def test_lasting_alert_is_repeated_until_it_is_acked() -> None:
    play = Play(repeat_ms=3_600_000)
    play.dead()
    assert play.turn() == [FIRING]
    assert play.turn(3599) == []
    assert play.turn(1) == [FIRING]
    play.acked = {play.alert.id}
    assert play.turn(36_000) == []
    play.back()
    assert play.turn() == [OVER]


def test_silenced_alert_notifies_after_the_silence() -> None:
    play = Play()
    play.hushed = True
    play.dead()
    assert play.turn(10) == []
    assert play.alert.quiet
    play.hushed = False
    assert play.turn() == [FIRING]


def test_alert_within_a_silence_never_notifies() -> None:
    play = Play()
    play.hushed = True
    play.dead()
    play.turn()
    play.back()
    play.turn()
    play.hushed = False
    assert play.turn(10) == []
    assert play.alert.is_closed


def test_alert_that_ends_in_a_silence_notifies_after_it() -> None:
    play = Play()
    play.dead()
    play.turn()
    play.hushed = True
    play.back()
    assert play.turn(10) == []
    play.hushed = False
    assert play.turn() == [OVER]


def test_failed_notification_is_sent_before_the_next_one() -> None:
    play = Play()
    play.dead()
    play.turn(fails=True)
    play.back()
    play.turn(5, fails=True)
    assert play.turn(5) == [FIRING, OVER]


def test_receiver_that_was_down_hears_of_the_last_failure_only() -> None:
    play = Play()
    for _ in range(3):
        play.dead()
        play.turn(60, fails=True)
        play.back()
        play.turn(60, fails=True)
    assert play.turn(3600) == [FIRING, OVER]
    assert play.words[0][0] == play.alert.id


def test_flapping_alert_notifies_once_and_again_when_calm() -> None:
    play = Play()
    for _ in range(20):
        play.dead()
        play.turn(1)
        play.back()
        play.turn(1)
    assert play.words[-1][1] == FIRING
    assert len(play.words) == 11  # five times both words, then that it is flapping
    assert "flapping, 6 times" in play.alert.text
    assert play.turn(FLAPPING_CALM_S) == [OVER]
    play.dead()
    assert play.turn(3600) == [FIRING]


def test_next_notifier_repeats_only_unfinished_notifications() -> None:
    play = Play()
    play.dead()
    play.turn(fails=True)
    first = play.alert.id
    play.another(node=2)
    play.dead()
    assert play.turn(2) == [FIRING]
    assert play.words == [(first, FIRING)]
    play.another(node=3)
    play.dead()
    assert play.turn(2) == []


def test_alert_of_an_unseen_row_stays_open() -> None:
    play = Play()
    play.dead()
    play.turn()
    play.another(node=2)  # which has never seen the row
    assert play.turn(24 * 3600) == []
    assert play.alert.is_firing


def test_alert_removed_from_the_spec_ends_without_notification() -> None:
    play = Play()
    play.dead()
    play.turn()
    play.due.set_rules([])
    assert play.turn() == []
    assert play.alert.is_closed


def test_partly_failed_notification_is_retried_for_the_missing_receivers() -> None:
    play = Play()
    play.dead()
    play.turn(fails=True)
    play.known_alerts.put(mark_notified(play.alert, FIRING, by="a", left=["mail"], now_ms=play.now.ms))
    words, _ = play.due.due_notifications(play.now, lambda name: True, lambda alert: False, ())
    assert [(alert.left, word) for alert, word in words] == [(["mail"], FIRING)]


def test_alert_book_with_unordered_records_keeps_the_newest() -> None:
    known_alerts = KnownAlerts()
    first = Alert(id="a1", name="x", row="r", subject="s", began_ms=1)
    later = msgspec.structs.replace(first, told_ms=5)
    for at, alert in ((2, later), (1, first)):
        known_alerts.apply(Position(at, 0, 1, at), {"alerts": [msgspec.to_builtins(alert), {"nonsense": 1}]})
    assert known_alerts.alerts["a1"].told_ms == 5
    known_alerts.put(msgspec.structs.replace(later, over_ms=6, told_over_ms=7))
    known_alerts.prune(CLOSED_KEPT_MS + 100)
    assert known_alerts.alerts == {} and known_alerts.all_firing() == []


def test_lasting_alert_is_written_again_before_chains_drop_it() -> None:
    play = Play()
    play.dead()
    play.turn()
    hour_ms = 3600 * 1000
    play.known_alerts.apply(Position(play.now.ms, 0, 1, 1), {"alerts": [msgspec.to_builtins(play.alert)]})
    written = []
    for hour in range(1, 60):
        now = Now(play.now_s + 3600 * hour, play.now.ms + hour_ms * hour)
        _, changed = play.due.due_notifications(now, lambda name: True, lambda alert: False, ())
        for alert in changed:
            written.append(hour)
            play.known_alerts.apply(
                Position(now.ms, 0, 1, 1 + hour), {"alerts": [msgspec.to_builtins(alert)]}
            )
    assert written == [25, 50]
