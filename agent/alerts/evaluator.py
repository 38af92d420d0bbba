"""Evaluates alerts on the nodes that notify or stand by.

For each capability two nodes of a mesh run this, so that the standby node also knows how long a row has
matched. Only the notifier writes records and sends (`delivery`). `evaluation` holds the pure rules.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Any

import msgspec

from agent.alerts.alert_manager import AlertManager
from agent.alerts.alert_record import CUT_OFF, DAEMON, DEAD, Alert, AlertKey, Match, new_alert_id
from agent.alerts.delivery import FAILURES, Delivery
from agent.alerts.evaluation import FIRING, NEVER, OVER, Evaluation, Now, Rule
from agent.alerts.local_rows import LocalRows
from agent.alerts.match_groups import MatchGroups
from agent.alerts.matchers import (
    RuleMatcher,
    SilenceMatcher,
    ViewRows,
    active_silences,
    has_current_state,
    is_passing,
    with_daemons,
)
from agent.alerts.partition import MeshSight
from agent.alerts.recent_starts import RecentStarts
from agent.alerts.remote_rows import POLL_EVERY_S, RemoteRows
from agent.alerts.row_matches import make_match
from agent.core.chain.admin.admin_state import AdminState
from agent.core.spec.alert_rules import for_ms, reminder_ms
from agent.core.views.fleet import NodeRow
from agent.core.views.registry import LocatorError
from agent.core.views.safe_text import shorten
from agent.process.event_log import wall_ms
from agent.process.tasks import Tasks
from discovery.errors import QuarterdeckError
from discovery.identity import id_text

DEBOUNCE_S = 0.02
"""Seconds to collect changes before they are evaluated together."""
FIGURES_EVERY_S = 5.0
"""Seconds between evaluations of conditions on figures and ages, which change without news."""
ABSENT_CLEARED_S = 60.0
"""Seconds after which a row that no node has any more clears its alerts. Dead nodes keep their rows."""
PLANNED_GRACE_S = 30.0
"""Seconds after a drain, maintenance or update in which a node's troubles still count as planned."""
STALL_S = 3.0
"""Delay from which on this process counts as stopped meanwhile. Another node may have notified in its place."""
ENDS_WAIT_S = 10.0
"""Seconds after this node was out of contact in which it sends no ends: others may still be sending them in its place."""
SOON_S = 60.0
"""Seconds within which an alert about a dead node has to fire to replace those about the node's daemons."""


class Evaluator:
    """Runs until it is closed."""

    def __init__(
        self,
        alerts: AlertManager,
        *,
        mesh: str,
        node: int,
        name: str,
        rows: LocalRows,
        remote_rows: RemoteRows,
        sight: MeshSight,
        state: AdminState,
    ) -> None:
        self._alerts = alerts
        self._mesh = mesh
        self._node_id = id_text(node)
        self._name = name
        self._sight = sight
        self._rows = rows
        self._remote_rows = remote_rows
        self._poll_due_s: dict[str, float] = {}
        """Time at which the rows of each view other than the fleet are fetched again."""
        self._state = state
        self.evaluation = Evaluation(
            alerts.known_alerts, lambda key, began_ms: new_alert_id(mesh, key, began_ms, node)
        )
        self._groups = MatchGroups(self.evaluation, self._place)
        self._delivery = Delivery(alerts, sight, mesh=mesh, name=name, on_sent=self.wake)
        self._starts = RecentStarts(alerts.start_timeouts_s)
        self._view_rows: dict[str, ViewRows] = {}
        self._matchers: dict[str, RuleMatcher] = {}
        self._silences: list[SilenceMatcher] = []
        self._silences_until_ms = 0
        self._muted_causes: dict[str, tuple[str, str | None]] = {}
        """Cause and node of each alert that an operator has acked or silenced, by its id."""
        self._wake = asyncio.Event()
        self._reread_all = True
        """True if every row must be evaluated again."""
        self._absent_since: dict[str, float] = {}
        self._planned_until: dict[str, float] = {}
        self._figures_read_s = 0.0
        self._tasks = Tasks("alerts")
        self._closing = False
        self._leading: set[str] = set()
        """Alerts for which this node was the notifier in the last evaluation."""
        self._ends_from_s = 0.0
        """Time from which this node sends ends again, after it was out of contact."""
        self.apply_spec()

    @property
    def failures(self) -> dict[str, str]:
        """Reasons of failed notifications by alert id, for `qd alerts`."""
        return self._delivery.failures

    # --- news

    def wake(self) -> None:
        """Evaluates soon, because something may have changed."""
        self._wake.set()

    def apply_spec(self) -> None:
        """Takes the alerts of the spec that is now in force."""
        speaks = []
        rules = []
        for alert in self._alerts.spec.values():
            rules.append(
                Rule(alert.name, for_ms(alert) / 1000, reminder_ms(alert), bool(alert.to or alert.run))
            )
            try:
                speaks.append(RuleMatcher(alert, self._mesh))
            except LocatorError as why:
                self._alerts.report_failure(alert.name, f"this version can't read `when`: {why.text}")
        self.evaluation.set_rules(rules)
        now, before = (
            Now(time.monotonic(), wall_ms()),
            {name: one.view for name, one in self._matchers.items()},
        )
        elsewhere = {each.name for each in speaks if before.get(each.name, each.view) != each.view}
        self._groups.forget(elsewhere | (before.keys() - self._alerts.spec.keys()))
        for key in {
            *self.evaluation.matches,
            *(alert.key for alert in self._alerts.known_alerts.all_firing()),
        }:
            if key[0] in elsewhere:  # the rule now uses another view
                self.evaluation.clear(key, now)
        self._matchers = {each.name: each for each in speaks}
        views = {"fleet", *(each.view for each in speaks)}
        self._view_rows = {view: ViewRows(view, speaks) for view in views}
        self._poll_due_s = dict.fromkeys(views - {"fleet"}, 0.0)
        self._reread_all = True
        self.wake()

    def admin_changed(self, state: AdminState) -> None:
        """Takes new silences, acks and forgotten nodes."""
        if (state.silences, state.acks, state.nodes) != (
            self._state.silences,
            self._state.acks,
            self._state.nodes,
        ):
            self._silences_until_ms = 0
            self._reread_all = self._reread_all or state.nodes != self._state.nodes
            self.wake()
        self._state = state

    # --- main loop

    async def run(self) -> None:
        """Evaluates on every change until `close` is called."""
        while not self._closing:
            wait_s = max(0.0, min(FIGURES_EVERY_S, self._next_s() - time.monotonic()))
            slept_s = time.monotonic()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._wake.wait()
            await asyncio.sleep(DEBOUNCE_S)
            self._wake.clear()
            if time.monotonic() - slept_s > wait_s + STALL_S:
                self._leading.clear()
                self._ends_from_s = time.monotonic() + ENDS_WAIT_S
            await self._evaluate()

    async def close(self) -> None:
        """Starts nothing new, and gives running notifications a second."""
        self._closing = True
        self.wake()
        await self._delivery.close()
        await self._tasks.close()

    def _next_s(self) -> float:
        ends_s = self._ends_from_s if self._ends_from_s > time.monotonic() else NEVER
        return min(self.evaluation.next_s, self._delivery.next_s, ends_s, *self._poll_due_s.values())

    async def _evaluate(self) -> None:
        now = Now(time.monotonic(), wall_ms())
        self._read_fleet(now)
        for view, due_s in self._poll_due_s.items():
            if due_s <= now.s:
                self._poll_due_s[view] = NEVER
                self._tasks.spawn(self._poll(view))
        if not self._alerts.is_settled or self._closing:
            return
        leads = {name for name in self._alerts.spec if self._alerts.is_notifier(name)}
        if leads - self._leading:
            await self._alerts.catch_up()
            self.evaluation.next_s = 0.0
        self._leading = leads
        now = Now(time.monotonic(), wall_ms())
        self._update_silences(now)
        if changed := self.evaluation.due_changes(
            now, leads.__contains__, lambda key, match: self._is_silenced(key, match, now), self._is_sure
        ):
            changed = list(await asyncio.gather(*(self._described(alert, now) for alert in changed)))
            await self._alerts.commit(changed)
            for alert in changed:
                self._alerts.emit("alert.firing" if alert.is_firing else "alert.over", alert)
        await self._renew_muted(leads, now)
        await self._note_deaths(leads, now)
        words, others = self.evaluation.due_notifications(
            now,
            leads.__contains__,
            lambda alert: self._is_silenced(alert.key, alert, now),
            self._state.acks,
        )
        if others and leads:
            await self._alerts.commit(others)
        words = [(alert, word) for alert, word in words if word != OVER or self._may_send_end(alert, now)]
        if not self._closing:
            self._delivery.start(words, now.s, self._rank, lambda alert: self._coming(alert, now))

    def _may_send_end(self, alert: Alert, now: Now) -> bool:
        """Returns False while nodes that this one has lost sight of, or did until a moment ago, may send this end."""
        is_own_part = self._sight.is_cut_off and alert.cause != DEAD and self._sees(alert)
        return is_own_part or now.s >= self._ends_from_s

    async def _renew_muted(self, leads: set[str], now: Now) -> None:
        """Begins a new alert where an operator acked or silenced one and the row has another cause now: they can't have
        meant that."""
        muted = self._state.acks.keys() | {hush.alert_id for hush in self._silences}
        causes = {}
        for alert in self._alerts.known_alerts.all_firing():
            match = self.evaluation.matches.get(alert.key)
            if match is None or alert.id not in muted or alert.name not in leads:
                continue
            cause = match.cause, match.node_id
            known = self._muted_causes.get(alert.id, cause)
            died = match.cause == DEAD and not alert.reports_death
            if not (died or (match.cause and cause != known)) or not self._is_sure(match):
                causes[alert.id] = known
                continue
            over, new = self.evaluation.renew(
                alert, now, lambda key, match: self._is_silenced(key, match, now)
            )
            await self._alerts.commit([over, await self._described(new, now)])
            self._alerts.emit("alert.firing", new)
        self._muted_causes = causes

    async def _note_deaths(self, leads: set[str], now: Now) -> None:
        """Updates alerts about nodes that were in trouble and are dead now. Their receivers are notified again."""
        for alert in self._alerts.known_alerts.all_firing():
            match = self.evaluation.matches.get(alert.key)
            if match is None or match.cause != DEAD or alert.name not in leads:
                continue
            if alert.reports_death or not self._is_sure(match):
                continue
            names = [
                receiver.name
                for receiver in self._alerts.contacts.receivers_for(self._alerts.spec[alert.name])
            ]
            again = {"left": names, "word": FIRING} if alert.told_ms is not None else {}
            dead = msgspec.structs.replace(alert, text=match.text, cause=DEAD, state=match.state, **again)
            await self._alerts.commit([await self._described(dead, now)])

    async def _described(self, alert: Alert, now: Now) -> Alert:
        """Returns an alert that begins or ends, with all that its message has to say."""
        if not alert.is_firing:
            matcher = self._matchers.get(alert.name)
            row = self._row_of(alert)
            end = matcher.end_text(alert, row, now.s) if matcher is not None else ""
            return msgspec.structs.replace(alert, end=end[:1024])
        is_own = alert.node_id == self._node_id
        doubtful = alert.cause == CUT_OFF or (self._sight.is_alone and not is_own)
        if alert.cause != DEAD or alert.node_id is None:
            return msgspec.structs.replace(alert, doubtful=doubtful)
        names = set(await self._alerts.last_daemons(alert.node_id))
        names |= {
            self._groups.rows[key].subject for key in self._groups.rows_of(alert.key) if key != alert.key
        }
        return with_daemons(msgspec.structs.replace(alert, doubtful=doubtful), sorted(names))

    def _row_of(self, alert: Alert) -> Any:
        """Returns the present row of an alert, or that of its node if that was dead; None if it has gone."""
        if alert.cause == DEAD:
            return self._view_rows["fleet"].rows.get(alert.node_id or "")
        matcher = self._matchers.get(alert.name)
        view = self._view_rows.get(matcher.view) if matcher is not None else None
        return view.rows.get(alert.row) if view is not None else None

    def _rank(self, name: str) -> tuple[int, int]:
        """Returns the place of an alert among those with one cause: alerts on nodes come first, those on failures last,
        because these don't end when all is well again."""
        matcher = self._matchers.get(name)
        place = {"fleet": 0, "failures": FAILURES}.get(matcher.view if matcher is not None else "", 1)
        return place, list(self._alerts.spec).index(name)

    def _coming(self, alert: Alert, now: Now) -> list[str]:
        """Returns the names of alerts on nodes that will fire within a minute for the cause of this one."""
        found: list[str] = []
        if alert.cause == DAEMON:
            return found
        for key, waiting in self.evaluation.pending.items():
            match, matcher = self.evaluation.matches[key], self._matchers.get(key[0])
            if (
                matcher is not None
                and matcher.view == "fleet"
                and (match.cause, match.node_id) == (alert.cause, alert.node_id)
                and waiting.until_s <= now.s + SOON_S
                and not self._is_silenced(key, match, now)
            ):
                found.append(key[0])
        return found

    # --- causes

    def _place(self, key: AlertKey, match: Match) -> tuple[AlertKey, Match] | None:
        """Returns the alert that a matching row belongs to: its own, that of a dead node, or that of this node's own
        network. None if the row waits for news of a node."""
        fleet, firing = self._view_rows["fleet"].rows, self._alerts.known_alerts.firing_for
        was_notified = any(alert.told_ms is not None for alert in firing(key))
        # a daemon that was in trouble before its node went, which nobody was notified of, as in maintenance
        gone = [match.node_id] if match.cause == DAEMON and not was_notified and not self._sees(match) else []
        known = [fleet[node] for node in match.missing or gone if node in fleet]
        dead = next((row for row in known if row.state == "dead"), None)
        if dead is None and known:
            return None
        own = (key[0], dead.id) if dead is not None and (gone or not firing(key)) else key
        hidden = dead.id in self._sight.verdict.out_of_sight if dead is not None else not self._sees(match)
        if self._sight.is_cut_off and hidden and not firing(own):
            return (key[0], f"{CUT_OFF} {self._node_id}"), self._cut_off_match()
        if dead is None:
            return key, match
        whole = match if own == key else make_match(dead, time.monotonic())
        return own, whole._replace(cause=DEAD if own[1] == dead.id else "")

    def _sees(self, about: Alert | Match) -> bool:
        """Returns True if a match is about a node that is present now."""
        return about.node_id is not None and self._rows.is_present(about.node_id)

    def _is_sure(self, match: Match) -> bool:
        """Returns False while this node has to find out if its own network is the cause of a match."""
        is_seen = self._sees(match)
        if match.cause == DEAD:
            return match.node_id not in self._sight.verdict.unsure and not is_seen
        return is_seen or match.cause == CUT_OFF or self._sight.has_contact(time.monotonic())

    def _cut_off_match(self) -> Match:
        sight = self._sight
        text = (
            f"{self._name} sees only {sight.seen} of {sight.total} nodes, so its own network may be down; "
            f"no answer from {', '.join(sight.missing)}"
        )
        return Match(self._name, self._name, self._node_id, shorten(text, 1000), sight.lasted_s, CUT_OFF)

    def _end_alerts_of_others(self, now: Now) -> None:
        """Ends alerts of other nodes whose rows don't match here: those nodes had lost sight of a part of the mesh."""
        view = self._view_rows["fleet"]
        names = {matcher.name for matcher in view.alerts}
        for alert in self._alerts.known_alerts.all_firing():
            if self._groups.rows_of(alert.key):
                continue
            row = view.rows.get(alert.row) if alert.name in names else None
            if self._sees(alert) if alert.cause == CUT_OFF else row is not None and has_current_state(row):
                self.evaluation.clear(alert.key, now)

    # --- rows

    def _read_fleet(self, now: Now) -> None:
        view = self._view_rows["fleet"]
        moving = bool(view.rechecked) and now.s - self._figures_read_s >= FIGURES_EVERY_S
        rows, gone = self._rows.changes(every_row=self._reread_all, figures=moving)
        fresh, has_died = [], False
        for data in rows:
            row, before = NodeRow(data, now.s), view.rows.get(data["id"])
            has_died |= row.state == "dead" and before is not None and before.state != "dead"
            self._absent_since.pop(row.id, None)
            view.rows[row.id] = row
            fresh.append(row)
        was_cut_off = self._sight.is_cut_off
        if self._sight.update(view.rows.values(), now.s) or has_died:
            self._groups.place_again(now)
            if was_cut_off and not self._sight.is_cut_off:
                self._leading.clear()  # others may have notified meanwhile
        if was_cut_off or self._sight.is_cut_off:
            self._ends_from_s = now.s + ENDS_WAIT_S
        for row in fresh:
            view.put(row, self._groups, now, starting=is_passing(row))
        if not self._sight.is_cut_off:
            self._end_alerts_of_others(now)
        if moving:
            self._figures_read_s = now.s
            view.recheck(self._groups, now)
        self._reread_all = False
        passing = {node for node in self._planned_until if node in view.rows and is_passing(view.rows[node])}
        for node in self._rows.planned | passing:
            self._planned_until[node] = now.s + PLANNED_GRACE_S
        for row in fresh:
            if row.state == "dead" and row.evidence[0] == "left":  # it was shut down, and nobody planned that
                self._planned_until.pop(row.id, None)
        for node in gone:
            self._absent_since.setdefault(node, now.s)
        for node, since_s in list(self._absent_since.items()):
            ended = self._state.nodes.get(node)
            if now.s - since_s >= ABSENT_CLEARED_S or (ended is not None and ended.ended is not None):
                del self._absent_since[node]
                view.rows.pop(node, None)
                for alert in view.alerts:
                    self._groups.clear((alert.name, node), now)

    async def _poll(self, name: str) -> None:
        """Fetches and evaluates the rows of a view other than the fleet."""
        view = self._view_rows[name]
        try:
            rows, silent = await self._remote_rows.rows(name)
            if view is self._view_rows.get(name):
                self._apply_rows(view, rows, silent)
        except QuarterdeckError:
            pass  # the next poll tries again
        finally:
            if name in self._poll_due_s:
                self._poll_due_s[name] = time.monotonic() + POLL_EVERY_S[name]
            self.wake()

    def _apply_rows(self, view: ViewRows, rows: list[Any], silent: set[str]) -> None:
        now, names = Now(time.monotonic(), wall_ms()), {alert.name for alert in view.alerts}
        view.rows.clear()
        for row in rows:
            view.put(row, self._groups, now, starting=self._starts.may_be_well_soon(row, now.s))
        if view.view == "daemons":
            self._starts.forget_except(view.rows)
        if view.view == "meshes":
            return  # a mesh that is no longer listed has not recovered
        for key, match in list(self._groups.rows.items()):
            if key[0] in names and key[1] not in view.rows and self._has_answer(match, silent):
                self._groups.clear(key, now)
        for alert in self._alerts.known_alerts.all_firing():
            is_gone = alert.row not in view.rows and not self._groups.rows_of(alert.key)
            if alert.name in names and is_gone and alert.cause != CUT_OFF and self._has_answer(alert, silent):
                self.evaluation.clear(alert.key, now)

    def _has_answer(self, about: Alert | Match, silent: set[str]) -> bool:
        """Returns True if the node that knows this row has answered, or was forgotten and will never answer."""
        if about.node_id is None:
            return not silent
        ended = self._state.nodes.get(about.node_id)
        forgotten = ended is not None and ended.ended is not None
        return about.node not in silent and (self._rows.is_present(about.node_id) or forgotten)

    # --- silences

    def _update_silences(self, now: Now) -> None:
        if self._silences_until_ms <= now.ms:
            self._silences = active_silences(self._state.silences.values(), now.ms)
            self._silences_until_ms = min((hush.until_ms for hush in self._silences), default=2**53)
        self._planned_until = {node: until for node, until in self._planned_until.items() if until > now.s}

    def _is_silenced(self, key: AlertKey, about: Alert | Match, now: Now) -> bool:
        """Returns True if nobody is to be notified about this alert now."""
        if self.is_planned(about):
            return True
        # the silence of one alert ends with it, so that its end is told
        alert_id = about.id if isinstance(about, Alert) and about.is_firing else None
        return all(
            any(hush.matches(key[0], subject, rows, now.s, alert_id) for hush in self._silences)
            for subject, rows in self._rows_behind(key, about)
        )

    def is_planned(self, about: Alert | Match) -> bool:
        """Returns True if the node that an alert is about is in planned work, or was a moment ago."""
        return about.node_id is not None and about.node_id in self._planned_until

    def silence_of(self, alert: Alert) -> str | None:
        """Returns the locator of the silence that mutes an alert; None if there is none."""
        now_s = time.monotonic()
        behind = self._rows_behind(alert.key, alert)
        return next(
            (
                hush.locator
                for hush in self._silences
                if any(hush.matches(alert.name, subject, rows, now_s, alert.id) for subject, rows in behind)
            ),
            None,
        )

    def _rows_behind(self, key: AlertKey, about: Alert | Match) -> list[tuple[str, dict[str, Any]]]:
        """Returns the subject of each row that an alert is about, with that row and the row of its node."""
        matcher, fleet = self._matchers.get(key[0]), self._view_rows["fleet"].rows
        view = self._view_rows.get(matcher.view) if matcher is not None else None
        found = []
        for each in self._groups.rows_of(key) or [key]:
            match = self._groups.rows.get(each, about)
            rows: dict[str, Any] = {"fleet": fleet.get(match.node_id or about.node_id or "")}
            if view is not None:
                rows[view.view] = view.rows.get(each[1], rows.get(view.view))
            found.append((match.subject, rows))
        return found

    # --- answers

    def pending(self) -> list[dict[str, Any]]:
        """Rows of matches that have not lasted long enough to fire."""
        now_ms, found = wall_ms(), []
        for key, waiting in self.evaluation.pending.items():
            match = self.evaluation.matches[key]
            if self._alerts.is_notifier(key[0]) and not self._alerts.known_alerts.firing_for(key):
                found.append(
                    {
                        "id": waiting.id,
                        "name": key[0],
                        "mesh": self._mesh,
                        "node": match.node,
                        "subject": match.subject,
                        "text": match.text,
                        "state": "pending",
                        "since_ms": max(0, now_ms - waiting.since_ms),
                        "told_at_ms": None,
                        "by": None,
                        "node_id": match.node_id,
                        "to": self._alerts.receivers(key[0]),
                        "count": 1,
                        "reason": None,
                    }
                )
        return found
