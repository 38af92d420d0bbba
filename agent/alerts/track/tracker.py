"""Feeds rows through evaluation, grouping and silencing, and tracks the resulting alerts. Pure.

The notifier and its standby both run a tracker, so that pending timers survive a failover. Only the notifier writes
records and sends. `wiring.alert_loop` does the I/O.
"""

import logging
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from agent.alerts.collect.view_row import ViewRow, WholeList
from agent.alerts.evaluate.matchers import DEFAULT_RANK, RuleMatcher, has_current_state, is_joining_or_leaving
from agent.alerts.evaluate.view_rows import ViewRows
from agent.alerts.group.inhibitor import Inhibitor, LocalNode, is_silent
from agent.alerts.group.match_groups import MatchGroups
from agent.alerts.group.partition import Peers
from agent.alerts.records import holds
from agent.alerts.records.alert_record import (
    LISTED_MAX,
    Alert,
    AlertKey,
    KnownAlerts,
    causes_of,
    new_alert_id,
)
from agent.alerts.records.holds import Hold
from agent.alerts.records.moment import NEVER, Now
from agent.alerts.silence.muting import Muting
from agent.alerts.silence.windows import Windows
from agent.alerts.track.alert_mutes import AlertMutes
from agent.alerts.track.floods import Floods
from agent.alerts.track.missed_failures import MissedFailures
from agent.alerts.track.resolver import Resolver
from agent.alerts.track.spec_changes import SpecChanges
from agent.alerts.track.timers import FIRING_MAX, FLAPS, AlertTimers, PendingMatch, Rule, described_by
from agent.alerts.track.worsening import Worsening
from agent.chain.admin.admin_state import AdminState
from agent.protocol.api.lists import Row
from agent.protocol.lists import LISTS
from agent.protocol.lists.problem import CUT_OFF, DAEMON, DEAD, MESH_LOST, PAUSED, Problem, host_down_key
from agent.spec.alert_rules import AlertRule, for_ms
from agent.spec.spec_file import FleetSpec
from agent.views.fleet.node_row import NodeRow
from agent.views.registry import LocatorError
from discovery.identity import id_text
from discovery.wording import span_text

logger = logging.getLogger(__name__)


METRICS_EVERY_S = 5.0
"""Interval for re-evaluating conditions on metrics and ages, which change without a gossip update."""
ABSENT_CLEARED_S = 60.0
"""Time after a node's row disappears until its alerts are cleared. Dead nodes keep their rows."""
RESOLVE_DELAY_S = 10.0
"""Delay of resolved notifications after this node reconnects, because another notifier may be sending them."""
SOON_S = 70.0
"""A pending match that fires within this time suppresses less informative alerts about the same cause."""
PROBE_BEFORE_S = 3.0
"""How long before a host-down alert fires the host is probed, in case the network has recovered."""
FIRST_CONTACT_MS = 120_000
"""Time after the first contact is added in which problems found by a view's first poll count as pre-existing."""


class AlertTracker:
    """Turns rows into alert records. `start_timeouts_s` has each daemon's start timeout, by name."""

    def __init__(
        self,
        local_node: LocalNode,
        known_alerts: KnownAlerts,
        peers: Peers,
        start_timeouts_s: Mapping[str, float],
    ) -> None:
        self._local_node = local_node
        self._node_id = id_text(local_node.node)
        self._peers = peers
        self.known_alerts = known_alerts
        self.inhibitor = Inhibitor(
            local_node,
            known_alerts,
            peers,
            lambda: self._fleet,
            lambda: any(r.builtin for r in self.rules.values()),
        )
        self.partition = self.inhibitor.partition
        self._is_present = self.inhibitor.is_present
        self.has_wrong_clock = False
        self.muting = Muting(self._find_host)
        self.timers = AlertTimers(
            known_alerts, lambda key, began_ms: new_alert_id(local_node.mesh, key, began_ms, local_node.node)
        )
        self._groups = MatchGroups(self.timers, self.inhibitor.place)
        self._floods = Floods(self._groups, self.timers)
        self.resolver = Resolver(known_alerts, self._groups, self.inhibitor, self._is_forgotten)
        self._start_timeouts_s = start_timeouts_s
        self.rules: dict[str, AlertRule] = {}
        self.former: dict[str, AlertRule] = {}
        """Rules that were removed from the spec, but whose resolved notifications this node must still send."""
        self.state = AdminState()
        self.views: dict[str, ViewRows[Any]] = {}
        """The rows of each view, by its name. Each view has a row type of its own."""
        self._matchers: dict[str, RuleMatcher] = {}
        self._first_read_ms: dict[str, int] = {}
        """Time at which each view was first read for the present rules."""
        self.mutes = AlertMutes(
            self.muting,
            self._groups,
            self.timers,
            matchers=lambda: self._matchers,
            views=lambda: self.views,
            read_views=self._first_read_ms,
        )
        self._muted_causes: dict[str, tuple[str, str | None]] = {}
        """Cause and node of each alert that an operator has acked or silenced, by its id."""
        self._absent_since: dict[str, float] = {}
        self.spec_changes = SpecChanges()
        self._missed_failures = MissedFailures(known_alerts, self._groups)
        self._worsening = Worsening(known_alerts)
        self._metrics_read_s = 0.0
        self._resolve_from_s = 0.0
        self.wants_every_row = True
        """True if the next `put_fleet` needs unchanged rows, too."""

    # --- configuration

    def set_rules(self, rules: Iterable[AlertRule], now: Now) -> dict[str, str]:
        """Replaces the active rules. Returns an error message for each rule that can't be parsed, by rule name."""
        self.rules = {rule.name: rule for rule in rules}
        matchers = []
        unreadable = {}
        for rule in self.rules.values():
            try:
                matchers.append(RuleMatcher(rule, self._local_node.mesh, now, self._find_host))
            except LocatorError as error:
                unreadable[rule.name] = f"this version can't read `when`: {error.text}"
        self.timers.set_rules(Rule(rule.name, for_ms(rule) / 1000) for rule in self.rules.values())
        self._drop_matches_of_obsolete_rules(matchers, now)
        previous_matchers = self._matchers
        self._matchers = {each.name: each for each in matchers}
        self.resolver.rules_changed(previous_matchers, self._matchers)
        previous_views = self.views
        self.views = {
            view: ViewRows(view, matchers, self._start_timeouts_s)
            for view in {"fleet", *(each.view for each in matchers)}
        }
        # The fleet goes first, because the other views' conditions may need the tags of hosts.
        for name in sorted(self.views.keys() & previous_views.keys(), key=lambda name: name != "fleet"):
            self.views[name].take_over(previous_views[name], self._groups, now)
        self._first_read_ms.clear()
        self.wants_every_row = True
        return unreadable

    def _drop_matches_of_obsolete_rules(self, matchers: Sequence[RuleMatcher], now: Now) -> None:
        """Forgets the matching rows of each rule that was removed, or that queries another view in the new `matchers`."""
        previous_views = {name: previous.view for name, previous in self._matchers.items()}
        moved_rules = {
            each.name for each in matchers if previous_views.get(each.name, each.view) != each.view
        }
        self._groups.forget(moved_rules | (previous_views.keys() - self.rules.keys()))
        for key in {*self.timers.matches, *(alert.key for alert in self.known_alerts.all_firing())}:
            if key[0] in moved_rules:  # the rule now uses another view
                self.timers.clear(key, now)

    def set_spec(self, spec: FleetSpec, now: Now) -> None:
        """Applies the parts of a spec that aren't rules: the maintenance windows, and what is monitored."""
        self.spec_changes.note(spec, now)
        self.muting.windows = Windows(spec.silence)
        self.muting.windows.update(now.ms)

    def set_admin_state(self, state: AdminState) -> None:
        """Applies the current silences, acknowledgements and forgotten nodes."""
        self.muting.set_silences(state.silences.values())
        self.wants_every_row |= state.nodes != self.state.nodes
        self.state = state

    def note_absence(self, now: Now) -> None:
        """Delays resolved notifications, because this node was disconnected and another node may have sent them."""
        self._resolve_from_s = now.s + RESOLVE_DELAY_S

    # --- rows

    @property
    def _fleet(self) -> dict[str, NodeRow]:
        return self.views["fleet"].rows

    def _find_host(self, node_id: str) -> NodeRow | None:
        return self._fleet.get(node_id)

    def wants_metrics(self, now: Now) -> bool:
        """Returns True if rules on metrics are due for evaluation, so `put_fleet` needs the rows of all online nodes."""
        return bool(self.views["fleet"].rechecked) and now.s - self._metrics_read_s >= METRICS_EVERY_S

    def put_fleet(self, rows: Iterable[Row], gone: Iterable[str], planned: set[str], now: Now) -> bool:
        """Evaluates the alert rules on changed node rows. Returns True if unreachable nodes have reconnected.

        Such nodes may have sent notifications while they were disconnected. `gone` has the ids of the nodes that no
        longer have a row, and `planned` the ids of the nodes that are being drained, maintained or updated.
        """
        view: ViewRows[NodeRow] = self.views["fleet"]
        changed_rows, has_died, has_returned = self._store_node_rows(rows, now)
        was_cut_off = self.partition.is_cut_off
        has_partition_changed = self.partition.update(view.rows.values(), now.s)
        if has_partition_changed or has_died:
            # Matches with a common cause share one alert. A partition or a death changes the causes, so regroup.
            self._groups.place_again(now)
        # During and just after a partition, the other side may have sent the resolved notifications. Nodes return one
        # by one, and that side's notifier may be the last.
        is_rejoining = has_returned and any(map(is_silent, self._fleet.values()))
        if was_cut_off or self.partition.is_cut_off or is_rejoining:
            self.note_absence(now)
        for row in changed_rows:
            view.put(row, self._groups, now, starting=is_joining_or_leaving(row))
        if not self.partition.is_cut_off:
            self._clear_stale_alerts_of_other_notifiers(now)
        if self.wants_metrics(now):
            self._metrics_read_s = now.s
            view.recheck(self._groups, now)
        self.wants_every_row = False
        self._first_read_ms.setdefault("fleet", now.ms)
        self.muting.set_planned(planned, view.rows, changed_rows, now)
        self._drop_absent(gone, now)
        has_partition_healed = was_cut_off and not self.partition.is_cut_off
        return has_returned or has_partition_healed

    def _store_node_rows(self, rows: Iterable[Row], now: Now) -> tuple[list[NodeRow], bool, bool]:
        """Stores node rows. Returns the rows, whether any node has just died, and whether an unreachable node is back."""
        stored_rows = []
        has_died = False
        has_returned = False
        for data in rows:
            row = NodeRow(data, now.s)
            previous_row = self._fleet.get(row.id)
            if previous_row is not None:
                has_died |= row.state == "dead" and previous_row.state != "dead"
                has_returned |= row.present and is_silent(previous_row)
            self._absent_since.pop(row.id, None)
            self._fleet[row.id] = row
            stored_rows.append(row)
        return stored_rows, has_died, has_returned

    def _drop_absent(self, gone: Iterable[str], now: Now) -> None:
        for node in gone:
            self._absent_since.setdefault(node, now.s)
        for node, since_s in list(self._absent_since.items()):
            if now.s - since_s >= ABSENT_CLEARED_S or self._is_forgotten(node):
                del self._absent_since[node]
                self._fleet.pop(node, None)
                for alert in self.views["fleet"].alerts:
                    self._groups.clear((alert.name, node), now)
                    self.timers.clear((alert.name, node), now)

    def put_rows(
        self,
        view: ViewRows[ViewRow],
        rows: Sequence[ViewRow],
        silent: Collection[str],
        now: Now,
        whole: WholeList | None = None,
    ) -> None:
        """Evaluates the alert rules on the polled rows of a view, such as services. Node rows go to `put_fleet`.

        `silent` names the nodes that didn't respond. If `rows` omits healthy objects, `whole` must have the unfiltered
        list, which shows whether the alerts that `Resolver.unlisted` returned have recovered.
        """
        view.put_all(rows, self._groups, now)
        self._missed_failures.replay(view, self.rules, now)
        self._first_read_ms.setdefault(view.view, now.ms)
        self.resolver.clear_gone(view, silent, whole or WholeList(rows), now)
        view.retain(row_id for _, row_id in self._groups.rows)

    def _is_forgotten(self, node_id: str) -> bool:
        known = self.state.nodes.get(node_id)
        return (known is not None and known.ended is not None) or self.state.is_locked_out(node_id)

    # --- alerts

    def due_changes(self, owned_rules: Container[str], now: Now) -> list[Alert]:
        """Returns the alerts of `owned_rules` that fire, worsen or resolve now.

        The caller must store them in `known_alerts`.
        """
        self.muting.expire(now)
        if not self.may_notify:
            self.timers.next_s = 0.0
            return []
        self._floods.update(lambda key, match: key[0] in owned_rules and self._may_fire(match, now), now)
        changed = self.timers.due_changes(
            now,
            owned_rules.__contains__,
            lambda key, match: self.mutes.covers(key, match, now),
            lambda match: self._may_fire(match, now),
            lambda alert: self._may_persist(alert, now) or self._floods.may_persist(alert, now),
        )
        changed = [
            self._complete_fired(a, now) if a.is_firing or a.is_event else self._complete_resolved(a, now)
            for a in changed
        ]
        changed += self._changed_causes(owned_rules, now)
        return changed + self._worsening.due_changes(
            self.timers.matches, self.rules, owned_rules, self.state.acks, now
        )

    def _may_fire(self, match: Problem, now: Now) -> bool:
        return not (match.is_stale or match.is_recovering) and self.inhibitor.is_sure(match, now)

    def _may_persist(self, alert: Alert, now: Now) -> bool:
        """Returns True if the alert should keep firing although its row no longer matches the rule.

        For example, a failed service's row disappears when its host goes offline, which is no recovery.
        """
        if alert.cause == CUT_OFF:
            # New nodes can restore the quorum without healing the network partition.
            return self._are_all_lost_nodes_unreachable(alert)
        is_host_still_dead = alert.cause == DEAD and not self._is_present(alert)
        if is_host_still_dead:
            return self._rule_still_matches_on_dead_host(alert)
        if alert.cause == DEAD and not self.inhibitor.has_responded_since(alert, now):
            return True  # Another notifier has noticed the death sooner than this node.
        was_always_muted = not alert.owed
        if was_always_muted:
            # Nothing was sent, so resolving can't announce a false recovery. But a host beyond a partition may
            # be running, and resolving would also end the alert on the other side, which still sees the problem.
            verdict = self.partition.verdict
            return alert.node_id in verdict.cut_off_from or alert.node_id in verdict.unsure
        if alert.node_id not in self._fleet:
            return False
        if not self.inhibitor.is_observable(alert):
            # The row vanished with its node, which proves no recovery.
            return not self._is_forgotten(alert.node_id) and not self._is_observed_remotely(alert)
        # Planned work, such as a drain, stops a failing service without fixing it.
        return alert.cause == DAEMON and self.muting.is_planned(alert.node_id)

    def _are_all_lost_nodes_unreachable(self, partition_alert: Alert) -> bool:
        lost_nodes = self.inhibitor.missed_by(partition_alert)
        return bool(lost_nodes) and not any(row.present for row in lost_nodes)

    def _rule_still_matches_on_dead_host(self, alert: Alert) -> bool:
        """Returns True if the rule of a dead-host alert still has a match that is attributed to that host."""
        # Search all of the rule's matches: regrouping can take them out of this alert without any recovery.
        rule_matches = (match for (rule, _), match in self._groups.rows.items() if rule == alert.name)
        return any(alert.node_id in match.missing for match in rule_matches)

    def _is_observed_remotely(self, alert: Alert) -> bool:
        """Returns True if the alert's data doesn't come from the affected node, as with a check."""
        matcher = self._matchers.get(alert.name)
        return matcher is not None and matcher.view in LISTS and LISTS[matcher.view].fan_out == "none"

    @property
    def may_notify(self) -> bool:
        """True if this node may send alerts. A console or workstation may not while it can't reach any host."""
        return self._local_node.is_host or (self.partition.hosts_seen > 0 and not self.partition.is_cut_off)

    def next_s(self, now: Now) -> float:
        """Returns the monotonic time at which the tracker's next timer expires."""
        ends_s = self._resolve_from_s if self._resolve_from_s > now.s else NEVER
        window_s = now.monotonic_s(self.muting.windows.next_change_ms)
        return min(self.timers.next_s if self.may_notify else NEVER, ends_s, window_s)

    def _changed_causes(self, owned_rules: Container[str], now: Now) -> list[Alert]:
        """Returns updated records for the alerts whose row still matches, but for a different cause.

        A dead-host alert resolves once the host is back. An acknowledged or individually silenced alert is replaced by
        a new alert, so that the new problem isn't muted too.
        """
        muted = self.state.acks.keys() | {silence.alert_id for silence in self.muting.silences}
        changed = []
        # The cause that each muted alert had when it was first seen muted, by alert id. Kept for the next call.
        muted_causes = {}
        for alert in self.known_alerts.all_firing():
            match = self.timers.matches.get(alert.key)
            if match is None or alert.name not in owned_rules:
                continue
            cause = match.cause, match.node_id
            cause_when_muted = self._muted_causes.get(alert.id, cause)
            has_changed_while_muted = alert.id in muted and bool(match.cause) and cause != cause_when_muted
            if alert.cause == DEAD and match.cause != DEAD and self._is_present(alert):
                # The dead host is back, although with another problem.
                changed.append(self._complete_resolved(replace(alert, over_ms=now.ms), now))
            elif has_changed_while_muted and self.inhibitor.is_sure(match, now):
                # The operator muted the old cause, so the new cause needs a new alert.
                logger.debug(
                    "alert %s (%s): replaced, because its cause changed while muted", alert.id, alert.name
                )
                over, new = self.timers.renew(alert, now, lambda k, m: self.mutes.covers(k, m, now))
                changed += [over, self._complete_fired(new, now)]
            elif alert.id in muted:
                muted_causes[alert.id] = cause_when_muted
        self._muted_causes = muted_causes
        return changed

    def _complete_fired(self, alert: Alert, now: Now) -> Alert:
        """Returns a newly fired alert with context added, such as the affected checks or a paused job.

        Also flags the alert if this node's own network may have caused it, or this node's clock is wrong.
        """
        match = self.timers.matches.get(alert.key)
        matches = self._groups.rows.values()
        alert = replace(
            alert, doubtful=self.inhibitor.is_doubtful(alert, match, now), is_untimed=self.has_wrong_clock
        )
        if alert.cause != DEAD or alert.node_id is None:
            ports = set(self.match_of(alert).serves)
            checks = {each.subject for each in matches if ports.intersection(each.needs)} if ports else ()
            return replace(alert, checks=sorted(checks)[:LISTED_MAX])
        paused = {each.text for each in matches if each.cause == PAUSED}
        return replace(
            alert,
            process_ms=self._peers.started_ms(alert.node_id),
            details=[*alert.details, *sorted(paused)[:1]],
        )

    def _complete_resolved(self, alert: Alert, now: Now) -> Alert:
        matcher = self._matchers.get(alert.name)
        if matcher is None:
            return alert
        alert = replace(alert, is_untimed=alert.is_untimed or self.has_wrong_clock)
        return self.resolver.describe(alert, matcher, self.views, now)

    def daemons_behind(self, alert: Alert) -> set[str]:
        """Returns the names of the daemons whose problems were grouped into this alert about a dead node."""
        matcher = self._matchers.get(alert.name)
        keys = self._groups.rows_of(alert.key) if matcher is not None and matcher.view != "checks" else ()
        return {self._groups.rows[key].subject for key in keys if key != alert.key}

    def _clear_stale_alerts_of_other_notifiers(self, now: Now) -> None:
        """Clears alerts that another notifier fired, as during a partition, and that match no row on this node."""
        fleet_rules = {matcher.name for matcher in self.views["fleet"].alerts}
        for alert in self.known_alerts.all_firing():
            if self._groups.rows_of(alert.key):
                continue
            if alert.cause == CUT_OFF:
                is_accounted_for = self._is_present(alert) or self._is_forgotten(alert.node_id or "")
                if is_accounted_for and self.inhibitor.has_contact_again(alert, now):
                    self.timers.clear(alert.key, now)
            elif alert.name in fleet_rules:
                self._recheck_node_alert(alert, now)

    def _recheck_node_alert(self, alert: Alert, now: Now) -> None:
        node_id = alert.node_id if alert.cause == DEAD else alert.row
        row = self._fleet.get(node_id or "")
        if row is None and self._is_forgotten(node_id or ""):
            self.timers.clear(alert.key, now)
        if row is None or not has_current_state(row):
            return
        if alert.cause == DEAD:
            self.timers.clear(alert.key, now)
        else:
            # Evaluate instead of clearing: a metric near its threshold keeps the alert firing.
            self.views["fleet"].put(row, self._groups, now)

    def nodes_to_probe(self, owned_rules: Container[str], now: Now) -> tuple[set[str], float]:
        """Returns the ids of the unreachable nodes whose alert is about to fire, and the time at which to call again."""
        nodes = set[str]()
        next_s = NEVER
        for key, waiting in self.timers.pending.items():
            match = self.timers.matches[key]
            from_s = waiting.until_s - PROBE_BEFORE_S
            if match.cause not in (DEAD, CUT_OFF) or key[0] not in owned_rules or waiting.until_s < now.s:
                continue
            if from_s > now.s:
                next_s = min(next_s, from_s)
            else:
                nodes.update(self.partition.missing if match.cause == CUT_OFF else [match.node_id or ""])
        return nodes, next_s

    # --- queries for routing

    def rule(self, name: str) -> AlertRule | None:
        return self.rules.get(name) or self.former.get(name)

    def rank(self, name: str) -> int:
        """Returns a rule's priority among rules that match the same cause. The lowest number notifies."""
        matcher = self._matchers.get(name)
        return DEFAULT_RANK if matcher is None else matcher.rank

    def as_of_now(self, alert: Alert) -> Alert:
        """Returns the alert with its row's current text.

        The whole description is refreshed if the alert was always muted, or if its causes have changed.
        """
        match = self.timers.matches.get(alert.key) if alert.is_firing else None
        if match is None or match.missing or alert.cause == DEAD:
            return alert
        # `owed` is False if the alert was always muted.
        is_description_current = alert.owed and causes_of(match) == causes_of(alert)
        if alert.cause == CUT_OFF:
            is_description_current = list(match.causes) == alert.causes
        if not is_description_current or match.is_blind_spot:
            return replace(alert, **described_by(match))
        flapping_suffix = "".join(alert.text.partition(FLAPS)[1:])
        text = (match.text + flapping_suffix)[:1024]
        return alert if text == alert.text else replace(alert, text=text)

    def match_of(self, alert: Alert) -> Problem:
        """Returns the current problem of the alert's row, or an empty problem if the row no longer matches."""
        return self.timers.matches.get(alert.key) or Problem(alert.subject, alert.node, alert.node_id)

    def matches_behind(self, key: AlertKey) -> list[Problem]:
        """Returns the problems of the rows that are grouped into an alert, or of a row that isn't grouped yet."""
        return self._groups.matches_of(key)

    def pending_service_rules(self, check: Problem, until_s: float, now: Now) -> list[str]:
        """Returns the rules that will fire by `until_s` for a service on a port that the check probes."""
        ports = set(check.needs)
        return self._pending_rules(until_s, now, lambda match: not ports.isdisjoint(match.serves))

    def pending_rules_about(self, causes: set[str], until_s: float, now: Now) -> list[str]:
        """Returns the rules that will fire by `until_s` for one of these deduplication keys."""
        return self._pending_rules(until_s, now, lambda match: not causes.isdisjoint(causes_of(match)))

    def pending_better_rules(self, alert: Alert, now: Now) -> list[str]:
        """Returns the higher-priority rules that will soon fire for one of the alert's causes."""
        causes = causes_of(alert)
        rules = self._pending_rules(now.s + SOON_S, now, lambda match: bool(causes & causes_of(match)))
        return [name for name in rules if self.rank(name) < self.rank(alert.name)]

    def _pending_rules(self, until_s: float, now: Now, is_relevant: Callable[[Problem], bool]) -> list[str]:
        """Returns the rule names of the relevant, unmuted matches that will fire by `until_s`."""
        rules = []
        for key, pending in self.timers.pending.items():
            match = self.timers.matches[key]
            if pending.until_s <= until_s and is_relevant(match) and not self.mutes.covers(key, match, now):
                rules.append(key[0])
        return rules

    def may_send_firing(self, alert: Alert) -> bool:
        """Returns False if this node must not send the alert, as when its own current data contradicts the alert."""
        if not self._local_node.is_host and (alert.node_id == self._node_id or alert.cause == CUT_OFF):
            return False
        if self.is_host_forgotten(alert):
            return False  # The next poll resolves the alert. Its routes can't match without the host's tags.
        if alert.cause == CUT_OFF:
            is_on_this_side = bool(self._groups.rows_of(alert.key)) or self._is_present(alert)
            return self.partition.is_cut_off and is_on_this_side
        if alert.cause == DEAD:
            return not self._is_present(alert) and alert.node_id not in self.partition.verdict.unsure
        if alert.cause == MESH_LOST:
            match = self.timers.matches.get(alert.key)
            return match is not None and not match.is_paused
        # A host's earlier problem isn't reported once the host has died.
        return (alert.name, host_down_key(alert.row)) not in self.timers.matches

    def is_host_forgotten(self, alert: Alert) -> bool:
        return alert.node_id not in self._fleet and self._is_forgotten(alert.node_id or "")

    def is_confirmed(self, alert: Alert) -> bool:
        """Returns True if the alert is firing, and this node's own current data confirms the problem."""
        is_matched = alert.is_firing and alert.key in self.timers.matches
        return is_matched and self.may_send_firing(alert) and self.is_observable(alert)

    def is_observable(self, alert: Alert) -> bool:
        """Returns False if the alert's current state is unknown, because its node is absent."""
        has_remote_data = self._is_observed_remotely(alert) and not self.match_of(alert).missing
        return has_remote_data or self.inhibitor.is_observable(alert)

    def may_send_resolved(self, alert: Alert, now: Now) -> bool:
        """Returns True if this node may send the alert's resolved notification now.

        During and shortly after a network partition, it may have to wait, because a notifier on the other side could
        send the same notification.
        """
        is_own = alert.cause not in (DEAD, CUT_OFF) or alert.by == self._local_node.name
        is_own_part = self.partition.is_cut_off and is_own and self._is_present(alert)
        return is_own_part or now.s >= self._resolve_from_s

    def predates_first_contact(self, alert: Alert) -> bool:
        """Returns True if a built-in alert's problem already existed when the first notification contact was added."""
        rule = self.rule(alert.name)
        matcher = self._matchers.get(alert.name)
        read_ms = self._first_read_ms.get(matcher.view) if matcher is not None else None
        if rule is None or not rule.builtin or alert.worse_ms is not None:
            return False
        return read_ms is not None and alert.began_ms <= read_ms <= rule.since_ms + FIRST_CONTACT_MS

    def waiting(self, now: Now) -> Iterator[tuple[AlertKey, PendingMatch, Problem, Hold]]:
        """Yields each match that hasn't fired yet, with the reason for the delay."""
        for key, waiting in self.timers.pending.items():
            match = self.timers.matches[key]
            hold = holds.TOO_MANY
            if waiting.until_s > now.s:
                hold = holds.fill_in(holds.TOO_SHORT, span_text(for_ms(self.rules[key[0]])))
            elif match.is_stale:
                hold = holds.NOT_READ
            elif match.is_recovering:
                hold = holds.RECOVERING
            elif len(self.known_alerts.all_firing()) < FIRING_MAX:
                hold = holds.OWN_NETWORK
            yield key, waiting, match, hold
        for key in self._groups.undecided():
            match = self._groups.rows[key]
            alert_id = new_alert_id(self._local_node.mesh, key, 0, self._local_node.node)
            since_ms = now.ms - round(match.since_s * 1000)
            yield key, PendingMatch(alert_id, since_ms, NEVER), match, holds.HOST_UNDECIDED
