"""Collects the problems of the whole fleet, worst first, and merges similar problems into one line."""

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from agent.protocol.lists import LISTS, WATCHED
from agent.protocol.lists.alerts import FLAPPING_REASON
from agent.protocol.lists.daemons import is_healthy_service
from agent.protocol.lists.problem import DAEMON, Problem, Rank, subject_on_node, worst
from agent.protocol.lists.unwatched import UNWATCHED, is_lasting_gap_shown
from agent.text import formatting
from agent.text.safe_text import width
from agent.views.drawing.glyphs import RANK, UNSEEN
from agent.views.events.event_rows import EventRow
from agent.views.events.node_causes import DAEMON_CODES, degrading_causes, only_busy
from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_detail import detail_for_scripts, node_detail
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.alerts import AlertRow
from agent.views.lists.daemons import DaemonRow
from agent.views.tables.polled_rows import ReportedRow
from discovery.text import clean
from discovery.time_units import DAY_MS

NAMES_MAX = 8
"""Maximum number of names listed in one line. The rest are shown as `+3 more`."""
LINES_MAX = 2
"""Maximum number of separate lines for the same kind of problem. More are merged into one line."""
ON_TERMINAL_MAX = 6
"""Replaces `LINES_MAX` on a terminal, if every problem has a different reason."""
SAMPLED_NODES = 200
"""Number of nodes sampled to estimate how long the queried agent has been in the mesh."""
SETTLING_MS = 5_000
"""Time that a newly joined agent needs to receive the existing states of the other nodes."""
LONG_AWAY_MS = DAY_MS
"""Time after which a dead, absent host moves down the list of problems."""
IMPOSTOR, DEAD, EXPIRED, DOWN, FIRING, DEGRADED, WAITING, AWAY, BUSY, NOTED, RECOVERED = range(11)
"""Ranks of lines, the worst first."""
_RANKS = {Rank.FAILING: (DOWN, "dead"), Rank.WARNING: (WAITING, "degraded"), Rank.NOTE: (NOTED, "degraded")}
"""Maps a `Problem`'s rank to the (rank, colour role) of its line."""


class AffectedObject(NamedTuple):
    """A node, service or other object that a `ProblemLine` is about."""

    id: str
    """Id of the object's row in `ProblemLine.view`. Empty if there is no row to select."""
    subject: str
    node: str
    mesh: str
    reason: str
    since_ms: float | None
    """The problem's duration, or None if its start wasn't observed."""

    @property
    def title(self) -> str:
        return subject_on_node(self.subject, self.node)


type _Finding = tuple[Problem, AffectedObject]


@dataclass(frozen=True)
class ProblemLine:
    """A line of the overview: one problem, which may affect several nodes or services."""

    rank: int
    role: str
    """The node state whose icon and colour the line uses."""
    names: tuple[str, ...]
    status: str
    """The status, such as `dead` or `crash looping`. A complete sentence if `names` is empty."""
    noun: str = ""
    """The plural noun for the affected objects, such as `nodes`."""
    reason: str = ""
    view: str = ""
    """Name of the view that has the details."""
    cases: tuple[AffectedObject, ...] = field(default=(), compare=False)
    wait: str = ""
    """The countdown to the next retry, such as `retry in 0:30`. Omitted if the line is too narrow."""
    brief: str = ""
    """A short version of `status`, if `status` is a complete sentence."""
    is_blind_spot: bool = False
    """True if the line reports something that can't be monitored at the moment."""
    is_unsent: bool = False
    """True if no alert covers this problem, although a user might expect a notification."""

    @property
    def ids(self) -> tuple[str, ...]:
        return tuple(case.id for case in self.cases if case.id)

    @property
    def since_ms(self) -> tuple[float | None, ...]:
        return tuple(case.since_ms for case in self.cases)

    @property
    def is_note(self) -> bool:
        """True if the line is only informational, as when a node is busy or has left, or an alert is silenced."""
        return self.rank >= AWAY and self.role != "dead"

    def count_new(self, last_visit_ms: float | None) -> int:
        """Counts the affected nodes or services whose problem is new since the user's last visit.

        `last_visit_ms` is the time that has passed since that visit. If it is None, nothing counts as new.
        """
        return (
            0 if last_visit_ms is None else sum(ms is not None and ms < last_visit_ms for ms in self.since_ms)
        )


def notice(rank: int, view: str, sentence: str, brief: str = "") -> ProblemLine:
    """Returns a line for a general problem that doesn't belong to any row."""
    return ProblemLine(rank, "", (), sentence, view=view, brief=brief)


def affects_overview(row: ReportedRow) -> bool:
    """Returns True if `overview` needs this row. Most rows are healthy, so callers can discard them early."""
    if isinstance(row, DaemonRow) and row.is_lost:
        return True  # the line of its dead host names it
    if isinstance(row, DaemonRow) and is_healthy_service(row.fields):
        return False
    return any(problem.rank > Rank.HEALTHY for problem in row.problems)


def overview(
    rows: Iterable[NodeRow],
    now: float,
    *,
    meshes: Mapping[str, MeshRow] = {},
    lists: Mapping[str, Sequence[ReportedRow]] = {},
    alerts: Iterable[AlertRow] = (),
    notes: Iterable[ProblemLine] = (),
    for_scripts: bool = False,
) -> list[ProblemLine]:
    """Returns the problems of the whole fleet as lines to display, worst first.

    `rows` are the nodes. `lists` has the rows of each monitored list, such as `disks`, by name. `notes` has extra lines
    to include. `for_scripts` selects the stable wording that scripts may parse.
    """
    nodes = list(rows)
    dead_ids = {row.id for row in nodes if row.state == "dead"}
    daemons = [row for row in lists.get("daemons", ()) if isinstance(row, DaemonRow)]
    lines = [*notes, *_node_lines(nodes, now, meshes, daemons, for_scripts)]
    max_lines = LINES_MAX if for_scripts else ON_TERMINAL_MAX
    for name, list_rows in lists.items():
        lines += _list_lines(name, list_rows, now, dead_ids, max_lines)

    alerts = list(alerts)
    alerted_subjects = {alert.subject for alert in alerts if alert.state != "over"}
    for index, line in enumerate(lines):
        if any(case.subject in alerted_subjects for case in line.cases):
            lines[index] = replace(line, is_unsent=False)

    lines += _alert_lines(alerts, _listed_subjects(lines, meshes, lists), now, for_scripts)
    lines += _broken_mesh_links(meshes)
    return sorted(lines, key=lambda line: line.rank)


def _listed_subjects(
    lines: Iterable[ProblemLine], meshes: Mapping[str, MeshRow], lists: Mapping[str, Sequence[ReportedRow]]
) -> set[tuple[str, str]]:
    """Returns the problems that the overview already shows, so that alerts about them aren't shown as well.

    Each is (name of the affected object, node name). An empty node name matches any node.
    """
    # An expired mesh has its own line, which the alert `mesh down` would repeat.
    listed = {(mesh.name, "") for mesh in meshes.values() if mesh.expired}
    for line in lines:
        if line.rank < AWAY:
            listed.update((name, "") for name in line.names)
            listed.update(
                (case.subject, "" if case.node == case.subject else case.node) for case in line.cases
            )
    for name, rows in lists.items():
        for row in rows:
            for problem in row.problems:
                if problem.rank > Rank.NOTE:
                    listed.add((problem.subject, _problem_node(name, problem)))
    return listed


def _problem_node(list_name: str, problem: Problem) -> str:
    """Returns the name of the problem's node. Empty for a mesh-wide list, whose rows aren't collected from each node."""
    if LISTS[list_name].fan_out == "none":
        return ""
    return problem.node or ""


def _node_lines(
    rows: Sequence[NodeRow],
    now: float,
    meshes: Mapping[str, MeshRow],
    daemons: Sequence[DaemonRow],
    for_scripts: bool,
) -> list[ProblemLine]:
    """Returns an overview line for each group of nodes that have the same problem.

    `daemons` is used to name the daemons that dead nodes were running. `for_scripts` selects the stable wording
    that scripts may parse.
    """
    groups = _group_unhealthy_nodes(rows, daemons, now)
    if not groups:
        return []

    # Estimate how long the queried agent has been in the mesh, from the oldest state in a sample of nodes. The agent
    # can't report a longer duration than that, even for a problem that began earlier.
    observed_ms = max((row.since_ms(now) or 0.0 for row in rows[:SAMPLED_NODES] if not row.away), default=0.0)
    describe = detail_for_scripts if for_scripts else node_detail
    noun = "nodes" if for_scripts else "hosts"
    lines = []
    for (rank, role, status), group in groups.items():
        if for_scripts and rank == BUSY:
            role = "alive"
        # Only a line about a single node explains its state in detail.
        detail = describe(group[0], now, meshes.get(group[0].mesh)) if len(group) == 1 else ""
        if detail == status:  # avoids `left: left`
            detail = ""
        reason = "; ".join(filter(None, (_lost_daemons_text(group, daemons), detail)))
        cases = tuple(_node_case(row, reason, now, observed_ms) for row in group)
        lines.append(ProblemLine(rank, role, _distinct_titles(cases), status, noun, reason, "fleet", cases))
    return lines


def _group_unhealthy_nodes(
    rows: Sequence[NodeRow], daemons: Sequence[DaemonRow], now: float
) -> dict[tuple[int, str, str], list[NodeRow]]:
    """Groups the nodes that have a problem by (rank, colour role, status). In a group, the newest problem is first."""
    with_daemon_problems = {daemon.node_id for daemon in daemons if daemon.problems[0].rank > Rank.NOTE}
    groups: dict[tuple[int, str, str], list[NodeRow]] = {}
    for row in rows:
        # Planned transitions, such as a drain, aren't listed until the host is absent.
        if row.rank >= RANK["alive"] or (row.rank >= RANK["draining"] and not row.away):
            continue
        category = _classify_node(row, now, row.id in with_daemon_problems)
        if category is not None:
            groups.setdefault(category, []).append(row)
    for group in groups.values():
        group.sort(key=lambda row: (row.since_ms(now) or 0.0, row.name))
    return groups


def _lost_daemons_text(nodes: Sequence[NodeRow], daemons: Sequence[DaemonRow]) -> str:
    """Names the daemons that were running when these nodes died, as in `ran db, web`. Empty if there were none."""
    node_ids = {row.id for row in nodes}
    names = set()
    for daemon in daemons:
        if daemon.node_id in node_ids and daemon.is_lost and daemon.last_state in ("running", "starting"):
            names.add(daemon.name)
    return f"ran {name_list(sorted(names), 3)}" if names else ""


def _classify_node(row: NodeRow, now: float, has_daemon_lines: bool) -> tuple[int, str, str] | None:
    """Returns (rank, colour role, status) for a node's problem, or None if the node needs no line."""
    if row.state == UNSEEN:
        return None  # its mesh has a line of its own
    if row.state == "dead":
        is_long_gone = row.away and (row.since_ms(now) or 0.0) > LONG_AWAY_MS
        return (AWAY if is_long_gone else DEAD), "dead", "dead"
    if row.away:
        return AWAY, "leaving", "left"
    if row.maintenance == "drain_failed":
        return DEGRADED, "degraded", "drain failed"
    if row.fields.overdue:
        return DEGRADED, "degraded", "still out of service"
    if row.state == "degraded":
        return _classify_degraded(row, has_daemon_lines)
    if row.state not in RANK:  # an unrecognised state
        return DEGRADED, "degraded", row.state
    return None


def _classify_degraded(row: NodeRow, has_daemon_lines: bool) -> tuple[int, str, str] | None:
    causes = degrading_causes(row.causes)
    if has_daemon_lines:
        causes = [cause for cause in causes if cause.code not in DAEMON_CODES]
    if row.causes and not causes:
        return None  # other lines report every cause
    return (BUSY, "degraded", "busy") if only_busy(causes) else (DEGRADED, "degraded", "degraded")


def _node_case(row: NodeRow, reason: str, now: float, observed_ms: float) -> AffectedObject:
    since_ms = row.since_ms(now)
    has_recorded_start = row.away or row.began is not None
    if since_ms is not None and not has_recorded_start and since_ms >= observed_ms - SETTLING_MS:
        since_ms = None  # the node was already in this state when the queried agent joined
    return AffectedObject(row.id, row.name, row.name, row.mesh, reason or row.reason, since_ms)


def _list_lines(
    name: str, rows: Iterable[ReportedRow], now: float, dead_ids: Container[str], max_lines: int
) -> list[ProblemLine]:
    """Returns the lines for the problems in one list, such as `disks`."""
    by_status: dict[tuple[Rank, str, bool], list[_Finding]] = {}
    for row in rows:
        problem = worst(row.problems)
        if problem.rank == Rank.HEALTHY:
            continue
        if problem.node_id in dead_ids and all(host in dead_ids for host in problem.missing):
            # The dead host's own line already counts as a problem.
            problem = problem._replace(rank=Rank.NOTE, status=f"{problem.status} with a dead host")

        elapsed_ms = (now - row.received) * 1000
        if problem.retry_ms is not None:
            problem = problem._replace(retry_ms=problem.retry_ms - elapsed_ms)
        since_ms = None if problem.since_ms is None else problem.since_ms + elapsed_ms
        case = AffectedObject(
            row.id, problem.label, _problem_node(name, problem), row.mesh, problem.reason or "", since_ms
        )
        key = (problem.rank, problem.plural or problem.status, problem.is_blind_spot)
        by_status.setdefault(key, []).append((problem, case))

    lines = []
    for findings in by_status.values():
        lines += [_list_line(name, group) for group in _split_findings(findings, max_lines)]
    return lines


def _split_findings(findings: list[_Finding], max_lines: int) -> list[list[_Finding]]:
    """Groups problems by subject and reason, one group per line. Returns a single group if there would be too many."""
    groups: dict[tuple[str, str], list[_Finding]] = {}
    for problem, case in findings:
        groups.setdefault((case.subject, case.reason), []).append((problem, case))
    has_distinct_reasons = len({reason for _, reason in groups}) == len(groups)
    limit = max_lines if has_distinct_reasons else LINES_MAX
    return list(groups.values()) if len(groups) <= limit else [findings]


def _list_line(name: str, findings: Sequence[_Finding]) -> ProblemLine:
    """Merges problems that have the same status into one overview line.

    `name` is the list that they come from, such as `disks`. Each finding is (problem, affected object).
    """
    problem, first_case = findings[0]
    cases = tuple(case for _, case in findings)
    rank, role = _RANKS[problem.rank]
    line = ProblemLine(
        # Something that can't be monitored (a blind spot) sorts no later than an absent node.
        rank=min(rank, AWAY) if problem.is_blind_spot else rank,
        role=role,
        names=(),
        status=problem.status,
        noun=WATCHED[name].noun or name,
        view=name,
        cases=cases,
        is_blind_spot=problem.is_blind_spot,
        # No alert covers these problems, although a user might expect a notification.
        is_unsent=problem.rank == Rank.WARNING or (problem.is_ignored and problem.cause == DAEMON),
    )
    is_mixed = len({(case.subject, case.reason) for case in cases}) > 1
    if is_mixed or (len(cases) > 1 and not first_case.node):
        # The objects or reasons differ, or there are no nodes to name. List the objects, and omit the reason.
        return replace(line, names=_distinct_titles(cases), status=problem.plural or problem.status)

    # One subject has the same problem on one or more nodes.
    title = subject_on_node(problem.label, node_names_or_count([case.node for case in cases], LINES_MAX))
    wait = _retry_text(problem.retry_ms) if len(cases) == 1 else ""
    return replace(line, names=(title,), reason=first_case.reason, wait=wait)


def _retry_text(retry_ms: float | None) -> str:
    if retry_ms is None:
        return ""
    return f"retry in {formatting.countdown(retry_ms)}" if retry_ms > 0 else "retry now"


def node_names_or_count(names: Sequence[str], limit: int) -> str:
    """Returns the sorted names, or a count such as `5 hosts` if there are more than `limit`."""
    return ", ".join(sorted(names)) if len(names) <= limit else f"{len(names)} hosts"


def without_lasting_notes(problems: Iterable[ProblemLine], nodes: Iterable[NodeRow]) -> list[ProblemLine]:
    """Filters out the notes about monitoring gaps that a host has always had.

    Such notes would otherwise stay on the dashboard forever. The gaps that `is_lasting_gap_shown` selects are merged into
    one line.
    """
    read_only = {(row.mesh, row.name) for row in nodes if row.fields.read_only}
    lines = []
    expected: list[AffectedObject] = []
    for line in problems:
        is_about_hosts = all(case.node for case in line.cases)
        if line.view != UNWATCHED.name or line.is_blind_spot or not is_about_hosts:
            lines.append(line)
            continue
        expected += [
            gap
            for gap in line.cases
            if is_lasting_gap_shown(gap.subject, is_read_only=(gap.mesh, gap.node) in read_only)
        ]
    if expected:
        hosts = name_list(sorted({gap.node for gap in expected}), 3)
        subjects = name_list(sorted({gap.subject for gap in expected}), 3)
        lines.append(notice(NOTED, UNWATCHED.name, f"Not watched on {hosts} (read-only): {subjects}"))
    return lines


def all_healthy_text(problems: Iterable[ProblemLine], text: str = "all healthy") -> str:
    """Returns `text`, followed by the names of any objects that can't be monitored at the moment."""
    names = [name for line in problems if line.is_blind_spot for name in line.names]
    return f"{text}, but not watched: {name_list(names, 3)}" if names else text


def _distinct_titles(cases: Sequence[AffectedObject]) -> tuple[str, ...]:
    """Returns each object's title, adding the mesh's name if the same title occurs in another mesh."""
    meshes = Counter(title for title, _ in {(case.title, case.mesh) for case in cases})
    return tuple(
        f"{case.title} (mesh {case.mesh})" if meshes[case.title] > 1 else case.title for case in cases
    )


def _alert_lines(
    alerts: Iterable[AlertRow], listed: Container[tuple[str, str]], now: float, for_scripts: bool
) -> list[ProblemLine]:
    """Returns a line for each rule with firing alerts, skipping alerts whose (subject, node) is already `listed`."""
    by_rule: dict[str, list[AlertRow]] = {}
    rule_by_text: dict[str, str] = {}
    # If several rules produce the same text, only the first is shown, and `host down` has precedence.
    for alert in sorted(alerts, key=lambda alert: alert.name != "host down"):
        if alert.state != "firing" or (alert.subject, "") in listed or (alert.subject, alert.node) in listed:
            continue
        first_rule = rule_by_text.setdefault(alert.reason or alert.id, alert.name)
        if first_rule == alert.name:
            by_rule.setdefault(alert.name, []).append(alert)
    return [_rule_line(group, now, for_scripts) for group in by_rule.values()]


def _rule_line(alerts: Sequence[AlertRow], now: float, for_scripts: bool) -> ProblemLine:
    first = alerts[0]
    title = f"alert {first.name}" if for_scripts else first.name
    status = "firing" if for_scripts else ""
    if len(alerts) > 1:
        status = f"{status} ({len(alerts)} alerts)".lstrip()
        reason = name_list([alert.subject for alert in alerts], NAMES_MAX)
    elif first.note == FLAPPING_REASON:
        reason = f"{first.subject} is healthy again; {FLAPPING_REASON}"
    else:
        reason = first.reason
    cases = tuple(
        AffectedObject(alert.id, title, alert.node, alert.mesh, alert.reason, alert.age_ms(now))
        for alert in alerts
    )
    return ProblemLine(FIRING, "dead", (title,), status, "", reason, "alerts", cases)


def _broken_mesh_links(meshes: Mapping[str, MeshRow]) -> list[ProblemLine]:
    """Returns a note for each mesh that this machine can reach, but that other meshes can't.

    Until their `mesh down` alerts fire, nothing else shows that the link between two sites is broken.
    """
    notes = []
    for name, mesh in sorted(meshes.items()):
        if mesh.fields.cut_from:
            brief = f"mesh {name} is unreachable from {name_list(mesh.fields.cut_from, NAMES_MAX)}"
            notes.append(notice(NOTED, "meshes", f"{brief}; check the network between the sites", brief))
    return notes


def recovered_hosts_line(
    events: Iterable[EventRow], rows: Mapping[str, NodeRow], wall_ms: float, last_visit_ms: float
) -> ProblemLine | None:
    """Returns a line naming the healthy hosts that were dead or degraded in the past `last_visit_ms`, or None."""
    worst_states: dict[str, str] = {}
    for event in events:
        if event.at_ms is None or wall_ms - event.at_ms > last_visit_ms:
            continue
        row = rows.get(event.fields.node_id)
        state = event.fields.to_state
        if row is None or row.role != "alive" or state not in ("dead", "degraded") or event.is_busy:
            continue
        if worst_states.get(row.name) != "dead":
            worst_states[row.name] = state
    if not worst_states:
        return None
    names = tuple(
        f"{name} (was {state})"
        for name, state in sorted(worst_states.items(), key=lambda item: item[1] != "dead")
    )
    return ProblemLine(RECOVERED, "alive", names, "healthy again", "hosts", view="events")


def name_list(names: Sequence[str], limit: int, cells: int = 10**6) -> str:
    """Lists at most `limit` names within `cells`, as in `a, b, +3 more`. The first name is always included."""
    count = min(len(names), limit)
    while True:
        rest = len(names) - count
        parts = [clean(name) for name in names[:count]]
        if rest:
            parts.append(f"+{rest} more")
        listing = ", ".join(parts)
        if count <= 1 or width(listing) <= cells:
            return listing
        count -= 1
