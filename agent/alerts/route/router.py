"""Chooses the receivers of an alert. Pure.

Deduplication and delivery both get an alert's receivers from here. `timetable` adds the spec's routes.
"""

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from agent.alerts.records.alert_record import Alert, Scope
from agent.alerts.route.notices import name_of
from agent.alerts.route.receivers import PROGRAM, Receiver
from agent.alerts.route.scopes import scopes_of
from agent.alerts.track.tracker import SOON_S, AlertTracker
from agent.spec.alert_rules import AlertRule, is_url, severity_of
lazy from agent.alerts.route.timetable import Timetable

type ReceiversFor = Callable[[AlertRule], Iterable[Receiver]]
"""Resolves a rule's `to` and `run` to URLs and programs."""


class Router:
    """Maps alerts to their receivers. Lookups are cached, so use a new router to see changed contacts."""

    def __init__(
        self, tracker: AlertTracker, receivers_for: ReceiversFor, max_receivers: int | None = None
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

        scopes = scopes_of(self._tracker, alert)
        if rule_name != alert.name:
            # The other rule's alert would be about the same hosts, but not about the check.
            scopes = [Scope(hosts=scope.hosts) for scope in scopes]
        return Timetable(self._tracker, rule, alert, scopes)

    def severity(self, alert: Alert) -> str:
        rule = self._tracker.rule(alert.name) or AlertRule(name=alert.name, when="")
        scopes = scopes_of(self._tracker, alert) if rule.check_severities else ()
        return severity_of(rule, (scope.check for scope in scopes))

    def for_alert(self, alert: Alert) -> list[Receiver]:
        """Returns the receivers to notify about an alert, at once or later."""
        receivers = self.for_rule(alert.name)
        timetable = self.timetable(alert)
        # A receiver that got the alert needs its resolution, even if no route matches any more.
        if timetable is not None:
            notified = alert.notified or {}
            receivers = [each for each in receivers if timetable.includes(each) or name_of(each) in notified]
        if alert.was_routed and not alert.is_firing:
            return receivers + [each for each in self._dropped_contacts(alert) if each not in receivers]
        return receivers

    def _dropped_contacts(self, alert: Alert) -> list[Receiver]:
        """Returns the contacts that were notified of the alert, but to which its rule is no longer routed.

        Contacts that have been deleted are left out.
        """
        rule = self._tracker.rule(alert.name)
        if rule is None:
            return []
        notified = alert.notified or {}
        # A contact with several URLs has receivers such as `dba 2`.
        contacts = {name.partition(" ")[0] for name in notified if name != PROGRAM and not is_url(name)}
        receivers = self._receivers_for(replace(rule, to=sorted(contacts.difference(rule.to)), run=[]))
        return [each for each in receivers if name_of(each) in notified and not each.problem]

    def without_delay(self, alert: Alert, now_ms: int) -> list[Receiver]:
        """Returns the receivers to notify at once: those that aren't delayed by a route's `hours` or `after` setting."""
        timetable = self.timetable(alert)
        return [
            each for each in self.for_rule(alert.name) if timetable is None or timetable.is_open(each, now_ms)
        ]

    def why_included(self, alert: Alert, receiver: Receiver, now_ms: int) -> str:
        """Returns the reason why a receiver whose notification is due gets the alert."""
        rule = self._tracker.rule(alert.name)
        timetable = self.timetable(alert)
        slot = None if timetable is None else timetable.first_slot(receiver, now_ms, alert.unmuted_since_ms)
        if slot is not None and slot.route:
            return f"{'escalated by ' if slot.is_escalation else ''}route {slot.route}"
        if receiver.program:
            return "the rule's `run`"
        if rule is not None and receiver.contact and receiver.contact not in rule.to:
            return "no contact of the rule's `to` exists, so all get it"
        if rule is None or not rule.has_default_routing:
            return "the rule's `to`"
        if rule.routing is not None and receiver.contact_name not in rule.routing.always:
            return "no route leads to any contact, so all get it"
        return "contacts without a route get all built-in alerts"

    def why_left_out(self, alert: Alert, contact: str) -> str:
        """Returns the reason why a contact isn't among the receivers of an alert."""
        rule = self._tracker.rule(alert.name)
        if rule is None:
            return "the rule was removed"
        if contact == alert.not_to:
            return "the alert is about this contact"
        timetable = self.timetable(alert)
        keys = {} if timetable is None else timetable.failing_keys(contact)
        if keys:
            return "; ".join(f"route {number}: `{key}` doesn't match" for number, key in keys.items())
        if not rule.builtin and not rule.lacks_receiver:
            return "neither the rule's `to` nor a route that names the rule has this contact"
        if rule.has_own_to:
            return "the rule has its own `to`, without this contact"
        if contact in rule.as_declared().to:
            return "the contact's routes are for other `alerts`"
        return "the contact was added with --no-builtin, and no route for this rule has it"

    def has_same_times(self, alert: Alert, other: Alert, receiver: Receiver) -> bool:
        """Returns True if `other` is routed to the receiver on every schedule on which `alert` is.

        A schedule is a route's escalation delay (`after`) together with its allowed `hours`.
        """
        timetable = self.timetable(alert)
        other_timetable = self.timetable(other)
        if timetable is None or other_timetable is None or receiver not in self.for_rule(other.name):
            return False
        return timetable.times_of(receiver) <= other_timetable.times_of(receiver)

    def for_rule(self, name: str) -> list[Receiver]:
        """Returns all receivers of the named rule, or an empty list for an unknown rule."""
        if name not in self._by_rule:
            rule = self._tracker.rule(name)
            receivers = [] if rule is None else list(self._receivers_for(rule))
            self._by_rule[name] = receivers[: self._max_receivers]
        return self._by_rule[name]

    def routes_to(self, rule_names: Iterable[str], receiver: Receiver, about: Alert, now_ms: int) -> bool:
        """Returns True if any of the named rules would notify the receiver without delay if it fired soon.

        Routes can depend on an alert's hosts, so the hypothetical alert is assumed to have the same hosts as `about`.
        """
        soon_ms = now_ms + round(SOON_S * 1000)
        for name in rule_names:
            timetable = self._new_timetable(name, about)
            for each in self.for_rule(name):
                if each.target != receiver.target:
                    continue
                if timetable is None or all(timetable.is_open(each, at_ms) for at_ms in (now_ms, soon_ms)):
                    return True
        return False

    def was_notified(self, alert: Alert, receiver: Receiver) -> bool:
        """Returns True if the receiver's URL or program has accepted the alert's firing notification, under any name."""
        return self.notified_ms(alert, receiver) is not None

    def notified_ms(self, alert: Alert, receiver: Receiver) -> int | None:
        """Returns when the receiver's URL or program last accepted a firing notification of the alert, if ever."""
        notified = self.with_named_deliveries(alert).notified or {}
        names = (name_of(each) for each in self.for_rule(alert.name) if each.target == receiver.target)
        return max((notified[name] for name in names if name in notified), default=None)

    def with_named_deliveries(self, alert: Alert) -> Alert:
        """Converts an alert that lists the receivers not yet notified (`notified_except`) to list the `notified` ones."""
        if alert.notified_except is None:
            return alert
        names = (name for name in map(name_of, self.for_alert(alert)) if name not in alert.notified_except)
        notified = dict.fromkeys(names, alert.told_ms or 0) | (alert.notified or {})
        return replace(alert, notified=notified, notified_except=None)
