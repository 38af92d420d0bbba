"""Builds the fleet as one agent sees it from the frames of `watch`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple, TypeVar

import msgspec

from agent.core.formatting import finite_number, list_of, minute
from agent.core.lists.contacts import GAP, GAPS, AlertGap
from agent.core.safe_text import clean
from agent.views.events import EventRow, RecentEvents
from agent.views.meshes import Meshes, MeshRow
from agent.views.node_row import NodeRow

if TYPE_CHECKING:
    from agent.core.api.lists import Row
    from agent.core.api.nodes import AgentIdentity, NodeIdentity
    from agent.core.api.watch import AckedAlert, ActiveSilence, WatchFrame
    from agent.core.lists.unconfirmed import ListedUnconfirmed


M = TypeVar("M")


class FleetChange(msgspec.Struct):
    """Describes what a frame changed: `rows` new or changed, `gone`, and the number of new events."""

    rows: set[str] = msgspec.field(default_factory=set)
    gone: set[str] = msgspec.field(default_factory=set)
    events: int = 0
    full: bool = False
    meshes: bool = False
    """True if the frame listed the meshes."""
    has_news: bool = False
    """True if a node came, left or changed its state, or if a mesh did. False if only figures changed."""

    def merge(self, other: FleetChange) -> None:
        self.rows |= other.rows
        self.gone = (self.gone - other.rows) | other.gone
        self.events += other.events
        self.full |= other.full
        self.meshes |= other.meshes
        self.has_news |= other.has_news


class PendingRollback(NamedTuple):
    """An unconfirmed change, and the time of its rollback by the viewer's clock."""

    change: ListedUnconfirmed
    ends_at: float


def _maps(items: list[M] | None) -> list[M]:
    """Returns the items that really are maps, because frames aren't validated."""
    return [item for item in items if isinstance(item, Mapping)] if isinstance(items, list | tuple) else []


def acked_text(alert: AckedAlert) -> str:
    """Returns `ops is handling host down: web-2: new disk is coming`."""
    sentence = (
        f"{clean(alert.get('by'))} is handling {clean(alert.get('name'))}: {clean(alert.get('subject'))}"
    )
    return ": ".join(filter(None, (sentence + _in_mesh(alert), clean(alert.get("reason")))))


def silence_text(silence: ActiveSilence) -> str:
    """Returns `ops silenced daemons name:noisy until 12-24 15:20: known trouble`."""
    until = minute(finite_number(silence.get("until_ms")))
    sentence = f"{clean(silence.get('by'))} silenced {clean(silence.get('about'))} until {until}"
    return ": ".join(filter(None, (sentence + _in_mesh(silence), clean(silence.get("reason")))))


def _in_mesh(entry: AckedAlert | ActiveSilence) -> str:
    mesh = clean(entry.get("in_mesh"))
    return f" in mesh {mesh}" if mesh else ""


class Fleet:
    """Builds the fleet from one `watch` stream after another.

    When a stream breaks, the rows stay and age. The next full frame replaces them.
    """

    def __init__(self) -> None:
        self.rows: dict[str, NodeRow] = {}
        """Nodes in view."""
        self.away: dict[str, NodeRow] = {}
        """Nodes that are gone but not forgotten."""
        self.events = RecentEvents()
        self.directory = Meshes()
        self.me: AgentIdentity | None = None
        self._has_marks = False
        self.counters: dict[str, int] = {}
        self.counted_by: Mapping[str, list[str]] = {}
        self.counted_at: float | None = None
        """Time at which a counter last grew."""
        self.counts: Counter[tuple[str, str]] = Counter()
        """Number of hosts by (mesh, state). Other nodes count with an empty state."""
        self._counted = 0
        self.firing = 0
        """Number of alerts in the connected meshes that fire and are neither acked nor silenced."""
        self.alert_gaps: dict[str, AlertGap | None] = {}
        """For each connected mesh: why its alerts may reach nobody, or None."""
        self.acked: list[str] = []
        """A sentence for each alert there that fires and is acked: the operator, the alert, and the reason."""
        self.silences: list[str] = []
        """A sentence for each silence there: the operator, what it is about, its end, and the reason."""
        self.unconfirmed: list[PendingRollback] = []
        """Changes that are undone unless somebody confirms them."""
        self.received: float | None = None
        """Time of the last frame; None before the first."""
        self.unheard_ms: float | None = None
        """Age of all rows in that frame, if its sender is a console or workstation that no host answers."""
        self.version = 0

    def find_host(self, node_id: str) -> NodeRow | None:
        """Returns the row of a node, even if the node is away."""
        return self.rows.get(node_id) or self.away.get(node_id)

    @property
    def my_id(self) -> str:
        return clean(self.me.get("id")) if self.me else ""

    @property
    def mesh(self) -> str:
        """Mesh of the attached node."""
        return clean(self.me.get("mesh")) if self.me else ""

    @property
    def has_daemons(self) -> bool:
        return any(row.daemons and row.daemons[1] for row in self.rows.values())

    @property
    def publishers(self) -> Collection[str]:
        """Ids of the nodes that publish a mesh; none while there is no other mesh to publish to."""
        return self.directory.holders if len(self.directory.rows) > 1 else ()

    def learn_state_times(self, events: Iterable[EventRow], wall_ms: float, now: float) -> set[str]:
        """Takes from events, oldest first, since when nodes are in their state. Returns the ids of changed
        rows.

        A node that has just joined saw none of these states begin. `wall_ms`: the time now by the clock that
        dated the events.
        """
        last = {event.node_id: event for event in events if event.to_state and event.at_ms is not None}
        learnt = set()
        for node, event in last.items():
            row = self.rows.get(node)
            if row is not None and row.state == event.to_state and event.at_ms is not None:
                row.began = now - max(0.0, wall_ms - event.at_ms) / 1000
                learnt.add(node)
        return learnt

    def mesh_of(self, row: NodeRow) -> MeshRow | None:
        """Returns the mesh of a node, if the agent lists it."""
        return self.directory.rows.get(row.mesh)

    def fold(self, frame: WatchFrame, now: float) -> FleetChange:
        """Applies one frame of `watch`. Invalid parts are skipped and never raise, so that the screen goes on."""
        change = FleetChange(full=frame.get("full") is True)
        self.received = now
        self.unheard_ms = finite_number(frame.get("unheard_ms"))
        self.version += 1
        me = frame.get("me")
        if isinstance(me, Mapping):
            self.me = me
        if change.full or "alerts" in frame:
            self.firing = int(finite_number(frame.get("alerts")) or 0)
            gaps = frame.get(GAPS)
            if not isinstance(gaps, Mapping):
                gaps = {self.mesh: frame.get(GAP)}
            self.alert_gaps = {clean(mesh): AlertGap.read(gap) for mesh, gap in gaps.items()}
            self.acked = [acked_text(alert) for alert in _maps(frame.get("acked"))]
            self.silences = [silence_text(each) for each in _maps(frame.get("silences"))]
        rows: list[Row] = []
        away: list[Row] = []
        for row in _maps(frame.get("rows")):
            if row.get("id"):
                (away if row.get("away") is True else rows).append(row)
        self._fold_away(change, away, list_of(frame.get("gone")), now)
        if change.full:
            fresh = {clean(row["id"]) for row in rows}
            change.gone |= set(self.rows) - fresh
        if gone := [*list_of(frame.get("gone")), *(row["id"] for row in away)]:
            change.gone |= {clean(node) for node in gone} & self.rows.keys()
        for node in change.gone & self.rows.keys():
            self._count(self.rows.pop(node), -1)
        counted = self._counted
        for data in rows:
            node = self._put(data, now)
            change.rows.add(node)
            self.away.pop(node, None)
        change.has_news |= bool(change.gone) or self._counted != counted
        change.gone -= change.rows
        events = _maps(frame.get("events"))
        change.events = self.events.replace(events) if change.full else self.events.extend(events)
        if change.full and not isinstance(frame.get("meshes"), list):
            self.directory.clear()
        elif "meshes" in frame:
            change.meshes = True
            change.has_news |= self.directory.fold(frame["meshes"], now)
        counters = frame.get("counters")
        if isinstance(counters, Mapping):
            before = dict(self.counters)
            if change.full:
                self.counters = {}
            for code, count in counters.items():
                if (figure := finite_number(count)) is not None:
                    self.counters[clean(code)] = int(figure)
            self.counted_by = frame.get("counted_by") or {}
            if self.counters != before:
                self.counted_at = now
        return change

    def _fold_away(self, change: FleetChange, rows: list[Row], gone: list[str], now: float) -> None:
        """Updates the nodes that are gone but not forgotten."""
        fresh = {clean(row["id"]) for row in rows}
        left = self.away.keys() - fresh if change.full else {clean(node) for node in gone} & self.away.keys()
        for node in left - fresh:
            del self.away[node]
            change.gone.add(node)
        for data in rows:
            self.away[clean(data["id"])] = NodeRow(data, now)
        change.rows |= fresh
        change.has_news |= bool(left or fresh)

    def mark_problems(self, hosts: Collection[tuple[str, str]]) -> bool:
        """Marks exactly these (mesh, name) as having a listed problem. Returns True if a row has changed."""
        if not hosts and not self._has_marks:
            return False  # the usual case, which needn't scan a large fleet every second
        self._has_marks = bool(hosts)
        has_changed = False
        for row in self.rows.values():
            has_problem = (row.mesh, row.name) in hosts
            if has_problem != row.has_listed_problem:
                self._count(row, -1)
                row.has_listed_problem = has_problem
                row.version += 1
                self._count(row, 1)
                has_changed = True
        return has_changed

    def find(self, node: str) -> NodeRow | None:
        """Returns the row of a node, in view or away."""
        return self.rows.get(node) or self.away.get(node)

    def has_equal_names(self) -> bool:
        """Returns True if two meshes have a node of the same name."""
        nodes = {(row.mesh, row.name) for row in (*self.rows.values(), *self.away.values())}
        return len({name for _, name in nodes}) < len(nodes)

    def unique_name(self, node: str, name: str) -> str:
        """Returns the name of the node with this id, or the id if a node of another mesh has the same name."""
        meshes = {row.mesh for row in (*self.rows.values(), *self.away.values()) if row.name == name}
        return node if len(meshes) > 1 else name

    def add_spawned(self, node: NodeIdentity, now: float, since_ms: int = 0) -> FleetChange:
        """Shows a node that this console has started, until its mesh reports it."""
        if clean(node["id"]) in self.rows:
            return FleetChange()
        row: Row = {
            "id": node["id"],
            "name": node["name"],
            "mesh": node["mesh"],
            "kind": node["kind"],
            "state": "joining",
            "source": "spawned",
            "since_ms": since_ms,
            "tags": {},
            "daemons": {"running": None, "total": None},
            "cpu": None,
            "mem": None,
            "disk": None,
            "rtt_ms": None,
            "addr": None,
            "build": None,
            "fresh": None,
            "wire": None,
            "maintenance": None,
            "maintenance_until_ms": None,
            "cordoned": None,
            "failures": None,
            "last_seen_ms": None,
            "evidence": None,
        }
        return FleetChange({self._put(row, now)}, has_news=True)

    def remove_spawned(self, node: str) -> FleetChange:
        """Removes a node that this console started and that ended before its mesh reported it."""
        row = self.rows.get(node)
        if row is None or row.fields.source != "spawned":
            return FleetChange()
        self._count(self.rows.pop(node), -1)
        return FleetChange(gone={node}, has_news=True)

    def _put(self, data: Row, now: float) -> str:
        node = clean(data["id"])
        row = self.rows.get(node)
        if row is None:
            row = self.rows[node] = NodeRow(data, now)
            self._count(row, 1)
            return node
        before = _counted_as(row)
        row.update(data, now)
        if before != _counted_as(row):
            self.counts[before] -= 1
            self._count(row, 1)
        return node

    def _count(self, row: NodeRow, by: int) -> None:
        self.counts[_counted_as(row)] += by
        self._counted += 1

    def _all_counts(self) -> Counter[tuple[str, str]]:
        return self.counts + Counter(map(_counted_as, self.away.values()))

    def by_state(self, mesh: str | None = None) -> Counter[str]:
        """Number of hosts by state, of one mesh or of all. Those that are away count too, as they have a row."""
        found: Counter[str] = Counter()
        for (of, state), count in self._all_counts().items():
            if state and mesh in (None, of):
                found[state] += count
        return found

    def meshes(self) -> dict[str, int]:
        """Number of hosts by mesh. A mesh that lists no nodes has its own count."""
        found: Counter[str] = Counter()
        for (mesh, state), count in self._all_counts().items():
            found[mesh] += count if state else 0
        for mesh, row in self.directory.rows.items():
            if mesh not in found:
                found[mesh] = int(row.total or 0)
        return dict(sorted(found.items()))

    def silence_ms(self, now: float) -> float | None:
        """Milliseconds since the last news of the mesh; None before the first frame."""
        return None if self.received is None else (now - self.received) * 1000 + (self.unheard_ms or 0.0)


def _counted_as(row: NodeRow) -> tuple[str, str]:
    return row.mesh, row.role if row.is_host else ""
