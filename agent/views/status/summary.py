"""Evaluates and summarises the fleet's health, for `qd status` and scheduled reports."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from agent.protocol.lists import LISTS, WATCHED
from agent.protocol.lists.alerts import ALERTS
from agent.protocol.lists.contacts import AlertGap
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.list_spec import AnyRow
from agent.protocol.lists.listing import Listing
from agent.views.drawing.plain_text import without_signs
from agent.views.drawing.spans import line_text
from agent.views.fleet.fleet_state import Fleet
from agent.views.lists.alerts import Alerts
from agent.views.registry import LIST_VIEWS
from agent.views.status.overview import NOTED, WAITING, ProblemLine, all_healthy_text, notice, overview
from agent.views.status.problem_text import problem_sentence
from agent.views.status.status_lines import no_host_reachable_notice, ranked_notices
from discovery.errors import QuarterdeckError, Refused
from discovery.wording import counted

STATUS_LISTS = tuple(LISTS[name] for name in (*WATCHED, ALERTS.name))
SENTENCE_CELLS = 500
"""Maximum width of a problem's description. The terminal wraps it if necessary."""


class MeshLists(NamedTuple):
    """The lists that were fetched from one mesh, by name."""

    lists: dict[str, Listing[Any]]
    unknown: list[ProblemLine]
    """A notice for each list that could not be read."""

    def note_unknown(self, name: str, mesh: str, error: QuarterdeckError) -> None:
        """Records that a list couldn't be fetched."""
        # A refusal is only a note: it means that the key has no permission.
        rank = NOTED if isinstance(error, Refused) else WAITING
        self.unknown.append(notice(rank, "", f"{name} of mesh {mesh} are unknown: {error}", name))


def fleet_problems(
    fleet: Fleet, meshes: Sequence[MeshLists], now_ms: float, *, for_scripts: bool = False
) -> list[ProblemLine]:
    """Returns all problems, worst first, including lists that couldn't be fetched and live hosts that didn't respond."""

    def rows(name: str) -> list[AnyRow]:
        merged: list[AnyRow] = []
        for mesh in meshes:
            if name in mesh.lists:
                merged += mesh.lists[name].rows
                merged += LISTS[name].more_rows(mesh.lists[name].more)
        return merged

    poll_problems: list[ProblemLine] = []
    silent: set[str] = set()
    for mesh in meshes:
        poll_problems += mesh.unknown
        silent.update(mesh.lists.get(DAEMONS.name, Listing()).missing.silent)
    names = sorted(silent & {row.name for row in fleet.rows.values() if row.is_host and row.present})
    if names:
        poll_problems.append(ProblemLine(WAITING, "degraded", tuple(names), "did not respond", "nodes"))
    return overview(
        [*fleet.rows.values(), *fleet.away.values()],
        0.0,
        meshes=fleet.directory.rows,
        lists={name: LIST_VIEWS[name].items(rows(name), 0.0) for name in WATCHED},
        alerts=Alerts.read(rows(ALERTS.name)),
        notes=[*ranked_notices(fleet, now_ms, "`qd update NODE`"), *poll_problems],
        for_scripts=for_scripts,
    )


def count_hosts(fleet: Fleet) -> int:
    return sum(row.is_host for row in {**fleet.away, **fleet.rows}.values())


def verdict(fleet: Fleet, problems: Sequence[ProblemLine]) -> str:
    """Summarises the fleet's health, as in `3 hosts: all healthy` or `3 hosts: 2 problems`."""
    count = sum(len(problem.cases) or 1 for problem in problems if not problem.is_note)
    summary = counted(count, "problem") if count else all_healthy_text(problems)
    return f"{counted(count_hosts(fleet), 'host')}: {summary}"


def gap_notes(fleet: Fleet, *, name_meshes: bool = False) -> list[str]:
    """Returns a sentence for each reason why alerts may not be delivered, worst first.

    The sentences name the affected meshes if the fleet has several, or if `name_meshes` is set.
    """
    if no_host_reachable_notice(fleet):
        return []
    meshes_by_gap: dict[AlertGap, list[str]] = {}
    # The console calls this after each key press. Meshes with hosts skip `_is_operators_mesh`, which scans all rows.
    with_hosts = {mesh for (mesh, state), count in fleet.counts.items() if state and count}
    for mesh, gap in fleet.alert_gaps.items():
        if gap is None:
            continue
        # Leave out a mesh that consists only of consoles, because it has no host to alert about.
        if mesh in with_hosts or not _is_operators_mesh(fleet, mesh):
            meshes_by_gap.setdefault(gap, []).append(mesh)
    # Having only one node that can send alerts is the mildest problem, so it sorts last.
    gaps = sorted(meshes_by_gap, key=lambda gap: gap.code == "one_sender")
    if name_meshes or len(fleet.meshes()) > 1:
        return [gap.sentence_for(meshes_by_gap[gap]) for gap in gaps]
    return [gap.sentence for gap in gaps]


def _is_operators_mesh(fleet: Fleet, mesh: str) -> bool:
    """Returns True if the mesh consists only of consoles, and the fleet also has other meshes.

    Such a mesh needs no warning about alert delivery: it has no host to alert about, and can't store a contact.
    """
    has_console = False
    for row in fleet.rows.values():
        if row.mesh != mesh:
            continue
        if row.kind != "console":
            return False
        has_console = True
    return has_console and len(fleet.meshes()) > 1


def plain_sentence(problem: ProblemLine, cells: int = SENTENCE_CELLS) -> str:
    return without_signs(line_text(problem_sentence(problem, cells)).replace("…", "..."))
