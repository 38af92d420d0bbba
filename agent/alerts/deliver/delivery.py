"""Batches due notices into messages, and schedules retries. Pure.

Each receiver has its own queue, so a slow receiver blocks no other. A queue's content is derived from the alert
records on every pass, so the next notifier finds the same notices after a failover.
"""

import logging
from collections.abc import Callable, Container, Iterable
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agent.alerts.deliver.queues import Message, PartialRetry, Queue
from agent.alerts.records import holds
from agent.alerts.records.alert_record import Alert
from agent.alerts.records.holds import Hold
from agent.alerts.records.moment import NEVER, Now
from agent.alerts.records.notice_kinds import FIRING, RESOLVED
from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.route.decisions import Decision, decision_text
from agent.alerts.route.notices import Notice, after_delivery, batch_key, name_of
from agent.alerts.route.receivers import Receiver
from agent.alerts.route.router import Router
from agent.alerts.route.routing_pass import RoutingPass
from agent.alerts.track.tracker import AlertTracker
from agent.protocol.lists.alerts import Upcoming
from agent.protocol.lists.problem import DEAD, MESH_LOST
from agent.spec.alert_rules import AlertRule, reminder_ms
from discovery.backoff import Backoff
from discovery.time_units import DAY_S
lazy from agent.alerts.deliver.explanation import contact_decisions, timeline

logger = logging.getLogger(__name__)


RETRY_BACKOFF_S = Backoff(1.0, 30.0)
BUSY_S = 20.0
"""Time after which a slow receiver gets its backlog as one digest instead of separate messages."""
DIGEST_MAX = 30
"""Number of alerts that one message can name. A batch of related alerts is counted instead, and is never split."""
HANDOVER_ALL_S = 30.0
"""Time for which all receivers of a rule must fail before failover to the standby node."""
HANDOVER_SOME_S = 600.0
"""Time for which a single receiver must be unreachable before failover to the standby node."""
LATE_MS = 5_000
REPORT_EVERY_S = 300.0
PARTIAL_RETRY_FIRST_S = 5.0
PARTIAL_RETRY_MAX_S = 300.0
PARTIAL_RETRY_FOR_S = DAY_S
"""Time after which a partly delivered message is no longer retried for its remaining recipients."""
REJECTED = frozenset({400, 413, 422})
"""HTTP statuses that may reject only one message's content, so other messages are still worth trying."""


class Plan(NamedTuple):
    """The result of a routing pass: the alert records to write, and the messages to send afterwards."""

    changed: list[Alert]
    messages: list[Message]


class Delivery:
    """Plans the messages that this node sends.

    The caller reports each outcome with `accepted`, `failed` or `withdrawn`.
    """

    def __init__(
        self, tracker: AlertTracker, receivers_for: Callable[[AlertRule], Iterable[Receiver]], name: str
    ) -> None:
        self._tracker = tracker
        self._known = tracker.known_alerts
        self._receivers_for = receivers_for
        self._name = name
        self._queues: dict[object, Queue] = {}
        self._partial_retries: list[PartialRetry] = []
        self._decisions: dict[str, dict[Receiver, Decision]] = {}
        """The last decision for each receiver, by alert id."""
        self.holds: dict[str, Hold] = {}
        self._upcoming: dict[str, list[Upcoming]] = {}
        self.next_s = NEVER
        """Monotonic time at which a retry, a reminder or a held notification may become due."""

    def plan(self, owned_rules: Container[str], now: Now) -> Plan:
        """Routes the alerts of the rules that this node sends, and returns the records to write and messages to send.

        The changed records are already applied to the in-memory alerts.
        """
        in_flight = [
            notice for queue in self._queues.values() if queue.sending for notice in queue.sending.notices
        ]
        routing = RoutingPass(self._tracker, self._receivers_for, in_flight, now)
        if (owned_rules or self._tracker.former) and self._tracker.may_notify:
            routing.run(owned_rules)
        self._log_new_decisions(routing)
        self._decisions = routing.decisions
        self.holds = routing.holds | {notice.alert.id: holds.IN_FLIGHT for notice in routing.notices}
        self._upcoming = routing.upcoming
        messages = self.schedule(routing.notices, now)
        self.next_s = min(self.next_s, routing.next_s)
        return Plan(self._put(routing.changed), messages + self._due_partial_retries(owned_rules, now))

    def severity(self, alert: Alert) -> str:
        """Returns the alert's severity. A check that the alert is about may configure its own severity."""
        return self._new_router().severity(alert)

    def routing_fields(self, alert: Alert) -> dict[str, object]:
        """Returns the `qd alerts` fields that depend on the alert's hosts and checks: who is notified, and when."""
        rule = self._tracker.rule(alert.name)
        if rule is None:
            return {}
        fields: dict[str, object] = {"severity": self.severity(alert)}
        timetable = self._new_router().timetable(alert)
        if timetable is not None:
            upcoming = sorted(self._upcoming.get(alert.id, ()), key=lambda each: each.at_ms)
            fields["to"] = [*timetable.contacts, *rule.run[:1]]
            fields["upcoming"] = msgspec.to_builtins(upcoming)
        return fields

    def explain(self, alert: Alert, pending: Hold | None = None) -> dict[str, object]:
        """Returns the alert's timeline and the decision for each contact, for `qd alerts show`.

        If the alert hasn't fired yet, `pending` is the reason.
        """
        router = self._new_router()
        state = self._tracker.state
        decisions = {name_of(each): decision for each, decision in self._decisions.get(alert.id, {}).items()}
        if pending is not None:
            decisions = dict.fromkeys(map(name_of, router.for_alert(alert)), pending)
        for queue in self._queues.values():
            for notice in queue.waiting:
                if notice.alert.id == alert.id and queue.failure is not None:
                    failure = holds.fill_in(holds.NOT_DELIVERED, f"not delivered: {queue.failure.reason}")
                    decisions[name_of(notice.receiver)] = failure
        return {
            "timeline": msgspec.to_builtins(timeline(alert, state)),
            "decisions": msgspec.to_builtins(contact_decisions(router, alert, decisions, state)),
        }

    def was_never_due(self, alert: Alert) -> bool:
        """Returns True if a closed alert was never sent because it matched no route, or only routes with a delay."""
        if alert.told_ms is not None or alert.covered or alert.deferred:
            return False
        router = self._new_router()
        return router.timetable(alert) is not None and not router.without_delay(alert, alert.unmuted_since_ms)

    def _log_new_decisions(self, routing: RoutingPass) -> None:
        if not logger.isEnabledFor(logging.DEBUG):
            return
        for alert_id, decisions in routing.decisions.items():
            name = self._known.alerts[alert_id].name
            previous = self._decisions.get(alert_id)
            if not decisions and previous is None:
                logger.debug("alert %s (%s): not sent: the rule has no receiver", alert_id, name)
            for receiver, decision in decisions.items():
                if (previous or {}).get(receiver) != decision:
                    logger.debug(
                        "alert %s (%s) to %s: %s", alert_id, name, receiver.log_name, decision_text(decision)
                    )

    def schedule(self, notices: Iterable[Notice], now: Now) -> list[Message]:
        """Queues all due notices, and returns one message for each receiver that is neither busy nor backing off."""
        for queue in self._queues.values():
            queue.waiting = []
        for notice in notices:
            receiver = notice.receiver
            # A program runs once per alert and may take a minute, so each alert gets its own queue.
            key = (receiver.target, notice.alert.id) if receiver.program else receiver.target
            self._queues.setdefault(key, Queue()).waiting.append(notice)
        messages = []
        self.next_s = NEVER
        for key, queue in list(self._queues.items()):
            if queue.sending is not None:
                continue
            if queue.again_s > now.s:
                self.next_s = min(self.next_s, queue.again_s)
            elif queue.waiting:
                queue.busy_since_s = min(queue.busy_since_s, now.s)
                queue.tried_s = now.s
                queue.sending = self._next_message(key, queue, now)
                messages.append(queue.sending)
            else:
                del self._queues[key]
        return messages

    def _new_router(self) -> Router:
        return Router(self._tracker, self._receivers_for)

    def _due_partial_retries(self, owned_rules: Container[str], now: Now) -> list[Message]:
        """Returns a due retry of a message that reached only some recipients, or an empty list.

        Only one such retry runs at a time, because each attempt starts a process.
        """
        self._partial_retries = [
            retry for retry in self._partial_retries if self._is_wanted(retry, owned_rules, now)
        ]
        is_in_flight = any(retry.again_s == NEVER for retry in self._partial_retries)
        if is_in_flight or not self._partial_retries:
            return []
        retry = min(self._partial_retries, key=lambda retry: retry.again_s)
        if retry.again_s > now.s:
            self.next_s = min(self.next_s, retry.again_s)
            return []
        retry.again_s = NEVER
        return [Message(retry, retry.notices)]

    def _is_wanted(self, retry: PartialRetry, owned_rules: Container[str], now: Now) -> bool:
        """Returns True if the retry hasn't expired, and this node still sends the alert to the same URL."""
        notice = retry.notices[0]
        if now.s - retry.since_s >= PARTIAL_RETRY_FOR_S:
            return False
        if notice.alert.name not in owned_rules or notice.alert.name not in self._tracker.rules:
            return False
        return any(each.url == notice.receiver.url for each in self._new_router().for_alert(notice.alert))

    def _schedule_partial_retry(self, message: Message, failure: SendFailure, now: Now) -> None:
        """Schedules the next attempt for the recipients that a partly delivered message didn't reach."""
        receiver = message.receiver._replace(done=failure.done or message.receiver.done)
        notices = tuple(notice._replace(receiver=receiver) for notice in message.notices)
        if isinstance(message.queue, PartialRetry):
            retry = message.queue
            retry.notices = notices
        else:
            retry = PartialRetry(notices, now.s, now.s)
            self._partial_retries = [*self._partial_retries[1 - DIGEST_MAX :], retry]
        pause_s = min(PARTIAL_RETRY_MAX_S, max(PARTIAL_RETRY_FIRST_S, (now.s - retry.since_s) / 2))
        retry.again_s = now.s + max(pause_s, failure.retry_after_s or 0.0)
        if failure.is_final:
            self._partial_retries = [each for each in self._partial_retries if each is not retry]

    def _drop_partial_retries(self, message: Message) -> None:
        """Cancels the retries of earlier, partly delivered messages that `message` has made obsolete.

        Otherwise a recipient could get an alert's firing notification after its resolved notification.
        """
        delivered = {
            (notice.receiver.target, notice.alert.id) for notice in (*message.notices, *message.superseded)
        }
        self._partial_retries = [
            retry
            for retry in self._partial_retries
            if not all((notice.receiver.target, notice.alert.id) in delivered for notice in retry.notices)
        ]

    def _next_message(self, key: object, queue: Queue, now: Now) -> Message:
        """Selects the waiting notifications that go into a receiver's next message, and builds that message.

        Normally only related alerts share a message. After a backlog, unrelated alerts are combined into a digest too.
        """
        # Two contacts may have the same URL, which gets each alert once.
        by_alert = {notice.alert.id: notice for notice in reversed(queue.waiting)}
        due = sorted(
            by_alert.values(), key=lambda notice: (queue.rejections[notice.alert.id], *_order(notice))
        )
        superseded: list[Notice] = []
        has_backlog = queue.has_waited or now.s - queue.busy_since_s > BUSY_S
        if not due[0].receiver.takes_digests or queue.rejections:
            # After a rejection, alerts go separately, so that one unacceptable text can't block the others.
            batch = due[:1]
        elif any(notice.is_summary for notice in due):
            # The summary goes first, so that it can't seem to resolve an alert that is firing again.
            batch = [notice for notice in due if notice.is_summary]
        elif has_backlog:
            batch, superseded = _split_superseded(_first_digest(due))
        else:
            batch = _first_digest(self._related_to_first(due))
        # The nodes that the message reports as down are probed again before sending, to avoid a false alert.
        missed_nodes: set[str] = set()
        for notice in batch:
            if notice.kind == FIRING:
                missed_nodes.update(self._tracker.inhibitor.missed_nodes(notice.alert))
        # If an alert fired a while ago, another notifier may have tried to send it.
        is_retry = queue.tries > 0 or any(_is_late(notice.alert, now) for notice in batch)
        return Message(key, tuple(batch), tuple(superseded), is_retry, frozenset(missed_nodes))

    def _related_to_first(self, due: list[Notice]) -> list[Notice]:
        """Returns the first due notice, and the notices that belong in the same message."""
        first = due[0]
        preexisting = [
            notice
            for notice in due
            if notice.kind == FIRING and self._tracker.predates_first_contact(notice.alert)
        ]
        if first in preexisting:
            return preexisting  # The first contact gets one summary of the existing problems.
        if batch_key(first) is None:
            return [first]
        return [notice for notice in due if batch_key(notice) == batch_key(first)]

    def accepted(self, message: Message, now: Now) -> list[Alert]:
        """Records a successful delivery. Returns the alerts whose records must be written."""
        _log_outcome(message, "delivered")
        if isinstance(message.queue, PartialRetry):
            self._partial_retries = [retry for retry in self._partial_retries if retry is not message.queue]
            return []
        self._drop_partial_retries(message)
        queue = self._queues[message.queue]
        queue.sending = None
        queue.failure = None
        queue.failing_since_s = NEVER
        queue.tries = 0
        queue.again_s = 0.0
        queue.reported_s = -NEVER
        changed = []
        for notice in (*message.notices, *message.superseded):
            queue.rejections.pop(notice.alert.id, None)
            changed.append(self._mark_delivered(notice, now, in_digest=len(message.notices) > 1))
        return self._put(changed)

    def _mark_delivered(self, notice: Notice, now: Now, *, in_digest: bool) -> Alert:
        """Returns the alert's record with the notification marked as delivered to all receivers with that URL or program."""
        alert = self._known.alerts.get(notice.alert.id, notice.alert)
        receivers = self._new_router().for_alert(alert)
        kinds = [notice.kind]
        is_read_by_person = in_digest or notice.is_summary or not notice.receiver.is_for_programs
        if is_read_by_person and notice.kind == FIRING and not notice.alert.is_firing:
            kinds.append(RESOLVED)  # The text also says that the alert has resolved.
        aliases = [each for each in receivers if each.target == notice.receiver.target] or [notice.receiver]
        for kind in kinds:
            for alias in aliases:
                alert = after_delivery(alert, Notice(notice.alert, kind, alias), self._name, now.ms)
        contacts = self._tracker.state.contacts
        versions = {
            each.contact: contacts[each.contact].at_ms for each in aliases if each.contact in contacts
        }
        return replace(alert, contact_versions=alert.contact_versions | versions)

    def failed(self, message: Message, failure: SendFailure, now: Now) -> list[Alert]:
        """Records a failed delivery, and schedules a retry. Returns the alerts whose records must be written."""
        # The reason isn't logged, because it may quote a response or a program's output.
        _log_outcome(message, f"failed (HTTP status {failure.status}, unreachable: {failure.unreached})")
        if isinstance(message.queue, PartialRetry):
            self._schedule_partial_retry(message, failure, now)
            return []
        if failure.done:  # Some recipients have the message, which counts as delivered.
            changed = self.accepted(message, now)
            self._schedule_partial_retry(message, failure, now)
            return changed
        queue = self._queues[message.queue]
        backoff_s = RETRY_BACKOFF_S.nth_delay(queue.tries)
        min_pause_s = max(RETRY_BACKOFF_S.initial, failure.retry_after_s or 0.0)
        queue.sending = None
        queue.failure = failure
        queue.has_waited = True
        queue.tries += 1
        queue.failing_since_s = min(queue.failing_since_s, now.s)
        queue.again_s = max(queue.tried_s + backoff_s, now.s + min_pause_s)
        logger.debug(
            "retry %d to %s in %.0f s", queue.tries, message.receiver.log_name, queue.again_s - now.s
        )
        if failure.status in REJECTED:
            queue.rejections.update(notice.alert.id for notice in message.notices)
        if failure.status is None:
            return []
        # Any HTTP response proves that this node's uplink works, so the unreachable hosts are really down.
        alerts = (self._known.alerts.get(notice.alert.id, notice.alert) for notice in message.notices)
        confirmed = (alert for alert in alerts if alert.doubtful and alert.cause in (DEAD, MESH_LOST))
        return self._put(replace(alert, doubtful=False) for alert in confirmed)

    def withdrawn(self, message: Message, now: Now) -> None:
        """Records that a message was cancelled, because a node that it reports as down has responded."""
        queue = self._queues[message.queue]
        queue.sending = None
        _log_outcome(message, "cancelled, because a node or mesh reported as down has responded")
        # The pause gives the other missing nodes time to respond too.
        queue.again_s = now.s + RETRY_BACKOFF_S.initial
        queue.tries = max(queue.tries, 1)

    def _put(self, alerts: Iterable[Alert]) -> list[Alert]:
        changed = list(alerts)
        for alert in changed:
            self._known.put(alert)
        return changed

    def is_worth_reporting(self, message: Message, now: Now) -> bool:
        """Returns True for a receiver's first delivery failure, and then every few minutes.

        Partial deliveries don't count.
        """
        queue = self._queues.get(message.queue)
        if queue is None or queue.failure is None or now.s - queue.reported_s < REPORT_EVERY_S:
            return False
        queue.reported_s = now.s
        return True

    def reasons(self) -> dict[str, str]:
        """Returns the failing receivers and their errors as text, by the id of each undelivered alert."""
        found: dict[str, list[str]] = {}
        for queue in self._queues.values():
            if queue.failure is None:
                continue
            for notice in queue.waiting:
                reason = f"{notice.receiver.name}: {queue.failure.reason}"
                found.setdefault(notice.alert.id, []).append(reason)
        return {alert: "; ".join(reasons) for alert, reasons in found.items()}

    def waiting_contacts(self, now: Now) -> dict[str, tuple[int, str]]:
        """Returns (delay in ms, last error) by contact name, for the oldest undelivered notification of each contact.

        The delay includes the time in which other nodes were responsible for sending.
        """
        found: dict[str, tuple[int, str]] = {}
        router = self._new_router()
        for queue in self._queues.values():
            failing_ms = round(max(0.0, now.s - queue.failing_since_s) * 1000)
            for notice in queue.waiting:
                name = notice.receiver.contact_name
                if name is not None:
                    due_ms = self._due_ms(notice) or now.ms
                    timetable = router.timetable(notice.alert)
                    if timetable is not None:
                        # Waiting for a route's `hours` or `after` is no failure of the contact.
                        due_ms = max(due_ms, timetable.released_ms(notice.receiver, now.ms))
                    waited_ms = max(failing_ms, now.ms - due_ms)
                    wait = waited_ms, queue.failure.reason if queue.failure else ""
                    found[name] = max(wait, found.get(name, wait))
        return found

    def _due_ms(self, notice: Notice) -> int | None:
        """Returns the Unix time at which a notice became due, or None if the alert's record doesn't say."""
        alert = notice.alert
        rule = self._tracker.rule(notice.alert.name)
        if notice.kind == RESOLVED or notice.is_worse:
            return alert.over_ms or alert.worse_ms
        told_ms = (alert.notified or {}).get(name_of(notice.receiver))
        if told_ms is not None:
            interval_ms = reminder_ms(rule) if rule else None
            return told_ms + (interval_ms or 0)
        contact = self._tracker.state.contacts.get(notice.receiver.contact)
        if not alert.owed_ms:
            return None
        # Nothing was due to a contact before the contact was added.
        return max(alert.owed_ms, contact.at_ms if contact else 0)

    def stuck_rules(self, now: Now) -> set[str]:
        """Returns the rules that should fail over to the standby node, because their receivers are unreachable from here."""
        queues = self._queues.values()
        if any(_blocks_failover(queue, now) for queue in queues):
            return set()
        stuck = set()
        router = self._new_router()
        # HANDOVER_ALL_S applies if all of a rule's receivers fail, and the longer HANDOVER_SOME_S if only some do.
        failing = [queue for queue in queues if now.s - queue.failing_since_s >= HANDOVER_ALL_S]
        failing_targets = {notice.receiver.target for queue in failing for notice in queue.waiting}
        for queue in failing:
            # A status of None means no HTTP response. An HTTP error would be the same from any node.
            is_unreachable = queue.failure is not None and queue.failure.status is None
            if queue.sending is not None or not is_unreachable:
                continue
            has_failed_long = now.s - queue.failing_since_s >= HANDOVER_SOME_S
            for notice in queue.waiting:
                # A rule fails over early only if none of an alert's receivers works.
                receivers = router.without_delay(notice.alert, now.ms)
                if has_failed_long or all(each.target in failing_targets for each in receivers):
                    stuck.add(notice.alert.name)
        return stuck & self._tracker.rules.keys()


def _first_digest(due: list[Notice]) -> list[Notice]:
    """Returns the first DIGEST_MAX notifications, which one message can list, plus later ones with the same batch key."""
    batches = set(map(batch_key, due[:DIGEST_MAX])) - {None}
    return due[:DIGEST_MAX] + [notice for notice in due[DIGEST_MAX:] if batch_key(notice) in batches]


def _order(notice: Notice) -> tuple[bool, int, str]:
    return notice.kind == FIRING, notice.alert.began_ms, notice.alert.subject


def _blocks_failover(queue: Queue, now: Now) -> bool:
    """Returns True if this receiver's queue makes it unsafe to hand sending over to the standby node now.

    The standby could duplicate a message that is being sent, or send before the receiver's Retry-After has passed.
    """
    if queue.failure is None:
        return queue.sending is not None
    return bool(queue.failure.retry_after_s) and queue.again_s > now.s


def _split_superseded(notices: list[Notice]) -> tuple[list[Notice], list[Notice]]:
    """Returns the notices to send, and the resolved notices that are obsolete because the same row fires again."""
    firing = {notice.alert.key for notice in notices if notice.kind == FIRING and notice.alert.is_firing}
    superseded = [notice for notice in notices if notice.kind == RESOLVED and notice.alert.key in firing]
    return [notice for notice in notices if notice not in superseded], superseded


def _is_late(alert: Alert, now: Now) -> bool:
    return bool(alert.began) and abs(now.ms - alert.began[-1]) > LATE_MS


def _log_outcome(message: Message, outcome: str) -> None:
    for alert, kind, receiver, *_ in message.notices:
        logger.debug(
            "alert %s (%s) to %s: %s notification %s", alert.id, alert.name, receiver.log_name, kind, outcome
        )
