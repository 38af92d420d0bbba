"""Finds the trouble in the lists that the first screen and `qd status` watch: disks, hardware, checks and jobs."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from agent.core.lists import disks
from agent.core.lists.checks import CHECKS, DOWN, PARTIAL, UNKNOWN
from agent.core.lists.hardware import HARDWARE
from agent.core.lists.jobs import JOBS
from agent.core.lists.list_spec import ListSpec
from agent.core.lists.listing import Listing
from agent.core.safe_text import elide
from agent.views.checks import CheckRow, with_line_row
from agent.views.fleet import Fleet
from agent.views.fleet_answers import ReportedRow
from agent.views.jobs import JobRow
from tui.model import overview
from tui.model.overview import Case, Trouble

LINES_MAX = 2
"""Number of rows with the same trouble that get a line each."""
COMMAND_CELLS = 30


class TroubleKind(NamedTuple):
    rank: int
    role: str
    words: str
    """Text such as `full`, which fits after one name and after a count."""


class Finding(NamedTuple):
    kind: TroubleKind
    subject: str
    node: str
    reason: str
    hosts: tuple[str, ...] = ()
    """Ids of the hosts whose death would explain it."""
    has_age: bool = True
    """False if the row's `since_ms` is not the age of this trouble."""


@dataclass(frozen=True)
class WatchedList:
    spec: ListSpec[Any]
    noun: str
    """Noun for several of its rows."""
    find: Callable[[Any], Finding | None]
    """Returns the trouble of a row of the list's view; None if it has none."""
    complete: Callable[[Listing], Listing] = lambda found: found
    """Adds rows for trouble that an answer has beside its rows."""

    def troubles(self, rows: Iterable[ReportedRow], now: float, dead: Container[str] = ()) -> list[Trouble]:
        """Returns the troubles of rows. `dead`: ids of the dead hosts, which count as troubles already."""
        groups: dict[TroubleKind, list[Case]] = {}
        for row in rows:
            if (found := self.find(row)) is not None:
                since_ms = row.figure("since_ms") if found.has_age else None
                since_ms = None if since_ms is None else since_ms + (now - row.received) * 1000
                case = Case(row.id, found.subject, found.node, row.mesh, found.reason, since_ms)
                is_explained = found.hosts and all(host in dead for host in found.hosts)
                groups.setdefault(_WITH_HOST if is_explained else found.kind, []).append(case)
        return [
            Trouble(
                rank, role, tuple(case.title for case in cases), words, self.noun,
                cases[0].reason if len(cases) == 1 else "", self.spec.name, tuple(cases),
            )
            for (rank, role, words), group in groups.items()
            for cases in ([[case] for case in group] if len(group) <= LINES_MAX else [group])
        ]  # fmt: skip


def dead_hosts(fleet: Fleet) -> set[str]:
    return {row.id for row in (*fleet.rows.values(), *fleet.away.values()) if row.state == "dead"}


def _by_state(subject: str, kinds: Mapping[str, TroubleKind]) -> Callable[[ReportedRow], Finding | None]:
    def find(row: ReportedRow) -> Finding | None:
        kind = kinds.get(row.text("state"))
        return kind and Finding(kind, row.text(subject), row.node, row.reason)

    return find


_DISKS = {
    disks.HANGING: TroubleKind(overview.DOWN, "dead", "hanging"),
    disks.READ_ONLY: TroubleKind(overview.DOWN, "dead", "read-only"),
    disks.FULL: TroubleKind(overview.DOWN, "dead", "full"),
    disks.FILLING: TroubleKind(overview.WAITING, "degraded", "filling up"),
}
_HARDWARE = {
    "failing": TroubleKind(overview.DOWN, "dead", "failing"),
    "warning": TroubleKind(overview.WAITING, "degraded", "with a warning"),
}
_CHECKS = {
    DOWN: TroubleKind(overview.DOWN, "dead", "down"),
    PARTIAL: TroubleKind(overview.WAITING, "degraded", "partly down"),
}
_EXPIRING = TroubleKind(overview.WAITING, "degraded", "expiring")
_UNKNOWN = TroubleKind(overview.NOTED, "degraded", "unknown")
_WITH_HOST = TroubleKind(overview.NOTED, "degraded", "down with a dead host")


def _of_check(check: CheckRow) -> Finding | None:
    if kind := _CHECKS.get(check.state):
        hosts = tuple(host.node_id for host in check.hosts if check.state == DOWN)
        return Finding(kind, check.name, "", check.reason.removeprefix(f"{kind.words} "), hosts)
    if check.is_expiring:
        return Finding(_EXPIRING, check.name, "", check.expiry, has_age=False)
    return Finding(_UNKNOWN, check.name, "", check.reason) if check.state == UNKNOWN else None


def _of_job(job: JobRow) -> Finding | None:
    kind = TroubleKind(overview.FAILING, "degraded", job.state)
    name = f"job {elide(job.command, COMMAND_CELLS)}"
    return Finding(kind, name, "", job.reason) if job.has_trouble else None


WATCHED = (
    WatchedList(disks.DISKS, "disks", _by_state("mount", _DISKS)),
    WatchedList(HARDWARE, "devices", _by_state("name", _HARDWARE)),
    WatchedList(CHECKS, "checks", _of_check, with_line_row),
    WatchedList(JOBS, "jobs", _of_job),
)
