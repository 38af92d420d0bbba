"""Finds the hosts and checks that an alert is about, for routes and severity. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from agent.alerts.evaluate.match_hosts import host_ids_of, selectable
from agent.alerts.records.alert_record import SCOPES_MAX, Alert, Scope
from agent.alerts.track.tracker import AlertTracker
from agent.core.lists.checks import CHECKS
from agent.core.lists.problem import Problem
from agent.spec.selector import Matched


def scopes_of(tracker: AlertTracker, alert: Alert) -> list[Scope]:
    """Returns a scope for each row that is or was grouped into the alert, and at least one."""
    return _known_scopes(tracker, alert) or [Scope(hosts=(alert.node_id,) if alert.node_id else ())]


def with_scopes(tracker: AlertTracker, alert: Alert) -> Alert:
    """Stores the scopes in the alert, if its rule needs them, because the rows are gone once the alert has resolved."""
    rule = tracker.rule(alert.name)
    if rule is None or (rule.routing is None and not rule.check_severities):
        return alert
    scopes = _known_scopes(tracker, alert)[:SCOPES_MAX]
    return alert if scopes == alert.scopes else replace(alert, scopes=scopes)


def hosts_of(tracker: AlertTracker, scope: Scope) -> list[Matched]:
    """Returns the scope's hosts with their current tags. Forgotten hosts are left out."""
    fleet = tracker.views["fleet"].rows
    return [selectable(fleet[node_id]) for node_id in scope.hosts if node_id in fleet]


def _known_scopes(tracker: AlertTracker, alert: Alert) -> list[Scope]:
    if alert.scopes and not alert.is_firing:
        return alert.scopes  # Rows that match now belong to a newer alert.
    current = [_scope_of(tracker, match) for match in tracker.matches_behind(alert.key)]
    return list(dict.fromkeys([*alert.scopes, *current]))


def _scope_of(tracker: AlertTracker, match: Problem) -> Scope:
    hosts = host_ids_of(match)
    if match.check and match.is_blind_spot and not hosts and CHECKS.name in tracker.views:
        # The row of an unwatched check names no host, but the check's own row does.
        for row in tracker.views[CHECKS.name].rows.values():
            if row.name == match.check:
                hosts |= host_ids_of(row.problems[0])
    return Scope(match.check, tuple(sorted(hosts)[:SCOPES_MAX]))
