"""Computes when the routes of an alert allow a notification to each receiver. Pure.

Everything follows from the spec, the alert's record and the wall clock, so a failover changes no time.
"""

from collections.abc import Sequence
from typing import NamedTuple

from agent.alerts.records.alert_record import FUTURE_MS, Alert, Scope
from agent.alerts.route.receivers import Receiver
from agent.alerts.route.scopes import hosts_of
from agent.alerts.track.tracker import AlertTracker
from agent.protocol.lists.alerts import WARNING
from agent.spec.alert_rules import AlertRule, severity_of
from agent.spec.routing import ALWAYS, Timing, failing_key, timing_of, timings_by_contact


class Slot(NamedTuple):
    """The earliest time, from now on, at which a notification may be sent."""

    at_ms: int
    is_escalation: bool = False
    route: int = 0
    """Position of the route that allows the notification; 0 if the receiver needs no route."""


class Timetable:
    """Determines when each contact may be notified of one alert, according to the matching routes of the spec."""

    def __init__(self, tracker: AlertTracker, rule: AlertRule, alert: Alert, scopes: Sequence[Scope]) -> None:
        self._rule = rule
        self._alert = alert
        self._ack = tracker.state.acks.get(alert.id)
        self._is_warning = severity_of(rule, (scope.check for scope in scopes)) == WARNING
        self._subjects = [(hosts_of(tracker, scope), scope.check) for scope in scopes]
        self._timings: dict[str, set[Timing]] = {}
        for hosts, check in self._subjects:
            found = timings_by_contact(rule, hosts, check, is_event=alert.is_event, not_to=alert.not_to)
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
        slot = self.first_slot(receiver, at_ms)
        return slot is not None and slot.at_ms == at_ms

    def only_escalates_to(self, receiver: Receiver) -> bool:
        """Returns True if the receiver gets the alert only by escalation: all its routes have a delay (`after`)."""
        return all(timing.after_ms for timing in self._timings_of(receiver))

    def times_of(self, receiver: Receiver) -> set[Timing]:
        """Returns the escalation delay and allowed hours of each route that leads to the receiver.

        The route numbers are zeroed, so that equal schedules of different routes compare as equal.
        """
        return {timing._replace(route=0) for timing in self._timings_of(receiver)}

    def failing_keys(self, contact: str) -> dict[int, str]:
        """Explains why routes to `contact` don't match: returns the unmet setting, such as `on`, by route number."""
        routes = self._rule.routing.routes if self._rule.routing else {}
        hosts, check = self._subjects[0]
        keys = {
            number: failing_key(route, self._rule, hosts, check, is_event=self._alert.is_event)
            for number, route in routes.items()
            if contact in route.to
        }
        return {number: key for number, key in keys.items() if key}

    def first_slot(self, receiver: Receiver, now_ms: int, unhandled_ms: int | None = None) -> Slot | None:
        """Returns when the receiver may get its first notification, or None if no route allows one.

        Escalation delays count from the Unix time `unhandled_ms`. If that is None, the alert doesn't escalate.
        """
        slots = []
        for timing in self._timings_of(receiver):
            if not timing.after_ms:
                slots.append(Slot(timing.next_open_ms(now_ms), route=timing.route))
            elif unhandled_ms is not None:
                # Waiting for a time from a wrong clock could take years.
                is_from_wrong_clock = unhandled_ms > now_ms + FUTURE_MS
                from_ms = (
                    now_ms if is_from_wrong_clock else max(now_ms, self._escalated_ms(timing, unhandled_ms))
                )
                slots.append(Slot(timing.next_open_ms(from_ms), is_escalation=True, route=timing.route))
        return min(slots, default=None)

    def _escalated_ms(self, timing: Timing, unhandled_ms: int) -> int:
        """Returns when a route's escalation delay ends, for an alert that is unhandled since `unhandled_ms`."""
        if not self._is_warning or not timing.after_ms:
            return unhandled_ms + timing.after_ms
        # A warning that waits for the morning must not escalate before anybody could have seen it.
        all_timings = (each for timings in self._timings.values() for each in timings)
        deliveries_ms = (
            each.next_open_ms(unhandled_ms) for each in all_timings if each.route and not each.after_ms
        )
        return min(deliveries_ms, default=unhandled_ms) + timing.after_ms

    def follow_up_slot(self, receiver: Receiver, now_ms: int) -> Slot:
        """Returns the earliest time at which the routes allow a further message to an already notified receiver.

        Such a message is a reminder, or reports that the alert has worsened or resolved.
        """
        timings = self._reached_timings(receiver, now_ms) or self._timings_of(receiver)
        if not timings and self._rule.routing is not None:
            # The spec or a tag has changed since the first notification. The contact's hours still apply.
            routes = self._rule.routing.routes.items()
            timings = {
                timing_of(route, number) for number, route in routes if _contact_of(receiver) in route.to
            }
        return min(
            (Slot(timing.next_open_ms(now_ms), route=timing.route) for timing in timings),
            default=Slot(now_ms),
        )

    def released_ms(self, receiver: Receiver, now_ms: int) -> int:
        """Returns the time since which the routes' delays and hours have allowed notifying the receiver.

        Returns `now_ms` if they don't allow it at the moment.
        """
        times = []
        for timing in self._reached_timings(receiver, now_ms):
            escalated_ms = self._escalated_ms(timing, self._alert.unmuted_since_ms)
            if timing.hours is None:
                times.append(escalated_ms)
            elif timing.hours.is_open(now_ms):
                times.append(max(escalated_ms, timing.hours.last_start_ms(now_ms)))
        return min(times, default=now_ms)

    def _reached_timings(self, receiver: Receiver, now_ms: int) -> set[Timing]:
        """Returns the schedules of the receiver's routes that have no escalation delay, or whose delay has passed.

        Time after the alert was acknowledged or resolved doesn't count towards the delay.
        """
        alert = self._alert
        until_ms = min(alert.over_ms or now_ms, self._ack.at_ms if self._ack else now_ms)
        fired_ms = alert.owed_ms or alert.began_ms
        timings = self._timings_of(receiver)
        return {
            each for each in timings if not each.after_ms or self._escalated_ms(each, fired_ms) <= until_ms
        }

    def _timings_of(self, receiver: Receiver) -> set[Timing]:
        contact = _contact_of(receiver)
        if receiver.program or contact not in self._rule.to:
            return {ALWAYS}  # A rule's `run`, or a contact whose routes are gone.
        return self._timings.get(contact, set())


def _contact_of(receiver: Receiver) -> str:
    """Returns the contact name or URL under which a route's `to` list refers to this receiver."""
    return receiver.contact_name or receiver.name
