"""Detects firing alerts whose problem has become more severe. Pure."""

import logging
from collections.abc import Container, Mapping

from msgspec.structs import replace

from agent.alerts.records.alert_record import LISTED_MAX, Alert, AlertKey, KnownAlerts
from agent.alerts.records.moment import Now
from agent.alerts.track.timers import described_by
from agent.protocol.lists.problem import DEAD, HOST_MARKER_PREFIX, Problem
from agent.spec.alert_rules import AlertRule, for_ms

logger = logging.getLogger(__name__)


WORSE_AFTER_S = 10.0
"""Time for which a higher severity must last before it is reported, unless the rule's `for` is shorter."""
OTHER_STATE_S = 60.0
"""Time for which a change to another failure state must last before it is reported, unless `for` is shorter."""


class Worsening:
    """Compares the severity markers (`steps`) of each firing alert with the markers of its current match."""

    def __init__(self, known_alerts: KnownAlerts) -> None:
        self._known = known_alerts
        self._since_s: dict[str, float] = {}

    def due_changes(
        self,
        matches: Mapping[AlertKey, Problem],
        rules: Mapping[str, AlertRule],
        owned_rules: Container[str],
        acked: Container[str],
        now: Now,
    ) -> list[Alert]:
        """Returns updated records for the firing alerts whose problem has worsened or spread.

        `steps` are labels for the severity levels and hosts that a problem has reached. An alert has worsened if its
        current match has a label that its record lacks. Once that has lasted long enough, `worse_ms` is set, which
        causes another notification.
        """
        changed = []
        previous_since_s = self._since_s
        self._since_s = {}
        for alert in self._known.all_firing():
            if alert.name not in owned_rules or alert.cause == DEAD:
                continue
            match = matches.get(alert.key)
            if match is None or match.is_stale or match.missing:
                continue  # No current data.
            if alert.steps is None:
                # The record has no severity, so the current severity becomes the baseline.
                self._known.put(replace(alert, steps=match.steps))
                continue
            steps = sorted({*alert.steps, *match.steps})[:LISTED_MAX]
            if steps == sorted(alert.steps):
                continue
            if _has_only_spread(alert, steps) and not (alert.id in acked and _names_hosts(alert)):
                # Record the new hosts without notifying: a job that fails on twenty hosts needs only one notification.
                # Acknowledged alerts are excepted, because the operator acknowledged only the earlier hosts.
                changed.append(replace(alert, steps=steps))
                continue
            self._since_s[alert.id] = previous_since_s.get(alert.id, now.s)
            if _has_lasted(alert, match, rules[alert.name], now.s - self._since_s[alert.id]):
                logger.debug("alert %s (%s): worsened", alert.id, alert.name)
                changed.append(
                    replace(alert, **described_by(match), steps=steps, worse_ms=_worse_ms(alert, now))
                )
        return changed


def _has_lasted(alert: Alert, match: Problem, rule: AlertRule, observed_s: float) -> bool:
    for_s = for_ms(rule) / 1000
    if match.state == alert.state:
        return observed_s >= min(WORSE_AFTER_S, for_s)
    return max(observed_s, match.since_s) >= min(OTHER_STATE_S, for_s)


def _has_only_spread(alert: Alert, steps: list[str]) -> bool:
    """Returns True if the problem has only spread to more hosts, without otherwise becoming more severe.

    `steps` has the labels for the severity levels and hosts reached so far, and `alert.steps` the earlier labels.
    """
    return all(step.startswith(HOST_MARKER_PREFIX) for step in set(steps).difference(alert.steps or ()))


def _names_hosts(alert: Alert) -> bool:
    """Returns True if the alert records on which hosts a job has failed."""
    return any(step.startswith(HOST_MARKER_PREFIX) for step in alert.steps or ())


def _worse_ms(alert: Alert, now: Now) -> int:
    """Returns the time to record for a rise in the alert's severity, normally the current time.

    Only receivers that were notified before this time are notified again. So the result is later than all recorded
    notifications, even if their sender's clock was ahead.
    """
    earlier_ms = [alert.worse_ms or 0, *(alert.notified or {}).values()]
    return max(now.ms, max(earlier_ms) + 1)
