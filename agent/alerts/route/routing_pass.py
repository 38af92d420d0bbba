"""Decides, for each open alert and each of its receivers, whether to notify, to wait or to send nothing. Pure.

A receiver gets an alert's resolved notification only after the firing notification.
"""

import logging
from collections.abc import Collection, Container

from msgspec.structs import replace

from agent.alerts.evaluate.row_matches import removal_text
from agent.alerts.records import holds
from agent.alerts.records.alert_record import LISTED_MAX, RECEIVERS_MAX, Alert
from agent.alerts.records.holds import Hold, is_hold
from agent.alerts.records.moment import Now
from agent.alerts.records.notice_kinds import FIRING, RESOLVED, WORSE
from agent.alerts.route.deadlines import Deadlines
from agent.alerts.route.decisions import Decision, Skip, updated_reasons
from agent.alerts.route.deduplicator import SAME_TIME_MS, Deduplicator
from agent.alerts.route.notices import Notice, batch_key, name_of
from agent.alerts.route.receivers import PROGRAM, Receiver
from agent.alerts.route.router import ReceiversFor, Router
from agent.alerts.route.scopes import with_scopes
from agent.alerts.track.floods import SEPARATE_MAX
from agent.alerts.track.tracker import AlertTracker
from agent.protocol.lists.alerts import WARNING, Upcoming
from agent.protocol.lists.problem import DEAD, MESH_LOST, PAUSED
from agent.spec.alert_rules import reminder_ms
from discovery.time_units import DAY_MS, HOUR_MS, WEEK_MS

logger = logging.getLogger(__name__)


RESTART_KNOWN_MS = 12_000
"""Time needed after a node's return to learn whether its agent restarted or was only unreachable."""
REWRITE_AFTER_MS = DAY_MS
"""Age at which an open alert's record is written again, because records are retained for only a week."""
GIVE_UP_MS = WEEK_MS
"""Time after an alert resolves at which its undelivered notifications are dropped."""
GROUP_WAIT_MS = 15_000
"""Time that a notification waits for related alerts to share its message: ten seconds plus one poll."""
GROUP_WAIT_MAX_MS = 120_000
REMOVED_RULE_MS = 600_000
"""Time allowed for sending the resolved notifications of a rule that was removed from the spec."""
REMOVED_RULE_DEFERRED_MS = 25 * HOUR_MS
"""Replaces REMOVED_RULE_MS if a notification waits for a route's hours."""


class RoutingPass:
    """One pass over the open alerts that finds the notifications due now. `run` leaves the results in the attributes."""

    def __init__(
        self, tracker: AlertTracker, receivers_for: ReceiversFor, in_flight: Collection[Notice], now: Now
    ) -> None:
        self._tracker = tracker
        self._known = tracker.known_alerts
        self._now = now
        self._in_flight = {notice.alert.id for notice in in_flight}
        self._router = Router(tracker, receivers_for, RECEIVERS_MAX)
        self._deadlines = Deadlines(now)
        self._deduplicator = Deduplicator(tracker, self._router, self._deadlines, in_flight)
        self.notices: list[Notice] = []
        self.holds: dict[str, Hold] = {}
        """The reason why a notification is held back, by alert id."""
        self.upcoming: dict[str, list[Upcoming]] = {}
        """The notifications that wait for a route's `hours` or `after`, by alert id."""
        self.changed: list[Alert] = []
        """Alerts whose record must be written again."""
        self.decisions: dict[str, dict[Receiver, Decision]] = {}
        """The decision for each receiver, by alert id."""

    @property
    def next_s(self) -> float:
        """Monotonic time at which a held notification or a reminder may become due."""
        return self._deadlines.next_s

    def run(self, owned_rules: Container[str]) -> None:
        """Finds the due notifications of the rules that this node sends, and closes alerts with nothing left to send."""
        rules = self._tracker.rules
        positions = {name: position for position, name in enumerate(rules)}

        def priority(alert: Alert) -> tuple[int, bool, bool, int, int, int]:
            return (
                self._tracker.rank(alert.name),
                alert.cause == PAUSED,
                self._router.severity(alert) == WARNING,
                positions.get(alert.name, 0),
                len(self._tracker.match_of(alert).depends_on),  # a container comes after those that it needs
                alert.began_ms,
            )

        alerts = [
            alert for alert in self._known.unclosed() if alert.name in owned_rules or alert.name not in rules
        ]
        # The order matters: the first alert with a cause reports it, and later alerts are duplicates.
        for alert in sorted(alerts, key=priority):
            updated = self._route(alert) if alert.name in rules else self._route_without_rule(alert)
            if updated is not alert or self._now.ms - self._known.recorded_ms(updated) > REWRITE_AFTER_MS:
                self.changed.append(self._with_notes(updated))
            elif (noted := self._with_notes(alert)) is not alert:
                self._known.put(noted)  # The next change stores the notes, which aren't worth a record.
        self._hold_incomplete_batches()

    def _with_notes(self, alert: Alert) -> Alert:
        """Returns the alert with this pass's decisions recorded, or the same object if nothing changed.

        The field `addressed` lists the intended receivers, and `reasons` says why each was or wasn't notified.
        """
        decisions = self.decisions.get(alert.id, {})
        addressed = alert.addressed
        if alert.is_firing and (decisions or addressed is None):
            names = {
                name_of(each)
                for each, decision in decisions.items()
                if self._is_meant_for(alert, each, decision)
            }
            addressed = sorted(names.union(addressed or ()))[:RECEIVERS_MAX]
        reasons = updated_reasons(self._router, alert, decisions, self._now.ms)
        if (addressed, reasons) == (alert.addressed, alert.reasons):
            return alert
        return replace(alert, addressed=addressed, reasons=reasons)

    def _is_meant_for(self, alert: Alert, receiver: Receiver, decision: Decision) -> bool:
        """Returns True if the receiver counts as an intended recipient of the firing alert.

        If the alert resolves before it is delivered, only intended recipients may still be notified of it.
        """
        if isinstance(decision, str):
            return True
        is_unconfirmed = decision == holds.SPEC_CHANGED or self._tracker.is_host_forgotten(alert)
        is_handled = alert.quiet or alert.id in self._tracker.state.acks
        if is_unconfirmed or is_handled:
            return False
        timetable = self._router.timetable(alert)
        return timetable is None or not timetable.only_escalates_to(receiver)

    # --- per alert

    def _route(self, alert: Alert) -> Alert:
        """Collects the alert's due notifications. Returns the updated record, or the same object if nothing changed."""
        alert = self._router.with_named_deliveries(alert)
        was_muted = alert.quiet
        alert = self._update_muting(with_scopes(self._tracker, alert))
        has_routes = self._router.timetable(alert) is not None
        if has_routes and not alert.was_routed:
            alert = replace(alert, was_routed=True)
        if was_muted and not alert.quiet:
            alert = replace(alert, unmuted_ms=self._now.ms)  # Escalation starts again.
        if self._tracker.timers.is_resolution_delayed(alert.key, self._now):
            self.holds[alert.id] = holds.FLAPPING
        is_waiting = False
        # `owed` means that the alert was unmuted at some point, so receivers must be notified.
        if alert.owed:
            alert, is_waiting = self._route_to_receivers(alert)
        elif alert.quiet:
            mute = self._tracker.mutes.hold_of(alert, self._now)
            self.decisions[alert.id] = dict.fromkeys(self._router.for_alert(alert), mute)

        # The record stays open while the alert is firing, or a notification is being sent or outstanding.
        if alert.over_ms is None or alert.id in self._in_flight:
            return alert
        if is_waiting and self._now.ms - alert.over_ms < GIVE_UP_MS:
            return alert
        why = "undelivered after a week" if is_waiting else "nothing left to send"
        logger.debug("alert %s: closed, %s", alert.id, why)
        return replace(alert, told_over_ms=self._now.ms)  # closes the alert

    def _route_without_rule(self, alert: Alert) -> Alert:
        """Resolves an alert whose rule was removed from the spec, and returns the updated record."""
        if alert.is_firing:
            logger.debug("alert %s (%s): resolved, because the rule was removed", alert.id, alert.name)
            alert = replace(alert, over_ms=self._now.ms, removed=True)
            alert = replace(alert, end=removal_text(alert, "its alert was removed from the spec"))
        wait_ms = REMOVED_RULE_DEFERRED_MS if alert.deferred else REMOVED_RULE_MS
        if alert.told_ms is None or self._deadlines.has_passed((alert.over_ms or 0) + wait_ms, wait_ms):
            # No receiver knew of the alert, or the time to report its resolution is up: close the alert.
            return replace(alert, told_over_ms=self._now.ms)
        # Only the rule's last notifier still knows the receivers.
        return self._route(alert) if alert.name in self._tracker.former else alert

    def _update_muting(self, alert: Alert) -> Alert:
        """Returns the alert with its fields for silences and planned work brought up to date."""
        is_muted = self._tracker.mutes.is_muted(alert, self._now)
        # `owed` is False if the alert has been muted ever since it fired.
        if not alert.owed and not is_muted and self._tracker.is_confirmed(alert):
            # The problem has outlasted its silence, so a notification is due after all.
            alert = replace(self._tracker.as_of_now(alert), owed=True, owed_ms=self._now.ms)
        if alert.outlasts_windows and alert.owed and alert.quiet and not is_muted:
            # The wait for the end of a maintenance window doesn't count as a delayed delivery.
            alert = replace(alert, owed_ms=self._now.ms)
        is_planned = self._tracker.mutes.is_planned(alert.key, alert)
        if (alert.quiet, alert.planned) != (is_muted, is_planned):
            alert = replace(alert, quiet=is_muted, planned=is_planned)
        return alert

    def _route_to_receivers(self, alert: Alert) -> tuple[Alert, bool]:
        """Routes the alert to each receiver. Returns the updated record, and True if any notification is outstanding."""
        current = self._tracker.as_of_now(alert)
        covered = set(alert.covered)
        is_waiting = False
        decisions = self.decisions[alert.id] = {}
        mute = self._tracker.mutes.hold_of(alert, self._now) if alert.quiet else None
        for receiver in self._router.for_alert(alert):
            decision = decisions[receiver] = self._decide(current, receiver)
            if isinstance(decision, Skip):
                continue
            if is_hold(decision, holds.OUTSIDE_HOURS) and name_of(receiver) not in alert.deferred:
                alert = replace(alert, deferred=sorted([*alert.deferred, name_of(receiver)])[:RECEIVERS_MAX])
            if not is_hold(decision, holds.COVERED):
                is_waiting = True
            elif len(covered) < LISTED_MAX:
                covered.add(name_of(receiver))
            if isinstance(decision, Hold):
                self.holds.setdefault(alert.id, decision)
            elif mute is not None:
                decisions[receiver] = mute
            else:
                covered.discard(name_of(receiver))
                self._add_notice(current, decision, receiver)
        if covered != set(alert.covered):
            alert = replace(alert, covered=sorted(covered))
        return alert, is_waiting

    def _add_notice(self, alert: Alert, kind: str, receiver: Receiver) -> None:
        if kind == RESOLVED:
            self.notices.append(Notice(alert, RESOLVED, receiver))
            return
        is_summary = _resolved_while_deferred(alert, receiver) and receiver.takes_digests
        timetable = self._router.timetable(alert)
        is_first = name_of(receiver) not in (alert.notified or ())
        is_escalation = is_first and timetable is not None and not timetable.is_open(receiver, self._now.ms)
        escalated_after_ms = max(0, self._now.ms - alert.unmuted_since_ms) if is_escalation else 0
        self.notices.append(Notice(alert, FIRING, receiver, kind == WORSE, is_summary, escalated_after_ms))
        self._deduplicator.claim_causes(alert, receiver)

    # --- per receiver

    def _decide(self, alert: Alert, receiver: Receiver) -> Decision:
        notified_ms = (alert.notified or {}).get(name_of(receiver))
        if notified_ms is not None and self._went_to_replaced_url(alert, receiver, notified_ms):
            if not alert.is_firing:
                return Skip("the alert went only to the contact's former URL")
            notified_ms = None
        if alert.is_firing:
            decision = self._decide_firing(alert, receiver, notified_ms)
        elif notified_ms is None:
            decision = self._decide_missed(alert, receiver)
        else:
            decision = self._decide_resolved(alert, receiver, notified_ms)
        if not isinstance(decision, str):
            return decision
        if alert.is_firing and not self._deadlines.has_passed(self._tracker.spec_changes.settled_ms(alert)):
            return holds.SPEC_CHANGED
        return self._check_routes(alert, receiver, is_first=notified_ms is None) or decision

    def _went_to_replaced_url(self, alert: Alert, receiver: Receiver, notified_ms: int) -> bool:
        """Returns True if the notification went to the contact's old URL, as when the sending host was cut off."""
        contact = self._tracker.state.contacts.get(receiver.contact)
        version = alert.contact_versions.get(receiver.contact)
        return contact is not None and version is not None and version < contact.at_ms < notified_ms

    def _check_routes(self, alert: Alert, receiver: Receiver, *, is_first: bool) -> Hold | Skip | None:
        """Returns why the spec's routes don't allow an otherwise due notification now, or None if they do."""
        timetable = self._router.timetable(alert)
        if timetable is None:
            return None
        if alert.is_firing and not timetable.includes(receiver):
            return Skip("no route matches any more")
        if is_first:
            unhandled_ms, obstacle = self._escalation_start(alert, receiver)
            slot = timetable.first_slot(receiver, self._now.ms, unhandled_ms)
            if slot is None:
                return Skip(f"it doesn't escalate, because {obstacle}")
        else:
            slot = timetable.follow_up_slot(receiver, self._now.ms)
        if slot.at_ms <= self._now.ms:
            return None
        self._deadlines.wake_at(slot.at_ms)
        if not alert.quiet:
            upcoming = Upcoming(name_of(receiver), slot.at_ms, slot.is_escalation)
            self.upcoming.setdefault(alert.id, []).append(upcoming)
        # A receiver can wait for both. Its hours decide whether a resolved alert goes into its summary.
        awaits_escalation = is_first and timetable.only_escalates_to(receiver)
        hold = holds.NOT_ESCALATED if awaits_escalation else holds.OUTSIDE_HOURS
        return hold.caused_by(f"route {slot.route}", slot.at_ms)

    def _escalation_start(self, alert: Alert, receiver: Receiver) -> tuple[int | None, str]:
        """Returns the time from which the alert's escalation counts, or None and the reason why it doesn't escalate."""
        if not alert.is_firing:
            return None, "it has resolved"
        related = [alert, *self._deduplicator.escalates_with(alert, receiver)]
        for each in related:
            subject = "it" if each is alert else f"{each.label} was sent instead, and"
            if each.id in self._tracker.state.acks:
                return None, f"{subject} is acknowledged"
            if self._tracker.mutes.is_muted(each, self._now):
                mute = self._tracker.mutes.hold_of(each, self._now)
                return None, f"{subject} is muted ({mute.explanation})"
        # A record that is still `quiet` was unmuted in this very pass.
        return max(self._now.ms if each.quiet else each.unmuted_since_ms for each in related), ""

    def _decide_firing(self, alert: Alert, receiver: Receiver, notified_ms: int | None) -> Decision:
        """Decides what the receiver gets for a firing alert: a first message, a worsening, a reminder or nothing.

        `notified_ms` is when the receiver was last notified, or None if never. The values from `holds` are reasons to
        send nothing for now.
        """
        has_worsened = alert.worse_ms is not None and (notified_ms or 0) < alert.worse_ms
        ack = self._tracker.state.acks.get(alert.id)
        # An acknowledgement stops all notifications, except for one that reports a rise in severity.
        if ack is not None and not has_worsened:
            return holds.fill_in(holds.ACKED, ack.by)
        if not self._tracker.may_send_firing(alert):
            return holds.OWN_NETWORK
        if notified_ms is None:
            # A receiver in `covered` has learned of the cause from another alert. Notifying that receiver is
            # reconsidered only if the problem demonstrably continues.
            is_ongoing = not self._deduplicator.is_momentary(alert) and self._tracker.is_confirmed(alert)
            if name_of(receiver) in alert.covered and not is_ongoing:
                return holds.COVERED
            return self._decide_first(alert, receiver)
        if has_worsened and not self._deduplicator.is_worsening_reported(alert, receiver, self.notices):
            return WORSE
        if ack is not None:
            return holds.fill_in(holds.ACKED, ack.by)
        return self._decide_reminder(alert, receiver, notified_ms)

    def _decide_first(self, alert: Alert, receiver: Receiver) -> Decision:
        """Decides whether the receiver gets its first notification about the alert."""
        if alert.not_to == receiver.contact_name:
            return Skip("the alert excludes this contact")
        return self._deduplicator.hold_for(alert, receiver) or FIRING

    def _decide_reminder(self, alert: Alert, receiver: Receiver, notified_ms: int) -> Decision:
        interval_ms = reminder_ms(self._tracker.rules[alert.name])
        if interval_ms is None:
            return Skip("already notified, and the rule has no reminders")
        if self._deduplicator.is_host_reported_dead(alert, receiver):
            return Skip("no reminders while the host is dead")
        if not self._deadlines.has_passed(notified_ms + interval_ms, interval_ms):
            return Skip("already notified, and no reminder is due")
        return FIRING

    def _decide_resolved(self, alert: Alert, receiver: Receiver, notified_ms: int) -> Decision:
        """Decides whether a receiver that got the firing notification now gets the resolved notification."""
        name = name_of(receiver)
        # A one-time event has no resolution. `ended` lists the receivers that have got the resolved notification.
        if alert.is_event or name in alert.ended:
            return Skip("already notified")
        if self._deduplicator.is_resolved_with_host(alert, receiver, notified_ms):
            return Skip("the host's return implies the resolution")
        if self._deduplicator.is_resolved_with_duplicate(alert, receiver):
            return Skip("a duplicate alert reports the resolution")
        # A late resolution would mislead a person, whereas a program needs one for every alert id.
        if not receiver.is_for_programs and self._has_recurred(alert):
            if any(name in (newer.notified or ()) for newer in self._known.firing_for(alert.key)):
                return Skip("the problem has recurred, and was reported again")
            return holds.AGAIN
        if not self._tracker.may_send_resolved(alert, self._now):
            return holds.OTHER_SENDER
        return RESOLVED

    def _has_recurred(self, alert: Alert) -> bool:
        """Returns True if the alert's problem is back while its resolved notification is overdue."""
        match = self._tracker.timers.matches.get(alert.key)
        is_overdue = self._now.ms - (alert.over_ms or 0) > SAME_TIME_MS
        return match is not None and match.cause == alert.cause and is_overdue

    def _decide_missed(self, alert: Alert, receiver: Receiver) -> Decision:
        """Decides whether to report a one-time event, or an alert that resolved before the receiver was notified."""
        if name_of(receiver) in alert.covered:
            return Skip(holds.COVERED.why)
        is_addressed = alert.addressed is None or name_of(receiver) in alert.addressed
        if not is_addressed and not alert.outlasts_windows:
            return Skip("it had resolved before it was due for this contact")
        if name_of(receiver) in alert.deferred and alert.name in self._tracker.rules:
            if _resolved_while_deferred(alert, receiver) and _was_reported_while_firing(alert):
                return Skip("resolved outside the contact's hours, and another contact was notified")
            # The rules below are for failed deliveries. Here a route caused the delay, so each occurrence counts.
            return self._decide_first(alert, receiver)
        if self._is_superseded(alert):
            return Skip("a newer alert about the same row replaces this alert")
        if alert.name not in self._tracker.rules:
            return Skip("the rule was removed")
        if alert.not_to == receiver.contact_name:
            return Skip("the alert excludes this contact")
        return self._decide_by_evidence(alert, receiver)

    def _is_superseded(self, alert: Alert) -> bool:
        """Returns True if a newer alert about the same row is reported instead of this alert."""
        latest = self._known.latest(alert.key)
        # A newer alert counts only if it requires a notification itself (`owed`).
        is_replaced = latest is not None and latest.id != alert.id and latest.owed
        return is_replaced and not _is_postponed_event(alert)

    def _decide_by_evidence(self, alert: Alert, receiver: Receiver) -> Decision:
        """Decides whether to send an alert that resolved before the receiver was notified.

        The alert is sent only if the failure was real, and not a false alarm caused by the notifier's own network.
        """
        if self._tracker.inhibitor.may_be_outage(alert, self._now):
            self._deadlines.wake_at(self._now.ms + RESTART_KNOWN_MS)
            return holds.OUTAGE_ALERT_DUE
        if self._tracker.inhibitor.has_happened(alert):
            return self._decide_first(alert, receiver)
        if alert.cause != DEAD or self._deadlines.has_passed((alert.over_ms or 0) + RESTART_KNOWN_MS):
            return Skip("the notifier's own network may have been the only problem")
        # The host has just returned. A restarted agent would prove that the host was really down.
        self._deduplicator.claim_causes(alert, receiver)
        return holds.OWN_NETWORK

    # --- group wait

    def _hold_incomplete_batches(self) -> None:
        """Holds back notifications that related alerts may join within seconds, so that they share one message."""
        batches: dict[object, list[Notice]] = {}
        for notice in self.notices:
            batches.setdefault(batch_key(notice), []).append(notice)
        batches.pop(None, None)
        for batch in batches.values():
            if not self._may_grow(batch):
                continue
            held = batch_key(batch[0])
            self.notices = [notice for notice in self.notices if batch_key(notice) != held]
            for notice in batch:
                self.holds[notice.alert.id] = holds.GROUP_WAIT
                self.decisions[notice.alert.id][notice.receiver] = holds.GROUP_WAIT

    def _may_grow(self, batch: list[Notice]) -> bool:
        """Returns True if more alerts could join the batch, and the batch's waiting time isn't up."""
        first = batch[0]
        if first.kind == FIRING:
            is_incomplete = len(batch) < self._tracker.match_of(first.alert).batch_size
            joined_ms = [_group_wait_start_ms(notice.alert) for notice in batch]
        else:
            related = (
                alert for alert in self._known.all_firing() if alert.batch_key == first.alert.batch_key
            )
            is_incomplete = any(self._router.was_notified(alert, first.receiver) for alert in related)
            joined_ms = [notice.alert.over_ms or 0 for notice in batch]
        start_ms = min(joined_ms)
        if len(batch) > SEPARATE_MAX:
            # Probes are spread over their interval, so a large batch waits for as long as it keeps growing.
            start_ms = min(max(joined_ms), start_ms + GROUP_WAIT_MAX_MS - GROUP_WAIT_MS)
        return is_incomplete and not self._deadlines.has_passed(start_ms + GROUP_WAIT_MS, GROUP_WAIT_MS)


def _resolved_while_deferred(alert: Alert, receiver: Receiver) -> bool:
    return not alert.is_firing and not alert.is_event and name_of(receiver) in alert.deferred


def _is_postponed_event(alert: Alert) -> bool:
    """Returns True for an alert about a one-time event that a maintenance window or a silence has delayed."""
    became_due_later = (alert.owed_ms or 0) > (alert.over_ms or 0)
    return alert.is_event and (alert.quiet or became_due_later)


def _was_reported_while_firing(alert: Alert) -> bool:
    """Returns True if any contact was notified of a now resolved alert, or of its cause, while it was firing."""
    deliveries = (alert.notified or {}).items()
    notified = {name for name, at_ms in deliveries if at_ms <= (alert.over_ms or 0)}
    covered = set(alert.covered) - set(alert.deferred)
    return bool((notified | covered) - {PROGRAM})


def _group_wait_start_ms(alert: Alert) -> int:
    # Meshes that are lost together expire seconds apart, and so fire seconds apart, long after they were lost.
    if alert.cause == MESH_LOST and alert.began:
        return alert.began[-1]
    return alert.began_ms
