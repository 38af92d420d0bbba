"""The alerting state that every node keeps: the active rules, the replicated alert records and the notifier election.

Starts the alert loop if this node is elected. Nothing runs without an `[[alert]]` in the spec or a contact.
"""

from __future__ import annotations  # noqa: TID251

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from agent.alerts.deliver.pings import Pings
from agent.alerts.election.candidacy import Candidacy
from agent.alerts.election.notifier_election import DEFAULT, ELECTED, Capabilities
from agent.alerts.records import holds
from agent.alerts.records.alert_record import Alert, KnownAlerts
from agent.alerts.records.moment import Now
from agent.alerts.reports.report_timers import Reports, Sender
from agent.alerts.route.contact_results import ContactResults
from agent.alerts.route.receivers import Receivers
from agent.alerts.silence.alert_silence import silenced_alert
from agent.alerts.wiring.alert_doctor import check_alerting, check_routes
from agent.alerts.wiring.alert_store import AlertStore
from agent.chain.admin.admin_state import Acked, AdminState
from agent.chain.admin.secrets import Contact
from agent.chain.replication import feed_server
from agent.chain.replication.feed_server import ALERTS
from agent.context.node_context import NodeContext
from agent.mesh.federation.fanout import Fanout
from agent.operations.node_chains import NodeChains
from agent.programs.engine import Engine
from agent.programs.reconciler.inputs import LocalFailure
from agent.protocol.api.alerts import AlertTestResponse
from agent.protocol.api.doctor import DoctorCheck
from agent.protocol.api.lists import Row
from agent.protocol.api.watch import AckedAlert, ActiveSilence
from agent.protocol.lists import LISTS
from agent.protocol.lists.contacts import AlertGap
from agent.protocol.ops.secret_args import ReportTimes
from agent.protocol.restrictions import READ_ONLY, Effect, refusal_reason
from agent.protocol.rights import ADMIN
from agent.spec.alert_rules import AlertRule, needs_of
from agent.spec.builtin_alerts import routed_rules
from agent.spec.spec_file import FleetSpec
from agent.system.clocks.host_time import ClockStep
from agent.system.clocks.steady_clock import CLOCK, steady_ms
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import fallback_tick
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused
lazy from agent.alerts.deliver.delivery import Delivery
lazy from agent.alerts.deliver.trial_send import send_rule_test
lazy from agent.alerts.track.tracker import AlertTracker

logger = logging.getLogger(__name__)

QUOTING_VIEWS = frozenset(name for name, spec in LISTS.items() if spec.may_quote_commands)


CONTACTS_CHECK_S = 10.0
"""Interval for rereading the contact files, which an operator may have edited."""
SETTLE_S = 4.0
"""Seconds after joining in which a node doesn't notify, because it doesn't know all members yet."""
UNSETTLED_S = 0.25
"""Interval for checking whether a node that has just joined may start to notify."""
LAST_DAEMONS_S = 1.5
"""Timeout for fetching the names of a dead node's daemons. The alert is sent even without the names."""
ACKED_SHOWN = 8
"""Number of acked alerts that consoles name in every view."""
SHIFTS_FACT = "silence shifts"


class Loop(Protocol):
    """The interface of `AlertLoop` that `AlertManager` uses. Only a node that evaluates alerts runs the loop."""

    tracker: AlertTracker
    delivery: Delivery

    def wake(self) -> None: ...
    def apply_rules(self) -> None: ...
    def apply_spec(self) -> None: ...
    def admin_changed(self, state: AdminState) -> None: ...
    def follow_clock(self, step: ClockStep) -> None: ...
    def pending(self, shown_id: str | None = None) -> list[Row]: ...
    def waiting_contacts(self) -> dict[str, tuple[int, str]]: ...
    async def run(self) -> None: ...
    async def close(self) -> None: ...


class AlertManager:
    """Manages alerting on one node, and runs the alert loop while the node is elected to send alerts or is the standby."""

    def __init__(
        self,
        context: NodeContext,
        candidacy: Candidacy,
        engine: Engine,
        chains: NodeChains,
        fanout: Fanout,
        make_loop: Callable[[AlertManager], Loop],
        daemons_by_spec: Callable[[int], set[str]],
        make_sender: Callable[[AlertManager, str, ReportTimes, int], Sender],
    ) -> None:
        """Initializes the manager. `daemons_by_spec(node)` returns the names of the daemons that the spec puts on a node."""
        self._context = context
        self._candidacy = candidacy
        self._engine = engine
        self._chains = chains
        self._make_loop = make_loop
        self._daemons_by_spec = daemons_by_spec
        self.known_alerts = KnownAlerts()
        max_role = context.settings.max_role
        ban = "" if max_role == ADMIN else f'max_role = "{max_role}" allows no alerts to be sent'
        program_ban = refusal_reason(context.name, context.settings.restriction, Effect.RUN_PROGRAMS)
        self.contacts = Receivers(
            context.home.config,
            ban,
            context.folder.secrets,
            ContactResults(context.journal),
            program_ban,
            is_confined=context.settings.restriction == READ_ONLY,
        )
        self.spec: dict[str, AlertRule] = {}
        """The active rules, by name."""
        self._former: dict[str, AlertRule] = {}
        self.start_timeouts_s: dict[str, float] = {}
        """Time that each daemon of the spec has to start."""
        self.capabilities = Capabilities()
        self.fleet_spec = FleetSpec()
        self._stored: Mapping[str, Contact] = {}
        self._pinged: list[str] = []
        self._has_reports = False
        self._acked: Mapping[str, Acked] = {}
        self._shifts_ms: dict[int, int] = context.journal.get(SHIFTS_FACT, {}, kind=dict[int, int])
        """How far each silence has moved with the steady clock, by its stored start, which is in a host's system time."""
        self._loop: Loop | None = None
        self._tasks = Tasks("alerts")
        self.store = AlertStore(chains, self.known_alerts, fanout, self._tasks, self._on_write_refused)
        self._pings = Pings(self.contacts, self._tasks, self._is_pinging, self._hand_over_pings)
        self._reports = Reports(self._tasks, self.is_reporting, partial(make_sender, self))
        self._contacts_check: asyncio.Task[None] | None = None
        self._settling: asyncio.Task[None] | None = None
        self._programs_lock = asyncio.Lock()
        self._created_s = time.monotonic()
        self._joined_s: float | None = None

    # --- updates

    def apply_spec(self, spec: FleetSpec) -> None:
        """Loads the alert rules and daemon start timeouts of a newly applied spec."""
        self.start_timeouts_s.clear()
        self.start_timeouts_s.update({daemon.name: daemon.start_timeout_s for daemon in spec.daemon})
        self.fleet_spec = spec
        self._stored = self.admin_state.contacts
        if self._loop is not None:
            self._loop.apply_spec()
        self._update_rules()

    def admin_changed(self, state: AdminState) -> None:
        """Applies the current contacts, silences, acknowledgements and forgotten nodes."""
        self._acked = state.acks
        starts_ms = sorted(silence.at_ms for silence in state.silences.values())
        self._set_shifts({ms: self._shifts_ms.get(ms, CLOCK.from_system(ms) - ms) for ms in starts_ms})
        if state.contacts != self._stored:
            self._stored = state.contacts
            self._update_rules()
        if self._loop is not None:
            self._loop.admin_changed(self._in_steady_time(state))

    def _set_shifts(self, shifts_ms: dict[int, int]) -> None:
        if shifts_ms != self._shifts_ms:
            self._shifts_ms = shifts_ms
            self._context.journal.set(SHIFTS_FACT, shifts_ms)

    def _in_steady_time(self, state: AdminState) -> AdminState:
        if not any(self._shifts_ms.values()):
            return state
        silences = {}
        for key, silence in state.silences.items():
            by_ms = self._shifts_ms.get(silence.at_ms, 0)
            silences[key] = replace(silence, at_ms=silence.at_ms + by_ms, until_ms=silence.until_ms + by_ms)
        return replace(state, silences=silences)

    def _update_rules(self) -> None:
        """Recomputes the active rules from the spec and the contacts, and reruns the election if anything changed."""
        # `_stored` has the mesh's contacts. Those with `ping_ms` receive heartbeats instead of alerts.
        pinged = {name: contact for name, contact in self._stored.items() if contact.ping_ms}
        self._pings.set_contacts(pinged)
        self._reports.set_contacts(self._stored)
        rules = routed_rules(
            self.fleet_spec,
            {name: contact.at_ms for name, contact in self._stored.items() if contact.builtin},
            self._stored.keys() - pinged.keys(),
        )

        old_rules = self.spec
        before = (old_rules, self._pinged, self._has_reports)
        owned_rules = set(filter(self.is_notifier, self.spec))
        self.spec = {rule.name: rule for rule in rules}
        self._pinged = sorted(pinged)
        self._has_reports = any(contact.report for contact in self._stored.values())
        if (self.spec, self._pinged, self._has_reports) == before:
            return
        # This node must still resolve the alerts of the removed rules that it was sending.
        self._former |= {
            name: rule for name, rule in old_rules.items() if name in owned_rules and name not in self.spec
        }
        if self._contacts_check is None or self._contacts_check.done():
            self._contacts_check = self._tasks.keep_running(self._check_contacts)
        self.capabilities = Capabilities(rules, self._pinged)
        self._candidacy.set_capabilities(self.capabilities)
        self._tasks.spawn(self._check_programs())
        self.store.read_chain()
        self.contacts_changed()
        if self._loop is not None:
            self._loop.apply_rules()

    @property
    def _needs_sender(self) -> bool:
        return bool(self.spec or self._pinged or self._has_reports)

    def former_rules(self) -> dict[str, AlertRule]:
        """Returns the rules that have left the spec, but whose resolved notifications this node must still send."""
        if not self._former:
            return {}
        notified = {alert.name for alert in self.known_alerts.unclosed() if alert.told_ms}
        self._former = {
            name: rule for name, rule in self._former.items() if name in notified and name not in self.spec
        }
        return {
            name: rule for name, rule in self._former.items() if not self.contacts.missing(needs_of(rule))
        }

    @property
    def has_wrong_clock(self) -> bool:
        return self._candidacy.has_wrong_clock

    def members_changed(self) -> None:
        """Reruns the notifier election if a membership change may affect the result, and wakes the alert loop."""
        if self._needs_sender:
            has_own_rank_changed = self._update_penalty()
            have_candidates_changed = self._candidacy.update_members()
            if has_own_rank_changed or have_candidates_changed:
                self._update_role()
        if self._loop is not None:
            self._loop.wake()

    def follow_clock(self, step: ClockStep) -> None:
        """Shifts the times of silences and alerts after a clock jump, so that they keep their remaining duration."""
        self._set_shifts({ms: step.moved(ms + by_ms) - ms for ms, by_ms in self._shifts_ms.items()})
        if self._loop is not None:
            self._loop.follow_clock(step)
            self._loop.admin_changed(self.admin_state)

    def chain_changed(self) -> None:
        """Reads new alert records and wakes the loop."""
        if self.spec or self.known_alerts.alerts:
            self.store.read_chain()
            if self._loop is not None:
                self._loop.wake()

    def contacts_changed(self) -> None:
        """Publishes which contacts and programs this node can notify now, and reruns the notifier election."""
        needs = self.capabilities.needs if self._needs_sender else {}
        able = [capability for capability in needs if not self.contacts.missing(needs[capability])]
        self._candidacy.offer(able, self._stored)
        self._update_penalty()
        self._update_role()

    def _update_penalty(self) -> bool:
        """Updates this node's election penalty for an unwritable disk or a wrong clock. Returns True on a change."""
        is_writable = self._chains.store.unwritable.isdisjoint((feed_server.ADMIN, ALERTS))
        return self._candidacy.set_behind(not is_writable)

    # --- election

    def notifiers(self, name: str) -> list[int]:
        """Returns the ids of the node that sends the alerts of the rule `name`, and of its standby."""
        return self._candidacy.ranking(self.capabilities.by_alert[name])

    def count_able(self, name: str) -> int:
        """Counts the nodes, other than consoles, that can notify the receivers of the rule `name`."""
        return self._candidacy.count_able(self.capabilities.by_alert[name])

    def gap(self) -> AlertGap | None:
        """Returns why alerts may go undelivered, or None if at least two hosts can notify some receiver."""
        senders = [self.count_able(name) for name, rule in self.spec.items() if rule.to or rule.run]
        if not senders:
            return AlertGap("no_contact")
        if max(senders) > 1:
            return None
        return AlertGap("one_sender" if max(senders) else "no_sender")

    def is_notifier(self, name: str) -> bool:
        """Returns True if this node is currently elected to send the alerts of the rule `name`."""
        return name in self.spec and self._is_sender(self.capabilities.by_alert[name])

    def notified_rules(self) -> set[str]:
        """Returns the names of the rules whose alerts this node is elected to send.

        Rules that need the same contacts and programs share one election, whose result is looked up only once.
        """
        by_alert = self.capabilities.by_alert
        elected = set(filter(self._is_sender, set(by_alert.values())))
        return {name for name in self.spec if by_alert[name] in elected}

    def _is_sender(self, capability: str) -> bool:
        return self._candidacy.ranking(capability)[:1] == [self._context.id]

    def _is_pinging(self) -> bool:
        return self._is_sender(self.capabilities.of_pings) and self.is_settled

    def is_reporting(self) -> bool:
        """Returns True if this node is elected to send the scheduled status reports."""
        return self._is_sender(DEFAULT) and self.is_settled

    def hand_over_reports(self) -> bool:
        return self._step_back(DEFAULT)

    def hand_over(self, name: str) -> bool:
        """Fails over the named rule to the standby node. Returns False if this node remains the notifier."""
        return self._step_back(self.capabilities.by_alert[name])

    def _hand_over_pings(self) -> bool:
        return self._step_back(self.capabilities.of_pings)

    def _step_back(self, capability: str) -> bool:
        if len(self._candidacy.ranking(capability)) < ELECTED or not self._candidacy.step_back():
            return False
        logger.debug("failing over to the standby notifier, because receivers are unreachable from this node")
        self._update_role()
        return True

    def _update_role(self) -> None:
        """Starts the alert loop if this node is elected as the sender or its standby, and otherwise stops the loop."""
        capabilities = set(self.capabilities.by_alert.values())
        is_elected = any(
            self._context.id in self._candidacy.ranking(capability) for capability in capabilities
        )
        if is_elected and self._loop is None and not self.is_settled:
            # At first each node finds itself elected. Were the loop started now, all would keep its code in memory.
            if self._settling is None or self._settling.done():
                self._settling = self._tasks.spawn(self._update_role_when_settled())
        elif is_elected and self._loop is None:
            logger.debug("elected as notifier or standby; starting the alert loop")
            self._loop = self._make_loop(self)
            self._tasks.keep_running(self._loop.run)
        elif not is_elected and not self.former_rules() and self._loop is not None:
            logger.debug("stopping the alert loop")
            loop = self._loop
            self._loop = None
            self._tasks.spawn(loop.close())

    async def _update_role_when_settled(self) -> None:
        while not self.is_settled:  # noqa: ASYNC110
            await asyncio.sleep(UNSETTLED_S)
        self._update_role()

    async def _check_contacts(self) -> None:
        """Periodically rechecks contact files and programs, and retries failed writes of alert records."""
        while self._needs_sender or self._loop is not None:
            await fallback_tick(CONTACTS_CHECK_S)
            await self.store.retry_writes()
            await self._check_programs()

    async def _check_programs(self) -> None:
        async with self._programs_lock:
            await self.contacts.check_programs(self.capabilities.needs.values())
        self.contacts_changed()

    @property
    def is_settled(self) -> bool:
        """Returns True once this node has been in the mesh long enough to know its members, and what they can send."""
        if self._joined_s is None and self._engine.has_started and self._engine.loop.life.joined:
            now = time.monotonic()
            self._joined_s = now if now - self._created_s < 3 * SETTLE_S else now - SETTLE_S
        is_known = self._joined_s is not None and time.monotonic() - self._joined_s >= SETTLE_S
        return is_known and self._candidacy.is_agreed

    # --- the chain

    def _on_write_refused(self, error: Refused) -> None:
        """Emits an event about a failed write of alert records, and lets a host with free space take over sending."""
        self._context.events.emit("journal.refused", reason=f"alerts: {error.sentence}")
        if self._update_penalty():
            self._update_role()

    async def catch_up(self) -> None:
        """Fetches the latest alert and report records from other nodes."""
        await self.store.catch_up()

    async def last_daemons(self, node: str) -> list[str]:
        """Returns the names of the daemons that are affected by a node's death.

        These are the daemons that the node last ran, and all that the spec assigns to it. The latter are included
        because maintenance may have stopped them before the node died.
        """
        held = self._chains.replicas.local_postmortem(int(node, 16))
        daemons = held.daemons if held is not None else []
        with log_and_ignore(logger, "fetching a dead node's daemons", QuarterdeckError, TimeoutError):
            async with asyncio.timeout(LAST_DAEMONS_S):
                daemons = (await self._chains.replicas.postmortem(int(node, 16)))["page"]["daemons"]
        last = {daemon["name"] for daemon in daemons if daemon["state"] != "stopped"}
        return sorted(last | self._daemons_by_spec(int(node, 16)))

    # --- queries

    def firing(self) -> int:
        """Counts the firing alerts that are neither acked nor silenced, as far as this node knows."""
        return sum(
            not alert.quiet and alert.id not in self._acked and alert.name in self.spec
            for alert in self.known_alerts.all_firing()
        )

    def acked(self) -> list[AckedAlert]:
        """Returns the acknowledged firing alerts for display in consoles, with who acknowledged each and why."""
        rows: list[AckedAlert] = []
        for alert in self.known_alerts.all_firing():
            ack = self._acked.get(alert.id)
            if alert.name in self.spec and ack is not None:
                subject = self._public_subject(alert)
                rows.append(AckedAlert(name=alert.name, subject=subject, by=ack.by, reason=ack.reason))
        return rows[:ACKED_SHOWN]

    def silences(self) -> list[ActiveSilence]:
        """Returns the active and scheduled silences for consoles: what each mutes, who set it, why, and until when."""
        rows: list[ActiveSilence] = []
        now_ms = steady_ms()
        for silence in self.admin_state.silences.values():
            about = self._silence_label(silence.locator)
            if about and silence.until_ms > now_ms:
                row = ActiveSilence(
                    about=about, by=silence.by, reason=silence.reason, until_ms=silence.until_ms
                )
                if silence.is_pending(now_ms):
                    row["from_ms"] = silence.from_ms
                rows.append(row)
        return rows[-ACKED_SHOWN:]

    def _silence_label(self, locator: str) -> str:
        """Describes what a silence mutes. Returns an empty string if the silence targets an alert that has ended."""
        alert_id = silenced_alert(locator)
        if alert_id is None:
            return locator
        alert = self.known_alerts.alerts.get(alert_id)
        if alert is None or not alert.is_firing or alert.name not in self.spec:
            return ""
        return self.label(alert_id)

    def label(self, alert_id: str) -> str:
        """Returns an alert's name and subject, as every role may see them; empty if the alert is unknown."""
        alert = self.known_alerts.alerts.get(alert_id)
        return "" if alert is None else f"{alert.name}: {self._public_subject(alert)}"

    def may_quote(self, name: str, alert: Alert | None) -> bool:
        """Returns True if an alert's text may quote a command or its output, as alerts about jobs and failures can."""
        rule = self.spec.get(name)
        has_quoting_view = rule is None or not QUOTING_VIEWS.isdisjoint(rule.when.split()[:1])
        return has_quoting_view and not (alert and alert.state)

    def _public_subject(self, alert: Alert) -> str:
        """Returns the alert's subject in a form that operators of every role may see.

        A subject that may quote a command or its output is replaced by the alert's title, node or mesh.
        """
        if not self.may_quote(alert.name, alert):
            return alert.subject
        return alert.title or alert.node or self._context.mesh

    def failures(self) -> dict[str, str]:
        """Returns the failing receivers and their errors as text, by the id of each undelivered alert."""
        return {} if self._loop is None else self._loop.delivery.reasons()

    def waiting_contacts(self) -> dict[str, tuple[int, str]]:
        """Returns (delay in ms, last error) for each contact with an undelivered notification, heartbeat or report."""
        found = {} if self._loop is None else self._loop.waiting_contacts()
        for name in (*self._pings.waiting(), *self._reports.waiting()):
            contact = self._stored[name]
            result = self.contacts.result_of(contact)
            found[name] = max(0, steady_ms() - (result.failing_since_ms or contact.at_ms)), result.error or ""
        return found

    def as_of_now(self, alert: Alert, failures: Mapping[str, str]) -> dict[str, object]:
        """Returns the `qd alerts` fields that only a node with a running alert loop can supply.

        They include the alert's current text, and the reason why its notification is withheld (a `Hold`). `failures`
        has delivery errors by alert id.
        """
        if self._loop is None:
            return {}
        tracker = self._loop.tracker
        hold = self._loop.delivery.holds.get(alert.id)
        found = self._loop.delivery.routing_fields(alert)
        found["text"] = tracker.as_of_now(alert).text
        now = Now(time.monotonic(), steady_ms())
        is_in_window = tracker.mutes.window_of(alert.key, alert, now.ms) is not None
        if (alert.quiet or is_in_window) and not alert.is_closed:
            # The alert is muted (`quiet`), which takes precedence over the reason from routing.
            hold = tracker.mutes.hold_of(alert, now)
            silence = tracker.mutes.silence_of(alert, now.s)
            found["silence"] = None if silence is None else silence.locator
        elif alert.is_firing and not found.get("to", self.receivers(alert.name)):
            hold = holds.NO_RECEIVER
        elif alert.is_closed and alert.owed and self._loop.delivery.was_never_due(alert):
            # The alert required a notification (`owed`), but ended before any route led to a receiver.
            found["reason"] = holds.WAS_NOT_ROUTED.why
        why = failures.get(alert.id)
        if why:
            found["not_sent"] = why
            hold = holds.fill_in(holds.NOT_DELIVERED, why)
        return found | (hold.fields() if hold else {})

    @property
    def admin_state(self) -> AdminState:
        """The mesh's replicated admin state, with the times of silences corrected for jumps of this host's clock."""
        return self._in_steady_time(self._chains.admin.state())

    def receivers(self, name: str) -> list[str]:
        """Returns the contacts, URLs and program that the rule `name` notifies; empty for an unknown rule."""
        alert = self.spec.get(name)
        return [] if alert is None else [*alert.to, *alert.run[:1]]

    def active_notifiers(self) -> set[int]:
        """Ids of all nodes that notify for at least one alert."""
        named = {capability: name for name, capability in self.capabilities.by_alert.items()}
        return {self.notifiers(name)[0] for name in named.values() if self.notifiers(name)}

    def explain(self, alert: Alert) -> dict[str, object]:
        """Returns the fields of `qd alerts show`. Empty on a node that doesn't decide on this alert's notifications."""
        is_responsible = self.is_notifier(alert.name) or alert.name not in self.spec
        return self._loop.delivery.explain(alert) if self._loop is not None and is_responsible else {}

    def pending(self, shown_id: str | None = None) -> list[Row]:
        """Returns rows for the problems that haven't lasted long enough to fire. Empty without a running alert loop."""
        return [] if self._loop is None else self._loop.pending(shown_id)

    def doctor_checks(self) -> list[DoctorCheck]:
        """Returns the `qd doctor` result about rules that can never fire, and notifications that may not arrive."""
        results = check_routes(self.fleet_spec, self._stored.keys() - self._pinged)
        if not self.spec:
            return results
        # `gap` reports on the rules that go to all contacts.
        senders = {
            rule.name: self.count_able(rule.name)
            for rule in self.spec.values()
            if (rule.to or rule.run) and not rule.has_default_routing
        }
        results += check_alerting(
            self.spec.values(), senders, self.contacts, self.capabilities.needs.values(), self.failures()
        )
        return results

    async def send_test(self, name: str) -> AlertTestResponse:
        """Sends a test notification to the receivers that an alert of this rule would reach now."""
        nodes = () if self._loop is None else self._loop.tracker.views["fleet"].rows.values()
        checks = [check.name for check in self.fleet_spec.check]
        return await send_rule_test(self._context, self.contacts, self.spec[name], nodes, checks)

    def emit(self, kind: str, alert: Alert, reason: str | None = None) -> None:
        """Emits an event of this node about an alert."""
        about = {"alert": alert.name, "alert_id": alert.id, "subject": alert.subject}
        self._context.events.emit(kind, reason=reason or alert.text, **about)

    def report_failure(self, name: str, reason: str) -> None:
        """Adds a failed notification to this node's list of failures."""
        self._engine.publish_nowait(LocalFailure("alert", name, reason))

    async def close(self) -> None:
        """Stops the alert loop, after briefly waiting for sends in progress, and leaves the notifier election."""
        if self._loop is not None:
            await self._loop.close()
        await self._tasks.close()
        self._candidacy.withdraw()
