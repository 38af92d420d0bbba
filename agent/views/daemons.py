"""Lists daemons, systemd units and containers of the fleet, trouble first."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from agent.core import formatting
from agent.core.formatting import finite_number
from agent.core.lists.daemons import DAEMONS, PAUSED_REASON, WAITING_STATES, AnyService
from agent.core.lists.nodes import Capacity
from agent.core.lists.typed_row import typed_row
from agent.core.quantities import cores_text, size_text
from agent.views.polled_rows import PolledRows, ReportedRow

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
"""States of daemons, units and containers, trouble first."""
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
}
"""Text for a service that no spec mentions, by kind."""
RESOURCE_MAX = 2**62
"""Limit for cores and bytes. Larger figures are invalid."""
SERVICES_STALE_S = 60.0
"""Seconds after which units and containers are old. They are fetched less often than daemons."""
FORECAST_FRESH_S = 15.0
"""Seconds for which a forecast names a node's daemons. After that it only counts them."""


class DaemonRow(ReportedRow):
    """Shows one daemon, unit or container on one node."""

    __slots__ = ("fields", "health", "held_back", "kind", "last_state", "name", "rank", "state", "wanted")
    spec = DAEMONS

    def __init__(self, data: Mapping[str, object], now: float) -> None:
        super().__init__(data, now)
        self.fields = service = typed_row(AnyService, data)
        self.name, self.kind = service.name, service.kind
        self.state, self.last_state = service.state or "", service.last_state or ""
        self.health, self.held_back = service.health or "", service.held_back or ""
        self.wanted = service.wanted
        """Number of nodes that should run it, if fewer do and so no node lists it."""
        self.id = f"{self.node_id or self.node or self.mesh}/{self.op_name}"
        self.rank = self._rank()

    def _rank(self) -> int:
        """Returns the sort rank: trouble first. A daemon that is stopped on purpose is no trouble."""
        if self.state in ("crash_looping", "failed") or self.wanted is not None:
            return 0
        if self.is_lost:
            return 4
        if self.is_unhealthy and self.health == "unhealthy":
            return 1
        if self.state in ("backing_off", "restarting"):
            return 2
        if self.is_unhealthy or self.is_waiting or self.last_error:
            return 3
        return {"stopping": 4, "starting": 5, "running": 6, "stopped": 7}.get(self.state, 3)

    @property
    def op_name(self) -> str:
        """Name in ops and log requests: `web`, or with its kind `unit:nginx.service`."""
        return self.name if self.kind == "daemon" else f"{self.kind}:{self.name}"

    @property
    def container(self) -> str | None:
        """Name of this container, or of the container that this daemon adopts."""
        return self.name if self.kind == "container" else self.fields.container

    @property
    def is_lost(self) -> bool:
        """True if its node is dead. Only the last reported state is known then."""
        return not self.state and bool(self.last_state)

    @property
    def barred_nodes(self) -> tuple[str, ...]:
        """Ids of the nodes that can't run it now, if it runs nowhere."""
        return tuple(self.fields.barred_nodes or ())

    @property
    def has_trouble(self) -> bool:
        return self.rank <= 3

    @property
    def is_unhealthy(self) -> bool:
        """True if it runs but reports that it is degraded or unhealthy."""
        return self.state == "running" and self.health in ("degraded", "unhealthy")

    @property
    def is_paused(self) -> bool:
        return self.is_unhealthy and self.reason == PAUSED_REASON

    @property
    def health_word(self) -> str:
        return "paused" if self.is_paused else self.health

    @property
    def last_error(self) -> str:
        """The newest error in its log if it logs more errors than anything else; else empty."""
        return self.fields.last_error or "" if self.state == "running" else ""

    @property
    def is_waiting(self) -> bool:
        """True if it should run, doesn't, and nothing is being done about it."""
        return self.fields.is_waiting

    @property
    def intent(self) -> str:
        """`run`, `stop`, or empty."""
        return self.fields.intent or ""

    @property
    def word(self) -> str:
        if self.wanted is not None:
            return f"{self.fields.placed or 0} of {self.wanted}"
        if self.is_lost:
            return f"was {self.last_state.replace('_', ' ')}"
        return self.state.replace("_", " ") or "unknown"

    @property
    def role(self) -> str:
        """Colour role of its state, or of its health or its log if that is worse."""
        if self.is_unhealthy:
            return "dead" if self.health == "unhealthy" else "degraded"
        if self.last_error:
            return "degraded"
        return (
            "dead"
            if self.wanted is not None
            else "dim"
            if self.is_lost
            else STATE_ROLES.get(self.state, "text")
        )

    @property
    def status(self) -> str:
        """Last status line that the daemon itself has reported."""
        return self.fields.status or ""

    @property
    def resources(self) -> str:
        """Resources reserved for it, in words; empty if none are."""
        return resources_text(self.fields.resources)

    def left_ms(self, now: float) -> float | None:
        """Milliseconds until it is started again after a crash, at least 0; None if it isn't waiting."""
        if self.state not in WAITING_STATES:
            return None
        left = self.fields.until_ms
        return None if left is None else max(0.0, left - (now - self.received) * 1000)

    def restart_text(self, now: float) -> str:
        """Returns `in 4:20` until the next start; empty if none is waited for."""
        left = self.left_ms(now)
        return "" if left is None else f"in {formatting.countdown(left)}" if left > 0 else "now"

    def detail(self, now: float) -> str:
        """Returns the line below a daemon that needs an explanation; empty for others."""
        parts = []
        if (
            self.state in WAITING_STATES
            or self.is_unhealthy
            or self.state in EXPLAINED_STATES
            or self.state not in STATES
        ):
            parts.append(self.reason)
        if self.last_error:
            parts.append(f"logs {self.errors_text()}: {self.last_error}")
        if self.state in WAITING_STATES and (wait := self.restart_text(now)):
            parts.append(f"restarts {wait}")
        if self.held_back and self.state != "running":
            parts.append(f"held back: {self.held_back}")
        elif self.is_waiting:
            parts.append(self.reason or "should run but doesn't; its node reports no reason")
        return ", ".join(part for part in parts if part)

    def errors_text(self) -> str:
        """Returns `12 errors a minute`; empty if nobody has counted them."""
        count = self.fields.errors_per_min
        return "" if count is None else f"{count:.0f} error{'s' * (count != 1)} a minute"

    def paragraph(self, now: float) -> str:
        """Returns everything about the daemon as one paragraph."""
        age = self.age_ms(now)
        pid = self.fields.pid
        health = "" if not self.health else f"{self.health}: {self.reason}" if self.reason else self.health
        parts = [
            f"{self.name} on {self.node}" if self.node else self.name,
            self.word + (f" for {formatting.age(age)}" if age is not None else ""),
            f"restarts {self.restart_text(now)}" if self.restart_text(now) else "",
            health or self.reason,
            f"held back: {self.held_back}" if self.held_back else "",
            f"status: {self.status}" if self.status else "",
            f"{self.errors_text()} in its log" + (f": {self.last_error}" if self.last_error else "")
            if self.fields.errors_per_min
            else "",
            f"needs {self.resources}" if self.resources and not self.held_back else "",
            f"should {self.intent}" if self.intent else NO_INTENT_TEXTS.get(self.kind, ""),
            f"image {self.fields.image}" if self.fields.image else "",
            f"ports {self.text('ports')}" if self.container and self.fields.ports else "",
            f"pid {pid:.0f}" if pid is not None else "",
            self.snapshot_text(),
        ]
        return "; ".join(part for part in parts if part)

    def snapshot_text(self) -> str:
        """Returns the snapshot of another host from which it was started; empty if there was none."""
        host, age_ms = self.fields.snapshot_from, self.fields.snapshot_age_ms
        return f"started from the snapshot of {host}, {formatting.age(age_ms)} old" if host else ""

    def search_words(self) -> list[str]:
        kind = self.kind if self.kind != "daemon" else ""
        return [self.name, self.word, self.state, self.health, self.held_back, self.status, self.intent, kind]


def resources_text(given: object) -> str:
    """Returns `0.5 cores, 512M memory` for `{"cpu": cores, "memory": bytes}`; empty if neither is known."""
    if not isinstance(given, Mapping):
        return ""
    return _amounts_text(finite_number(given.get("cpu")), finite_number(given.get("memory")))


def capacity_text(capacity: Capacity | None) -> str:
    """Formats a node's capacity like `resources_text`."""
    return "" if capacity is None else _amounts_text(capacity.cpu, capacity.memory)


def _amounts_text(cpu: float | None, memory: float | None) -> str:
    amounts = []
    if cpu is not None and 0 <= cpu < RESOURCE_MAX:
        amounts.append(f"{cores_text(round(cpu * 1000))} core{'s' * (cpu != 1)}")
    if memory is not None and 0 <= memory < RESOURCE_MAX:
        amounts.append(f"{size_text(int(memory))} memory")
    return ", ".join(amounts)


def read_daemon(data: Mapping[str, object], now: float) -> DaemonRow | None:
    """Returns a row from a document; None if it has no name."""
    row = DaemonRow(data, now)
    return row if row.name else None


def daemon_key(daemon: DaemonRow) -> tuple[int, str, str, str]:
    """Sort key of the default order: trouble first, then by name and node."""
    return daemon.rank, daemon.name, daemon.node, daemon.node_id


class Daemons(PolledRows[DaemonRow]):
    """Holds the daemons of the last answer, and those of single nodes from their own pages."""

    def __init__(self) -> None:
        super().__init__(read_daemon)
        self._pages: dict[str, tuple[float, tuple[str, ...]]] = {}

    def add_page(self, node_id: str, documents: object, now: float) -> None:
        """Takes the daemons of one node from its own page."""
        if isinstance(documents, list):
            self._pages = {n: page for n, page in self._pages.items() if now - page[0] <= FORECAST_FRESH_S}
            self._pages[node_id] = now, tuple(_running(Daemons.read(documents, now)))

    def is_stale(self, row: DaemonRow, now: float) -> bool:
        if row.kind != "daemon":
            return now - row.received > SERVICES_STALE_S
        return row.is_lost or super().is_stale(row, now)

    def running_names(self, now: float) -> dict[str, tuple[str, ...]]:
        """Names of running daemons by node id, if they are fresh enough for a forecast."""
        found: dict[str, list[DaemonRow]] = {}
        for daemon in self.rows.values():
            if daemon.state and daemon.kind == "daemon" and now - daemon.received <= FORECAST_FRESH_S:
                found.setdefault(daemon.node_id, []).append(daemon)
        names_by_node = {node: tuple(_running(rows)) for node, rows in found.items()}
        return {
            n: names for n, (at, names) in self._pages.items() if now - at <= FORECAST_FRESH_S
        } | names_by_node


def by_state(daemons: Iterable[DaemonRow]) -> list[list[DaemonRow]]:
    """Groups daemons by state and health, healthy ones first."""
    found: dict[tuple[str, str, bool], list[DaemonRow]] = {}
    for daemon in daemons:
        found.setdefault((daemon.state, daemon.health, daemon.wanted is None), []).append(daemon)
    return sorted(found.values(), key=lambda group: _standing(group[0]))


def _standing(daemon: DaemonRow) -> tuple[int, bool, bool]:
    """Sort key of a state: running first, crash loops last, and unhealthy daemons after healthy ones."""
    place = -STATES.index(daemon.state) if daemon.state in STATES else 1
    return place, daemon.is_unhealthy, daemon.health == "unhealthy"


def _running(rows: Iterable[DaemonRow]) -> list[str]:
    return sorted(daemon.name for daemon in rows if daemon.state in ("running", "starting", "stopping"))


def saturation(daemon: DaemonRow) -> float | None:
    """Returns how full the daemon says it is, 0 to 1; None if it doesn't say or the figure is invalid."""
    value = daemon.fields.saturation
    return None if value is None else max(0.0, min(1.0, value))
