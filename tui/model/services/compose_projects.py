"""Groups containers by Compose project, and orders the operations on a project."""

from collections.abc import Callable, Iterable, Sequence

from agent.protocol.lists.services import ListedService
from agent.protocol.ops.message import VERBS_IN_TURN
from agent.views.filters.locator import Locator
from agent.views.lists.daemons import DaemonRow, daemon_key
from discovery.wording import counted

VERBS_NEEDING_DEPENDENCIES = ("start", "restart")
"""As in Compose, these skip a project's later stages after a failure. A stop stops as much as it can."""


class ProjectRow(DaemonRow):
    """The heading row of a Compose project on one host, with its worst container's state and its containers' total usage."""

    __slots__ = ("members",)

    def __init__(self, containers: Iterable[DaemonRow]) -> None:
        self.members = sorted(containers, key=daemon_key)
        worst = self.members[0]
        fields = [member.fields for member in self.members]
        data = {
            "kind": "project",
            "name": worst.fields.project,
            "project": worst.fields.project,
            "node": worst.node,
            "node_id": worst.node_id,
            "mesh": worst.mesh,
            "state": worst.state,
            "last_state": worst.last_state,
            "health": worst.health if worst.is_unhealthy else None,
            "cpu": _total(each.cpu for each in fields),
            "mem_bytes": _total(each.mem_bytes for each in fields),
            "restarts": _total(each.restarts for each in fields),
            "ports": sorted({port for each in fields for port in each.ports or ()}),
        }
        super().__init__(data, min(member.received for member in self.members))
        self.rank = worst.rank

    @property
    def word(self) -> str:
        if self.is_lost:
            return super().word
        running = sum(member.state == "running" and not member.is_paused for member in self.members)
        return f"{running}/{len(self.members)} running"

    def detail(self, now: float) -> str:
        return ""

    def paragraph(self, now: float) -> str:
        states = ", ".join(f"{member.name} {member.word}" for member in self.members)
        return (
            f"Compose project {self.name} on {self.node}; {counted(len(self.members), 'container')}: {states}"
        )


def _total(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) if known else None


def project_id(row: DaemonRow) -> str | None:
    """Returns the id of the heading row of a container's Compose project. None for a one-off `compose run` container."""
    if not row.fields.project or row.fields.start_order is None:
        return None
    return f"{row.node_id or row.node}/project:{row.fields.project}"


def group_by_project(rows: Iterable[DaemonRow]) -> list[DaemonRow]:
    """Returns the rows with each Compose project's containers grouped below a heading, where its first container was."""
    groups: dict[str, list[DaemonRow]] = {}
    for row in rows:
        groups.setdefault(project_id(row) or row.id, []).append(row)
    grouped: list[DaemonRow] = []
    for group in groups.values():
        if project_id(group[0]) is not None:
            grouped.append(ProjectRow(group))
        grouped += group
    return grouped


def expand_projects(rows: Iterable[DaemonRow]) -> list[DaemonRow]:
    """Replaces each `ProjectRow` by its containers. Returns every service once."""
    services: dict[str, DaemonRow] = {}
    for row in rows:
        for service in row.members if isinstance(row, ProjectRow) else [row]:
            services.setdefault(service.id, service)
    return list(services.values())


def selects_containers(locator: Locator) -> bool:
    """Returns True if a filter tests the Compose project or image. Healthy containers must then be fetched too."""
    return any(term.column in ("project", "image") and term.kind != "tag" for term in locator.terms)


def project_containers(services: Iterable[ListedService], name: str) -> list[ListedService]:
    """Returns the containers of `PROJECT` or `PROJECT/SERVICE` in start order, omitting one-off `compose run` containers."""
    project, slash, service = name.partition("/")
    members = [each for each in services if each.project == project and each.start_order is not None]
    if slash:
        members = [each for each in members if each.compose_service == service]
    return sorted(members, key=lambda each: (each.start_order, each.name))


def operation_stages[T](
    verb: str, items: Sequence[T], start_order: Callable[[T], int | None], host: Callable[[T], str]
) -> list[list[T]]:
    """Splits the targets of an operation into consecutive stages.

    Dependencies start first and stop last. A restart or reload takes one host at a time.
    """
    turns: dict[str, int] = {}
    stages: dict[tuple[int, int], list[T]] = {}
    for item in items:
        turn = turns.setdefault(host(item), len(turns)) if verb in VERBS_IN_TURN else 0
        stages.setdefault((turn, start_order(item) or 0), []).append(item)
    return [stages[order] for order in sorted(stages, reverse=verb == "stop")]
