"""Finds the hosts and checks that an alert is about, for routes and severity. Pure."""

from msgspec.structs import replace

from agent.alerts.evaluate.match_hosts import host_ids_of, selectable
from agent.alerts.records.alert_record import SCOPES_MAX, Alert, Scope
from agent.alerts.track.tracker import AlertTracker
from agent.spec.selector import SelectableNode


def scopes_of(tracker: AlertTracker, alert: Alert) -> list[Scope]:
    """Returns the check and hosts of each row that is or was grouped into the alert. The list is never empty."""
    return _known_scopes(tracker, alert) or [Scope(hosts=(alert.node_id,) if alert.node_id else ())]


def with_scopes(tracker: AlertTracker, alert: Alert) -> Alert:
    """Returns the alert with the hosts and checks that it concerns (its scopes) saved in its record.

    Routes and per-check severities still need them after the alert has resolved, when its matching rows are gone. The
    alert is unchanged if its rule uses neither.
    """
    rule = tracker.rule(alert.name)
    if rule is None or (rule.routing is None and not rule.check_severities):
        return alert
    scopes = _known_scopes(tracker, alert)[:SCOPES_MAX]
    return alert if scopes == alert.scopes else replace(alert, scopes=scopes)


def hosts_of(tracker: AlertTracker, scope: Scope) -> list[SelectableNode]:
    """Returns the hosts listed in `scope`, with their current tags. Hosts removed from the mesh are left out."""
    fleet = tracker.views["fleet"].rows
    return [selectable(fleet[node_id]) for node_id in scope.hosts if node_id in fleet]


def _known_scopes(tracker: AlertTracker, alert: Alert) -> list[Scope]:
    if alert.scopes and not alert.is_firing:
        return alert.scopes  # Rows that match now belong to a newer alert.
    scopes = list(alert.scopes)
    for match in tracker.matches_behind(alert.key):
        hosts = tuple(sorted(host_ids_of(match, tracker.views))[:SCOPES_MAX])
        scopes += [Scope(check, hosts) for check in match.replaced_checks or [match.check]]
    return list(dict.fromkeys(scopes))
