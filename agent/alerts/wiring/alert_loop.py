"""Runs the alerts on a node that notifies or stands by: reads rows, writes records and sends messages.

All decisions are made by `AlertTracker` and `Delivery`, which are pure.
"""

import asyncio
import contextlib
import logging
import time
from functools import partial

from msgspec.structs import replace

from agent.alerts.collect.gossip_peers import GossipPeers
from agent.alerts.collect.local_rows import LocalRows
from agent.alerts.collect.poll_schedule import PollSchedule
from agent.alerts.collect.remote_rows import RemoteRows
from agent.alerts.deliver.delivery import Delivery
from agent.alerts.deliver.dispatch import dispatch
from agent.alerts.deliver.messages import as_reminder, make_digest, make_summary
from agent.alerts.deliver.notifiers import Notification, as_receiver_problem
from agent.alerts.deliver.queues import Message
from agent.alerts.evaluate.matchers import with_daemons
from agent.alerts.group.inhibitor import LocalNode
from agent.alerts.records.alert_record import Alert
from agent.alerts.records.holds import Hold
from agent.alerts.records.moment import Now
from agent.alerts.records.notice_kinds import FIRING
from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.route.notices import name_of
from agent.alerts.route.receivers import Receiver
from agent.alerts.track.clock_steps import move_alerts
from agent.alerts.track.durable_timers import DurableTimers
from agent.alerts.track.timers import described_by
from agent.alerts.track.tracker import METRICS_EVERY_S, PROBE_BEFORE_S, AlertTracker
from agent.alerts.wiring.alert_manager import UNSETTLED_S, AlertManager
from agent.alerts.wiring.timer_store import TimerStore
from agent.chain.admin.admin_state import AdminState
from agent.protocol.api.lists import Row
from agent.protocol.lists.problem import DEAD, MESH_LOST
from agent.system.clocks.host_time import ClockStep
from agent.system.clocks.steady_clock import steady_ms
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import longer_when_idle, next_tick_at
from agent.text.suggested_commands import command_in_mesh
from discovery.errors import QuarterdeckError

logger = logging.getLogger(__name__)


DEBOUNCE_S = 0.02
"""Seconds to collect changes before they are evaluated together."""
STALL_S = 3.0
"""A wake-up this late means that the process was suspended, and another node may have notified meanwhile."""
CLOSE_TIMEOUT_S = 1.0


def _now() -> Now:
    return Now(time.monotonic(), steady_ms())


class AlertLoop:
    """Drives the alert pipeline: collects rows, stores changed alerts and sends the due messages, until closed."""

    def __init__(
        self,
        alerts: AlertManager,
        local_node: LocalNode,
        peers: GossipPeers,
        rows: LocalRows,
        remote_rows: RemoteRows,
        timer_store: TimerStore,
    ) -> None:
        self._alerts = alerts
        self._mesh = local_node.mesh
        self._peers = peers
        self._rows = rows
        self._remote_rows = remote_rows
        self.tracker = AlertTracker(local_node, alerts.known_alerts, peers, alerts.start_timeouts_s)
        self.tracker.set_admin_state(alerts.admin_state)
        self.delivery = Delivery(self.tracker, alerts.contacts.receivers_for, local_node.name)
        self._timer_store = timer_store
        self._durable_timers: DurableTimers | None = None
        self._polls = PollSchedule(partial(next_tick_at, soonest=0.5))
        self._last_owned: set[str] = set()
        """Rules for which this node was the notifier in the previous iteration."""
        self._next_s = 0.0
        self._wake = asyncio.Event()
        self._tasks = Tasks("alerts")
        self._sending: set[asyncio.Task[None]] = set()
        self._probed: set[str] = set()
        self._logged_holds: dict[str, Hold] = {}
        self._closing = False
        self.apply_rules()
        self.apply_spec()

    def wake(self) -> None:
        """Evaluates soon, because something may have changed."""
        self._wake.set()

    def apply_rules(self) -> None:
        """Loads the manager's current rules into the pipeline, and reports rules that can't be parsed."""
        for name, why in self.tracker.set_rules(self._alerts.spec.values(), _now()).items():
            self._alerts.report_failure(name, why)
        self._polls.set_views(self.tracker.views.keys() - {"fleet"}, time.monotonic())
        self.wake()

    def apply_spec(self) -> None:
        """Passes the current spec's maintenance windows and monitored objects to the tracker, and wakes the loop."""
        self.tracker.set_spec(self._alerts.fleet_spec, _now())
        self.wake()

    def admin_changed(self, state: AdminState) -> None:
        """Applies the current silences, acknowledgements and forgotten nodes."""
        if state != self.tracker.state:
            self._polls.note_change(time.monotonic())
            self.wake()
        self.tracker.set_admin_state(state)

    def follow_clock(self, step: ClockStep) -> None:
        """Shifts the timestamps of the alerts after a clock jump, and wakes the loop."""
        move_alerts(self.tracker.timers, step)
        self.wake()

    async def run(self) -> None:
        """Runs the alert pipeline whenever the loop is woken or a timer is due, until `close` is called."""
        while not self._closing:
            slept_s = time.monotonic()
            wait_s = max(0.0, min(self._next_s, self._polls.next_s) - slept_s)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._wake.wait()
            if self._wake.is_set() or wait_s < DEBOUNCE_S:
                await asyncio.sleep(DEBOUNCE_S)
            self._wake.clear()
            if time.monotonic() - slept_s > wait_s + STALL_S:
                logger.debug("the alert loop was suspended; catching up before sending")
                self._last_owned.clear()
                self.tracker.note_absence(_now())
            tests_metrics = bool(self.tracker.views["fleet"].rechecked)
            every_s = METRICS_EVERY_S if tests_metrics else longer_when_idle(METRICS_EVERY_S)
            self._next_s = min(await self._run_once(), next_tick_at(time.monotonic(), every_s, soonest=0.1))
            since = self.tracker.partition.take_probe_request()
            if since is not None:
                self._peers.ask_all(since)

    async def close(self) -> None:
        """Stops the loop, after giving notifications in flight a second to finish."""
        self._closing = True
        self.wake()
        if self._sending:
            await asyncio.wait(self._sending, timeout=CLOSE_TIMEOUT_S)
        await self._tasks.close()

    async def _run_once(self) -> float:
        """Runs all stages of the pipeline once. Returns the monotonic time at which to run again."""
        self._read_rows(_now())
        if not self._alerts.is_settled or self._closing:
            self._last_owned.clear()  # Another node may send meanwhile, so its records must be fetched afterwards.
            return time.monotonic() + UNSETTLED_S
        await self._update_durable_timers()
        await self._take_over_new_rules()
        await self._commit_transitions()
        if self._closing or self.tracker.wants_every_row:
            return 0.0  # Closed or reconfigured during the commit, so nothing may be sent from this state.
        now = _now()
        owned_rules = self._last_owned & self._owned_rules()
        self._log_pending(now)
        for name in sorted(self.delivery.stuck_rules(now) & owned_rules):
            if self._alerts.hand_over(name):
                return 0.0
        await self._start_deliveries(owned_rules, now)
        missing, probe_s = self.tracker.nodes_to_probe(owned_rules, now)
        if missing - self._probed:
            self._tasks.spawn(self._peers.find(missing - self._probed, PROBE_BEFORE_S))
        self._probed = missing
        return min(self.tracker.next_s(now), self.delivery.next_s, probe_s)

    async def _update_durable_timers(self) -> None:
        """Resumes and saves the timers of pending alerts. The first call loads the timers of earlier notifiers."""
        if self._durable_timers is None:
            await self._alerts.catch_up()
            self._durable_timers = DurableTimers(self.tracker, self._peers, _now())
            self._durable_timers.restore(self._timer_store.read(), _now())
        to_save = self._durable_timers.update(self._owned_rules(), _now())
        if to_save:
            self._tasks.spawn(self._timer_store.write(to_save))

    async def _take_over_new_rules(self) -> None:
        """Fetches the previous notifier's records if this node has just been elected, so that nothing is sent twice."""
        new_rules = self._owned_rules() - self._last_owned
        if new_rules:
            logger.debug("this node is now the notifier for %s", sorted(new_rules))
            await self._alerts.catch_up()
            self._read_rows(_now())
            self.tracker.timers.next_s = 0.0
        self._last_owned = self._owned_rules()

    async def _commit_transitions(self) -> None:
        """Stores the alerts that fire, worsen or resolve now, and emits an event for each."""
        changed = self.tracker.due_changes(self._last_owned, _now())
        if not changed:
            return
        changed = list(await asyncio.gather(*map(self._with_details, changed)))
        await self._alerts.store.commit(changed)
        for alert in changed:
            self._alerts.emit("alert.firing" if alert.is_firing or alert.is_event else "alert.over", alert)

    async def _start_deliveries(self, owned_rules: set[str], now: Now) -> None:
        plan = self.delivery.plan(owned_rules, now)
        for message in plan.messages:
            task = self._tasks.spawn(self._send(message))
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)
        await self._alerts.store.commit(plan.changed)

    def _log_pending(self, now: Now) -> None:
        """Logs why each match hasn't fired yet, whenever the reason changes."""
        if not logger.isEnabledFor(logging.DEBUG):
            return
        logged = self._logged_holds
        self._logged_holds = {}
        for (rule, _), pending, match, hold in self.tracker.waiting(now):
            if rule not in self._last_owned:
                continue
            self._logged_holds[pending.id] = hold
            if logged.get(pending.id) != hold:
                logger.debug(
                    "alert %s (%s), node %s: not firing yet: %s", pending.id, rule, match.node, hold.why
                )

    def _owned_rules(self) -> set[str]:
        """Returns the rules for which this node is the notifier and has fresh rows."""
        views = self.tracker.views
        waiting = {rule.name for view in self._polls.old_views & views.keys() for rule in views[view].alerts}
        return self._alerts.notified_rules() - waiting

    def _notifies_of(self, view: str) -> bool:
        """Returns True if this node is the notifier of a rule about this view."""
        rows = self.tracker.views.get(view)
        return rows is not None and any(self._alerts.is_notifier(rule.name) for rule in rows.alerts)

    def _read_rows(self, now: Now) -> None:
        tracker = self.tracker
        if self._rows.has_changes():
            self._polls.note_change(now.s)
        rows, gone = self._rows.changes(every_row=tracker.wants_every_row, metrics=tracker.wants_metrics(now))
        turns = self._rows.turns()
        tracker.muting.set_turns(turns.muted, now, turns.unmuted, turns.services)
        tracker.former = self._alerts.former_rules()
        tracker.has_wrong_clock = self._alerts.has_wrong_clock
        if tracker.put_fleet(rows, gone, self._rows.planned, now):
            self._last_owned.clear()
        for view in self._polls.take_due(now.s, self._notifies_of):
            self._tasks.spawn(self._poll(view))

    async def _poll(self, name: str) -> None:
        """Fetches the rows of the view `name`, such as `checks`, evaluates its rules, and schedules the next poll."""
        view = self.tracker.views.get(name)
        is_change_driven = False
        try:
            is_announced = self._remote_rows.is_announced(name)
            rows, silent = await self._remote_rows.rows(name, announced=is_announced)
            unlisted = [] if view is None else self.tracker.resolver.unlisted(view, rows, silent)
            whole = await self._remote_rows.whole_list(name, unlisted)
            # New rules may have replaced the view during the requests.
            if view is not None and view is self.tracker.views.get(name):
                self.tracker.put_rows(view, rows, silent, _now(), whole)
                # Polling may slow down only if no alert is waiting for fresh rows.
                rules = {rule.name for rule in view.alerts}
                is_pending = any(key[0] in rules for key in self.tracker.timers.pending)
                is_change_driven = is_announced and not silent and not is_pending and not unlisted
        except QuarterdeckError as error:
            logger.debug("polling %s failed with %s; the next poll retries", name, type(error).__name__)
        finally:
            notifies = self._notifies_of(name)
            self._polls.fetched(
                name,
                time.monotonic(),
                notifies=notifies,
                is_change_driven=is_change_driven,
                only_builtin=self._remote_rows.is_brief(name),
                has_alerts=bool(self._alerts.known_alerts.unclosed()),
            )
            self.wake()

    async def _with_details(self, alert: Alert) -> Alert:
        """Adds details from other nodes to a firing alert or an event. Returns a resolved alert unchanged."""
        if not alert.is_firing and not alert.is_event:
            return alert
        if alert.cause != DEAD or alert.node_id is None:
            return await self._remote_rows.with_details(alert, self.tracker.match_of(alert).serves)
        alert, names = await asyncio.gather(
            self._remote_rows.with_details(alert), self._alerts.last_daemons(alert.node_id)
        )
        return with_daemons(alert, sorted({*names, *self.tracker.daemons_behind(alert)}))

    def _prepare_text(self, alert: Alert, kind: str, receiver: Receiver) -> Alert:
        if self._remote_rows.meshes.has_others and alert.cause != MESH_LOST:
            # Another mesh may have a host or a check of the same name.
            alert = replace(alert, more=command_in_mesh(alert.more, self._mesh))
        is_reminder = kind == FIRING and alert.is_firing and name_of(receiver) in (alert.notified or ())
        if is_reminder:
            alert = as_reminder(alert, self.tracker.match_of(alert).text, steady_ms())
        return alert

    def _format(self, message: Message) -> Notification:
        if message.is_summary:
            return make_summary([notice.alert for notice in message.notices], self._mesh, steady_ms())
        items = [notice.digest_item for notice in message.notices]
        prepared = [(self._prepare_text(alert, kind, message.receiver), kind) for alert, kind in items]
        notification = make_digest(prepared, self._mesh, steady_ms(), message.escalations)
        return replace(notification, severity=self.delivery.severity(message.notices[0].alert))

    async def _send(self, message: Message) -> None:
        contacts = self._alerts.contacts
        try:
            notification = self._format(message)
            if not await dispatch(contacts, message, notification, self._peers, self._remote_rows.meshes):
                self.delivery.withdrawn(message, _now())
                return
            changed = self.delivery.accepted(message, _now())
            self._emit_delivered(message)
        except Exception as error:
            # Even a bug must end the attempt, or the receiver's queue would block forever.
            changed = self._record_failure(message, as_receiver_problem(error).failure)
        finally:
            self.wake()
        await self._alerts.store.commit(changed)

    def _emit_delivered(self, message: Message) -> None:
        for notice in message.notices:
            alert, kind = notice.digest_item
            self._alerts.emit("alert.told", alert, f"{kind}: {alert.text}")

    def _record_failure(self, message: Message, failure: SendFailure) -> list[Alert]:
        """Schedules a retry, and reports the failure to operators. Returns the alerts whose records must be written."""
        changed = self.delivery.failed(message, failure, _now())
        if failure.done and not message.receiver.done:  # The first recipients have just got the message.
            self._emit_delivered(message)
        if self.delivery.is_worth_reporting(message, _now()):
            alert, kind = message.notices[0].digest_item
            reason = f"{kind} not sent to {message.receiver.name}: {failure.reason}"
            self._alerts.report_failure(alert.name, reason)
            self._alerts.emit("alert.failed", alert, reason)
        return changed

    def waiting_contacts(self) -> dict[str, tuple[int, str]]:
        return self.delivery.waiting_contacts(_now())

    def pending(self, shown_id: str | None = None) -> list[Row]:
        """Returns `qd alerts` rows for the problems that match a rule, but haven't lasted long enough to fire.

        The row with the id `shown_id` also gets the detail fields of `qd alerts show`.
        """
        now = _now()
        rows = []
        for key, waiting, match, hold in self.tracker.waiting(now):
            name, row_id = key
            if not self._alerts.is_notifier(name) or self._alerts.known_alerts.firing_for(key):
                continue
            alert = Alert(
                id=waiting.id, name=name, row=row_id, began_ms=waiting.since_ms, **described_by(match)
            )
            row: Row = {
                "id": waiting.id,
                "name": name,
                "mesh": self._mesh,
                "node": match.node,
                "subject": match.subject,
                "text": match.text,
                "state": "pending",
                "since_ms": max(0, now.ms - waiting.since_ms),
                "told_at_ms": None,
                "by": None,
                "node_id": match.node_id,
                "to": self._alerts.receivers(name),
                "count": 1,
                **hold.fields(),
                **self.delivery.routing_fields(alert),
            }
            if alert.id == shown_id:
                row |= self.delivery.explain(alert, hold)
            rows.append(row)
        return rows
