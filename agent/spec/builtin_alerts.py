"""The built-in alerts, and the rules that are in force for a spec and the contacts of its mesh. Pure.

A built-in alert is an ordinary rule. Each list declares its own, in its `Watch`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from types import MappingProxyType

import msgspec

from agent.core.lists import LISTS
from agent.core.lists.problem import BuiltinAlert
from agent.spec.alert_rules import AlertRule, is_url
from agent.spec.spec_file import AlertSpec, FleetSpec
from discovery.errors import LocalError
from discovery.wording import some_names

MESH_DOWN = BuiltinAlert("mesh down", "meshes expired:yes", "5m")
BUILTIN: Mapping[str, AlertRule] = {
    name: AlertRule(name=name, when=when, for_=lasting, builtin=True)
    for name, when, lasting in (
        BuiltinAlert("host down", "fleet state:dead", "30s"),
        *(alert for spec in LISTS.values() if spec.watch for alert in spec.watch.alerts),
        MESH_DOWN,
    )
}
JOB_ALERT = AlertRule(name="job paused, too few nodes reachable", when="jobs no_majority:yes", for_="10s")
"""Comes with the first alert of a spec that has receivers. It waits, because nodes that come back together are seen one
after the other."""
NO_CONTACTS: Mapping[str, int] = MappingProxyType({})


def rules_in_force(
    alerts: Sequence[AlertSpec], contacts: Mapping[str, int] = NO_CONTACTS, *, any_contact: bool = False
) -> list[AlertRule]:
    """Returns the rules of a spec, followed by the built-in ones that it doesn't name.

    `contacts`: the contacts that get built-in alerts, with the time at which each was added. `any_contact`: the mesh has a
    contact for messages, even if it gets no built-in alert.
    """
    to, since_ms = sorted(contacts), min(contacts.values(), default=0)
    builtin = {
        name: msgspec.structs.replace(rule, to=to, since_ms=since_ms) for name, rule in BUILTIN.items()
    }
    rules = [_rule(alert, builtin.get(alert.name)) for alert in alerts if alert.enabled]
    named = {alert.name for alert in alerts}
    if JOB_ALERT.name not in named:
        rules += _job_alert([rule for rule in rules if not rule.builtin])
    if contacts or any_contact:
        rules += [rule for name, rule in builtin.items() if name not in named]
    return rules


def routed_rules(
    spec: FleetSpec, builtin_contacts: Mapping[str, int], contacts: Collection[str]
) -> list[AlertRule]:
    """Returns `rules_in_force` with the spec's routes and the severities of its checks.

    `contacts` names all stored contacts that take messages.
    """
    routes_to_url = any(is_url(to) for route in spec.route for to in route.to)
    rules = rules_in_force(spec.alert, builtin_contacts, any_contact=bool(contacts) or routes_to_url)
    severities = {check.name: check.severity for check in spec.check if check.severity}
    if severities:
        rules = [msgspec.structs.replace(rule, check_severities=severities) for rule in rules]
    if not spec.route:
        return rules
    from agent.spec.routing import with_routes  # late: most meshes have no routes

    return with_routes(rules, spec, contacts)


def as_applied_before_0_6(alert: AlertSpec) -> AlertSpec:
    """Returns an alert of a spec from before `mesh down` was built in. One of that name inherits no keys."""
    if alert.name == MESH_DOWN.name and alert.when is not None and alert.to is None:
        return msgspec.structs.replace(alert, to=[])
    return alert


def _stands_alone(alert: AlertSpec) -> bool:
    """Returns True if an alert takes nothing from a built-in one of its name, as was true of all alerts up to 0.3.0."""
    return alert.when is not None and (alert.to is not None or alert.run is not None)


def _rule(alert: AlertSpec, builtin: AlertRule | None) -> AlertRule:
    base = AlertRule(name=alert.name, when="") if builtin is None or _stands_alone(alert) else builtin
    given = {key: getattr(alert, key) for key in ("when", "for_", "to", "run", "again", "severity")}
    keys = {key: value for key, value in given.items() if value is not None}
    return msgspec.structs.replace(base, has_own_to="to" in keys, **keys)


def _job_alert(rules: Sequence[AlertRule]) -> list[AlertRule]:
    """Returns the alert about paused jobs, unless a rule is about jobs. It has the receivers of the first rule about nodes,
    or else of the first one that has any."""
    sent = [rule for rule in rules if rule.to or rule.run]
    if not sent or any(rule.when.split()[:1] == ["jobs"] for rule in rules):
        return []
    of = next((rule for rule in sent if rule.when.split()[:1] == ["fleet"]), sent[0])
    return [msgspec.structs.replace(JOB_ALERT, to=of.to, run=of.run)]


def check_complete(alert: AlertSpec) -> None:
    """Raises LocalError for an alert that has no `when` and can't take one from a built-in alert."""
    if alert.when is None and alert.name not in BUILTIN and (alert.enabled or alert.name != JOB_ALERT.name):
        raise LocalError(
            f"alert {alert.name}: no `when`; add one, or use the name of a built-in alert: {', '.join(BUILTIN)}"
        )


def left_out(rules: Iterable[AlertRule], contacts: Iterable[str]) -> list[str]:
    """Returns a sentence for each rule that replaces a built-in one and doesn't go to all of these contacts."""
    wanted = set(contacts)
    return [
        f"alert {rule.name}: the spec replaces the built-in one, and leaves out {some_names(missed)}; "
        f"add {'it' if len(missed) == 1 else 'them'} to its `to`"
        for rule in rules
        if rule.name in BUILTIN and not rule.builtin and (missed := sorted(wanted.difference(rule.to)))
    ]
