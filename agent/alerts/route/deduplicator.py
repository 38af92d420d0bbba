"""Ensures that a receiver is notified once per cause, however many rules match that cause. Pure."""

import functools
from collections.abc import Collection, Iterable

from agent.alerts.evaluate.matchers import FAILURES_RANK, FLEET_RANK
from agent.alerts.group.inhibitor import was_healthy_after
from agent.alerts.records import holds
from agent.alerts.records.alert_record import FUTURE_MS, Alert, AlertKey, causes_of
from agent.alerts.records.holds import Hold
from agent.alerts.records.notice_kinds import FIRING
from agent.alerts.route.deadlines import Deadlines
from agent.alerts.route.notices import Notice, name_of
from agent.alerts.route.receivers import Receiver
from agent.alerts.route.router import Router
from agent.alerts.track.tracker import SOON_S, AlertTracker
from agent.protocol.lists.alerts import CRITICAL, WARNING
from agent.protocol.lists.checks import DOWN, EXPIRING
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.problem import CUT_OFF, DEAD, PAUSED, Problem, host_down_key

LOST_HOSTS = (DEAD, CUT_OFF, PAUSED)
"""The causes that stand for a dead or unreachable host."""
SAME_TIME_MS = 15_000
"""Tolerance within which two alerts count as having started, or resolved, at the same time."""
SERVICE_KNOWN_MS = 10_000
"""Time after a check goes down by which a failed service on the checked port has been detected."""
SERVICE_WAIT_MS = 65_000
"""Longest time that a check's notification waits for the alert of a failed service on the checked port."""
DEPENDENCY_LAG_MS = 90_000
"""Longest wait for the alert of a container's failing dependency, and the container's time to recover after it."""
DEPENDENCY_TOGETHER_MS = 300_000
"""A container that fails within this time of its dependency has the same cause. Health checks take minutes."""
RULES_APART_MS = 180_000
"""Longest delay between the first matches of two rules on one failure. A crash loop takes that long to detect."""
BLIND_SPOT_LAG_MS = 30_000
"""Longest delay between the recoveries of two monitoring gaps that have the same cause."""


class Deduplicator:
    """Finds notifications that would repeat what another alert reports to the same receiver. Lives for one routing pass."""

    def __init__(
        self, tracker: AlertTracker, router: Router, deadlines: Deadlines, in_flight: Collection[Notice]
    ) -> None:
        self._tracker = tracker
        self._known = tracker.known_alerts
        self._router = router
        self._deadlines = deadlines
        self._now = deadlines.now
        self._in_flight = {notice.alert.id for notice in in_flight}
        self._claims: dict[tuple[object, str], list[Alert]] = {}
        """For each (receiver target, cause), the alerts that are about to report that cause."""
        self._due: set[tuple[object, str]] = set()
        """(receiver target, alert id) of each firing notification that is about to be sent."""
        for notice in in_flight:
            if notice.kind == FIRING:
                self.claim_causes(notice.alert, notice.receiver)

    def claim_causes(self, alert: Alert, receiver: Receiver) -> None:
        """Records that the alert is about to report its causes to the receiver, so that no other alert repeats them."""
        self._due.add((receiver.target, alert.id))
        for cause in causes_of(alert):
            self._claims.setdefault((receiver.target, cause), []).append(alert)

    # --- first notifications

    def hold_for(self, alert: Alert, receiver: Receiver) -> Hold | None:
        """Returns a reason to withhold the alert from the receiver as a duplicate, or None if it may be sent.

        An alert is a duplicate if other alerts have reported all of its causes to that receiver (COVERED), or are about
        to (OTHER_ALERT_DUE).
        """
        hold = self._hold_for_service(alert, receiver) or self._hold_for_dependency(alert, receiver)
        if hold is not None:
            return hold
        causes = causes_of(alert)
        if not causes:
            return None
        reporters = {cause: self._reporter_of(cause, alert, receiver) for cause in sorted(causes)}
        unreported = [cause for cause, reporter in reporters.items() if reporter is None]
        if not unreported:
            return _because_of(holds.COVERED, reporters.values())
        reporter = self._reporter_of_partition(alert, receiver)
        if reporter is not None:
            return _because_of(holds.COVERED, [reporter])
        claimants = [self._other_claimant(cause, alert, receiver) for cause in unreported]
        if None not in claimants:
            return _because_of(holds.OTHER_ALERT_DUE, claimants)
        if self._will_better_rule_notify(alert, receiver):
            # A higher-priority rule is about to fire for the same cause. A dead host counts as reported already,
            # because an outage that ends before that rule fires is too short to need a notification.
            return holds.COVERED if alert.cause == DEAD else holds.OTHER_ALERT_DUE
        return None

    def _will_better_rule_notify(self, alert: Alert, receiver: Receiver) -> bool:
        """Returns True if the alert may be a symptom of what a higher-priority rule will soon report to the receiver."""
        may_be_symptom = alert.is_event or alert.cause in LOST_HOSTS
        if not may_be_symptom:
            return False
        return self._routes_to(self._tracker.pending_better_rules(alert, self._now), receiver, alert)

    def _routes_to(self, rule_names: Iterable[str], receiver: Receiver, about: Alert) -> bool:
        return self._router.routes_to(rule_names, receiver, about, self._now.ms)

    def _reporter_of(self, cause: str, alert: Alert, receiver: Receiver) -> Alert | None:
        """Returns another alert that has reported this occurrence of the cause to the receiver."""
        others = self._sent_by_cause.get(cause, ())
        return next((other for other in others if self._has_reported_cause(other, alert, receiver)), None)

    def _has_reported_cause(self, other: Alert, alert: Alert, receiver: Receiver) -> bool:
        if not self._is_same_incident(other, alert) or not self._has_reported(other, alert, receiver):
            return False
        is_lasting_cause = alert.cause in LOST_HOSTS or alert.state == EXPIRING or self.is_momentary(alert)
        if is_lasting_cause:
            return True
        began_ms = alert.worse_ms or alert.began_ms
        if began_ms <= (self._router.notified_ms(other, receiver) or 0):
            return True
        # A notification from before the problem began was about an earlier stage or occurrence, unless the other rule
        # only matched the same failure sooner.
        lag_ms = max(RULES_APART_MS, SAME_TIME_MS + self._tracker.match_of(alert).lag_ms)
        return began_ms <= (other.worse_ms or other.began_ms) + lag_ms

    def _has_reported(self, other: Alert, alert: Alert, receiver: Receiver) -> bool:
        """Returns True if the receiver was notified of `other` at its current severity, which makes `alert` redundant."""
        notified_ms = self._router.notified_ms(other, receiver)
        # A silence or a route's hours can hold back the notification that `other` has worsened.
        is_up_to_date = notified_ms is not None and notified_ms >= (other.worse_ms or 0)
        return is_up_to_date and self._may_replace(other, alert)

    def _may_replace(self, other: Alert, alert: Alert) -> bool:
        """Returns True if a notification of `other` is urgent enough to be sent in place of `alert`.

        It isn't if `other` is less severe, or was acknowledged before it worsened. But any alert may replace a mere
        symptom, such as a one-time event.
        """
        is_about_host = self._tracker.rank(alert.name) == FLEET_RANK and alert.is_firing
        is_symptom = alert.is_event or (alert.cause in LOST_HOSTS and not is_about_host)
        if is_symptom:
            return True
        ack = self._tracker.state.acks.get(other.id)
        was_acked_before_worsening = ack is not None and ack.at_ms < (other.worse_ms or 0)
        return not was_acked_before_worsening and not self._is_less_severe(other, alert)

    def _is_less_severe(self, other: Alert, alert: Alert) -> bool:
        return self._router.severity(other) == WARNING and self._router.severity(alert) == CRITICAL

    def _other_claimant(self, cause: str, alert: Alert, receiver: Receiver) -> Alert | None:
        """Returns another alert that is about to report `cause` to the receiver, so that `alert` should wait.

        An alert "claims" its causes when its notification becomes due, and the first claim wins. Returns None if no
        other alert was first, or if both alerts can be sent in one message.
        """
        claims = self._claims.get((receiver.target, cause), [])
        claimants = [each for each in claims if each.id == alert.id or self._may_replace(each, alert)]
        if not claimants or claimants[0].id == alert.id:
            return None
        if not alert.is_firing and name_of(receiver) in alert.deferred:
            # The alert resolved while waiting for the receiver's hours, and will be listed in a summary. The summary
            # lists each occurrence of a cause, so only an alert about the same occurrence is a duplicate.
            return next((other for other in claimants if self._is_same_incident(other, alert)), None)
        other = claimants[0]
        is_same_batch = (
            bool(alert.batch_key) and other.batch_key == alert.batch_key and other.name == alert.name
        )
        can_join = is_same_batch and receiver.takes_digests and other.id not in self._in_flight
        return None if can_join else other

    def _hold_for_service(self, alert: Alert, receiver: Receiver) -> Hold | None:
        """Returns a reason to withhold a check's alert if a failed service on the checked port explains it.

        For example, if nginx crashes, the receiver gets the alert about nginx, and none about the HTTP check of its
        port. Returns None if no such alert has reached the receiver, or is expected soon.
        """
        check = self._tracker.match_of(alert)
        services = self._services_by_check.get(alert.subject, []) if alert.state == DOWN else []
        for service in services:
            if not self._failed_together(service, alert, check) or not self._may_replace(service, alert):
                continue
            if self._has_reported(service, alert, receiver):
                return _because_of(holds.COVERED, [service])
            if self._router.timetable(alert) is not None and (receiver.target, service.id) in self._due:
                # The service's alert is being sent now. Routes may have delayed both alerts, so SERVICE_WAIT_MS
                # doesn't apply.
                return _because_of(holds.OTHER_ALERT_DUE, [service])
            will_notify = self._needs_notification(service) and self._routes_to(
                [service.name], receiver, service
            )
            if will_notify and not self._deadlines.has_passed(alert.began_ms + SERVICE_WAIT_MS):
                return _because_of(holds.SERVICE_ALERT_DUE, [service])
        # No existing alert explains the failure, but a service on a checked port (`needs`) may be about to fire one.
        if check.needs and self._may_service_fire(alert, check, receiver):
            return holds.SERVICE_ALERT_DUE
        return None

    def _needs_notification(self, alert: Alert) -> bool:
        """Returns True if the alert requires a notification (`owed`), and is neither muted nor acknowledged."""
        return alert.owed and not alert.quiet and alert.id not in self._tracker.state.acks

    def _failed_together(self, service: Alert, check_alert: Alert, check: Problem) -> bool:
        """Returns True if a service and a check failed at about the same time, so that the service may be the cause."""
        if was_healthy_after(check, self._now.monotonic_s(service.began_ms)):
            return False
        if service.began_ms > check_alert.began_ms + SERVICE_WAIT_MS:
            return False
        recovered_ms = self._recovered_ms(service)
        if recovered_ms is None:
            return True
        if recovered_ms <= check_alert.began_ms:
            return False
        # The service has recovered, and the check gets time to notice.
        return not self._deadlines.has_passed(recovered_ms + SAME_TIME_MS + check.lag_ms, check.lag_ms)

    def _recovered_ms(self, service: Alert) -> int | None:
        """Returns the time at which the service of this alert began to run again, or None if it hasn't.

        The alert may still be firing after that time, for example because of errors in the service's log.
        """
        if not service.is_firing:
            return service.over_ms
        match = self._tracker.match_of(service)
        if match.serving_ms is None:
            return None
        return round(self._now.ms - (self._now.s - match.read_s) * 1000 - match.serving_ms)

    def _may_service_fire(self, alert: Alert, check: Problem, receiver: Receiver) -> bool:
        """Returns True if a failed check's alert should wait for a possible alert about the service on its port.

        The wait is limited, and applies only if the service's alert would go to the same receiver.
        """
        deadline_ms = alert.began_ms + SERVICE_WAIT_MS
        rules = self._tracker.pending_service_rules(check, self._now.monotonic_s(deadline_ms), self._now)
        if self._routes_to(rules, receiver, alert):
            return not self._deadlines.has_passed(deadline_ms)
        # No failed service is known, but the next poll of the services may show a failure.
        services = self._tracker.views.get(DAEMONS.name)
        if services is None or not self._routes_to([rule.name for rule in services.alerts], receiver, alert):
            return False
        return not self._deadlines.has_passed(alert.began_ms + SERVICE_KNOWN_MS)

    def _hold_for_dependency(self, alert: Alert, receiver: Receiver) -> Hold | None:
        """Returns a reason to withhold a container's alert if one of the containers that it depends on has failed too."""
        needed = set(self._tracker.match_of(alert).depends_on)
        if not needed:
            return None
        dependencies = [each for each in self._failed_dependencies(alert) if self._may_replace(each, alert)]
        reported = [each for each in dependencies if self._has_reported(each, alert, receiver)]
        if reported:
            return _because_of(holds.COVERED, reported)
        due = [each for each in dependencies if (receiver.target, each.id) in self._due]
        if due:
            return _because_of(holds.OTHER_ALERT_DUE, due)

        # Wait for a limited time if an alert about a dependency may soon be sent.
        deadline_ms = (alert.owed_ms or alert.began_ms) + DEPENDENCY_LAG_MS
        rules = self._tracker.pending_rules_about(needed, self._now.monotonic_s(deadline_ms), self._now)
        rules += [each.name for each in dependencies if each.is_firing and self._needs_notification(each)]
        if self._routes_to(rules, receiver, alert) and not self._deadlines.has_passed(deadline_ms):
            return holds.DEPENDENCY_ALERT_DUE
        return None

    def _failed_dependencies(self, alert: Alert) -> list[Alert]:
        """Returns the alerts about a container's dependencies that still explain the container's failure."""
        needed = set(self._tracker.match_of(alert).depends_on)
        found = []
        for other in self._known.alerts.values() if needed else ():
            failed_together = abs(other.began_ms - alert.began_ms) <= DEPENDENCY_TOGETHER_MS
            if not failed_together or needed.isdisjoint(causes_of(other)) or self.is_momentary(other):
                continue
            if other.over_ms is None or not self._deadlines.has_passed(other.over_ms + DEPENDENCY_LAG_MS):
                found.append(other)
        return found

    def _reporter_of_partition(self, alert: Alert, receiver: Receiver) -> Alert | None:
        """Returns another alert that has already reported the same network partition to the receiver, or None.

        That alert must come from this side of the partition, and name all nodes that `alert` reports as unreachable.
        """
        if alert.cause != CUT_OFF or not alert.causes:
            return None
        for other in self._sent_by_cause.get(alert.causes[0], ()):
            is_same_side = other.cause == CUT_OFF and other.is_firing and self._tracker.is_observable(other)
            names_all = set(alert.causes) <= set(other.causes)
            if is_same_side and names_all and self._router.was_notified(other, receiver):
                return other
        return None

    def _is_same_incident(self, sent: Alert, alert: Alert) -> bool:
        """Returns True if two alerts with a common cause are about the same occurrence of that cause.

        An alert fires from `began_ms` until `over_ms`, which is None while the alert is still firing.
        """
        if sent.id == alert.id:
            return False
        resolved_in_future = (sent.over_ms or 0) > self._now.ms + FUTURE_MS
        if resolved_in_future:
            return False  # Times from a wrong clock can't be compared.
        is_host_down_alert = alert.cause == DEAD
        if is_host_down_alert and sent.cause == CUT_OFF:
            # A host that is still missing after the partition has healed needs its own notification.
            return sent.is_firing and self._tracker.partition.is_cut_off
        if is_host_down_alert and sent.is_event:
            # `sent` reported a reboot, which explains the outage if it happened while the host was down.
            return alert.began_ms <= sent.began_ms <= (alert.over_ms or 0)
        if self.is_momentary(sent):
            # An event never sends a resolved notification, so it can't stand in for an alert that does.
            would_lose_resolution = sent.is_event and not alert.is_event
            return abs(sent.began_ms - alert.began_ms) <= SAME_TIME_MS and not would_lose_resolution
        return self._spans(sent, alert)

    def _spans(self, sent: Alert, alert: Alert) -> bool:
        """Returns True if `alert` falls into the period in which `sent` was firing, allowing for detection lag.

        An alert fires from `began_ms` until `over_ms`, which is None while the alert is still firing.
        """
        match = self._tracker.match_of(alert)
        lag_ms = match.lag_ms
        began_much_later = alert.began_ms - sent.began_ms > SAME_TIME_MS + lag_ms
        if lag_ms and alert.state != EXPIRING and began_much_later:
            return False  # They didn't fail together, so `sent` may have another reason by now.
        if alert.over_ms is not None and sent.began_ms - alert.over_ms > SOON_S * 1000 + lag_ms:
            return False  # `alert` is an earlier occurrence, whose notification has had to wait.
        if sent.over_ms is None:
            return True
        if self.is_momentary(alert):
            return sent.over_ms >= alert.began_ms - SAME_TIME_MS
        if sent.over_ms <= alert.began_ms:
            return False
        if alert.over_ms is not None:
            return alert.cause == DEAD or alert.over_ms <= sent.over_ms + SAME_TIME_MS
        # Only `sent` has resolved. `alert` gets a moment to follow before it counts as a separate problem.
        if match.is_blind_spot:
            lag_ms = min(lag_ms, BLIND_SPOT_LAG_MS)
        return not self._deadlines.has_passed(sent.over_ms + SAME_TIME_MS + lag_ms, lag_ms)

    def is_momentary(self, alert: Alert) -> bool:
        """Returns True if the alert reports a one-time event, such as a crash, and not a lasting state.

        The end of such an alert doesn't mean that anything has recovered.
        """
        is_failure = self._tracker.rank(alert.name) == FAILURES_RANK and alert.cause not in (DEAD, CUT_OFF)
        return alert.is_event or (is_failure and alert.state != "failed")

    # --- escalation

    def escalates_with(self, alert: Alert, receiver: Receiver) -> list[Alert]:
        """Returns the alerts whose acknowledgement or silence also stops this alert's escalation to the receiver.

        If another alert was sent in place of this one, operators will acknowledge that other alert. This counts only if
        the other alert would have reached the same receiver on the same schedule, or if this alert is about a lost
        host.
        """
        others = self._sent_instead(alert)
        if alert.cause in LOST_HOSTS:
            return others
        return [other for other in others if self._router.has_same_times(alert, other, receiver)]

    def _sent_instead(self, alert: Alert) -> list[Alert]:
        """Returns the alerts that were sent instead of this alert. Empty if any receiver got the alert itself."""
        if not alert.covered or alert.told_ms is not None:
            return []
        receivers = [each for each in self._router.for_rule(alert.name) if name_of(each) in alert.covered]
        sent: list[Alert] = []
        for cause in sorted(causes_of(alert)):
            for other in self._sent_by_cause.get(cause, ()):
                if any(self._has_reported_cause(other, alert, each) for each in receivers):
                    sent.append(other)
        services = self._failed_dependencies(alert)
        if alert.state == DOWN:  # a check, which a failed service on its port may explain
            check = self._tracker.match_of(alert)
            on_port = self._services_by_check.get(alert.subject, ())
            services += [service for service in on_port if self._failed_together(service, alert, check)]
        for service in services:
            if any(self._has_reported(service, alert, each) for each in receivers):
                sent.append(service)
        return sent

    # --- later notifications

    def is_host_reported_dead(self, alert: Alert, receiver: Receiver) -> bool:
        """Returns True if the alert's host is dead, and another alert has reported that to the receiver."""
        return any(
            other.is_firing and self._router.was_notified(other, receiver)
            for other in self._host_down_alerts(alert)
        )

    def is_worsening_reported(self, alert: Alert, receiver: Receiver, due: Collection[Notice]) -> bool:
        """Returns True if another rule's alert on the same row notifies the receiver that the problem has worsened."""
        for other in self._known.all_firing():
            if other.row != alert.row or other.id == alert.id:
                continue
            if not self._covers_worsening(other, alert):
                continue
            is_due = any(
                notice.alert.id == other.id and notice.receiver.target == receiver.target for notice in due
            )
            # `worse_ms` is when an alert last worsened.
            # `other` may have reached the same level in an earlier occurrence, and has then reported nothing now.
            needed_ms = max(other.worse_ms or 0, (alert.worse_ms or 0) - RULES_APART_MS)
            notified_ms = self._router.notified_ms(other, receiver)
            is_sent = notified_ms is not None and notified_ms >= needed_ms
            if is_due or is_sent:
                return True
        return False

    def _covers_worsening(self, other: Alert, alert: Alert) -> bool:
        """Returns True if `other` has the same causes as `alert`, and is at least as severe."""
        # `steps` are the severity levels that an alert has reached.
        is_as_severe = set(alert.steps or ()) <= set(other.steps or ())
        return (
            is_as_severe and not self._is_less_severe(other, alert) and causes_of(other) == causes_of(alert)
        )

    def is_resolved_with_host(self, alert: Alert, receiver: Receiver, notified_ms: int) -> bool:
        """Returns True if the alert needs no resolved notification, because the "host is back" message covers it.

        `notified_ms` is when the receiver was notified that the alert fired.
        """
        rule = self._tracker.rules.get(alert.name)
        if rule is None or rule.builtin or alert.removed or receiver.keeps_incidents:
            # A reboot isn't expected to fix a service or a disk, and an incident would stay open.
            return False
        for other in self._host_down_alerts(alert):
            if other.over_ms is None or other.over_ms <= notified_ms:
                continue
            is_same_time = abs((alert.over_ms or 0) - other.over_ms) <= SAME_TIME_MS
            is_announced = is_same_time and not self._tracker.mutes.is_muted(other, self._now)
            if is_announced and self._router.was_notified(other, receiver):
                return True
        return False

    def is_resolved_with_duplicate(self, alert: Alert, receiver: Receiver) -> bool:
        """Returns True if a duplicate alert, created on the other side of a network partition, reports the resolution."""
        if not receiver.takes_digests:
            return False  # Programs and incident services track each alert id separately.
        name = name_of(receiver)
        for other in self._by_key[alert.key]:
            # Of two unsent resolutions, the lower alert id goes out.
            goes_first = other.id < alert.id and name in (other.notified or ()) and not other.is_closed
            if _is_resolved_duplicate(other, alert) and (name in other.ended or goes_first):
                return True
        return False

    # --- indexes

    def _host_down_alerts(self, alert: Alert) -> list[Alert]:
        """Returns the sent alerts about the death of the alert's host; none if `alert` itself reports a lost host."""
        if alert.node_id is None or alert.cause in (DEAD, CUT_OFF):
            return []
        sent = self._sent_by_cause.get(host_down_key(alert.node_id), ())
        return [other for other in sent if other.cause == DEAD]

    @functools.cached_property
    def _sent_by_cause(self) -> dict[str, list[Alert]]:
        """Alerts that reached at least one receiver, indexed by each of their causes."""
        index: dict[str, list[Alert]] = {}
        for alert in self._known.alerts.values():
            if alert.told_ms is not None:
                for cause in {*causes_of(alert), *alert.causes}:
                    index.setdefault(cause, []).append(alert)
        return index

    @functools.cached_property
    def _services_by_check(self) -> dict[str, list[Alert]]:
        """Alerts about services, indexed by the name of each check on the service's ports."""
        index: dict[str, list[Alert]] = {}
        for alert in self._known.alerts.values():
            for name in alert.checks:
                index.setdefault(name, []).append(alert)
        return index

    @functools.cached_property
    def _by_key(self) -> dict[AlertKey, list[Alert]]:
        index: dict[AlertKey, list[Alert]] = {}
        for alert in self._known.alerts.values():
            index.setdefault(alert.key, []).append(alert)
        return index


def _because_of(hold: Hold, others: Iterable[Alert | None]) -> Hold:
    """Returns `hold`, a reason not to notify, naming the first alert in `others` as the alert that caused it."""
    return hold.caused_by(next(other.label for other in others if other is not None))


def _is_resolved_duplicate(other: Alert, alert: Alert) -> bool:
    """Returns True if two different alerts report the same state, overlapped in time, and resolved together."""
    if other.id == alert.id or other.over_ms is None:
        return False
    resolved_ms = alert.over_ms or 0
    resolved_together = abs(other.over_ms - resolved_ms) <= SAME_TIME_MS
    overlapped = max(other.began_ms, alert.began_ms) < min(other.over_ms, resolved_ms)
    return resolved_together and overlapped and (other.cause, other.state) == (alert.cause, alert.state)
