"""Fires alerts for heartbeat checks that failed and recovered again between two polls. Pure."""

import logging
from collections.abc import Mapping

from agent.alerts.collect.view_row import ViewRow
from agent.alerts.evaluate.matchers import EVENT_MAX_AGE_MS, RuleMatcher
from agent.alerts.evaluate.view_rows import ViewRows
from agent.alerts.group.match_groups import MatchGroups
from agent.alerts.records.alert_record import AlertKey, KnownAlerts
from agent.alerts.records.moment import Now
from agent.protocol.lists.checks import DOWN, LastFailure
from agent.spec.alert_rules import AlertRule, for_ms
from agent.views.lists.checks import CheckRow
from discovery.bounded_dict import BoundedDict

logger = logging.getLogger(__name__)

USER_RULE_MAX_AGE_MS = 600_000
"""Age up to which a failure fires a user's rule. The rule may be newer than the failure, and has no creation time."""


class MissedFailures:
    """Raises an alert for a heartbeat check that failed and recovered again between two polls.

    The check is treated as still down until an alert has fired for the failure. That alert then resolves like any
    other, so silences, routes and flapping limits apply.
    """

    def __init__(self, known_alerts: KnownAlerts, groups: MatchGroups) -> None:
        self._known = known_alerts
        self._groups = groups
        self._seen_ms = BoundedDict[AlertKey, int]()
        """Time of the last failure that was evaluated."""
        self._covered_ms = BoundedDict[AlertKey, int]()
        """Time of the last failure for which an alert was seen firing."""

    def replay(self, view: ViewRows[ViewRow], rules: Mapping[str, AlertRule], now: Now) -> None:
        """Adds a match for each unreported failure. Call this after evaluating the current state of the rows."""
        for row in view.rows.values():
            if isinstance(row, CheckRow):
                for matcher in view.alerts:
                    self._replay_row(row, rules[matcher.name], matcher, now)

    def _replay_row(self, row: CheckRow, rule: AlertRule, matcher: RuleMatcher, now: Now) -> None:
        failure = row.fields.last_failure
        if failure is None or not _applies(rule, failure, now):
            return
        key = (rule.name, row.id)
        is_new = self._seen_ms.get(key) != failure.at_ms
        self._seen_ms[key] = failure.at_ms
        if self._groups.is_firing(key):
            self._covered_ms[key] = failure.at_ms
            # A further failure restarts the delay after which a flapping alert resolves.
            needs_match = is_new
        else:
            needs_match = not self._was_reported(key, failure)
        if not needs_match or key in self._groups.rows:
            return
        failed_row = _as_failed(row, failure)
        if matcher.matches(failed_row, now.s):
            logger.debug("rule %s: heartbeat %s failed between two polls", rule.name, row.name)
            self._groups.add_match(key, matcher.make_match(failed_row, now.s), now)

    def _was_reported(self, key: AlertKey, failure: LastFailure) -> bool:
        if self._covered_ms.get(key) == failure.at_ms:
            return True  # This holds even if the clock of the job's host is ahead.
        last = self._known.latest(key)
        return last is not None and (last.over_ms or 0) >= failure.at_ms


def _applies(rule: AlertRule, failure: LastFailure, now: Now) -> bool:
    """Returns True if the rule should alert on a heartbeat failure that is already over.

    The failure must be recent and not predate the rule, and the rule must have no minimum duration (`for`).
    """
    max_age_ms = EVENT_MAX_AGE_MS if rule.builtin else USER_RULE_MAX_AGE_MS
    return not for_ms(rule) and failure.at_ms >= max(rule.since_ms, now.ms - max_age_ms)


def _as_failed(row: CheckRow, failure: LastFailure) -> CheckRow:
    """Reconstructs the `down` row that a heartbeat check had just after the given failure."""
    host = {"node": failure.node, "node_id": failure.node_id}
    changes = {
        "state": DOWN,
        "since_ms": 0,
        "reason": failure.reason,
        "last_lines": row.fields.failure_lines,
        "results": [{**host, "ok": False}],
        "hosts": [host] if row.belongs_to(failure.node_id) else [],
    }
    return CheckRow({**row.data, **changes}, row.received)
