"""Finds evidence that an alert has resolved, and distinguishes recovery from removal. Pure.

Alerts poll filtered lists that omit healthy rows, so a missing row proves nothing. The unfiltered list (`WholeList`)
has the row if the object has recovered or is ignored, and doesn't if the object was removed.
"""

from collections.abc import Callable, Collection, Container, Iterable, Mapping

from msgspec.structs import replace

from agent.alerts.collect.view_row import ViewRow, WholeList
from agent.alerts.evaluate.matchers import RuleMatcher
from agent.alerts.evaluate.row_matches import HIDDEN_OR_REMOVED, lasted_text, problems_of, removal_text
from agent.alerts.evaluate.view_rows import ViewRows
from agent.alerts.group.inhibitor import Inhibitor
from agent.alerts.group.match_groups import MatchGroups
from agent.alerts.records.alert_record import Alert, AlertKey, KnownAlerts, is_flood
from agent.alerts.records.moment import Now
from agent.protocol.lists import LISTS
from agent.protocol.lists.problem import CUT_OFF, DEAD, Problem, Rank
from agent.views.fleet.node_row import NodeRow

REMOVED_AFTER_S = 4.0
"""Time for which an object must be missing to count as removed. A recreated container is missing briefly."""


class Resolver:
    """Clears alerts whose rows have disappeared, and describes how each alert resolved.

    `is_forgotten(node_id)` returns True for a node that an operator has removed from the mesh.
    """

    def __init__(
        self,
        known_alerts: KnownAlerts,
        groups: MatchGroups,
        inhibitor: Inhibitor,
        is_forgotten: Callable[[str], bool],
    ) -> None:
        self._known = known_alerts
        self._groups = groups
        self._inhibitor = inhibitor
        self._is_forgotten = is_forgotten
        self._gone_since: dict[AlertKey, float] = {}
        self._evidence: dict[AlertKey, ViewRow | None] = {}
        """For each alert whose row has disappeared, the row from the unfiltered list; None if the object was removed."""
        self._earlier: dict[str, RuleMatcher] = {}
        """The original condition of each alert whose rule's `when` changed while it was firing, by alert id."""

    def rules_changed(self, before: Mapping[str, RuleMatcher], now: Mapping[str, RuleMatcher]) -> None:
        changed = {name: old for name, old in before.items() if name in now and now[name].when != old.when}
        found = ((a.id, self._earlier.get(a.id) or changed.get(a.name)) for a in self._known.all_firing())
        self._earlier = {alert_id: old for alert_id, old in found if old is not None}

    # --- rows that have gone

    def unlisted(
        self, view: ViewRows[ViewRow], rows: Iterable[ViewRow], silent: Collection[str]
    ) -> list[Alert | Problem]:
        """Returns the firing alerts whose row is missing from `rows`, and whose state must be looked up.

        `rows` omits healthy objects, so a missing object may have recovered or been removed. The caller finds out by
        fetching the unfiltered list. Alerts about the `silent` nodes, which didn't respond, are skipped. If an alert's
        last match is still tracked, that `Problem` is returned in place of the `Alert`.
        """
        gone = self._gone(view, {row.id for row in rows}, silent)
        return [about for key, about in gone.items() if self._needs_evidence(view, key)]

    def clear_gone(
        self, view: ViewRows[ViewRow], silent: Collection[str], whole: WholeList, now: Now
    ) -> None:
        """Clears the pending and firing alerts whose row is no longer in `view`.

        Where absence alone doesn't prove a recovery, the complete list `whole` must show that the object is healthy or
        was removed. `silent` names the nodes that didn't respond, whose rows are missing only for that reason.
        """
        gone = self._gone(view, view.rows, silent)
        # Index the unfiltered rows only when needed, because the list can be long.
        unfiltered = {name: row for row in whole.rows for name in _names_of(row, now)} if gone else {}
        # Forget the rows that have reappeared, and the evidence for alerts that no longer fire.
        self._gone_since = {key: at_s for key, at_s in self._gone_since.items() if key[1] not in view.rows}
        self._evidence = {key: row for key, row in self._evidence.items() if self._known.firing_for(key)}
        for key, about in gone.items():
            if self._needs_evidence(view, key):
                _, row_id = key
                # A daemon may have recovered on another node, where its row has another id.
                row = unfiltered.get(row_id) or unfiltered.get(_anywhere(about.subject))
                if row is None:
                    has_ended = self._is_removed(key, about, whole, now)
                else:
                    has_ended = self._has_recovered(key, row, view, now)
                if not has_ended:
                    continue
                self._evidence[self._groups.group_of(key)] = row
            self._gone_since.pop(key, None)
            self._groups.clear(key, now)

    def _has_recovered(self, key: AlertKey, row: ViewRow, view: ViewRows[ViewRow], now: Now) -> bool:
        rule_name, _ = key
        return _is_healthy(row, now) and not view.may_not_know_yet(rule_name, row, self._groups, now)

    def _is_removed(self, key: AlertKey, about: Alert | Problem, whole: WholeList, now: Now) -> bool:
        is_unread = (about.node, about.subject) in whole.unread_mounts
        is_unsure = whole.is_incomplete or about.node in whole.unsure or is_unread
        return not is_unsure and now.s >= self._gone_since.setdefault(key, now.s) + REMOVED_AFTER_S

    def _gone(
        self, view: ViewRows[ViewRow], listed: Container[str], silent: Collection[str]
    ) -> dict[AlertKey, Alert | Problem]:
        """Returns the view's pending and firing problems whose row is missing from `listed`, although the node responded."""
        if view.view == "meshes":
            return {}  # a mesh that is no longer listed has not recovered
        rule_names = {alert.name for alert in view.alerts}
        is_mesh_wide_list = LISTS[view.view].fan_out == "none"
        # An alert about a network partition resolves by renewed contact, and not by a missing row.
        alerts = (each for each in self._known.all_firing() if each.cause != CUT_OFF)
        unmatched: dict[AlertKey, Alert | Problem] = {
            a.key: a for a in alerts if not self._groups.rows_of(a.key)
        }
        return {
            (rule_name, row_id): about
            for (rule_name, row_id), about in (unmatched | self._groups.rows).items()
            if rule_name in rule_names
            and row_id not in listed
            and self._has_source_responded(about, silent, is_mesh_wide_list)
        }

    def _has_source_responded(
        self, about: Alert | Problem, silent: Collection[str], is_mesh_wide_list: bool
    ) -> bool:
        """Returns True if the nodes that supply a problem's row have responded, so a missing row is really gone.

        `silent` names the nodes that didn't respond to the poll. A node that an operator has removed needn't respond.
        """
        if about.node_id is None or (is_mesh_wide_list and about.cause != DEAD):
            return not silent  # No particular node supplies the row, so every response counts.
        if about.node in silent:
            return False
        return self._inhibitor.is_present(about) or self._is_forgotten(about.node_id)

    def _needs_evidence(self, view: ViewRows[ViewRow], key: AlertKey) -> bool:
        alerts = self._known.firing_for(self._groups.group_of(key))
        return any(not _ends_unlisted(view.view, alert) for alert in alerts)

    # --- descriptions

    def describe(
        self, alert: Alert, matcher: RuleMatcher, views: Mapping[str, ViewRows[ViewRow]], now: Now
    ) -> Alert:
        """Returns a resolved alert with the text that says how it ended.

        If it ended without a recovery, also sets `removed` (the object is no longer monitored) or `lapsed` (the problem
        merely expired).
        """
        if alert.cause == DEAD:
            row = views["fleet"].rows.get(alert.node_id or "")
        else:
            row = self._row_of(alert, views[matcher.view])
        if self._is_ended_by_rule_change(alert, matcher, row, now):
            return replace(alert, removed=True, end=removal_text(alert, "the alert's `when` was changed"))
        if is_flood(alert.key) and not self._is_forgotten(alert.node_id or ""):
            return replace(alert, end=f"{alert.title}: no longer failing after {lasted_text(alert)}")
        if alert.cause == DEAD:
            is_removed = not self._inhibitor.is_present(alert)
        elif row is None:
            is_removed = self._is_forgotten(alert.node_id or "") or not _ends_unlisted(matcher.view, alert)
        else:
            problem = matcher.problem_of(row, now.s)
            if problem.lapse and problem.rank < Rank.FAILING:
                # The problem has only expired or was cancelled, and brings its own text.
                return replace(alert, lapsed=True, removed=problem.is_ignored, end=problem.lapse[:1024])
            is_removed = problem.is_ignored
        alert = replace(alert, removed=is_removed and alert.cause != CUT_OFF)
        if alert.removed and row is None and _may_be_hidden(alert, matcher.view, views):
            return replace(alert, end=removal_text(alert, HIDDEN_OR_REMOVED)[:1024])
        return replace(alert, end=matcher.end_text(alert, row, now.s)[:1024])

    def _is_ended_by_rule_change(
        self, alert: Alert, matcher: RuleMatcher, row: ViewRow | None, now: Now
    ) -> bool:
        """Returns True if the alert resolves only because its rule's `when` was edited."""
        original = self._earlier.get(alert.id)
        if original is None:
            return False
        if original.view != matcher.view:
            return True
        return row is not None and alert.cause != DEAD and original.matches(row, now.s)

    def _row_of(self, alert: Alert, view: ViewRows[ViewRow]) -> ViewRow | None:
        grouped = (row for row in view.rows.values() if problems_of(row, row.received)[0].group == alert.row)
        return view.rows.get(alert.row) or self._evidence.get(alert.key) or next(grouped, None)


def _may_be_hidden(alert: Alert, view: str, views: Mapping[str, ViewRows[ViewRow]]) -> bool:
    """Returns True if the alert's object may still exist, on a read-only host whose agent has no access to it."""
    if view not in ("daemons", "disks", "hardware") or "fleet" not in views:
        return False
    host = views["fleet"].rows.get(alert.node_id or "")
    return isinstance(host, NodeRow) and host.fields.read_only


def _ends_unlisted(view: str, alert: Alert) -> bool:
    """Returns True if the disappearance of the alert's row is enough to resolve the alert."""
    watch = LISTS[view].watch if view in LISTS else None
    return alert.cause in (DEAD, CUT_OFF) or (watch is not None and watch.ends_unlisted(alert.state))


def _is_healthy(row: ViewRow, now: Now) -> bool:
    problem = problems_of(row, now.s)[0]
    return problem.is_current and problem.rank < Rank.FAILING


def _anywhere(subject: str) -> str:
    return f"anywhere {subject}"


def _names_of(row: ViewRow, now: Now) -> list[str]:
    """Returns the keys by which an alert can find this row: the row's id and its group's id.

    A healthy object that can move between nodes, such as a daemon, is also found by its name.
    """
    problem = problems_of(row, now.s)[0]
    names = [row.id]
    if problem.group:
        names.append(problem.group)
    if problem.moves and _is_healthy(row, now):
        names.append(_anywhere(problem.subject))
    return names
