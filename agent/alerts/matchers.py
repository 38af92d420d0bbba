"""Matches rows of the console's views against alert conditions and silences. Pure.

A row is evaluated when it changes. Only conditions on figures and ages are evaluated again without a change
(`RuleMatcher.needs_recheck`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from agent.alerts.alert_record import CUT_OFF, DAEMON, DAEMONS_MAX, DEAD, Alert, Match
from agent.alerts.alert_silence import silenced_alert
from agent.alerts.evaluation import Now
from agent.alerts.match_groups import MatchGroups
from agent.core.chain.admin.admin_state import Silence
from agent.core.spec.alert_rules import with_view
from agent.core.spec.spec_file import AlertSpec
from agent.core.views import formatting
from agent.core.views.alerts import AlertRow
from agent.core.views.daemons import DaemonRow
from agent.core.views.failures import FailureRow
from agent.core.views.fleet import NodeRow
from agent.core.views.locator import Field, Locator, Predicate, Term, compile_filter, parse
from agent.core.views.meshes import MeshRow
from agent.core.views.node_causes import DAEMON_CODES, ailments
from agent.core.views.registry import VIEWS, LocatorError, check_first_word, check_values, parse_locator
from discovery.lifecycle import CauseCode
from discovery.wording import some_names, span_text

STATE_COLUMNS = frozenset(
    {
        "state",
        "kind",
        "mesh",
        "name",
        "node",
        "id",
        "host",
        "os",
        "source",
        "evidence",
        "away",
        "expired",
        "daemon",
    }
)
"""Columns that don't change while a row's state lasts, so that a match is as old as that state."""
FIGURE_COLUMNS = frozenset({"cpu", "mem", "disk", "rtt", "daemons", "failures"})
"""Columns of the fleet that change without news of their node."""
TEXT_CHARS_MAX = 980
"""Length of an alert's text with the names of daemons, which leaves room for their number."""
LOAD_COLUMNS = frozenset({"cpu", "mem", "disk", "rtt", "errors"})
"""Columns of which an alert about a failed daemon says nothing."""
FLEET_VIEWS = frozenset({"fleet", "map"})
ALERT_SOURCE = "alert"
"""Source of failures about notifications that could not be sent."""


def can_never_fire(alert: AlertSpec) -> str:
    """Returns why this alert's condition can never match. Empty if it may match, or if this build can't parse it."""
    try:
        locator = parse_locator(with_view(alert.when))
    except LocatorError:
        return ""
    try:
        check_first_word(alert.when)
        check_values(locator)
    except LocatorError as why:
        return f"`when`: {why.text}, at character {why.pos + 1}; see `qd view --help`"
    return ""


class RuleMatcher:
    """Matches rows against the condition of one `[[alert]]`."""

    def __init__(self, alert: AlertSpec, mesh: str) -> None:
        """Raises LocatorError if this build can't parse the condition."""
        locator = parse_locator(with_view(alert.when))
        self.name = alert.name
        self.view = "fleet" if locator.view in FLEET_VIEWS else str(locator.view)
        table = VIEWS[self.view].new_table()
        self._test: Predicate[Any] | None = compile_filter(locator, table.schema, table.search, table.tags)
        self._mesh = mesh if self.view != "meshes" else None
        asked = [term.value for term in locator.terms if term.column == "state" and not term.negated]
        self._states = tuple(word.strip() for value in asked for word in value.split(",") if word.strip())
        self._condition = alert.when.removeprefix(str(locator.view)).strip()
        self._failures = self.view == "failures"
        columns = {term.column for term in locator.terms if term.kind in ("match", "compare")}
        self._figures = {c: table.schema[c] for c in sorted(columns & FIGURE_COLUMNS)}
        """Figures in the condition, to be shown in the alert's text."""
        self._has_state_age = columns <= STATE_COLUMNS and bool(columns & {"state", "expired"})
        self._asks_load = bool(columns & LOAD_COLUMNS)
        self.needs_recheck = any(c in FIGURE_COLUMNS or table.schema[c].kind == "duration" for c in columns)
        """True if the result may change while the row doesn't."""

    def matches(self, row: Any, now: float) -> bool:
        """Returns True if the alert's condition matches this row."""
        if self._mesh is not None and row.mesh != self._mesh and row.mesh:
            return False
        if self._failures and row.source == ALERT_SOURCE:
            return False  # no alert about failed notifications: it could never end
        return self._test is None or self._test(row, now)

    def names_state(self, row: Any) -> bool:
        """Returns True if the condition names this node's state, so that the state alone is reason enough."""
        return isinstance(row, NodeRow) and row.state.startswith(self._states)

    def make_match(self, row: Any, now: float) -> Match:
        """Returns the match of a row, with the figures that the condition uses."""
        found, is_well = make_match(row, now), isinstance(row, NodeRow) and row.state == "alive"
        if found.cause == DAEMON and not self._is_about_failure(row, now):
            if isinstance(row, NodeRow):
                found = found._replace(cause="", daemons=())
            else:  # only an alert with the same condition reports the same
                found = found._replace(daemons=(f"{found.subject} {self._condition}"[:256],))
        if figures := self._figures_text(row, now):
            found = found._replace(
                text=f"{found.subject}: {figures}" if is_well else f"{found.text}, {figures}"
            )
        elif is_well and self._condition:
            found = found._replace(text=f"{found.text}, but {self._condition}")
        return found if self._has_state_age else found._replace(since_s=0.0)

    def _is_about_failure(self, row: object, now: float) -> bool:
        """Returns False if the condition asks for something else than the failure of a daemon that the row shows."""
        if self._asks_load or (
            isinstance(row, DaemonRow) and row.state == "running" and not row.is_unhealthy
        ):
            return False
        if not isinstance(row, NodeRow):
            return True
        return not self.matches(NodeRow({**row.data, "state": "alive", "reason": None}, row.received), now)

    def _figures_text(self, row: Any, now: float) -> str:
        return ", ".join(f"{c} {figure_text(of, row, now)}" for c, of in self._figures.items())

    def end_text(self, alert: Alert, row: Any, now: float) -> str:
        """Returns the sentence about the end of an alert. `row` is its row now, or that of its node; None if it has
        gone."""
        after = span_text((alert.over_ms or alert.began_ms) - alert.began_ms)
        if alert.cause == CUT_OFF:
            return f"{alert.subject} sees its mesh again after {after}"
        if alert.cause == DEAD:
            here = isinstance(row, NodeRow) and row.present
            return (
                f"{alert.subject} is back after {after}" if here else f"{alert.subject} is no longer missed"
            )
        if isinstance(row, MeshRow) and not row.expired:
            return f"mesh {row.name} is back after {after}"
        if self._failures and alert.state == "failed":
            return f"{alert.subject} on {alert.node} is well again after {after}"
        if isinstance(row, NodeRow):
            if figures := self._figures_text(row, now):
                return f"{row.name}: {figures} after {after}"
            if alert.state not in ("", row.word):
                return f"{row.name} is {row.word} again after {after}"
        if isinstance(row, DaemonRow) and row.state == "running" and not row.is_unhealthy:
            return f"{row.name} on {row.node} runs again after {after}"
        return f"{alert.text}: over after {after}"


def figure_text(column: Field, row: Any, now: float) -> str:
    """Returns a figure of a row as text."""
    value = column.value(row, now)
    if value is None or isinstance(value, str):
        return value or formatting.UNKNOWN
    return formatting.share(value) if column.kind == "share" else f"{value:g}"


def make_match(row: Any, now: float) -> Match:
    """Returns the match of a row, described in words."""
    if isinstance(row, NodeRow):
        figures = f"{row.name} is {row.word}"
        match = _match(row.name, row.name, row.id, figures, row.reason, row.since_ms(now))
        match = match._replace(state=row.word)
        if row.state == "dead":
            return match._replace(missing=(row.id,))
        causes = ailments(row.causes) if row.state == "degraded" else []
        if causes and all(cause.code in DAEMON_CODES for cause in causes):
            failing = (_failing(name, code == CauseCode.DAEMON_UNHEALTHY) for code, name in causes)
            return match._replace(cause=DAEMON, daemons=tuple(failing))
        return match
    node, node_id = getattr(row, "node", "") or None, getattr(row, "node_id", "") or None
    if isinstance(row, DaemonRow):
        where = f" on {row.node}" if row.node else ""
        match = _match(row.name, node, node_id, f"{row.name}{where}: {row.word}", row.reason, row.age_ms(now))
        if row.missing_nodes or not row.node_id:
            return match._replace(missing=row.missing_nodes)
        return match._replace(cause=DAEMON, daemons=(_failing(row.name, row.is_unhealthy),))
    if isinstance(row, FailureRow) and row.source in ("unit", "container"):
        figures = f"{row.target} on {row.node} failed"
        return _match(row.target, node, node_id, figures, row.reason, row.age_ms(now))._replace(
            state="failed"
        )
    paragraph = getattr(row, "paragraph", None)
    if paragraph is not None:
        subject = getattr(row, "name", "") or getattr(row, "target", "") or row.id
        since_ms = row.age_ms(now) if hasattr(row, "age_ms") else None
        match = _match(subject, node, node_id, paragraph(now), "", since_ms)
        if isinstance(row, FailureRow) and row.source == "daemon":
            return match._replace(cause=DAEMON, daemons=(_failing(row.target),))
        return match
    expired_ms = row.expired_ms(now)
    return _match(
        row.name, None, None, f"mesh {row.name}: {row.lease_text(now)}", row.detail(now), expired_ms
    )


def with_daemons(alert: Alert, names: list[str]) -> Alert:
    """Returns an alert about a dead node with the daemons that ran or belong there, in its text too."""
    text = alert.text
    if names:
        room, listed = TEXT_CHARS_MAX - len(text), list(names)
        while len(listed) > 1 and len(", ".join(listed)) > room:
            listed.pop()
        text = f"{text}; its daemons: {some_names(names, len(listed))}"
    return msgspec.structs.replace(alert, daemons=names[:DAEMONS_MAX], text=text[:1024])


def _failing(name: str, is_unhealthy: bool = False) -> str:
    """Returns what fails, so that alerts from different views agree: `api down` or `api unhealthy`."""
    return f"{name} {'unhealthy' if is_unhealthy else 'down'}"


def is_passing(row: NodeRow) -> bool:
    """Returns True for a node that is coming or going: it will soon be alive, or dead if it is missed."""
    return row.state in ("joining", "leaving") or row.has_cause(CauseCode.STOPPING)


def _match(
    subject: str, node: str | None, node_id: str | None, trouble: str, why: str, since_ms: float | None
) -> Match:
    text = f"{trouble}: {why}" if why and why not in trouble else trouble
    return Match(subject[:256], node, node_id, text[:900], max(0.0, (since_ms or 0.0) / 1000))


class ViewRows:
    """Holds the rows of one view, and evaluates its alerts on them."""

    def __init__(self, view: str, alerts: Iterable[RuleMatcher]) -> None:
        self.view = view
        self.alerts = [alert for alert in alerts if alert.view == view]
        self.rechecked = [alert for alert in self.alerts if alert.needs_recheck]
        self.rows: dict[str, Any] = {}

    def put(self, row: Any, due: MatchGroups, now: Now, *, starting: bool = False) -> None:
        """Evaluates a new or changed row. `starting` adds no alert, because the row shows a start that may well
        succeed."""
        self.rows[row.id] = row
        for alert in self.alerts:
            key = alert.name, row.id
            if not alert.matches(row, now.s):
                if has_current_state(row):
                    due.clear(key, now)
            elif not starting or alert.names_state(row):
                due.add_match(key, alert.make_match(row, now.s), now)

    def recheck(self, due: MatchGroups, now: Now) -> None:
        """Evaluates conditions again that depend on figures or ages."""
        for row in filter(has_current_state, self.rows.values()):
            for alert in self.rechecked:
                key = alert.name, row.id
                if not alert.matches(row, now.s):
                    if due.knows(key):
                        due.clear(key, now)
                elif key not in due.rows:
                    due.add_match(key, alert.make_match(row, now.s), now)


def has_current_state(row: Any) -> bool:
    """Returns False for a node that is gone, and for a daemon on such a node: they may be down or well, nobody knows."""
    if isinstance(row, NodeRow):
        return row.present
    return not (isinstance(row, DaemonRow) and row.is_lost)


class SilenceMatcher:
    """Matches alerts against one silence."""

    def __init__(self, silence: Silence) -> None:
        self.until_ms = silence.until_ms
        self.locator = silence.locator
        self.alert_id = silenced_alert(silence.locator)
        """The alert to which the silence belongs, if it belongs to one."""
        self._tests: dict[str, Predicate[Any]] = {}
        self._words = ""
        if self.alert_id is not None:
            return
        try:
            locator = parse_locator(with_view(silence.locator))
        except LocatorError:
            return  # written by a later build, or invalid
        words: tuple[Term, ...] = ()
        with contextlib.suppress(LocatorError):
            words = parse(with_view(silence.locator), VIEWS).terms  # `disk > 90` may be an alert's name, too
        bare = Locator(None, locator.terms, mesh=locator.mesh)
        view = "fleet" if locator.view in FLEET_VIEWS else str(locator.view)
        table = VIEWS[view].new_table()
        test = compile_filter(bare, table.schema, table.search, table.tags)
        self._tests[view] = test if test is not None else lambda row, now: True
        if view == "fleet" and words and all(t.kind == "word" and not t.negated for t in words):
            self._words = " ".join(term.value.lower() for term in words)

    def matches(
        self, name: str, subject: str, rows: Mapping[str, Any], now: float, alert_id: str | None = None
    ) -> bool:
        """Returns True if an alert of that name is silenced. `rows`: view → the row of the alert, or the row
        of its node. `alert_id`: None if the alert doesn't fire yet."""
        if self.alert_id is not None:
            return self.alert_id == alert_id
        if self._words and self._words in f"{name} {subject}".lower():
            return True
        if (of_alert := self._tests.get("alerts")) is not None:
            node = getattr(rows.get("fleet"), "name", None)
            about = {"id": alert_id, "name": name, "subject": subject, "node": node}
            return of_alert(AlertRow(about, now), now)
        return any(rows.get(view) is not None and test(rows[view], now) for view, test in self._tests.items())


def active_silences(silences: Iterable[Silence], now_ms: int) -> list[SilenceMatcher]:
    """Returns matchers of the silences that have not expired."""
    return [SilenceMatcher(silence) for silence in silences if silence.until_ms > now_ms]
