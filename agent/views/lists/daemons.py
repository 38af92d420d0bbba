"""The rows of the services view: the fleet's daemons, systemd units and containers."""

from collections.abc import Iterable, Iterator, Mapping

from agent.protocol.lists.daemons import DAEMONS, PAUSED_REASON, WAITING_STATES, AnyService
from agent.protocol.lists.list_spec import AnyRow
from agent.protocol.lists.nodes import Capacity
from agent.text import formatting
from agent.text.formatting import finite_number
from agent.text.quantities import cores_text, size_text
from agent.views.tables.polled_rows import PolledRows, ReportedRow

STATES = (
    "crash_looping",
    "failed",
    "backing_off",
    "restarting",
    "stopping",
    "starting",
    "stopped",
    "running",
)
"""States of daemons, units and containers, worst first."""
EXPLAINED_STATES = frozenset({"failed", "restarting"})
"""States of units and containers that are shown with their reason."""
STATE_ROLES = {
    "crash_looping": "dead",
    "failed": "dead",
    "backing_off": "degraded",
    "restarting": "degraded",
    "stopping": "draining",
    "starting": "joining",
    "stopped": "leaving",
    "running": "alive",
}
"""Colour role of each state: the node state with the same meaning."""
NO_INTENT_TEXTS = {
    "daemon": "not in a spec",
    "unit": "a systemd service",
    "container": "a container",
    "guest": "a guest",
}
"""Text for a service that no spec mentions, by kind."""
GUEST_TYPE_TEXTS = {"vm": "a virtual machine", "container": "a system container"}
RESOURCE_MAX = 2**62
"""Upper bound for a valid number of cores or bytes."""
SERVICES_STALE_S = 60.0
"""Age at which a unit's or container's row is stale. These rows are polled less often than daemons."""
FORECAST_FRESH_S = 15.0
"""Maximum age of the daemon names in an operation's preview. With older data, the preview only shows a count."""
_LAST_PROBLEM_RANK = 3


class DaemonRow(ReportedRow[AnyService]):
    """A row of the services view: one daemon, unit or container on one node."""

    __slots__ = ("health", "held_back", "kind", "last_state", "name", "rank", "state")
    spec = DAEMONS

    def __init__(self, row: AnyRow, now: float) -> None:
        service = AnyService.decode(row)
        super().__init__(service, now)
        self.name = service.name
        self.kind = service.kind
        self.state = service.state or ""
        self.last_state = service.last_state or ""
        self.health = service.health or ""
        self.held_back = service.held_back or ""
        self.id = f"{self.node_id or self.node or self.mesh}/{self.op_name}"
        self.rank = self._rank()

    def _rank(self) -> int:
        """Returns the sort rank, problems first. A daemon that was stopped on purpose is not a problem."""
        if self.state in ("crash_looping", "failed") or self.fields.wanted is not None:
            return 0
        if self.is_lost:
            return 4
        if self.is_unhealthy and self.health == "unhealthy":
            return 1
        if self.state in ("backing_off", "restarting"):
            return 2
        if self.is_unhealthy or self.fields.is_waiting or self.last_error:
            return 3
        return {"stopping": 4, "starting": 5, "running": 6, "stopped": 7}.get(self.state, 3)

    @property
    def op_name(self) -> str:
        """The name that operations and log requests use: `web` for a daemon, `unit:nginx.service` for a unit."""
        return self.name if self.kind == "daemon" else f"{self.kind}:{self.fields.guest_id or self.name}"

    @property
    def kind_text(self) -> str:
        """A description such as `a systemd service` or `a virtual machine (guest:100)`."""
        guest_type = GUEST_TYPE_TEXTS.get(self.fields.guest_type or "")
        return f"{guest_type} ({self.op_name})" if guest_type else NO_INTENT_TEXTS.get(self.kind, "")

    @property
    def container(self) -> str | None:
        """The name of this container, or of the existing container that this daemon manages."""
        return self.name if self.kind == "container" else self.fields.container

    @property
    def is_lost(self) -> bool:
        """True if the service's node is dead, so that only `last_state` is known."""
        return not self.state and bool(self.last_state)

    @property
    def barred_nodes(self) -> tuple[str, ...]:
        """For a daemon that runs on too few nodes, the ids of the nodes that currently can't run it."""
        return tuple(self.fields.barred_nodes or ())

    @property
    def has_problem(self) -> bool:
        return self.rank <= _LAST_PROBLEM_RANK

    @property
    def is_unhealthy(self) -> bool:
        """True if the service is running, but reports that it is degraded or unhealthy."""
        return self.state == "running" and self.health in ("degraded", "unhealthy")

    @property
    def is_paused(self) -> bool:
        return self.is_unhealthy and self.reason == PAUSED_REASON

    @property
    def health_word(self) -> str:
        return "paused" if self.is_paused else self.health

    @property
    def last_error(self) -> str:
        """The newest error line of a running service whose log consists mostly of errors. Otherwise empty."""
        if self.state != "running":
            return ""
        return self.fields.last_error or ""

    @property
    def intent(self) -> str:
        """The desired state: `run`, `stop`, or empty if none is set."""
        return self.fields.intent or ""

    @property
    def word(self) -> str:
        """The state to display, such as `crash looping`, `was running` or `0 of 1`."""
        if self.fields.wanted is not None:
            return f"{self.fields.placed or 0} of {self.fields.wanted}"
        if self.is_lost:
            return f"was {self.last_state.replace('_', ' ')}"
        return self.state.replace("_", " ") or "unknown"

    @property
    def role(self) -> str:
        """The colour role for the service's state. Bad health and logged errors take precedence."""
        if self.is_unhealthy:
            return "dead" if self.health == "unhealthy" else "degraded"
        if self.last_error:
            return "degraded"
        if self.fields.wanted is not None:
            return "dead"
        return "dim" if self.is_lost else STATE_ROLES.get(self.state, "text")

    @property
    def status(self) -> str:
        """Last status line that the daemon itself has reported."""
        return self.fields.status or ""

    @property
    def resources(self) -> str:
        """The reserved resources, such as `0.5 cores, 512M memory`. Empty if there are none."""
        return resources_text(self.fields.resources)

    def left_ms(self, now: float) -> float | None:
        """Returns the milliseconds until the restart after a crash, at least 0, or None if none is scheduled."""
        if self.state not in WAITING_STATES:
            return None
        left = self.fields.until_ms
        return None if left is None else max(0.0, left - (now - self.received) * 1000)

    def restart_text(self, now: float) -> str:
        """Returns the time until the scheduled restart, as `in 4:20` or `now`. Empty if none is scheduled."""
        left = self.left_ms(now)
        if left is None:
            return ""
        return f"in {formatting.countdown(left)}" if left > 0 else "now"

    def detail(self, now: float) -> str:
        """Explains the service's problem, for the line below its row. Empty if it has none."""
        parts = []
        is_abnormal = (
            self.state in WAITING_STATES or self.state in EXPLAINED_STATES or self.state not in STATES
        )
        if is_abnormal or self.is_unhealthy:
            parts.append(self.reason)
        if self.last_error:
            parts.append(f"logs {self.errors_text()}: {self.last_error}")
        if self.left_ms(now) is not None:
            parts.append(f"restarts {self.restart_text(now)}")
        if self.held_back and self.state != "running":
            parts.append(f"held back: {self.held_back}")
        elif self.fields.is_waiting:
            parts.append(self.reason or "should run but doesn't; its host reports no reason")
        return ", ".join(filter(None, parts))

    def errors_text(self) -> str:
        """Returns the log's error rate, such as `12 errors a minute`. Empty if it wasn't measured."""
        count = self.fields.errors_per_min
        if count is None:
            return ""
        noun = "error" if count == 1 else "errors"
        return f"{count:.0f} {noun} a minute"

    def paragraph(self, now: float) -> str:
        """Returns everything about the service as one paragraph."""
        title = f"{self.name} on {self.node}" if self.node else self.name
        return "; ".join(filter(None, (title, *self._state_phrases(now), *self._setup_phrases())))

    def _state_phrases(self, now: float) -> Iterator[str]:
        age_ms = self.age_ms(now)
        yield self.word if age_ms is None else f"{self.word} for {formatting.age(age_ms)}"
        if self.left_ms(now) is not None:
            yield f"restarts {self.restart_text(now)}"
        yield ": ".join(filter(None, (self.health, self.reason)))
        if self.held_back:
            yield f"held back: {self.held_back}"
        if self.status:
            yield f"status: {self.status}"
        if self.fields.errors_per_min:
            yield ": ".join(filter(None, (f"{self.errors_text()} in its log", self.last_error)))

    def _setup_phrases(self) -> Iterator[str]:
        if self.resources and not self.held_back:
            yield f"needs {self.resources}"
        yield f"should {self.intent}" if self.intent else self.kind_text
        if self.fields.image:
            yield f"image {self.fields.image}"
        if self.container and self.fields.ports:
            yield f"ports {self.text('ports')}"
        if self.fields.pid is not None:
            yield f"pid {self.fields.pid:.0f}"
        yield self.snapshot_text()

    def snapshot_text(self) -> str:
        """Returns text such as `started from the snapshot of web-1, 5m old`. Empty if the daemon wasn't restored."""
        host = self.fields.snapshot_from
        age_ms = self.fields.snapshot_age_ms
        return f"started from the snapshot of {host}, {formatting.age(age_ms)} old" if host else ""

    def search_words(self) -> list[str]:
        kind = self.kind if self.kind != "daemon" else ""
        return [self.name, self.word, self.state, self.health, self.held_back, self.status, self.intent, kind]


def resources_text(resources: object) -> str:
    """Returns `0.5 cores, 512M memory` for `{"cpu": cores, "memory": bytes}`; empty if neither is known."""
    if not isinstance(resources, Mapping):
        return ""
    return _amounts_text(finite_number(resources.get("cpu")), finite_number(resources.get("memory")))


def capacity_text(capacity: Capacity | None) -> str:
    """Formats a node's capacity like `resources_text`."""
    return "" if capacity is None else _amounts_text(capacity.cpu, capacity.memory)


def _amounts_text(cpu: float | None, memory: float | None) -> str:
    amounts = []
    if cpu is not None and 0 <= cpu < RESOURCE_MAX:
        noun = "core" if cpu == 1 else "cores"
        amounts.append(f"{cores_text(round(cpu * 1000))} {noun}")
    if memory is not None and 0 <= memory < RESOURCE_MAX:
        amounts.append(f"{size_text(int(memory))} memory")
    return ", ".join(amounts)


def read_daemon(data: AnyRow, now: float) -> DaemonRow | None:
    """Parses a received row. Returns None if it has no name."""
    row = DaemonRow(data, now)
    return row if row.name else None


def daemon_key(daemon: DaemonRow) -> tuple[int, str, str, str]:
    """Returns the default sort key: problems first, then by name and node."""
    return daemon.rank, daemon.name, daemon.node, daemon.node_id


class Daemons(PolledRows[DaemonRow]):
    """The services from the latest poll of the fleet.

    It also caches the names of the running daemons of each host whose detail page was recently opened.
    """

    def __init__(self) -> None:
        super().__init__(read_daemon)
        self._pages: dict[str, tuple[float, tuple[str, ...]]] = {}
        """(time received, names of the running daemons) from each host page, by node id."""

    def add_page(self, node_id: str, documents: object, now: float) -> None:
        """Caches which daemons run on a node, from the rows (`documents`) fetched for the node's detail page."""
        if isinstance(documents, list):
            self._pages = self._fresh_pages(now)
            self._pages[node_id] = now, tuple(_running_names(Daemons.read(documents, now)))

    def _fresh_pages(self, now: float) -> dict[str, tuple[float, tuple[str, ...]]]:
        return {
            node_id: (received, names)
            for node_id, (received, names) in self._pages.items()
            if now - received <= FORECAST_FRESH_S
        }

    def is_stale(self, row: DaemonRow, now: float) -> bool:
        if row.kind != "daemon":
            return now - row.received > SERVICES_STALE_S
        return row.is_lost or super().is_stale(row, now)

    def running_names(self, now: float) -> dict[str, tuple[str, ...]]:
        """Returns the names of the running daemons by node id, from data no older than `FORECAST_FRESH_S`."""
        by_node: dict[str, list[DaemonRow]] = {}
        for daemon in self.rows.values():
            if daemon.state and daemon.kind == "daemon" and now - daemon.received <= FORECAST_FRESH_S:
                by_node.setdefault(daemon.node_id, []).append(daemon)
        from_poll = {node_id: tuple(_running_names(rows)) for node_id, rows in by_node.items()}
        from_pages = {node_id: names for node_id, (_, names) in self._fresh_pages(now).items()}
        return from_pages | from_poll


def by_state(daemons: Iterable[DaemonRow]) -> list[list[DaemonRow]]:
    """Groups daemons by state and health, healthy ones first."""
    groups: dict[tuple[str, str, bool], list[DaemonRow]] = {}
    for daemon in daemons:
        groups.setdefault((daemon.state, daemon.health, daemon.fields.wanted is None), []).append(daemon)

    def order(group: list[DaemonRow]) -> tuple[int, bool, bool]:
        daemon = group[0]
        place = -STATES.index(daemon.state) if daemon.state in STATES else 1  # crash loops last
        return place, daemon.is_unhealthy, daemon.health == "unhealthy"

    return sorted(groups.values(), key=order)


def _running_names(rows: Iterable[DaemonRow]) -> list[str]:
    return sorted(daemon.name for daemon in rows if daemon.state in ("running", "starting", "stopping"))


def saturation(daemon: DaemonRow) -> float | None:
    """Returns the daemon's self-reported utilisation, clamped to 0 to 1, or None if it reports none."""
    value = daemon.fields.saturation
    return None if value is None else max(0.0, min(1.0, value))
