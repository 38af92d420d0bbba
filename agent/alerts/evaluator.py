"""Turns the rows of a mesh into alerts, and says of each whether it may be sent now. Pure.

For each capability two nodes of a mesh have an evaluator, so that the standby node also knows how long a row has matched.
Only the notifier writes records and sends. `alert_loop` does the I/O; `tests/sim/alerts` plays histories against this code.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from agent.alerts.alert_record import Alert, AlertKey, KnownAlerts, causes_of, new_alert_id
from agent.alerts.evaluation import NEVER, Evaluation, Now, Rule, described_by
from agent.alerts.event_rows import OUTAGE, is_part_of
from agent.alerts.match_groups import MatchGroups
from agent.alerts.matchers import RuleMatcher, ViewRows, has_current_state, is_passing
from agent.alerts.muting import Muting, RowsBehind
from agent.alerts.partition import MeshSight, Peers
from agent.alerts.row_matches import make_match, troubles_of
from agent.chain.admin.admin_state import AdminState
from agent.core.lists.trouble import CAUSES_MAX, CUT_OFF, DAEMON, DEAD, PAUSED, Trouble, death
from agent.core.safe_text import shorten
from agent.spec.alert_rules import AlertRule, for_ms
from agent.views.fleet import NodeRow
from agent.views.registry import LocatorError
from discovery.identity import id_text
from discovery.wording import some_names

FIGURES_EVERY_S = 5.0
"""Seconds between evaluations of conditions on figures and ages, which change without news."""
ABSENT_CLEARED_S = 60.0
"""Seconds after which a row that no node has any more clears its alerts. Dead nodes keep their rows."""
ENDS_WAIT_S = 10.0
"""Seconds after this node was out of contact in which it sends no ends: others may still be sending them in its place."""
SOON_S = 70.0
"""Seconds within which a pending match has to fire to replace the alerts that say less about its cause."""
GREET_BEFORE_S = 3.0
"""Seconds before an alert about a missing node fires in which that node is greeted: the network may be back."""
FIRST_CONTACT_MS = 120_000
"""Milliseconds after the first contact was added in which a first look at a view shows what was wrong before."""
OUTAGE_KNOWN_S = 15.0
"""Seconds after the wait for the last host by which the outage of all hosts has become an alert."""
OTHER_TROUBLE_S = 60.0
"""Seconds for which another trouble of a row has to last before it replaces an alert."""
TITLE_NAMES_CHARS = 70
"""Length of a title with the names of missing nodes, which leaves room for `over: `."""


class Seat(NamedTuple):
    """Describes the node that evaluates."""

    mesh: str
    node: int
    name: str
    is_host: bool = True
    """False for a console or workstation."""
    settled_at: float = 0.0
    """Time from which nodes that were not seen since this node's start may be reported."""


class Evaluator:
    """Holds the rows and matches of one node. `start_timeouts_s`: time that each daemon of the spec has to start."""

    def __init__(
        self, seat: Seat, known_alerts: KnownAlerts, peers: Peers, start_timeouts_s: Mapping[str, float]
    ) -> None:
        self._seat = seat
        self._node_id = id_text(seat.node)
        self._peers = peers
        self.known_alerts = known_alerts
        self.sight = MeshSight(peers, seat.settled_at, is_host=seat.is_host)
        self.muting = Muting()
        self.evaluation = Evaluation(
            known_alerts, lambda key, began_ms: new_alert_id(seat.mesh, key, began_ms, seat.node)
        )
        self._groups = MatchGroups(self.evaluation, self._place)
        self._start_timeouts_s = start_timeouts_s
        self.rules: dict[str, AlertRule] = {}
        self.state = AdminState()
        self.views: dict[str, ViewRows] = {}
        self._matchers: dict[str, RuleMatcher] = {}
        self._first_read_ms: dict[str, int] = {}
        """Time at which each view was first read for the present rules."""
        self._muted_causes: dict[str, tuple[str, str | None]] = {}
        """Cause and node of each alert that an operator has acked or silenced, by its id."""
        self._absent_since: dict[str, float] = {}
        self._figures_read_s = 0.0
        self._ends_from_s = 0.0
        self.wants_every_row = True
        """True if the next `put_fleet` needs unchanged rows, too."""

    # --- news

    def set_rules(self, rules: Iterable[AlertRule], now: Now) -> dict[str, str]:
        """Takes the rules that are now in force. Returns why a rule can't be evaluated, by its name."""
        self.rules = {rule.name: rule for rule in rules}
        matchers, unreadable = [], {}
        for rule in self.rules.values():
            try:
                matchers.append(RuleMatcher(rule, self._seat.mesh))
            except LocatorError as why:
                unreadable[rule.name] = f"this version can't read `when`: {why.text}"
        self.evaluation.set_rules(Rule(rule.name, for_ms(rule) / 1000) for rule in self.rules.values())
        before = {name: one.view for name, one in self._matchers.items()}
        elsewhere = {each.name for each in matchers if before.get(each.name, each.view) != each.view}
        self._groups.forget(elsewhere | (before.keys() - self.rules.keys()))
        for key in {*self.evaluation.matches, *(alert.key for alert in self.known_alerts.all_firing())}:
            if key[0] in elsewhere:  # the rule now uses another view
                self.evaluation.clear(key, now)
        self._matchers = {each.name: each for each in matchers}
        self.views = {
            view: ViewRows(view, matchers, self._start_timeouts_s)
            for view in {"fleet", *(each.view for each in matchers)}
        }
        self._first_read_ms.clear()
        self.wants_every_row = True
        return unreadable

    def set_admin_state(self, state: AdminState) -> None:
        """Takes new silences, acks and forgotten nodes."""
        self.muting.set_silences(state.silences.values())
        self.wants_every_row |= state.nodes != self.state.nodes
        self.state = state

    def note_absence(self, now: Now) -> None:
        """Notes that this node was out of contact until now, so that another one may have notified in its place."""
        self._ends_from_s = now.s + ENDS_WAIT_S

    # --- rows

    @property
    def _fleet(self) -> dict[str, NodeRow]:
        return self.views["fleet"].rows

    def wants_figures(self, now: Now) -> bool:
        """Returns True if the next `put_fleet` needs the rows of all present nodes, for their figures."""
        return bool(self.views["fleet"].rechecked) and now.s - self._figures_read_s >= FIGURES_EVERY_S

    def put_fleet(
        self, rows: Iterable[Mapping[str, Any]], gone: Iterable[str], planned: set[str], now: Now
    ) -> bool:
        """Evaluates the changed rows of the fleet. Returns True if nodes are back that may have notified meanwhile.

        `gone`: ids of the nodes that have no row any more. `planned`: those of the nodes in planned work.
        """
        view, fresh, has_died, has_returned = self.views["fleet"], [], False, False
        for data in rows:
            row, before = NodeRow(data, now.s), view.rows.get(data["id"])
            if before is not None:
                has_died |= row.state == "dead" and before.state != "dead"
                has_returned |= row.present and _is_silent(before)
            self._absent_since.pop(row.id, None)
            view.rows[row.id] = row
            fresh.append(row)
        was_cut_off = self.sight.is_cut_off
        if self.sight.update(view.rows.values(), now.s) or has_died:
            self._groups.place_again(now)
        if was_cut_off or self.sight.is_cut_off:
            self.note_absence(now)
        for row in fresh:
            view.put(row, self._groups, now, starting=is_passing(row))
        if not self.sight.is_cut_off:
            self._end_alerts_of_others(now)
        if self.wants_figures(now):
            self._figures_read_s = now.s
            view.recheck(self._groups, now)
        self.wants_every_row = False
        self._first_read_ms.setdefault("fleet", now.ms)
        self.muting.set_planned(planned, view.rows, fresh, now)
        self._drop_absent(gone, now)
        return has_returned or (was_cut_off and not self.sight.is_cut_off)

    def _drop_absent(self, gone: Iterable[str], now: Now) -> None:
        for node in gone:
            self._absent_since.setdefault(node, now.s)
        for node, since_s in list(self._absent_since.items()):
            if now.s - since_s >= ABSENT_CLEARED_S or self._is_forgotten(node):
                del self._absent_since[node]
                self._fleet.pop(node, None)
                for alert in self.views["fleet"].alerts:
                    self._groups.clear((alert.name, node), now)
                    self.evaluation.clear((alert.name, node), now)

    def put_rows(self, view: ViewRows, rows: Iterable[Any], silent: Collection[str], now: Now) -> None:
        """Evaluates all rows of a view other than the fleet. `silent`: names of the nodes that didn't answer."""
        names = {alert.name for alert in view.alerts}
        view.put_all(rows, self._groups, now)
        self._first_read_ms.setdefault(view.view, now.ms)
        if view.view == "meshes":
            return  # a mesh that is no longer listed has not recovered
        for key, match in list(self._groups.rows.items()):
            if key[0] in names and key[1] not in view.rows and self._has_answer(match, silent):
                self._groups.clear(key, now)
        for alert in self.known_alerts.all_firing():
            is_gone = alert.row not in view.rows and not self._groups.rows_of(alert.key)
            if alert.name in names and is_gone and alert.cause != CUT_OFF and self._has_answer(alert, silent):
                self.evaluation.clear(alert.key, now)

    def _has_answer(self, about: Alert | Trouble, silent: Collection[str]) -> bool:
        """Returns True if the node that knows this row has answered, or was forgotten and will never answer."""
        if about.node_id is None:
            return not silent
        return about.node not in silent and (self._sees(about) or self._is_forgotten(about.node_id))

    def _is_forgotten(self, node_id: str) -> bool:
        known = self.state.nodes.get(node_id)
        return known is not None and known.ended is not None

    # --- alerts

    def due_changes(self, leads: Container[str], now: Now) -> list[Alert]:
        """Returns the alerts of the rules in `leads` that begin or end now. The caller must put them into
        the known alerts."""
        self.muting.expire(now)
        if not self.may_notify:
            self.evaluation.next_s = 0.0
            return []
        changed = self.evaluation.due_changes(
            now,
            leads.__contains__,
            lambda key, match: self._is_muted(key, match, now),
            lambda match: self._is_sure(match, now),
            self._may_last,
        )
        changed = [self._begun(a) if a.is_firing or a.is_event else self._ended(a, now) for a in changed]
        return changed + self._changed_causes(leads, now)

    def _may_last(self, alert: Alert) -> bool:
        """Returns True if a row that no longer matches proves no recovery: its node has gone since, or a drain has stopped
        the service."""
        if alert.cause == CUT_OFF:  # other nodes may have come, so that this one sees half of them again
            missed = self._missed_by(alert)
            return bool(missed) and not any(row.present for row in missed)
        if not alert.owed or alert.node_id not in self._fleet:
            return False
        if not self.is_in_sight(alert):
            return not self._is_forgotten(alert.node_id)
        return alert.cause == DAEMON and self.muting.is_planned(alert.node_id)

    @property
    def may_notify(self) -> bool:
        """False on a console or workstation that sees no host."""
        return self._seat.is_host or (self.sight.hosts_seen > 0 and not self.sight.is_cut_off)

    def next_s(self, now: Now) -> float:
        """Returns the time at which something is due without any news."""
        ends_s = self._ends_from_s if self._ends_from_s > now.s else NEVER
        return min(self.evaluation.next_s if self.may_notify else NEVER, ends_s)

    def _changed_causes(self, leads: Container[str], now: Now) -> list[Alert]:
        """Returns the changes of alerts whose row still matches, but for another cause. One about a dead node ends when
        that is back. One that an operator has muted makes way for a new one: they can't have meant that. So does one
        that its trouble `replaces`."""
        muted = self.state.acks.keys() | {hush.alert_id for hush in self.muting.silences}
        changed, causes = [], {}
        for alert in self.known_alerts.all_firing():
            match = self.evaluation.matches.get(alert.key)
            if match is None or alert.name not in leads:
                continue
            cause = match.cause, match.node_id
            known = self._muted_causes.get(alert.id, cause)
            is_other = alert.state in match.replaces and match.since_s >= OTHER_TROUBLE_S
            is_other |= alert.id in muted and bool(match.cause) and cause != known
            if alert.cause == DEAD and match.cause != DEAD and self._sees(alert):
                changed.append(self._ended(replace(alert, over_ms=now.ms), now))
            elif is_other and self._is_sure(match, now):
                over, new = self.evaluation.renew(alert, now, lambda k, m: self._is_muted(k, m, now))
                changed += [over, self._begun(new)]
            elif alert.id in muted:
                causes[alert.id] = known
        self._muted_causes = causes
        return changed

    def _begun(self, alert: Alert) -> Alert:
        """Returns an alert that begins, with the doubts about it."""
        if alert.cause != DEAD or alert.node_id is None:
            is_alone = self.sight.hosts_seen <= 1 and not alert.is_event and not self._sees(alert)
            return replace(alert, doubtful=alert.cause == CUT_OFF or is_alone)
        row = self._fleet.get(alert.node_id)
        paused = {match.text for match in self._groups.rows.values() if match.cause == PAUSED}
        return replace(
            alert,
            doubtful=row is not None and _is_silent(row),
            process_ms=self._peers.started_ms(alert.node_id),
            details=[*alert.details, *sorted(paused)[:1]],
        )

    def _ended(self, alert: Alert, now: Now) -> Alert:
        """Returns an alert that ends, with the sentence about that."""
        matcher = self._matchers.get(alert.name)
        if matcher is None:
            return alert
        return replace(alert, end=matcher.end_text(alert, self.row_of(alert), now.s)[:1024])

    def row_of(self, alert: Alert) -> Any:
        """Returns the present row of an alert, or that of its node if that was dead; None if it has gone."""
        if alert.cause == DEAD:
            return self._fleet.get(alert.node_id or "")
        matcher = self._matchers.get(alert.name)
        return self.views[matcher.view].rows.get(alert.row) if matcher is not None else None

    def daemons_behind(self, alert: Alert) -> set[str]:
        """Returns the names of the daemons whose rows belong to an alert about a dead node."""
        matcher = self._matchers.get(alert.name)
        keys = self._groups.rows_of(alert.key) if matcher is not None and matcher.view != "checks" else ()
        return {self._groups.rows[key].subject for key in keys if key != alert.key}

    # --- causes

    def _place(self, key: AlertKey, match: Trouble, now: Now) -> tuple[AlertKey, Trouble] | None:
        """Returns the alert that a matching row belongs to: its own, that of a dead node, or that of this node's own
        network. None if the row waits for news of a node, is a known boot, or is about this console or workstation."""
        if not self._seat.is_host and match.node_id == self._node_id:
            return None
        if match.is_event:
            outage = self.known_alerts.latest((key[0], OUTAGE)) if key[1] != OUTAGE else None
            return None if outage is not None and is_part_of(outage, match, now.ms) else (key, match)
        fleet, firing = self._fleet, self.known_alerts.firing_for
        is_owed = any(alert.owed for alert in firing(key))
        # a daemon that was in trouble before its node went, which nobody has to hear of, as in maintenance
        gone = [match.node_id] if match.cause == DAEMON and not is_owed and not self._sees(match) else []
        known = [fleet[node] for node in match.missing or gone if node in fleet]
        dead = next((row for row in known if row.state == "dead"), None)
        if dead is None and known:
            return None
        own = (key[0], dead.id) if dead is not None and (gone or not firing(key)) else key
        if dead is not None and key[1] == dead.id and not all(alert.reports_death for alert in firing(key)):
            own = key[0], death(dead.id)  # the alert about its earlier trouble lasts
        hidden = dead.id in self.sight.verdict.out_of_sight if dead is not None else not self._sees(match)
        if self.sight.is_cut_off and hidden and not firing(own) and self._seat.is_host:
            return (key[0], f"{CUT_OFF} {self._node_id}"), self._cut_off_match()
        if dead is None and match.group:
            return (key[0], match.group), match
        if dead is None:
            return key, self._blamed_on_deaths(match) if match.cause == PAUSED else match
        whole = match if own == key else make_match(dead, troubles_of(dead, now.s)[0], now.s)
        return own, whole._replace(cause=DEAD if own[1] in (dead.id, death(dead.id)) else "")

    def _blamed_on_deaths(self, pause: Trouble) -> Trouble:
        """Returns the match of a paused job with the dead hosts as its causes, if built-in alerts are in force."""
        dead = [row.id for row in self._fleet.values() if row.state == "dead" and row.is_host]
        if not dead or not any(rule.builtin for rule in self.rules.values()):
            return pause
        return pause._replace(causes=tuple(map(death, dead[:CAUSES_MAX])))

    def _sees(self, about: Alert | Trouble) -> bool:
        """Returns True if a match is about a node that is present now."""
        return about.node_id is not None and self._peers.is_present(about.node_id)

    def _is_sure(self, match: Trouble, now: Now) -> bool:
        """Returns False while this node has to find out if its own network is the cause of a match."""
        is_seen = self._sees(match)
        if match.cause == DEAD:
            return match.node_id not in self.sight.verdict.unsure and not is_seen
        if is_seen or match.is_event or match.cause == CUT_OFF:
            return True
        return self.sight.has_contact(now.s)

    def _cut_off_match(self) -> Trouble:
        sight, name = self.sight, self._seat.name
        names = list(sight.missing.values())
        text = (
            f"{name} sees only {sight.seen} of {sight.total} nodes, so its own network may be down; "
            f"no answer from {', '.join(names)}"
        )
        titles = (f"{name} lost contact to {some_names(names, most)}" for most in range(8, 0, -1))
        title = next((each for each in titles if len(each) <= TITLE_NAMES_CHARS), f"{name} lost contact")
        match = Trouble(
            name, name, self._node_id, since_ms=sight.lasted_s * 1000, text=shorten(text, 1000), cause=CUT_OFF
        )
        return match._replace(title=title, causes=tuple(map(death, sight.missing))[:CAUSES_MAX])

    def _missed_by(self, alert: Alert) -> list[NodeRow]:
        """Returns the rows of the nodes of which an alert says that they don't answer."""
        if alert.cause == CUT_OFF:
            missed = set(alert.causes)
            return [row for row in self._fleet.values() if death(row.id) in missed]
        row = self._fleet.get(alert.node_id or "") if alert.cause == DEAD else None
        return [] if row is None else [row]

    def _end_alerts_of_others(self, now: Now) -> None:
        """Ends alerts of other nodes whose rows don't match here: those nodes had lost sight of a part of the mesh."""
        names = {matcher.name for matcher in self.views["fleet"].alerts}
        for alert in self.known_alerts.all_firing():
            if self._groups.rows_of(alert.key):
                continue
            if alert.cause == CUT_OFF:
                is_over = self._has_contact_again(alert, now)
            else:
                node = (alert.node_id or "") if alert.cause == DEAD else alert.row
                row = self._fleet.get(node) if alert.name in names else None
                is_over = row is not None and has_current_state(row)
                if (
                    row is not None and is_over and alert.cause != DEAD
                ):  # its figure may be near the threshold
                    self.views["fleet"].put(row, self._groups, now)
                    continue
            if is_over:
                self.evaluation.clear(alert.key, now)

    def _has_contact_again(self, alert: Alert, now: Now) -> bool:
        """Returns True if the node that had lost contact has answered since one of those that it missed is back. It may
        have gone itself, and still count as present."""
        node, missed = alert.node_id or "", self._missed_by(alert)
        if not self._sees(alert) and not self._is_forgotten(node):
            return False
        answered_s = self._peers.answered_at(node) if self._sees(alert) else now.s
        returns_s = [now.s - (row.since_ms(now.s) or 0.0) / 1000 for row in missed if row.present]
        return not missed or any(answered_s >= at_s for at_s in returns_s)

    def to_greet(self, leads: Container[str], now: Now) -> tuple[set[str], float]:
        """Returns the ids of the missing nodes that are about to be reported, and the time at which the next ones are."""
        nodes, next_s = set[str](), NEVER
        for key, waiting in self.evaluation.pending.items():
            match, from_s = self.evaluation.matches[key], waiting.until_s - GREET_BEFORE_S
            if match.cause not in (DEAD, CUT_OFF) or key[0] not in leads or waiting.until_s < now.s:
                continue
            if from_s > now.s:
                next_s = min(next_s, from_s)
            else:
                nodes.update(self.sight.missing if match.cause == CUT_OFF else [match.node_id or ""])
        return nodes, next_s

    # --- questions of `notices`

    def rank(self, name: str) -> int:
        """Returns the place of a rule among those that match one cause. The first one notifies."""
        matcher = self._matchers.get(name)
        return 1 if matcher is None else matcher.rank

    def as_of_now(self, alert: Alert) -> Alert:
        """Returns an alert with the words and causes of its row, if it was muted so far or has other causes by now."""
        match = self.evaluation.matches.get(alert.key) if alert.is_firing else None
        if match is None or match.missing or alert.cause == DEAD:
            return alert
        is_same = alert.owed and causes_of(match) == causes_of(alert)
        if alert.cause == CUT_OFF:
            is_same = list(match.causes) == alert.causes
        return alert if is_same else replace(alert, **described_by(match))

    def lag_ms(self, alert: Alert) -> int:
        """Returns `Trouble.lag_ms` of an alert's row."""
        match = self.evaluation.matches.get(alert.key)
        return 0 if match is None else match.lag_ms

    def coming(self, alert: Alert, now: Now) -> list[str]:
        """Returns the names of rules that say more about the causes of an alert, and will soon fire for them."""
        causes, rank = causes_of(alert), self.rank(alert.name)
        return [
            key[0]
            for key, waiting in self.evaluation.pending.items()
            if waiting.until_s <= now.s + SOON_S
            and self.rank(key[0]) < rank
            and causes & causes_of(match := self.evaluation.matches[key])
            and not self._is_muted(key, match, now)
        ]

    def missed_nodes(self, alert: Alert) -> list[str]:
        """Returns the ids of the nodes whose answer would show that a doubtful alert isn't true any more."""
        missed = self._missed_by(alert) if alert.doubtful and alert.is_firing else []
        return [row.id for row in missed if not self._peers.is_present(row.id)]

    def may_begin(self, alert: Alert) -> bool:
        """Returns False for an alert that fires, but is known here to be over or may not be sent from here."""
        if not self._seat.is_host and (alert.node_id == self._node_id or alert.cause == CUT_OFF):
            return False
        if alert.cause == CUT_OFF:
            return self.sight.is_cut_off and bool(self._groups.rows_of(alert.key) or self._sees(alert))
        if alert.cause == DEAD:
            return not self._sees(alert) and alert.node_id not in self.sight.verdict.unsure
        return (alert.name, death(alert.row)) not in self.evaluation.matches

    def is_confirmed(self, alert: Alert) -> bool:
        """Returns True if an alert fires, and this node sees its cause."""
        is_matched = alert.is_firing and alert.key in self.evaluation.matches
        return is_matched and self.may_begin(alert) and self.is_in_sight(alert)

    def is_in_sight(self, alert: Alert) -> bool:
        """Returns False for an alert about a missing node, unless it reports that: nobody knows how things are there."""
        return alert.node_id is None or alert.cause == DEAD or self._sees(alert)

    def has_happened(self, alert: Alert) -> bool:
        """Returns False for an alert that is over, and may have been no more than the network of the node that saw it."""
        if not alert.doubtful or alert.cause != DEAD or alert.process_ms is None:
            return not alert.doubtful
        return self._peers.started_ms(alert.node_id or "") not in (None, alert.process_ms)

    def may_be_outage(self, alert: Alert, now: Now) -> bool:
        """Returns True for a death from before this node's start, while the message about an outage of all hosts, which
        would cover it, may still come."""
        is_earlier = alert.cause == DEAD and alert.began_ms < (self._peers.started_ms(self._node_id) or 0)
        return is_earlier and self.sight.is_after_outage(now.s - OUTAGE_KNOWN_S)

    def may_end(self, alert: Alert, now: Now) -> bool:
        """Returns False while nodes that this one has lost sight of, or did until a moment ago, may send this end."""
        is_own = alert.cause not in (DEAD, CUT_OFF) or alert.by == self._seat.name
        is_own_part = self.sight.is_cut_off and is_own and self._sees(alert)
        return is_own_part or now.s >= self._ends_from_s

    def was_wrong_before(self, alert: Alert) -> bool:
        """Returns True if an alert's row matched already when the first contact was added."""
        rule, matcher = self.rules[alert.name], self._matchers.get(alert.name)
        read_ms = self._first_read_ms.get(matcher.view) if matcher is not None and rule.builtin else None
        return read_ms is not None and alert.began_ms <= read_ms <= rule.since_ms + FIRST_CONTACT_MS

    # --- silences

    def is_muted(self, alert: Alert, now: Now) -> bool:
        """Returns True if nobody is to be notified about this alert now."""
        return self._is_muted(alert.key, alert, now)

    def is_planned(self, name: str, node_id: str | None) -> bool:
        """Returns True if planned work on a node mutes its alerts of the rule `name`."""
        is_check = name in self._matchers and self._matchers[name].view == "checks"
        return self.muting.is_planned(node_id) or (is_check and self.muting.has_turn(node_id))

    def _is_muted(self, key: AlertKey, about: Alert | Trouble, now: Now) -> bool:
        if self.is_planned(key[0], about.node_id):
            return True
        # the silence of one alert ends with it, so that its end is told
        alert_id = about.id if isinstance(about, Alert) and about.is_firing else None
        return bool(self.muting.silences) and self.muting.is_silenced(
            key[0], self._rows_behind(key, about), alert_id, now.s
        )

    def silence_of(self, alert: Alert, now_s: float) -> str | None:
        """Returns the locator of the silence that mutes an alert; None if there is none."""
        return self.muting.locator_of(alert.name, self._rows_behind(alert.key, alert), alert.id, now_s)

    def _rows_behind(self, key: AlertKey, about: Alert | Trouble) -> RowsBehind:
        matcher = self._matchers.get(key[0])
        view = self.views.get(matcher.view) if matcher is not None else None
        found = []
        for each in self._groups.rows_of(key) or [key]:
            match = self._groups.rows.get(each, about)
            rows: dict[str, Any] = {"fleet": self._fleet.get(match.node_id or about.node_id or "")}
            if view is not None:
                rows[view.view] = view.rows.get(each[1], rows.get(view.view))
            found.append((match.subject, rows))
        return found


def _is_silent(row: NodeRow) -> bool:
    """Returns True for a node that is dead by the sole evidence that it doesn't answer."""
    return row.state == "dead" and row.evidence[0] == "silent"
