"""Applies a spec's `[[route]]` entries to alert rules: which contact gets which alert, and at what times. Pure.

The notifier and the preview of `qd apply` share this module. Agents load it only if the spec has routes.
"""

import functools
from collections.abc import Collection, Iterable, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from msgspec.structs import replace

from agent.spec.alert_rules import AlertRule, Routing, is_url, severity_of
from agent.spec.daily_hours import DailyHours, read_hours
from agent.spec.selector import SelectableNode, read_selector
from agent.spec.spec_file import FleetSpec, RouteSpec
from agent.text.quantities import duration_ms

_cached_selector = functools.lru_cache(maxsize=256)(read_selector)


class Timing(NamedTuple):
    """The delay and daily hours with which an alert route notifies. The default is immediately, at any hour."""

    after_ms: int = 0
    hours: DailyHours | None = None
    route: int = 0
    """Position of the route in the spec, from 1. 0 if the contact gets the alert without a route."""

    def next_open_ms(self, from_ms: int) -> int:
        return from_ms if self.hours is None else self.hours.next_open_ms(from_ms)


ALWAYS = Timing()


def with_routes(rules: Iterable[AlertRule], spec: FleetSpec, contacts: Collection[str]) -> list[AlertRule]:
    """Returns the alert rules with the spec's routes attached. Routes skip any contact that isn't in `contacts`."""
    routes = {}
    routed_contacts: set[str] = set()
    for number, route in enumerate(spec.route, 1):
        # A removed contact drops out of its routes, so that the fallback applies.
        receivers = [to for to in route.to if is_url(to) or to in contacts]
        if receivers:
            routes[number] = replace(route, to=receivers)
        routed_contacts.update(receivers)
    return [_route_rule(rule, routes, routed_contacts) for rule in rules]


def _route_rule(rule: AlertRule, routes: dict[int, RouteSpec], routed_contacts: set[str]) -> AlertRule:
    if not rule.builtin and not rule.lacks_receiver:
        # A user's rule keeps its own contacts, and gets only the routes that name it.
        applicable = {n: route for n, route in routes.items() if rule.name in (route.alerts or ())}
        return _with_routing(rule, applicable, always=rule.to)
    if rule.has_own_to:
        return rule

    applicable = {n: route for n, route in routes.items() if not route.alerts or rule.name in route.alerts}
    # A contact that appears in no route still gets every built-in alert.
    return _with_routing(rule, applicable, always=[to for to in rule.to if to not in routed_contacts])


def _with_routing(rule: AlertRule, routes: dict[int, RouteSpec], always: list[str]) -> AlertRule:
    if not routes and always == rule.to:
        return rule
    added = {to for route in routes.values() for to in route.to}.difference(rule.to)
    return replace(rule, to=[*rule.to, *sorted(added)], routing=Routing(routes, always, unrouted=rule.to))


def timings_by_contact(
    rule: AlertRule,
    hosts: Sequence[SelectableNode],
    check: str = "",
    *,
    is_event: bool = False,
    not_to: str = "",
) -> dict[str, set[Timing]]:
    """Returns the contacts to notify of an alert, each with the delays and daily hours of its matching routes.

    The alert was raised by `rule`, and is about `hosts` and the check named `check`, if any. `is_event` marks a one-off
    alert, which delayed (escalation) routes don't match. The contact `not_to` is left out.
    """
    if rule.routing is None:
        # No routes apply to this rule, so its own contacts are notified at once and at any hour.
        return {to: {ALWAYS} for to in rule.to if to != not_to}
    by_contact = {to: {ALWAYS} for to in rule.routing.always}
    for number, route in rule.routing.routes.items():
        if not failing_key(route, rule, hosts, check, is_event=is_event):
            for to in route.to:
                by_contact.setdefault(to, set()).add(timing_of(route, number))
    by_contact.pop(not_to, None)
    notifies_without_delay = any(not timing.after_ms for timings in by_contact.values() for timing in timings)
    if not notifies_without_delay:
        # No route matches, or only escalations do, so fall back to the rule's original contacts.
        by_contact |= {to: {ALWAYS} for to in rule.routing.unrouted if to != not_to}
    return by_contact


def failing_key(
    route: RouteSpec, rule: AlertRule, hosts: Sequence[SelectableNode], check: str, *, is_event: bool
) -> str:
    """Returns the name of the first route setting that excludes an alert, such as `severity` or `on`.

    Returns an empty string if the route matches the alert.
    """
    if route.severity and route.severity != severity_of(rule, [check]):
        return "severity"
    if route.checks and not (check and any(fnmatchcase(check, pattern) for pattern in route.checks)):
        return "checks"
    if route.on and not any(map(_cached_selector(route.on).matches, hosts)):
        return "on"
    if route.after and is_event:
        return "after"  # An event never escalates.
    return ""


def timing_of(route: RouteSpec, number: int) -> Timing:
    hours = read_hours(route.hours, route.timezone or "UTC") if route.hours else None
    return Timing(duration_ms(route.after or 0), hours, number)
