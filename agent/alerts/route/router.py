"""Chooses the receivers of an alert. Pure.

Deduplication and delivery both get an alert's receivers from here. `timetable` adds the spec's routes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.alerts.records.alert_record import Alert, Scope
from agent.alerts.records.notice_kinds import FIRING, RESOLVED
from agent.alerts.route.notices import name_of
from agent.alerts.route.receivers import PROGRAM, Receiver
from agent.alerts.route.scopes import scopes_of
from agent.alerts.track.tracker import SOON_S, AlertTracker
from agent.spec.alert_rules import AlertRule, is_url

if TYPE_CHECKING:
    from agent.alerts.route.timetable import Timetable

ReceiversFor = Callable[[AlertRule], Iterable[Receiver]]
"""Resolves a rule's `to` and `run` to URLs and programs."""


class Router:
    """Maps alerts to their receivers. Lookups are cached, so use a new router to see changed contacts."""

    def __init__(
        self,
        tracker: AlertTracker,
        receivers_for: ReceiversFor,
        max_receivers: int | None = None,
    ) -> None:
        self._tracker = tracker
        self._receivers_for = receivers_for
        self._max_receivers = max_receivers
        self._by_rule: dict[str, list[Receiver]] = {}
        self._timetables: dict[str, Timetable | None] = {}

    def timetable(self, alert: Alert) -> Timetable | None:
        """Returns the routes that match an alert, or None if no route affects the alert's rule."""
        if alert.id not in self._timetables:
            self._timetables[alert.id] = self._new_timetable(alert.name, alert)
        return self._timetables[alert.id]

    def _new_timetable(self, rule_name: str, alert: Alert) -> Timetable | None:
        rule = self._tracker.rule(rule_name)
        if rule is None or rule.routing is None:
            return None
        from agent.alerts.route.timetable import Timetable  # late: most meshes have no routes

        scopes = scopes_of(self._tracker, alert)
        if rule_name != alert.name:
            # The other rule's alert would be about the same hosts, but not about the check.
            scopes = [Scope(hosts=scope.hosts) for scope in scopes]
        return Timetable(self._tracker, rule, alert, scopes)

    def for_alert(self, alert: Alert) -> list[Receiver]:
        """Returns the receivers to notify about an alert, at once or later."""
        receivers = self.for_rule(alert.name)
        timetable = self.timetable(alert)
        # A receiver that got the alert needs its resolution, even if no route matches any more.
        if timetable is not None:
            notified = alert.notified or {}
            receivers = [each for each in receivers if timetable.includes(each) or name_of(each) in notified]
        if alert.was_routed and not alert.is_firing:
            return receivers + self._dropped_contacts(alert)
        return receivers

    def _dropped_contacts(self, alert: Alert) -> list[Receiver]:
        """Returns the contacts that got the alert and still exist, but have since lost their last route for its rule."""
        rule = self._tracker.rule(alert.name)
        if rule is None:
            return []
        notified = alert.notified or {}
        # A contact with several URLs has receivers such as `dba 2`.
        contacts = {name.partition(" ")[0] for name in notified if name != PROGRAM and not is_url(name)}
        receivers = self._receivers_for(replace(rule, to=sorted(contacts.difference(rule.to)), run=[]))
        return [each for each in receivers if name_of(each) in notified and not each.problem]

    def without_delay(self, alert: Alert, now_ms: int) -> list[Receiver]:
        """Returns the alert's receivers that wait neither for a route's `hours` nor for its `after`."""
        timetable = self.timetable(alert)
        return [
            each for each in self.for_rule(alert.name) if timetable is None or timetable.is_open(each, now_ms)
        ]

    def for_rule(self, name: str) -> list[Receiver]:
        """Returns all receivers of the named rule, or an empty list for an unknown rule."""
        if name not in self._by_rule:
            rule = self._tracker.rule(name)
            receivers = [] if rule is None else list(self._receivers_for(rule))
            self._by_rule[name] = receivers[: self._max_receivers]
        return self._by_rule[name]

    def routes_to(self, rule_names: Iterable[str], receiver: Receiver, about: Alert, now_ms: int) -> bool:
        """Returns True if an alert of a named rule would reach the receiver's URL or program without delay.

        That alert is assumed to fire soon, and to concern the hosts of `about`.
        """
        soon_ms = now_ms + round(SOON_S * 1000)
        for name in rule_names:
            timetable = self._new_timetable(name, about)
            for each in self.for_rule(name):
                if each.target != receiver.target:
                    continue
                if timetable is None or (
                    timetable.is_open(each, now_ms) and timetable.is_open(each, soon_ms)
                ):
                    return True
        return False

    def was_notified(self, alert: Alert, receiver: Receiver) -> bool:
        """Returns True if the receiver's URL or program has accepted the alert's firing notification, under any name."""
        if alert.notified is None:
            alert = self.upgrade_record(alert)
        notified = alert.notified or {}
        return any(
            each.target == receiver.target and name_of(each) in notified for each in self.for_rule(alert.name)
        )

    def upgrade_record(self, alert: Alert) -> Alert:
        """Fills in `notified` and `ended` for a record of version 0.3.0, which stored only the receivers not
        reached.

        In such a record, `left` lists those receivers, `word` is the kind of notification that they still need, and
        `told_ms` is the time of the last delivered firing notification.
        """
        not_notified = set(alert.covered)
        if alert.word == FIRING:
            not_notified.update(alert.left)
        notified = [name for name in map(name_of, self.for_alert(alert)) if name not in not_notified]
        ended = alert.ended
        if alert.word == RESOLVED:
            ended = [name for name in notified if name not in alert.left]
        return replace(alert, notified=dict.fromkeys(notified, alert.told_ms or 0), ended=ended)
