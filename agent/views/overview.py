"""Finds what is wrong in the whole fleet, the worst first. Similar troubles of several nodes or services become one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from agent.core import formatting
from agent.core.lists import LISTS, WATCHED
from agent.core.lists.alerts import END_WAITS
from agent.core.lists.daemons import is_healthy_service
from agent.core.lists.problem import DAEMON, Problem, Rank, subject_on_node, worst
from agent.core.lists.unwatched import UNWATCHED
from agent.core.safe_text import clean, width
from agent.views.alerts import AlertRow
from agent.views.daemons import DaemonRow
from agent.views.events import EventRow
from agent.views.glyphs import RANK, UNSEEN
from agent.views.meshes import MeshRow
from agent.views.node_causes import DAEMON_CODES, ailments, only_busy
from agent.views.node_detail import detail_for_scripts, node_detail
from agent.views.node_row import NodeRow
from agent.views.polled_rows import ReportedRow

NAMES_MAX = 8
"""Number of names in a line; the rest is counted."""
LINES_MAX, ON_TERMINAL_MAX = 2, 6
"""Number of names with the same trouble that get a line each; and on a terminal, if each has a reason of its own."""
SAMPLED_NODES = 200
"""Number of nodes that are read to find out for how long the fleet has been observed."""
LONG_AWAY_MS = 24 * 3_600_000
"""Milliseconds after which a node that is away is no news."""
IMPOSTOR, DEAD, EXPIRED, DOWN, FIRING, DEGRADED, WAITING, AWAY, BUSY, NOTED, RECOVERED = range(11)
"""Ranks of lines, the worst first."""
_RANKS = {Rank.FAILING: (DOWN, "dead"), Rank.WARNING: (WAITING, "degraded"), Rank.NOTE: (NOTED, "degraded")}
"""Rank and colour role of the line for each rank of a trouble."""


class AffectedObject(NamedTuple):
    """One of the nodes, services or other things that share a trouble."""

    id: str
    """Id of its row in the trouble's view; empty if that view needn't select it."""
    subject: str
    node: str
    mesh: str
    reason: str
    since_ms: float | None
    """Duration of its trouble; None if nobody saw it begin."""

    @property
    def title(self) -> str:
        return subject_on_node(self.subject, self.node)


@dataclass(frozen=True)
class ProblemLine:
    """Describes one trouble, of one or several nodes or services."""

    rank: int
    role: str
    """Colour role of its sign, named after the state whose sign it has."""
    names: tuple[str, ...]
    what: str
    """`dead`, `crash looping`; a whole sentence if there are no names."""
    noun: str = ""
    """Noun for several of them: `nodes`."""
    reason: str = ""
    view: str = ""
    """View that shows more."""
    cases: tuple[AffectedObject, ...] = field(default=(), compare=False)
    wait: str = ""
    """Time until it is tried again, shown where there is room for it."""
    brief: str = ""
    """A few words in place of a whole sentence in `what`."""
    is_blind_spot: bool = False
    is_unsent: bool = False
    """True if somebody might expect a message about it, and no built-in alert sends one."""

    @property
    def ids(self) -> tuple[str, ...]:
        return tuple(case.id for case in self.cases if case.id)

    @property
    def since_ms(self) -> tuple[float | None, ...]:
        return tuple(case.since_ms for case in self.cases)

    @property
    def is_note(self) -> bool:
        """True if nothing is broken: a node is busy or has left, an alert is silenced, and the like."""
        return self.rank >= AWAY and self.role != "dead"

    def count_new(self, looked_ms: float | None) -> int:
        """Returns the number of troubles that began after the user last looked, `looked_ms` ago."""
        return 0 if looked_ms is None else sum(ms is not None and ms < looked_ms for ms in self.since_ms)


def notice(rank: int, view: str, sentence: str, brief: str = "") -> ProblemLine:
    """Returns a trouble that is about no row."""
    return ProblemLine(rank, "", (), sentence, view=view, brief=brief)


def affects_overview(row: ReportedRow) -> bool:
    """Returns False for a row of a watched list that `overview` would ignore, as it does most rows of a fleet."""
    if isinstance(row, DaemonRow) and row.is_lost:
        return True  # the line of its dead host names it
    if isinstance(row, DaemonRow) and is_healthy_service(row.data):
        return False
    return any(trouble.rank > Rank.HEALTHY for trouble in row.problems)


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
    """Returns all troubles, the worst first. `lists`: rows of the watched lists. `notes`: troubles beyond rows.
    `for_scripts` keeps the words of earlier versions."""
    nodes = list(rows)
    dead = {row.id for row in nodes if row.state == "dead"}
    daemons = [row for row in lists.get("daemons", ()) if isinstance(row, DaemonRow)]
    found = [*notes, *_nodes(nodes, now, meshes, daemons, for_scripts)]
    most = LINES_MAX if for_scripts else ON_TERMINAL_MAX
    found += [line for name, of in lists.items() for line in _of_list(name, of, now, dead, most)]
    listed: dict[str, set[str]] = {}
    for trouble in (each for each in found if each.rank < AWAY):
        for name in trouble.names:
            listed.setdefault(name, set()).add("")
        for case in trouble.cases:
            listed.setdefault(case.subject, set()).add(case.node if case.node != case.subject else "")
    for mesh in meshes.values():
        if mesh.expired:  # it has a line of its own, which `mesh down` would repeat
            listed.setdefault(mesh.name, set()).add("")
    for name, of in lists.items():
        for each in (t for row in of for t in row.problems if t.rank > Rank.NOTE):
            listed.setdefault(each.subject, set()).add((LISTS[name].asks != "nobody" and each.node) or "")
    alerts = list(alerts)
    sent = {alert.subject for alert in alerts if alert.state != "over"}
    found = [
        replace(each, is_unsent=False) if sent & {c.subject for c in each.cases} else each for each in found
    ]
    found += _alerts(alerts, listed, now, for_scripts)
    found += _broken_mesh_links(meshes)
    return sorted(found, key=lambda trouble: trouble.rank)


def _nodes(
    rows: Sequence[NodeRow],
    now: float,
    meshes: Mapping[str, MeshRow],
    daemons: Sequence[DaemonRow],
    for_scripts: bool,
) -> list[ProblemLine]:
    detail, noun = (detail_for_scripts, "nodes") if for_scripts else (node_detail, "hosts")
    kinds: dict[tuple[int, str, str], list[NodeRow]] = {}
    with_unwell_daemons = {daemon.node_id for daemon in daemons if daemon.problems[0].rank > Rank.NOTE}
    for row in rows:
        if row.rank >= RANK["alive"] or (row.rank >= RANK["draining"] and not row.away):
            continue
        if (kind := _ails(row, now, row.id in with_unwell_daemons)) is not None:
            kinds.setdefault(kind, []).append(row)
    ran: dict[str, list[str]] = {}
    for daemon in daemons:
        if daemon.is_lost and daemon.last_state in ("running", "starting"):
            ran.setdefault(daemon.node_id, []).append(daemon.name)
    # A node that has just joined has seen nobody for long, so it does not know when their states began.
    some = rows[:SAMPLED_NODES] if kinds else ()
    seen_ms = max((row.since_ms(now) or 0.0 for row in some if not row.away), default=0.0)
    found = []
    for (rank, role, what), of in kinds.items():
        if for_scripts and rank == BUSY:  # as 0.5.0 printed it
            role = "alive"
            what = "busy"
        of.sort(key=lambda row: (row.since_ms(now) or 0.0, row.name))
        why = detail(of[0], now, meshes.get(of[0].mesh)) if len(of) == 1 else ""
        why = "" if why == what else why  # `left`
        if lost := sorted({name for row in of for name in ran.get(row.id, ())}):
            why = "; ".join(filter(None, (f"ran {name_list(lost, 3)}", why)))
        cases = tuple(
            AffectedObject(row.id, row.name, row.name, row.mesh, why or row.reason, _began(row, now, seen_ms))
            for row in of
        )
        found.append(ProblemLine(rank, role, _distinct_titles(cases), what, noun, why, "fleet", cases))
    return found


def _ails(row: NodeRow, now: float, is_listed: bool) -> tuple[int, str, str] | None:
    """Returns (rank, colour role, word) for a node with trouble, else None. `is_listed`: the trouble of its
    daemons has its own lines."""
    if row.state == UNSEEN:
        return None  # its mesh has a line of its own
    if row.away:
        long = (row.since_ms(now) or 0.0) > LONG_AWAY_MS
        dead = row.state == "dead"
        return (
            (AWAY if long or not dead else DEAD),
            ("dead" if dead else "leaving"),
            "dead" if dead else "left",
        )
    if row.state == "dead":
        return DEAD, "dead", "dead"
    if row.maintenance == "drain_failed":
        return DEGRADED, "degraded", "drain failed"
    if row.fields.overdue:
        return DEGRADED, "degraded", "still out of service"
    if row.state != "degraded":
        return None if row.state in RANK else (DEGRADED, "degraded", row.state or "unknown")
    causes = [cause for cause in ailments(row.causes) if not (is_listed and cause.code in DAEMON_CODES)]
    if row.causes and not causes:
        return None
    return (BUSY if only_busy(causes) else DEGRADED), "degraded", "degraded"


def _began(row: NodeRow, now: float, seen_ms: float) -> float | None:
    """Returns the duration of a node's state; None if nobody saw it begin."""
    since = row.since_ms(now)
    if since is None or row.away or row.began is not None:
        return since
    return since if since < seen_ms - SETTLING_MS else None


SETTLING_MS = 5_000
"""Milliseconds in which a node that has joined learns the earlier states of others."""


def _of_list(
    name: str, rows: Iterable[ReportedRow], now: float, dead: Container[str], most: int
) -> list[ProblemLine]:
    """Returns the troubles of a list. Equal troubles share a line if they have one name and reason, or are over `most`.
    `dead`: ids of the dead hosts, which have their own lines."""
    kinds: dict[tuple[Rank, str, bool], list[tuple[Problem, AffectedObject]]] = {}
    for row in rows:
        found, passed_ms = worst(row.problems), (now - row.received) * 1000
        if found.rank == Rank.HEALTHY:
            continue
        if found.node_id in dead and all(host in dead for host in found.missing):
            found = found._replace(rank=Rank.NOTE, status=f"{found.status} with a dead host")
        if found.retry_ms is not None:
            found = found._replace(retry_ms=found.retry_ms - passed_ms)
        node = found.node if LISTS[name].asks != "nobody" else None
        since_ms = None if found.since_ms is None else found.since_ms + passed_ms
        case = AffectedObject(row.id, found.label, node or "", row.mesh, found.reason or "", since_ms)
        kinds.setdefault((found.rank, found.plural or found.status, found.is_blind_spot), []).append(
            (found, case)
        )
    lines = []
    for of_kind in kinds.values():
        groups: dict[tuple[str, str], list[tuple[Problem, AffectedObject]]] = {}
        for found, case in of_kind:
            groups.setdefault((case.subject, case.reason), []).append((found, case))
        has_own_reasons = len({reason for _, reason in groups}) == len(groups)
        lines += [
            _marked(_line(name, *zip(*of, strict=True)), of[0][0])
            for of in (
                groups.values() if len(groups) <= (most if has_own_reasons else LINES_MAX) else [of_kind]
            )
        ]
    return lines


def _marked(line: ProblemLine, first: Problem) -> ProblemLine:
    is_unsent = first.rank == Rank.WARNING or (first.is_ignored and first.cause == DAEMON)
    rank = min(line.rank, AWAY) if first.is_blind_spot else line.rank
    return replace(line, rank=rank, is_blind_spot=first.is_blind_spot, is_unsent=is_unsent)


def without_lasting_notes(troubles: Iterable[ProblemLine]) -> list[ProblemLine]:
    """Returns the troubles for a first screen, which would else say for ever what a host never could watch."""
    return [
        each
        for each in troubles
        if each.view != UNWATCHED.name or each.is_blind_spot or not any(c.node for c in each.cases)
    ]


def all_healthy_text(troubles: Iterable[ProblemLine], words: str = "all healthy") -> str:
    """Returns these words, with what is no longer seen."""
    names = [name for each in troubles if each.is_blind_spot for name in each.names]
    return f"{words}, but not watched: {name_list(names, 3)}" if names else words


def _line(name: str, troubles: Sequence[Problem], cases: tuple[AffectedObject, ...]) -> ProblemLine:
    first, noun = troubles[0], WATCHED[name].noun or name
    if len({(case.subject, case.reason) for case in cases}) > 1 or (len(cases) > 1 and not cases[0].node):
        names = _distinct_titles(cases)
        return ProblemLine(*_RANKS[first.rank], names, first.plural or first.status, noun, "", name, cases)
    nodes = (
        ", ".join(sorted(case.node for case in cases)) if len(cases) <= LINES_MAX else f"{len(cases)} nodes"
    )
    title, wait = subject_on_node(first.label, nodes), ""
    if first.retry_ms is not None and len(cases) == 1:
        wait = f"retry in {formatting.countdown(first.retry_ms)}" if first.retry_ms > 0 else "retry now"
    return ProblemLine(*_RANKS[first.rank], (title,), first.status, noun, cases[0].reason, name, cases, wait)


def _distinct_titles(cases: Sequence[AffectedObject]) -> tuple[str, ...]:
    """Returns the title of each case, with its mesh if another mesh has the same."""
    meshes = Counter(title for title, _ in {(case.title, case.mesh) for case in cases})
    return tuple(
        f"{case.title} (mesh {case.mesh})" if meshes[case.title] > 1 else case.title for case in cases
    )


def _case(row: ReportedRow, subject: str, now: float) -> AffectedObject:
    return AffectedObject(row.id, subject, row.node, row.mesh, row.reason, row.age_ms(now))


def _alerts(
    alerts: Iterable[AlertRow], listed: Mapping[str, set[str]], now: float, for_scripts: bool
) -> list[ProblemLine]:
    """Returns firing alerts, one line for each name. `listed`: the subjects of other troubles with their nodes (empty: any),
    which aren't repeated. Neither is the same text under the name of another alert."""
    names: dict[str, list[AlertRow]] = {}
    said: dict[str, str] = {}
    for alert in sorted(alerts, key=lambda alert: alert.name != "host down"):
        if alert.state != "firing" or listed.get(alert.subject, set()) & {"", alert.node}:
            continue
        if said.setdefault(alert.reason or alert.id, alert.name) == alert.name:
            names.setdefault(alert.name, []).append(alert)
    found = []
    for name, of in names.items():
        title, word = (f"alert {name}", "firing") if for_scripts else (name, "")
        why = f"{of[0].subject} is healthy again; {END_WAITS}" if of[0].note == END_WAITS else of[0].reason
        if len(of) > 1:
            word = f"firing ({len(of)} alerts)" if for_scripts else f"({len(of)} alerts)"
            why = name_list([alert.subject for alert in of], NAMES_MAX)
        cases = tuple(_case(alert, title, now) for alert in of)
        found.append(ProblemLine(FIRING, "dead", (title,), word, "", why, "alerts", cases))
    return found


def _broken_mesh_links(meshes: Mapping[str, MeshRow]) -> list[ProblemLine]:
    """Returns a note for each mesh that this machine reaches, but other meshes don't. Until their `mesh down` alerts
    fire, nothing else shows that the link between two sites is broken."""
    notes = []
    for name, mesh in sorted(meshes.items()):
        if mesh.cut_from:
            brief = f"mesh {name} is unreachable from {name_list(mesh.cut_from, NAMES_MAX)}"
            notes.append(notice(NOTED, "meshes", f"{brief}; check the network between the sites", brief))
    return notes


def recovered(
    events: Iterable[EventRow], rows: Mapping[str, NodeRow], wall_ms: float, looked_ms: float
) -> ProblemLine | None:
    """Returns the nodes that were dead or degraded since the user last looked, and are well again."""
    found: dict[str, str] = {}
    for event in events:
        if event.at_ms is None or wall_ms - event.at_ms > looked_ms:
            continue
        row = rows.get(event.node_id)
        if row is None or row.role != "alive" or event.to_state not in ("dead", "degraded") or event.is_busy:
            continue
        if found.get(row.name) != "dead":
            found[row.name] = event.to_state
    if not found:
        return None
    names = tuple(
        f"{name} (was {word})" for name, word in sorted(found.items(), key=lambda item: item[1] != "dead")
    )
    return ProblemLine(RECOVERED, "alive", names, "healthy again", "hosts", view="events")


def name_list(names: Sequence[str], most: int, cells: int = 10**6) -> str:
    """Returns `a, b, +3 more`, with as many names as there is room for."""
    count = min(len(names), most)
    while True:
        rest = len(names) - count
        listing = ", ".join([*map(clean, names[:count]), *([f"+{rest} more"] if rest else [])])
        if count <= 1 or width(listing) <= cells:
            return listing
        count -= 1
