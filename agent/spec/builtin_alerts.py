"""Combines a spec's alerts, the built-in alerts and the mesh's contacts into the active alert rules. Pure.

A built-in alert is an ordinary rule. Each list declares its built-in alerts in its `Watch`.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec

from agent.protocol.lists import LISTS
from agent.protocol.lists.problem import BuiltinAlert
from agent.spec.alert_rules import AlertRule, is_url
from agent.spec.spec_file import AlertSpec, FleetSpec
from discovery.errors import LocalError
from discovery.wording import some_names
lazy from agent.spec.routing import with_routes

MESH_DOWN = BuiltinAlert("mesh down", "meshes expired:yes", "5m")
BUILTIN: Mapping[str, AlertRule] = {
    name: AlertRule(name=name, when=when, for_=duration, builtin=True)
    for name, when, duration in (
        BuiltinAlert("host down", "fleet state:dead", "30s"),
        *(alert for spec in LISTS.values() if spec.watch for alert in spec.watch.alerts),
        MESH_DOWN,
    )
}
JOB_ALERT = AlertRule(name="job paused, too few nodes reachable", when="jobs no_majority:yes", for_="10s")
"""The rule for jobs that lack a quorum, added automatically once a spec has an alert with receivers.

It has a delay because nodes that return together are detected one by one.
"""
NO_CONTACTS: Mapping[str, int] = frozendict()


def active_rules(
    alerts: Sequence[AlertSpec], contacts: Mapping[str, int] = NO_CONTACTS, *, any_contact: bool = False
) -> list[AlertRule]:
    """Returns the spec's enabled alert rules, followed by the built-in rules that the spec doesn't mention.

    `contacts` maps each contact that receives built-in alerts to the time at which it was added. `any_contact` is
    True if the mesh has any contact for notifications, which enables the built-in rules even without `contacts`.
    """
    to = sorted(contacts)
    since_ms = min(contacts.values(), default=0)
    builtin = {
        name: msgspec.structs.replace(rule, to=to, since_ms=since_ms) for name, rule in BUILTIN.items()
    }
    rules = [_build_rule(alert, builtin.get(alert.name)) for alert in alerts if alert.enabled]
    names_in_spec = {alert.name for alert in alerts}
    if JOB_ALERT.name not in names_in_spec:
        rules += _job_alert([rule for rule in rules if not rule.builtin])
    if contacts or any_contact:
        rules += [rule for name, rule in builtin.items() if name not in names_in_spec]
    return rules


def routed_rules(
    spec: FleetSpec, builtin_contacts: Mapping[str, int], contacts: Collection[str]
) -> list[AlertRule]:
    """Returns the active alert rules, with the spec's routes and check severities applied.

    `contacts` names all stored contacts that receive notifications.
    """
    routes_to_url = any(is_url(to) for route in spec.route for to in route.to)
    rules = active_rules(spec.alert, builtin_contacts, any_contact=bool(contacts) or routes_to_url)
    unrouted = set(rules_without_receiver(spec, contacts))
    default = {"to": sorted(builtin_contacts), "lacks_receiver": True}
    rules = [msgspec.structs.replace(rule, **default) if rule.name in unrouted else rule for rule in rules]
    severities = {check.name: check.severity for check in spec.check if check.severity}
    if severities:
        rules = [msgspec.structs.replace(rule, check_severities=severities) for rule in rules]
    if not spec.route:
        return rules

    return with_routes(rules, spec, contacts)


def rules_without_receiver(spec: FleetSpec, contacts: Collection[str] | None = None) -> list[str]:
    """Returns the names of the enabled custom alert rules that have no `to`, `run` or usable route.

    Such rules are routed like built-in alerts. A rule whose route names only removed contacts (not in `contacts`) is
    included.
    """
    routed = {name for route in spec.route for name in route.alerts or ()}
    for route in spec.route:
        if contacts is not None and not any(is_url(to) or to in contacts for to in route.to):
            routed.difference_update(route.alerts or ())
    custom = (alert for alert in spec.alert if alert.enabled and alert.name not in BUILTIN)
    return [alert.name for alert in custom if alert.to is None and not alert.run and alert.name not in routed]


def without_inheritance(spec: FleetSpec, builtins: Collection[str]) -> FleetSpec:
    """Returns a copy of the spec in which alerts replace the built-in alerts named in `builtins`, instead of extending them.

    To achieve that, an alert of the same name that has a condition but no `to` gets an empty `to`.
    """
    alerts = []
    for alert in spec.alert:
        would_inherit = alert.name in builtins and alert.when is not None and alert.to is None
        alerts.append(msgspec.structs.replace(alert, to=[]) if would_inherit else alert)
    return msgspec.structs.replace(spec, alert=alerts)


def _build_rule(alert: AlertSpec, builtin: AlertRule | None) -> AlertRule:
    """Builds an `[[alert]]` entry's rule. `builtin` supplies defaults, unless the entry has a condition and receivers."""
    replaces_builtin = alert.when is not None and (alert.to is not None or alert.run is not None)
    base = AlertRule(name=alert.name, when="") if builtin is None or replaces_builtin else builtin
    values = {key: getattr(alert, key) for key in ("when", "for_", "to", "run", "again", "severity")}
    overrides = {key: value for key, value in values.items() if value is not None}
    return msgspec.structs.replace(base, has_own_to="to" in overrides, **overrides)


def _job_alert(rules: Sequence[AlertRule]) -> list[AlertRule]:
    """Returns the implicit alert rule for scheduled jobs (JOB_ALERT), as a list of one rule or none.

    The list is empty if a rule already covers jobs, or if no rule has receivers. The receivers are copied from the
    first rule that has any, preferring rules whose condition starts with `fleet`.
    """
    with_receivers = [rule for rule in rules if rule.to or rule.run]
    if not with_receivers or any(rule.when.split()[:1] == ["jobs"] for rule in rules):
        return []
    about_fleet = [rule for rule in with_receivers if rule.when.split()[:1] == ["fleet"]]
    template = (about_fleet or with_receivers)[0]
    return [msgspec.structs.replace(JOB_ALERT, to=template.to, run=template.run)]


def check_complete(alert: AlertSpec) -> None:
    """Raises LocalError if an alert has no condition (`when`), and no built-in alert of its name supplies one."""
    disables_job_alert = alert.name == JOB_ALERT.name and not alert.enabled
    if alert.when is None and alert.name not in BUILTIN and not disables_job_alert:
        raise LocalError(
            f"alert {alert.name}: no `when`; add one, or use the name of a built-in alert: {', '.join(BUILTIN)}"
        )


def omitted_contact_warnings(rules: Iterable[AlertRule], contacts: Iterable[str]) -> list[str]:
    """Returns a warning for each rule that replaces a built-in alert and omits some of the `contacts`."""
    expected = set(contacts)
    warnings = []
    for rule in rules:
        replaces_builtin = rule.name in BUILTIN and not rule.builtin
        omitted = sorted(expected.difference(rule.to))
        if replaces_builtin and omitted:
            warnings.append(
                f"alert {rule.name}: the spec replaces the built-in one, and leaves out {some_names(omitted)}; "
                f"add {'it' if len(omitted) == 1 else 'them'} to its `to`"
            )
    return warnings
