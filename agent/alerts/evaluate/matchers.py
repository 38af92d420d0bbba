"""Tests rows against the `when` condition of an alert rule. Pure.

A row is evaluated when it changes. Only conditions on metrics and ages are also evaluated periodically.
"""

import dataclasses
from math import inf

import msgspec

from agent.alerts.collect.mesh_problems import for_user_rule
from agent.alerts.collect.view_row import ViewRow
from agent.alerts.evaluate.row_matches import end_text, lasted_text, make_match, problems_of, return_text
from agent.alerts.records.alert_record import FUTURE_MS, Alert
from agent.alerts.records.moment import Now
from agent.host.disks.space import FULL_FROM
from agent.protocol.host_metrics import HOST_METRICS
from agent.protocol.lists import LISTS
from agent.protocol.lists.daemons import SERVICE_FAILED
from agent.protocol.lists.disks import DISKS, FULL
from agent.protocol.lists.hardware import HARDWARE
from agent.protocol.lists.problem import CAUSES_MAX, CUT_OFF, DAEMON, DEAD, Problem, Rank, same_row_key
from agent.spec.alert_rules import AlertRule, with_view
from agent.text import formatting
from agent.text.formatting import Unit
from agent.views.filters.locator import (
    Field,
    FindHost,
    Locator,
    Predicate,
    Schema,
    Term,
    selects_guests,
    split_values,
)
from agent.views.filters.row_filter import comparison_value, compile_filter
from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.daemons import DaemonRow
from agent.views.registry import VIEWS, LocatorError, check_first_word, check_values, parse_locator
from discovery.lifecycle import CauseCode
from discovery.time_units import HOUR_MS
from discovery.wording import some_names

STATE_COLUMNS = frozenset({
    "state", "kind", "mesh", "name", "node", "id", "host", "os", "source", "evidence", "away", "expired", "daemon", "lost",
})  # fmt: skip
"""Columns that don't change while a row's state lasts, so that a match is as old as that state."""
UNITS: dict[str, Unit] = {
    "pressure": "share",
    **{metric.key: metric.unit for metric in HOST_METRICS},
    **{metric.key.removesuffix("_bytes_s"): metric.unit for metric in HOST_METRICS},
}
"""The unit of each fleet column that shows one of `HOST_METRICS`."""
METRIC_COLUMNS = frozenset({"cpu", "mem", "disk", "rtt", "daemons", "failures", *UNITS})
"""Node columns whose values change without a gossip update."""
TEXT_CHARS_MAX = 980
"""Maximum length of an alert text that lists daemons, leaving room for the count of omitted names."""
LOAD_COLUMNS = frozenset({"cpu", "mem", "disk", "rtt", "errors", *UNITS})
"""Columns that measure load. An alert on load is never a duplicate of an alert about a failed daemon."""
SHARE_MARGIN = 5.0
"""Hysteresis for percentages: the points by which a metric must clear its threshold to resolve an alert."""
LOAD_MARGIN = 0.1
"""Hysteresis for load metrics that aren't percentages, as a fraction of the threshold."""
EVENT_MAX_AGE_MS = 12 * HOUR_MS
"""Age up to which an event causes an alert. Alerts are remembered for longer, so that none is sent twice."""
FLEET_RANK = 0
DEFAULT_RANK = 1
FAILURES_RANK = 2
FLEET_VIEWS = frozenset({"fleet", "map"})
NULL_IS_UNKNOWN = frozenset({"fleet", *(name for name, spec in LISTS.items() if spec.null_is_unknown)})
"""Views in which a null metric means a failed reading. In other views, null means not applicable."""


def can_never_fire(alert: AlertRule) -> str:
    """Returns why this alert's condition can never match. Empty if it may match, or if this build can't parse it."""
    try:
        locator = parse_locator(with_view(alert.when))
    except LocatorError:
        return ""
    try:
        check_first_word(alert.when)
        check_values(locator)
    except LocatorError as error:
        return f"`when`: {error.text}, at character {error.pos + 1}; see `qd view --help`"
    return ""


def _view_rank(view: str) -> int:
    if view == "fleet":
        return FLEET_RANK
    if view in LISTS and not LISTS[view].reports_recovery:
        return FAILURES_RANK
    return DEFAULT_RANK


def _with_margin(term: Term, schema: Schema) -> Term:
    """Returns the comparison with its threshold relaxed by the hysteresis margin. Counts and ages get no margin."""
    if term.kind != "compare" or term.op == "=":
        return term
    is_share = schema[term.column].kind == "share"
    if not is_share and term.column not in LOAD_COLUMNS:
        return term
    threshold = comparison_value(term, schema[term.column].kind) * (100 if is_share else 1)
    is_upper = term.op.startswith(">") != term.negated
    room = threshold if is_upper else 100 - threshold
    margin = min(SHARE_MARGIN, room / 2) if is_share else abs(threshold) * LOAD_MARGIN
    return dataclasses.replace(term, value=str(threshold - margin if is_upper else threshold + margin))


def _effective_since_s(rule: AlertRule, now: Now | None) -> float:
    """Returns the monotonic time at which a rule took effect, or minus infinity if no reliable clock says."""
    if now is None or rule.since_ms > now.ms + FUTURE_MS:
        return -inf
    return now.monotonic_s(rule.since_ms)


def _requested_states(locator: Locator) -> tuple[str, ...]:
    """Returns the states that a condition lists in terms such as `state:dead,degraded`."""
    values = [term.value for term in locator.terms if term.column == "state" and not term.negated]
    return tuple(state.strip() for value in values for state in split_values(value) if state.strip())


class RuleMatcher:
    """Matches rows against the condition of one `[[alert]]`."""

    def __init__(
        self, alert: AlertRule, mesh: str, now: Now | None = None, find_host: FindHost | None = None
    ) -> None:
        """Raises LocatorError if this build can't parse the condition."""
        locator = parse_locator(with_view(alert.when)).with_hosts(find_host)
        self.name = alert.name
        self.view = "fleet" if locator.view in FLEET_VIEWS else str(locator.view)
        table = VIEWS[self.view].new_table()
        self._test: Predicate[ViewRow] | None = compile_filter(
            locator, table.schema, table.search, table.tags
        )
        # Hysteresis: a firing alert lasts while this relaxed copy of the condition matches.
        relaxed = dataclasses.replace(
            locator, terms=tuple(_with_margin(t, table.schema) for t in locator.terms)
        )
        self._relaxed_test = (
            None if relaxed == locator else compile_filter(relaxed, table.schema, table.search, table.tags)
        )
        self.when = alert.when
        self._matches_guests = alert.name == SERVICE_FAILED or selects_guests(locator)
        """True for `service failed`, and for a rule that selects guests by kind. No other rule matches a guest."""
        self._is_user_rule_on_meshes = self.view == "meshes" and not alert.builtin
        """True for a user's rule on meshes, which fires for every matching mesh, without grouping or inhibition."""
        self._since_s = _effective_since_s(alert, now)
        """Time at which the rule took effect; earlier events don't fire.

        Monotonic, because a host's clock may be wrong.
        """
        compared = (
            term.column for term in locator.terms if term.kind == "compare" and term.column in table.schema
        )
        # If a reading of one of these columns fails, the alert must not resolve.
        self._readings_needed_to_resolve = [
            table.schema[column] for column in compared if self.view in NULL_IS_UNKNOWN
        ]
        self.rank = _view_rank(self.view)
        """Priority among rules that match the same cause, lowest first.

        Rules on failures rank last: they report no recovery.
        """
        self._mesh = mesh
        self._states = _requested_states(locator)
        self._condition = alert.when.removeprefix(str(locator.view)).strip()
        self._classify_columns(locator, table.schema)

    def _classify_columns(self, locator: Locator, schema: Schema) -> None:
        """Sets the attributes that depend on which columns (state, health, metrics) the rule's condition tests.

        For example, a rule on a metric shows the metric's value in its alerts, and must be re-evaluated periodically.
        """
        columns = {term.column for term in locator.terms if term.kind in ("match", "compare")}
        self._metrics = {c: schema[c] for c in sorted(columns & METRIC_COLUMNS)}
        """The metric columns in the condition, whose values the alert's text shows."""
        # A condition on state alone has held for as long as the row has been in that state.
        self._has_state_age = columns <= STATE_COLUMNS and bool(columns & {"state", "expired", "lost"})
        self.asks_health: bool = not columns.isdisjoint(("failing", "trouble", "health"))
        """True if the condition tests service health, which a freshly restarted agent may not know yet."""
        self._tests_only_failing = columns - STATE_COLUMNS == {"failing"}
        """True if `failing` is the condition's only symptom, so that a failed service has matched since it failed."""
        on_columns = (term for term in locator.terms if term.column and term.kind != "tag")
        symptoms = tuple(term for term in on_columns if term.column not in STATE_COLUMNS)
        self._symptom = Locator(None, symptoms).filter_text()
        """The condition without the terms that only select rows by name, location or state."""
        self._columns = columns
        self.is_about_storage: bool = self.view in (DISKS.name, HARDWARE.name) or "disk" in self._metrics
        """True if the condition tests disks or hardware, whose alerts planned work doesn't mute."""
        self._tests_load = bool(columns & LOAD_COLUMNS)
        """True if the condition tests load, such as CPU use. Such an alert is independent of a daemon's failure."""
        self.needs_recheck = any(
            c in METRIC_COLUMNS or schema[c].kind == "duration" for c in columns & schema.keys()
        )
        """True if the condition's result may change while the row doesn't."""

    def matches(self, row: ViewRow, now: float) -> bool:
        """Returns True if the alert's condition matches this row."""
        if not isinstance(row, MeshRow) and row.mesh != self._mesh and row.mesh:
            return False
        if isinstance(row, DaemonRow) and row.kind == "guest" and not self._matches_guests:
            return False
        if self._test is not None and not self._test(row, now):
            return False
        problem = self.problem_of(row, now)
        return problem.may_fire and (not problem.is_event or self._is_recent_event(row, now))

    def problem_of(self, row: ViewRow, now: float) -> Problem:
        """Returns the row's problem that the rule's condition refers to. A row can have several problems."""
        first, *others = problems_of(row, now)
        if self._is_user_rule_on_meshes:
            return for_user_rule(first)
        return next((each for each in others if self._columns.intersection(each.columns)), first)

    def is_paused(self, row: ViewRow, now: float) -> bool:
        """Returns True if new alerts about this row are suppressed, as for a paused check."""
        if isinstance(row, NodeRow) or self._is_user_rule_on_meshes:
            return False
        return problems_of(row, now)[0].is_paused

    def _is_recent_event(self, event: ViewRow, now: float) -> bool:
        return bool((event.age_ms(now) or 0.0) <= min(EVENT_MAX_AGE_MS, (now - self._since_s) * 1000))

    def is_near(self, row: ViewRow, now: float) -> bool:
        """Returns True if the row is within the hysteresis margin of the thresholds, or a compared metric is unknown."""
        is_unknown = any(column.value(row, now) is None for column in self._readings_needed_to_resolve)
        if is_unknown and has_current_state(row):
            return True
        return self._relaxed_test is not None and self._relaxed_test(row, now)

    def names_state(self, row: ViewRow) -> bool:
        """Returns True if the row is a node, and the condition explicitly asks for that node's current state."""
        return isinstance(row, NodeRow) and row.state.startswith(self._states)

    def make_match(self, row: ViewRow, now: float) -> Problem:
        """Describes a matching row as a problem, with the causes and text that fit this rule's condition."""
        match = make_match(row, self.problem_of(row, now), now)
        match = self._with_causes(match, row, now)
        match = match._replace(text=self._match_text(match, row, now))
        state_follows_load = self.view in LISTS and LISTS[self.view].state_follows_load
        if self._tests_load and not state_follows_load:
            # An alert on load doesn't worsen when the row's state does.
            match = match._replace(rank=Rank.HEALTHY, worse=())
        has_failed = (
            self._tests_only_failing
            and not isinstance(row, NodeRow | MeshRow)
            and row.text("state") == "failed"
        )
        if self._has_state_age or has_failed or match.is_event:
            return match
        # The age of the row's state doesn't say how long the condition has held, so `for` counts from now.
        return match._replace(since_ms=None)

    def _with_causes(self, match: Problem, row: ViewRow, now: float) -> Problem:
        """Returns the problem with its `causes` set: the keys that identify duplicate alerts from other rules."""
        if match.cause == DAEMON and not (match.daemons and self._is_about_failure(row, now)):
            # The rule isn't about a daemon's failure, so only a rule with the same condition is a duplicate.
            if isinstance(row, NodeRow):
                match = match._replace(cause="", daemons=())
            else:
                match = match._replace(daemons=(f"{match.subject} {self._symptom or self._condition}"[:256],))
        if match.cause:
            return match
        if "disk" in self._metrics and isinstance(row, NodeRow) and self._means_disk_full(row, now):
            # Share the cause of the built-in alert about a full disk.
            disk_id = f"{row.id}/{row.fields.disk_mount or ''}"
            return match._replace(causes=(same_row_key(DISKS.name, disk_id, FULL),))
        if match.causes:
            return match
        return match._replace(causes=(same_row_key(self.view, row.id, self._symptom or match.state),))

    def _match_text(self, match: Problem, row: ViewRow, now: float) -> str:
        is_healthy_node = isinstance(row, NodeRow) and row.state == "alive"
        metrics = self._metrics_text(row, now)
        if metrics:
            return f"{match.subject}: {metrics}" if is_healthy_node else f"{match.text}, {metrics}"
        if is_healthy_node and self._condition:
            return f"{match.text}, but {self._condition}"
        return match.text

    def _means_disk_full(self, row: NodeRow, now: float) -> bool:
        """Returns True if the rule's disk threshold equals the built-in threshold for a full disk, as in `disk>90`."""
        below, above = (NodeRow({**row.data, "disk": FULL_FROM + by}, row.received) for by in (-0.005, 0.005))
        return self.matches(above, now) and not self.matches(below, now)

    def _is_about_failure(self, row: object, now: float) -> bool:
        """Returns True if the condition matches the row because a daemon has failed, and not for another reason."""
        if self._tests_load:
            return False
        if not isinstance(row, NodeRow):
            return True
        # The failure is the reason if the same node wouldn't match when healthy.
        return not self.matches(NodeRow({**row.data, "state": "alive", "reason": None}, row.received), now)

    def _metrics_text(self, row: ViewRow, now: float) -> str:
        return ", ".join(
            f"{name} {metric_text(name, column, row, now)}" for name, column in self._metrics.items()
        )

    def end_text(self, alert: Alert, row: ViewRow | None, now: float) -> str:
        """Returns the text of an alert's resolved notification.

        `row` is the alert's or its node's current row, if any.
        """
        if alert.cause == DEAD:
            return return_text(alert, row if isinstance(row, NodeRow) else None)
        if row is None:
            return end_text(alert, self.view, None)
        if alert.cause != CUT_OFF and not alert.removed and self._metrics:
            metrics = self._metrics_text(row, now)
            return f"{alert.title or alert.subject}: {metrics} after {lasted_text(alert)}"
        return end_text(alert, self.view, self.problem_of(row, now))


def metric_text(key: str, column: Field, row: ViewRow, now: float) -> str:
    """Formats the value of a row's metric column with its unit."""
    value = column.value(row, now)
    if value is None or isinstance(value, str):
        return value or formatting.UNKNOWN
    if key in UNITS:
        return formatting.metric_text(value, UNITS[key])
    if key == "disk" and isinstance(row, NodeRow) and row.fields.disk_mount:
        return f"{formatting.fill(value)} ({row.fields.disk_mount})"
    return formatting.load_share(key, value) if column.kind == "share" else f"{value:g}"


def with_daemons(alert: Alert, names: list[str]) -> Alert:
    """Adds the names of a dead node's daemons to the node's alert and to the alert's text."""
    text = alert.text
    if names:
        room = TEXT_CHARS_MAX - len(text)
        listed = list(names)
        while len(listed) > 1 and len(", ".join(listed)) > room:
            listed.pop()
        text = f"{text}; its daemons: {some_names(names, len(listed))}"
    return msgspec.structs.replace(alert, daemons=names[:CAUSES_MAX], text=text[:1024])


def is_joining_or_leaving(row: NodeRow) -> bool:
    """Returns True for a node that is starting or stopping, and so will soon be either alive or gone."""
    return row.state in ("joining", "leaving") or row.has_cause(CauseCode.STOPPING)


def has_current_state(row: ViewRow) -> bool:
    """Returns False if the row's data is outdated, as for a node that is absent."""
    return row.present if isinstance(row, NodeRow) else problems_of(row, row.received)[0].is_current
