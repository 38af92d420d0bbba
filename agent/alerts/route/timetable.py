"""Computes when the routes of an alert allow a notification to each receiver. Pure.

Everything follows from the spec, the alert's record and the wall clock, so a failover changes no time.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from agent.alerts.records.alert_record import FUTURE_MS, Alert, Scope
from agent.alerts.route.receivers import Receiver
from agent.alerts.route.scopes import hosts_of
from agent.alerts.track.tracker import AlertTracker
from agent.spec.alert_rules import AlertRule
from agent.spec.routing import ALWAYS, Timing, timing_of, timings_by_contact


class Slot(NamedTuple):
    """The earliest time, from now on, at which a notification may be sent."""

    at_ms: int
    is_escalation: bool = False


class Timetable:
    """The routes that match one alert, by contact."""

    def __init__(self, tracker: AlertTracker, rule: AlertRule, alert: Alert, scopes: Iterable[Scope]) -> None:
        self._rule = rule
        self._alert = alert
        self._ack = tracker.state.acks.get(alert.id)
        self._timings: dict[str, set[Timing]] = {}
        for scope in scopes:
            hosts = hosts_of(tracker, scope)
            found = timings_by_contact(rule, hosts, scope.check, is_event=alert.is_event, not_to=alert.not_to)
            for contact, timings in found.items():
                self._timings.setdefault(contact, set()).update(timings)

    @property
    def contacts(self) -> list[str]:
        """The contacts and URLs that get the alert, at once or later."""
        return [to for to in self._rule.to if to in self._timings]

    def includes(self, receiver: Receiver) -> bool:
        return bool(self._timings_of(receiver))

    def is_open(self, receiver: Receiver, at_ms: int) -> bool:
        """Returns True if the receiver would be notified at once of an alert that fires at this time."""
        return self.first_slot(receiver, at_ms) == Slot(at_ms)

    def first_slot(self, receiver: Receiver, now_ms: int, unhandled_ms: int | None = None) -> Slot | None:
        """Returns when the receiver may get its first notification, or None if no route allows one.

        Escalation counts from `unhandled_ms`. None means that the alert doesn't escalate.
        """
        slots = []
        for timing in self._timings_of(receiver):
            if not timing.after_ms:
                slots.append(Slot(timing.next_open_ms(now_ms)))
            elif unhandled_ms is not None:
                # Waiting for a time from a wrong clock could take years.
                is_from_wrong_clock = unhandled_ms > now_ms + FUTURE_MS
                from_ms = now_ms if is_from_wrong_clock else max(now_ms, unhandled_ms + timing.after_ms)
                slots.append(Slot(timing.next_open_ms(from_ms), is_escalation=True))
        return min(slots, default=None)

    def follow_up_slot(self, receiver: Receiver, now_ms: int) -> Slot:
        """Returns when a receiver that got the alert may get a reminder, a worsening or the resolution."""
        timings = self._reached_timings(receiver, now_ms) or self._timings_of(receiver)
        if not timings and self._rule.routing is not None:
            # The spec or a tag has changed since the first notification. The contact's hours still apply.
            routes = self._rule.routing.routes
            timings = {timing_of(route) for route in routes if _contact_of(receiver) in route.to}
        return Slot(min((timing.next_open_ms(now_ms) for timing in timings), default=now_ms))

    def released_ms(self, receiver: Receiver, now_ms: int) -> int:
        """Returns since when no route has held back notifications to the receiver."""
        times = []
        for timing in self._reached_timings(receiver, now_ms):
            escalated_ms = self._alert.unmuted_since_ms + timing.after_ms
            if timing.hours is None:
                times.append(escalated_ms)
            elif timing.hours.is_open(now_ms):
                times.append(max(escalated_ms, timing.hours.last_start_ms(now_ms)))
        return min(times, default=now_ms)

    def _reached_timings(self, receiver: Receiver, now_ms: int) -> set[Timing]:
        """Returns the receiver's timings without the escalations that the alert hasn't lasted long enough for."""
        alert = self._alert
        until_ms = min(alert.over_ms or now_ms, self._ack.at_ms if self._ack else now_ms)
        lasted_ms = max(0, until_ms - (alert.owed_ms or alert.began_ms))
        return {timing for timing in self._timings_of(receiver) if timing.after_ms <= lasted_ms}

    def _timings_of(self, receiver: Receiver) -> set[Timing]:
        contact = _contact_of(receiver)
        if receiver.program or contact not in self._rule.to:
            return {ALWAYS}  # A rule's `run`, or a contact whose routes are gone.
        return self._timings.get(contact, set())


def _contact_of(receiver: Receiver) -> str:
    """Returns the entry of `to` that the receiver comes from."""
    return receiver.contact_name or receiver.name
