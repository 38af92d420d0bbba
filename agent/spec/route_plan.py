"""Previews the effect of routes without a real alert. Pure.

`qd apply` uses this to show the alerts that contacts would stop receiving, and the hours without any contact. `qd
alerts --test` uses it to skip contacts that a real alert wouldn't reach now.
"""

import functools
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from agent.spec.alert_rules import AlertRule
from agent.spec.builtin_alerts import routed_rules
from agent.spec.daily_hours import DAY_MINUTES, DailyHours, local_minute
from agent.spec.routing import Timing, timings_by_contact
from agent.spec.selector import SelectableNode, read_selector
from agent.spec.spec_file import FleetSpec, RouteSpec
from discovery.time_units import MINUTE_MS
from discovery.wording import some_names, span_text

SAMPLED_DAYS = (0, 91, 182, 273)
"""Days from now on which coverage is tested, because zones change their clocks differently."""
VIEWS_WITHOUT_HOSTS = ("jobs", "meshes")
EVENT_ALERTS = ("unplanned reboot", "out of memory", "undo failed", "patch report")


class MeshFacts(NamedTuple):
    """The facts about a mesh, such as its hosts, that are needed to predict whom the alert routes will notify."""

    contacts: Mapping[str, bool]
    """Maps each contact that receives notifications to True if it also receives built-in alerts."""
    hosts: Sequence[SelectableNode]
    hosts_by_check: Mapping[str, Sequence[SelectableNode]]
    now_ms: int


class _Subject(NamedTuple):
    """The subject of a hypothetical alert: a check, or a group of hosts that match the same routes."""

    names: Sequence[str] = ()
    hosts: Sequence[SelectableNode] = ()
    check: str = ""


def route_warnings(old: FleetSpec, new: FleetSpec, mesh: MeshFacts) -> list[str]:
    """Returns warnings about a new spec's alert routes: contacts who lose alerts, uncovered hours, and unused routes."""
    old_rules = _rules_by_name(old, mesh)
    new_rules = _rules_by_name(new, mesh)
    hosts = _host_subjects([*old.route, *new.route], mesh.hosts)
    checks = [_Subject([each.name], mesh.hosts_by_check.get(each.name, ()), each.name) for each in new.check]
    # The names of the affected rules, by (finding, affected hosts or checks).
    affected: dict[tuple[str, str], list[str]] = defaultdict(list)
    for rule in new_rules.values():
        subjects = _subjects_of(rule, hosts, checks)
        by_finding: dict[str, list[_Subject]] = defaultdict(list)
        for subject in subjects:
            for finding in _findings(old_rules.get(rule.name, rule), rule, subject, mesh.now_ms):
                by_finding[finding].append(subject)
        for finding, matching in by_finding.items():
            names = sorted(name for subject in matching for name in subject.names)
            where = "" if len(matching) == len(subjects) else f" (for {some_names(names)})"
            affected[finding, where].append(rule.name)
    lines = [f"{finding}: {', '.join(rules)}{where}" for (finding, where), rules in sorted(affected.items())]
    return [*lines, *_ineffective_routes(new, new_rules, mesh)]


def contacts_not_due(
    rule: AlertRule, hosts: Sequence[SelectableNode], checks: Sequence[str], now_ms: int
) -> dict[str, str]:
    """Returns {contact: reason} for the rule's contacts who wouldn't be notified if the rule fired now."""
    if rule.routing is None:
        return {}
    host_subjects = _host_subjects(list(rule.routing.routes.values()), hosts)
    # Only a probe shows which host a check belongs to, so try each host, and also no host.
    check_subjects = [each._replace(check=check) for check in checks for each in (*host_subjects, _Subject())]
    timings: dict[str, set[Timing]] = defaultdict(set)
    is_event = rule.name in EVENT_ALERTS
    for subject in _subjects_of(rule, host_subjects, check_subjects):
        by_contact = timings_by_contact(rule, subject.hosts, subject.check, is_event=is_event)
        for contact, contact_timings in by_contact.items():
            timings[contact].update(contact_timings)
    reasons = {contact: _why_not_due(timings[contact], now_ms) for contact in rule.to}
    return {contact: reason for contact, reason in reasons.items() if reason}


def _why_not_due(timings: Collection[Timing], now_ms: int) -> str:
    if not timings:
        return "none of its routes matches this alert"
    immediate = [timing for timing in timings if not timing.after_ms]
    if not immediate:
        return f"it gets this alert only by escalation after {span_text(_delay_ms(timings))}"
    if not _is_any_open(_hours_of(immediate), now_ms):
        return "the time is outside its hours"
    return ""


def _rules_by_name(spec: FleetSpec, mesh: MeshFacts) -> dict[str, AlertRule]:
    builtin_contacts = {name: 0 for name, takes_builtin in mesh.contacts.items() if takes_builtin}
    return {rule.name: rule for rule in routed_rules(spec, builtin_contacts, mesh.contacts)}


def _host_subjects(routes: Sequence[RouteSpec], hosts: Sequence[SelectableNode]) -> list[_Subject]:
    selectors = [read_selector(route.on) for route in routes if route.on]
    groups: dict[tuple[bool, ...], list[SelectableNode]] = defaultdict(list)
    for host in hosts:
        groups[tuple(selector.matches(host) for selector in selectors)].append(host)
    return [_Subject([host.name for host in group], group[:1]) for group in groups.values()]


def _subjects_of(rule: AlertRule, hosts: list[_Subject], checks: list[_Subject]) -> list[_Subject]:
    view = rule.when.strip().partition(" ")[0]
    if view in VIEWS_WITHOUT_HOSTS:
        return [_Subject()]
    by_view = {"checks": checks, "unwatched": hosts + checks}
    return by_view.get(view, hosts) or [_Subject()]


def _findings(old: AlertRule, new: AlertRule, subject: _Subject, now_ms: int) -> Iterator[str]:
    is_event = new.name in EVENT_ALERTS
    before = timings_by_contact(old, subject.hosts, subject.check, is_event=is_event)
    after = timings_by_contact(new, subject.hosts, subject.check, is_event=is_event)
    for contact, timings in before.items():
        remaining = after.get(contact)
        if remaining is None:
            yield f"{contact} would lose"
        elif _delay_ms(remaining) > _delay_ms(timings):
            yield f"{contact} would get only by escalation after {span_text(_delay_ms(remaining))}"
        else:
            lost_hours = _gaps_text(_hours_of(remaining), _hours_of(timings), now_ms)
            if lost_hours:
                yield f"{contact} would lose the hours {lost_hours}"
    immediate = [timing for timings in after.values() for timing in timings if not timing.after_ms]
    gaps = _gaps_text(_hours_of(immediate), frozenset({None}), now_ms) if immediate else ""
    if gaps:
        yield f"no contact covers {gaps}, so these alerts wait"


def _delay_ms(timings: Collection[Timing]) -> int:
    return min(timing.after_ms for timing in timings)


def _hours_of(timings: Collection[Timing]) -> frozenset[DailyHours | None]:
    """Returns the daily hours of the routes that notify soonest after an alert fires.

    A None in the set stands for a route that notifies at any hour.
    """
    delay_ms = _delay_ms(timings)
    return frozenset(timing.hours for timing in timings if timing.after_ms == delay_ms)


@functools.lru_cache(maxsize=256)
def _gaps_text(
    covered: frozenset[DailyHours | None], wanted: frozenset[DailyHours | None], now_ms: int
) -> str:
    """Returns the times in `wanted` that aren't `covered`, such as `22:00-08:00 UTC`; empty if there are none."""
    if None in covered or wanted <= covered:
        return ""
    timezone = min(hours.timezone for hours in covered if hours)
    gaps = set()
    for day in SAMPLED_DAYS:
        for minute in range(DAY_MINUTES):
            at_ms = now_ms + (day * DAY_MINUTES + minute) * MINUTE_MS
            if _is_any_open(wanted, at_ms) and not _is_any_open(covered, at_ms):
                gaps.add(local_minute(at_ms, timezone))
    return f"{_ranges_text(gaps)} {timezone}" if gaps else ""


def _is_any_open(ranges: Collection[DailyHours | None], at_ms: int) -> bool:
    return any(hours is None or hours.is_open(at_ms) for hours in ranges)


def _ranges_text(minutes: set[int]) -> str:
    ranges = []
    for start in sorted(minutes):
        if (start - 1) % DAY_MINUTES in minutes:
            continue
        end = start
        while end in minutes:
            end = (end + 1) % DAY_MINUTES
        ranges.append(f"{start // 60:02}:{start % 60:02}-{end // 60:02}:{end % 60:02}")
    return " and ".join(ranges) or "00:00-24:00"


def _ineffective_routes(spec: FleetSpec, rules: Mapping[str, AlertRule], mesh: MeshFacts) -> Iterator[str]:
    """Yields a warning for each host selector, check pattern or alert name in a `[[route]]` that has no effect.

    `rules` has the enabled alert rules by name.
    """
    for number, route in enumerate(spec.route, 1):
        if route.on and not any(map(read_selector(route.on).matches, mesh.hosts)):
            yield f"route {number}: `on` matches no host now"
        for pattern in route.checks or ():
            if not any(fnmatchcase(check.name, pattern) for check in spec.check):
                yield f"route {number}: `checks`: {pattern} matches no check"
        for name in route.alerts or ():
            if name not in rules:
                yield f"route {number}: alert {name} is not enabled"
            elif rules[name].routing is None:
                yield f"route {number}: alert {name} has its own `to`, so no route applies; remove that `to`"
            elif route.after and name in EVENT_ALERTS:
                yield f"route {number}: {name} is an event, which never escalates; add a route without `after`"
