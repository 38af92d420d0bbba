"""Evaluates all rules of one view on its rows, and passes the matches to the next stage. Pure."""

from collections.abc import Iterable, Mapping
from math import inf
from typing import Protocol

from agent.alerts.collect.view_row import ViewRow
from agent.alerts.evaluate.matchers import RuleMatcher, has_current_state
from agent.alerts.evaluate.row_matches import problems_of
from agent.alerts.records.alert_record import AlertKey
from agent.alerts.records.moment import Now
from agent.host.services.service import CRASH_SHOWN_MS
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.problem import Problem
from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_row import NodeRow
from discovery.time_units import DAY_S

NEAR_THRESHOLD_S = DAY_S
"""Time after which an alert resolves even though its metric is still within the hysteresis margin."""
FIRST_CHECKS_S = 30.0
"""Time that an agent needs after its start to find again that a service is unhealthy or in a crash loop."""
NEXT_CRASHES_S = 180.0
"""Time that a restarted agent needs to detect a crash loop again. Crashes may be almost a minute apart."""
RECOVERED_AFTER_MS = 5_000
"""Time for which a service must run before its alert resolves. A broken program also runs for a moment."""
START_TIMEOUT_S = 90.0
"""Seconds that a service may take to start, if the spec doesn't say."""


class MatchSink(Protocol):
    """Receives the results of rule evaluation. `MatchGroups` implements and documents the methods."""

    rows: dict[AlertKey, Problem]

    def add_match(self, key: AlertKey, match: Problem, now: Now) -> None: ...
    def note_stale(self, key: AlertKey, now: Now) -> None: ...
    def clear(self, key: AlertKey, now: Now) -> None: ...
    def knows(self, key: AlertKey) -> bool: ...
    def is_firing(self, key: AlertKey) -> bool: ...
    def group_of(self, key: AlertKey) -> AlertKey: ...


class ViewRows[RowType: ViewRow]:
    """Holds the rows of one view, and evaluates the view's rules.

    `start_timeouts_s` has each daemon's start timeout.
    """

    def __init__(
        self, view: str, alerts: Iterable[RuleMatcher], start_timeouts_s: Mapping[str, float] = {}
    ) -> None:
        self.view = view
        self._start_timeouts_s = start_timeouts_s
        self._waits_since_s: dict[str, float] = {}
        self.alerts = [matcher for matcher in alerts if matcher.view == view]
        self._asking_health = {matcher.name for matcher in self.alerts if matcher.asks_health}
        self.rechecked = [matcher for matcher in self.alerts if matcher.needs_recheck]
        self.rows: dict[str, RowType] = {}
        self._matched_rows: dict[str, RowType] = {}
        self._near_since_s: dict[AlertKey, float] = {}
        """The time at which each firing alert's metric entered the hysteresis margin."""
        self._matched_s: dict[AlertKey, float] = {}
        """When a condition on the health of a service has last matched."""

    def take_over(self, previous: ViewRows[RowType], sink: MatchSink, now: Now) -> None:
        """Takes over the rows and timers of `previous`, the instance that this one replaces after a rule change.

        Otherwise there would be no rows for matching silences and wording resolved notifications until the next poll.
        """
        self.rows = previous.rows
        self._matched_rows = previous._matched_rows
        self._waits_since_s = previous._waits_since_s
        conditions = {matcher.name: matcher.when for matcher in previous.alerts}
        unchanged = {matcher.name for matcher in self.alerts if conditions.get(matcher.name) == matcher.when}
        self._near_since_s = {
            key: at_s for key, at_s in previous._near_since_s.items() if key[0] in unchanged
        }
        self._matched_s = {key: at_s for key, at_s in previous._matched_s.items() if key[0] in unchanged}
        for matcher in self.alerts:
            if matcher.name not in unchanged:
                self._clear_obsolete_pending(matcher, sink, now)

    def _clear_obsolete_pending(self, matcher: RuleMatcher, sink: MatchSink, now: Now) -> None:
        """After a rule was edited, drops its pending matches whose rows don't satisfy the new condition.

        They could otherwise fire before the next poll re-evaluates the rows.
        """
        for row in self._matched_rows.values():
            key = matcher.name, row.id
            is_pending = key in sink.rows and not sink.is_firing(sink.group_of(key))
            if is_pending and not matcher.matches(row, now.s):
                sink.clear(key, now)

    def last_row(self, row_id: str) -> RowType | None:
        """Returns the row with this id. If a matching row was missing from the last poll, returns its last known version."""
        return self.rows.get(row_id) or self._matched_rows.get(row_id)

    def retain(self, row_ids: Iterable[str]) -> None:
        """Remembers these rows, so that `last_row` can still return them if they are missing from a later poll."""
        self._matched_rows = {row.id: row for row in map(self.last_row, row_ids) if row is not None}

    def put_all(self, rows: Iterable[RowType], sink: MatchSink, now: Now) -> None:
        """Replaces the view's rows with the result of a poll, evaluates them, and passes the matches to `sink`."""
        self.rows.clear()
        for row in rows:
            self.put(row, sink, now, starting=self._is_in_grace_period(row, now.s))
        self._waits_since_s = {row: at_s for row, at_s in self._waits_since_s.items() if row in self.rows}

    def _is_in_grace_period(self, row: ViewRow, now_s: float) -> bool:
        """Returns True while a row shouldn't alert yet, because of a startup, planned work or a very recent crash."""
        problem = problems_of(row, now_s)[0]
        wait_s = problem.wait_s
        if wait_s is None:
            wait_s = self._start_timeouts_s.get(problem.subject, START_TIMEOUT_S)
        if 0 < wait_s < inf:
            return now_s - self._waits_since_s.setdefault(row.id, now_s) < wait_s
        self._waits_since_s.pop(row.id, None)
        return wait_s > 0

    def may_not_know_yet(self, name: str, row: ViewRow, sink: MatchSink, now: Now) -> bool:
        """Returns True if it is too early to resolve the firing alert of rule `name`, although `row` no longer matches.

        A service that has just restarted may fail again at once, and an agent that has just restarted needs time to
        detect the failure again.
        """
        key = name, row.id
        if isinstance(row, NodeRow | MeshRow) or not sink.is_firing(key):
            return False
        if problems_of(row, now.s)[0].prolongs == name:
            return True
        is_running = self.view == DAEMONS.name and row.text("state") == "running"
        run_ms = row.number("age_ms") if is_running else None
        if run_ms is not None and run_ms < RECOVERED_AFTER_MS:
            return True

        # A restart of the agent matters only for rules that test a service's health.
        agent_age_ms = row.number("agent_age_ms") if name in self._asking_health else None
        if agent_age_ms is None:
            return False
        agent_age_s = agent_age_ms / 1000
        has_crashed = row.number("restarts") and (row.number("age_ms") or 0) < CRASH_SHOWN_MS
        detection_time_s = NEXT_CRASHES_S if has_crashed else FIRST_CHECKS_S
        if agent_age_s >= detection_time_s:
            return False

        # If the restarted agent has already reported the failure itself, its healthy row is a real recovery.
        last_matched_s = self._matched_s.get(key)
        agent_started_s = now.s - agent_age_s
        return last_matched_s is None or last_matched_s < agent_started_s

    def _matches(self, matcher: RuleMatcher, row: ViewRow, sink: MatchSink, now: Now) -> bool:
        """Returns True if the row matches, or if its alert is firing and the metric is within the hysteresis margin."""
        key = (matcher.name, row.id)
        matches = matcher.matches(row, now.s)
        if matches and matcher.is_paused(row, now.s):
            # A paused row keeps an existing alert firing, but starts no new alert.
            matches = sink.is_firing(sink.group_of(key))
        if not matches and sink.is_firing(key) and matcher.is_near(row, now.s):
            return now.s - self._near_since_s.setdefault(key, now.s) < NEAR_THRESHOLD_S
        self._near_since_s.pop(key, None)
        return matches

    def put(self, row: RowType, sink: MatchSink, now: Now, *, starting: bool = False) -> None:
        """Tests a new or changed row against each alert rule, and passes the results to `sink`.

        `starting` marks a row in a transient state, such as a node that is joining. Such a row matches only rules whose
        condition explicitly names that state.
        """
        self.rows[row.id] = row
        is_stale = not isinstance(row, NodeRow) and problems_of(row, now.s)[0].is_stale
        for matcher in self.alerts:
            key = matcher.name, row.id
            if is_stale:
                sink.note_stale(key, now)
            elif not self._matches(matcher, row, sink, now):
                if has_current_state(row) and not self.may_not_know_yet(matcher.name, row, sink, now):
                    self._matched_s.pop(key, None)
                    sink.clear(key, now)
            elif not starting or matcher.names_state(row):
                if matcher.asks_health:
                    self._matched_s[key] = now.s
                sink.add_match(key, matcher.make_match(row, now.s), now)

    def recheck(self, sink: MatchSink, now: Now) -> None:
        """Re-evaluates the conditions that depend on metrics or ages."""
        for row in filter(has_current_state, self.rows.values()):
            for matcher in self.rechecked:
                key = matcher.name, row.id
                if not self._matches(matcher, row, sink, now):
                    if sink.knows(key):
                        sink.clear(key, now)
                elif key not in sink.rows:
                    sink.add_match(key, matcher.make_match(row, now.s), now)
