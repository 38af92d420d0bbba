"""No alert is lost through a route, a failover or a clock change, and an acknowledged alert never escalates."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from agent.alerts.route import routing_pass
from agent.alerts.route.deduplicator import Deduplicator
from agent.alerts.route.timetable import Slot, Timetable
from agent.alerts.track.tracker import AlertTracker
from agent.spec import routing
from agent.spec.alert_rules import Routing
from agent.spec.daily_hours import DailyHours
from tests.sim.alerts.routed_history import RoutedHistory

HISTORIES = 25
"""Number for each seed."""


@pytest.mark.parametrize("seed", range(15))
def test_each_contact_gets_exactly_what_its_routes_promise(seed: int) -> None:
    for number in range(seed * HISTORIES, (seed + 1) * HISTORIES):
        history = RoutedHistory(number)
        faults = history.play()
        assert not faults, f"history {number}: {faults[0]}\n{history.spec}"


def drop_the_fallback(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(routing, "Routing", lambda routes, always, unrouted: Routing(routes, always, []))


def count_a_removed_contact(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(routing, "is_url", lambda to: True)


def assume_days_of_24_hours(patch: pytest.MonkeyPatch) -> None:
    def next_open_ms(hours: DailyHours, from_ms: int) -> int:
        return from_ms if hours.is_open(from_ms) else hours.last_start_ms(from_ms) + 86_400_000

    patch.setattr(DailyHours, "next_open_ms", next_open_ms)


def restart_escalation_at_a_failover(patch: pytest.MonkeyPatch) -> None:
    first_seen_ms = {}
    original = Deduplicator.unhandled_since_ms

    def since_first_seen(self, alert):
        return original(self, alert) and first_seen_ms.setdefault((self._tracker, alert.id), self._now.ms)

    patch.setattr(Deduplicator, "unhandled_since_ms", since_first_seen)


def ignore_acks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AlertTracker, "set_admin_state", lambda self, state: None)


def resolve_at_any_hour(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Timetable, "follow_up_slot", lambda self, receiver, now_ms: Slot(now_ms))


def take_a_summary_for_a_notification(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(routing_pass, "_was_reported_while_firing", lambda alert: bool(alert.notified))


def forget_who_waits(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(routing_pass, "replace", lambda alert, deferred=(), **fields: replace(alert, **fields))


@pytest.mark.soak
@pytest.mark.parametrize(
    ("plant_bug", "fault"),
    [
        (drop_the_fallback, "lost"),
        (count_a_removed_contact, "lost"),
        (assume_days_of_24_hours, "late"),
        (restart_escalation_at_a_failover, "late"),
        (ignore_acks, "after ack"),
        (resolve_at_any_hour, "early"),
        (take_a_summary_for_a_notification, "lost"),
        (forget_who_waits, "lost"),
    ],
)
def test_histories_find_a_planted_bug(
    monkeypatch: pytest.MonkeyPatch, plant_bug: Callable[[pytest.MonkeyPatch], None], fault: str
) -> None:
    plant_bug(monkeypatch)
    histories = map(RoutedHistory, range(15 * HISTORIES))
    assert any(found.startswith(fault) for history in histories for found in history.play())
