"""Extracts the problems of any row, and formats the texts of resolved notifications. Pure.

Each list declares its own problems. The problems of nodes are defined here, and those of meshes in `mesh_problems`.
"""

from agent.alerts.collect.mesh_problems import mesh_problem
from agent.alerts.collect.view_row import ViewRow
from agent.alerts.records.alert_record import FUTURE_MS, Alert
from agent.protocol.lists import LISTS
from agent.protocol.lists.checks import CHECKS, DISABLED
from agent.protocol.lists.problem import CUT_OFF, DAEMON, Problem, failing_daemon_text, subject_on_node
from agent.views.events.node_causes import DAEMON_CODES, degrading_causes, plain_reason
from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_row import NodeRow
from discovery.lifecycle import CauseCode
from discovery.wording import span_text

HIDDEN_OR_REMOVED = "the read-only agent can't see it (`qd unwatched`), or it was removed or is now ignored"
NOTICED_MS = 30_000
"""Time within which a death is noticed. A host may have started again by then."""


def problems_of(row: ViewRow, now: float) -> list[Problem]:
    """Returns a row's problems as of the time it was received. The first problem describes the row's overall state."""
    if isinstance(row, NodeRow):
        return [_of_node(row).completed()]
    return [mesh_problem(row, now).completed()] if isinstance(row, MeshRow) else row.problems


def make_match(row: ViewRow, problem: Problem, now: float) -> Problem:
    """Returns a row's problem with its age advanced to `now`, and with a default text if it has none."""
    since_ms = None if problem.since_ms is None else problem.since_ms + (now - row.received) * 1000
    text = problem.text
    # The problems of nodes and meshes always have a text.
    if not text and not isinstance(row, NodeRow | MeshRow):
        text = row.paragraph(now)
    return problem._replace(text=text, since_ms=since_ms, read_s=row.received)


def _of_node(row: NodeRow) -> Problem:
    found = Problem(
        row.name,
        row.name,
        row.id,
        status=row.word,
        reason=plain_reason(row.reason),
        since_ms=row.since_ms(row.received),
        more=f"qd node {row.name}",
        state=row.word,
        end=(f"{row.name} is {row.word} again", ""),
        missing=(row.id,) if row.state == "dead" else (),
        is_current=row.present,
    )
    causes = degrading_causes(row.causes) if row.state == "degraded" else []
    if causes and all(cause.code in DAEMON_CODES for cause in causes):
        daemons = (failing_daemon_text(name, code == CauseCode.DAEMON_UNHEALTHY) for code, name in causes)
        return found._replace(cause=DAEMON, daemons=tuple(daemons))
    return found


def end_text(alert: Alert, view: str, problem: Problem | None) -> str:
    """Returns the text of a resolved notification. `problem` describes the row now, or is None if the row is gone."""
    after = f"after {lasted_text(alert)}"
    title = alert.title or alert.subject
    if alert.cause == CUT_OFF:
        return f"{alert.subject} has reconnected to its mesh {after}"
    if alert.removed and view == "meshes":
        return removal_text(alert, "it was forgotten, undeployed or shut down")
    if alert.removed and view == CHECKS.name and problem is not None and problem.state == DISABLED:
        return removal_text(alert, f"it is paused until `qd checks resume {problem.check}`")
    if alert.removed:
        return removal_text(alert)

    watch = LISTS[view].watch if view in LISTS else None
    # `watch.ends` has templates keyed by the state that the alert reported, and takes precedence. `problem.end` is
    # the text for the state that the row has now. The last resort is a generic text.
    if watch is not None and alert.state in watch.ends:
        return watch.ends[alert.state].format(
            subject=alert.subject, node=alert.node, title=title, after=after
        )
    # The rows of the "fleet" view are nodes. A node's state describes the recovery only if the state is known to have
    # changed. An empty `alert.state` means that the former state is unknown.
    is_same_state = view == "fleet" and problem is not None and alert.state in ("", problem.state)
    if problem is not None and problem.end is not None and not is_same_state:
        prefix, suffix = problem.end
        return f"{prefix} {after}{suffix}"
    return f"{title} has recovered {after}" if alert.cause == DAEMON else f"{title}: resolved {after}"


def return_text(alert: Alert, host: NodeRow | None) -> str:
    """Returns the text of the resolved notification for a host-down alert."""
    after = f"after {lasted_text(alert)}"
    if alert.removed:
        return f"{alert.subject} is no longer watched {after}: it was forgotten, or has left the mesh"
    up_ms = None if host is None else host.fields.uptime_ms
    lasted_ms = (alert.over_ms or 0) - alert.began_ms
    has_booted = up_ms is not None and up_ms < lasted_ms + NOTICED_MS
    boot = f"; it booted {span_text(up_ms or 0)} ago" if has_booted else ""
    return f"{alert.subject} is back {after}{boot}"


def removal_text(alert: Alert, why: str = "it was removed or is now ignored") -> str:
    where = subject_on_node(alert.subject, alert.node)
    what = where if where in alert.title else alert.title or alert.subject
    return f"{what} is no longer watched after {lasted_text(alert)}: {why}"


def lasted_text(alert: Alert) -> str:
    lasted_ms = (alert.over_ms or alert.began_ms) - alert.began_ms
    return "a while" if alert.is_untimed or lasted_ms < -FUTURE_MS else span_text(max(0, lasted_ms))
