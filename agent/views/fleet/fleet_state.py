"""Maintains a client's copy of the fleet state, from the frames of an agent's `watch` stream."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

import msgspec

from agent.protocol.lists.contacts import GAP, GAPS, AlertGap
from agent.protocol.lists.list_spec import Listed
from agent.text.formatting import finite_number, list_of, mappings, minute
from agent.views.events.event_rows import EventRow, RecentEvents
from agent.views.fleet.meshes import Meshes, MeshRow
from agent.views.fleet.node_row import NodeRow
from discovery.text import clean
lazy from agent.protocol.api.lists import Row
lazy from agent.protocol.api.nodes import AgentIdentity, NodeIdentity
lazy from agent.protocol.api.watch import WatchFrame
lazy from agent.protocol.lists.unconfirmed import ListedUnconfirmed


class FleetChange(msgspec.Struct):
    """The changes from one `watch` update: new or updated node ids (`rows`), removed ids (`gone`), and new events."""

    rows: set[str] = msgspec.field(default_factory=set)
    gone: set[str] = msgspec.field(default_factory=set)
    events: int = 0
    full: bool = False
    meshes: bool = False
    """True if the frame listed the meshes."""
    has_state_changes: bool = False
    """True if a node or mesh was added, was removed or changed its state. False if only metrics changed."""

    def merge(self, other: FleetChange) -> None:
        self.rows |= other.rows
        self.gone = (self.gone - other.rows) | other.gone
        self.events += other.events
        self.full |= other.full
        self.meshes |= other.meshes
        self.has_state_changes |= other.has_state_changes


class PendingRollback(NamedTuple):
    """An unconfirmed change, and the local monotonic time at which it will be rolled back."""

    change: ListedUnconfirmed
    ends_at: float


class AckFields(Listed, frozen=True, kw_only=True):
    """A decoded `AckedAlert`: an alert that an operator has acknowledged."""

    name: str = ""
    subject: str = ""
    by: str = ""
    reason: str = ""
    in_mesh: str = ""


class SilenceFields(Listed, frozen=True, kw_only=True):
    """A decoded `ActiveSilence`. Only a silence that hasn't begun has `from_ms`."""

    about: str = ""
    by: str = ""
    reason: str = ""
    from_ms: float | None = None
    until_ms: float | None = None
    in_mesh: str = ""


def acked_text(alert: AckFields) -> str:
    """Describes an acknowledged alert, as in `ops is handling host down: web-2: new disk is coming`."""
    sentence = f"{alert.by} is handling {alert.name}: {alert.subject}"
    return ": ".join(filter(None, (sentence + _in_mesh(alert), alert.reason)))


def silence_text(silence: SilenceFields) -> str:
    """Describes a silence, as in `ops silenced daemons name:noisy until 12-24 15:20: known bug`."""
    period = f"until {minute(silence.until_ms)}"
    if silence.from_ms is not None:
        period = f"from {minute(silence.from_ms)} {period}"
    sentence = f"{silence.by} silenced {_silenced_subject(silence.about)} {period}"
    return ": ".join(filter(None, (sentence + _in_mesh(silence), silence.reason)))


def _silenced_subject(locator: str) -> str:
    """Describes what a silence's filter mutes.

    Rewords a filter of the view `fleet`, such as `fleet name=web-1`, which would read as if the whole fleet were silenced.
    """
    view, _, terms = locator.partition(" ")
    if view != "fleet":
        return locator
    names = re.fullmatch(r'(?:name|node)=([\w.,"-]+)', terms)
    if names:
        return names[1].replace('"', "").replace(",", ", ")
    return f"what matches {terms}" if terms else "all hosts"


def _in_mesh(entry: AckFields | SilenceFields) -> str:
    return f" in mesh {entry.in_mesh}" if entry.in_mesh else ""


class Fleet:
    """The nodes, meshes, events and alert status that an agent's `watch` stream reports.

    If the stream breaks, the rows remain and grow stale until the next full frame replaces them.
    """

    def __init__(self) -> None:
        self.rows: dict[str, NodeRow] = {}
        """The current members, by node id."""
        self.away: dict[str, NodeRow] = {}
        """Nodes that are no longer members but are still in the inventory, by node id."""
        self.events = RecentEvents()
        self.directory = Meshes()
        self.me: AgentIdentity | None = None
        self._has_marks = False
        self.counters: dict[str, int] = {}
        self.counted_by: Mapping[str, list[str]] = {}
        self.counted_at: float | None = None
        """Time at which one of the agent's error `counters` last changed."""
        self.counts: Counter[tuple[str, str]] = Counter()
        """Number of hosts by (mesh, state). Consoles and workstations are counted under an empty state."""
        self._counts_version = 0
        """Increases with every change to `counts`."""
        self.firing = 0
        """Number of alerts in the connected meshes that fire and are neither acked nor silenced."""
        self.alert_gaps: dict[str, AlertGap | None] = {}
        """For each connected mesh, the reason why its alerts may not be delivered, or None."""
        self.acked: list[str] = []
        """A description of each acknowledged alert that is firing in the connected meshes."""
        self.scheduled_silences: list[str] = []
        self.silences: list[str] = []
        """A description of each active silence in the connected meshes."""
        self.unconfirmed: list[PendingRollback] = []
        """Changes that will be rolled back unless an operator confirms them."""
        self.received: float | None = None
        """Time of the last frame; None before the first."""
        self.unheard_ms: float | None = None
        """Age of the last frame's data, if it came from a console or workstation that can't reach any host."""
        self.version = 0

    @property
    def my_id(self) -> str:
        return clean(self.me.get("id")) if self.me else ""

    @property
    def mesh(self) -> str:
        """Name of the mesh of the node that sends the stream."""
        return clean(self.me.get("mesh")) if self.me else ""

    @property
    def has_daemons(self) -> bool:
        return any(row.daemons and row.daemons[1] for row in self.rows.values())

    @property
    def publishers(self) -> Collection[str]:
        """Ids of the nodes that publish their mesh's summary to other meshes. Empty if only one mesh is known."""
        return self.directory.holders if len(self.directory.rows) > 1 else ()

    def backfill_state_times(self, events: Iterable[EventRow], wall_ms: float, now: float) -> set[str]:
        """Uses past events to set the time at which each node entered its state. Returns the ids of the updated rows.

        An agent that has just joined can't report these times. `events` must be sorted oldest first, and `wall_ms`
        is the current time on the clock that stamped them.
        """
        changes = (event.fields for event in events if event.fields.to_state)
        last_changes = {event.node_id: event for event in changes if event.at_ms is not None}
        updated = set()
        for node_id, event in last_changes.items():
            row = self.rows.get(node_id)
            if row is not None and row.state == event.to_state and event.at_ms is not None:
                row.began = now - max(0.0, wall_ms - event.at_ms) / 1000
                updated.add(node_id)
        return updated

    def mesh_of(self, row: NodeRow) -> MeshRow | None:
        """Returns the mesh of a node, if the agent lists it."""
        return self.directory.rows.get(row.mesh)

    def fold(self, frame: WatchFrame, now: float) -> FleetChange:
        """Applies one update (frame) from the `watch` stream, and returns what has changed.

        A full frame replaces the state, and any other frame contains only changes. Invalid parts are skipped, so that they
        can't crash the console.
        """
        change = FleetChange(full=frame.get("full") is True)
        self.received = now
        self.unheard_ms = finite_number(frame.get("unheard_ms"))
        self.version += 1
        me = frame.get("me")
        if isinstance(me, Mapping):
            self.me = me

        if change.full or "alerts" in frame:
            self._apply_alerts(frame)
        self._apply_nodes(frame, change, now)
        events = mappings(frame.get("events"))
        change.events = self.events.replace(events) if change.full else self.events.extend(events)
        self._apply_meshes(frame, change, now)
        self._apply_counters(frame, change.full, now)
        return change

    def _apply_alerts(self, frame: WatchFrame) -> None:
        self.firing = int(finite_number(frame.get("alerts")) or 0)
        gaps = frame.get(GAPS)
        if not isinstance(gaps, Mapping):  # the frame covers only the sender's own mesh
            gaps = {self.mesh: frame.get(GAP)}
        self.alert_gaps = {clean(mesh): AlertGap.read(gap) for mesh, gap in gaps.items()}
        self.acked = [acked_text(AckFields.decode(alert)) for alert in mappings(frame.get("acked"))]
        silences = [SilenceFields.decode(silence) for silence in mappings(frame.get("silences"))]
        self.silences = [silence_text(each) for each in silences if each.from_ms is None]
        self.scheduled_silences = [silence_text(each) for each in silences if each.from_ms is not None]

    def _apply_nodes(self, frame: WatchFrame, change: FleetChange, now: float) -> None:
        """Applies a frame's node updates to the current members (`rows`) and the absent nodes (`away`).

        The ids of the updated and removed nodes are added to `change`.
        """
        member_rows: list[Row] = []
        away_rows: dict[str, Row] = {}
        for data in mappings(frame.get("rows")):
            if not data.get("id"):
                continue
            if data.get("away") is True:
                away_rows[clean(data["id"])] = data
            else:
                member_rows.append(data)
        gone_ids = set(map(clean, list_of(frame.get("gone"))))

        self._apply_away(away_rows, gone_ids, change, now)
        self._apply_members(member_rows, gone_ids | away_rows.keys(), change, now)
        # A node that only moved between `rows` and `away` still has a row.
        change.gone -= change.rows

    def _apply_away(
        self, rows: Mapping[str, Row], gone_ids: set[str], change: FleetChange, now: float
    ) -> None:
        # A full frame removes every node that it doesn't list.
        candidates = self.away.keys() if change.full else gone_ids & self.away.keys()
        removed_ids = candidates - rows.keys()
        for node_id in removed_ids:
            del self.away[node_id]
        for node_id, data in rows.items():
            self.away[node_id] = NodeRow(data, now)

        change.gone |= removed_ids
        change.rows.update(rows)
        change.has_state_changes |= bool(removed_ids or rows)

    def _apply_members(
        self, rows: list[Row], departed_ids: set[str], change: FleetChange, now: float
    ) -> None:
        counts_version = self._counts_version
        if change.full:
            change.gone |= self.rows.keys() - {clean(data["id"]) for data in rows}
        change.gone |= departed_ids & self.rows.keys()
        for node_id in change.gone & self.rows.keys():
            self._count(self.rows.pop(node_id), -1)

        for data in rows:
            node_id = self._upsert(data, now)
            change.rows.add(node_id)
            self.away.pop(node_id, None)
        # The counts change whenever a member is added, is removed or changes its state.
        change.has_state_changes |= self._counts_version != counts_version

    def _apply_meshes(self, frame: WatchFrame, change: FleetChange, now: float) -> None:
        if change.full and not isinstance(frame.get("meshes"), list):
            self.directory.clear()
        elif "meshes" in frame:
            change.meshes = True
            change.has_state_changes |= self.directory.fold(frame["meshes"], now)

    def _apply_counters(self, frame: WatchFrame, is_full: bool, now: float) -> None:
        counters = frame.get("counters")
        if not isinstance(counters, Mapping):
            return

        previous = dict(self.counters)
        if is_full:
            self.counters = {}
        for code, value in counters.items():
            count = finite_number(value)
            if count is not None:
                self.counters[clean(code)] = int(count)
        self.counted_by = frame.get("counted_by") or {}
        if self.counters != previous:
            self.counted_at = now

    def mark_problems(self, hosts: Collection[tuple[str, str]]) -> bool:
        """Flags the hosts that have a problem in a polled list, such as `disks`, and unflags all other hosts.

        `hosts` has (mesh name, node name) pairs. Returns True if any row changed.
        """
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
        """Returns the row of a current or absent node, or None if the id is unknown."""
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
        """Adds a placeholder row for a node that this console started, until the mesh reports the node."""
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
        return FleetChange({self._upsert(row, now)}, has_state_changes=True)

    def remove_spawned(self, node: str) -> FleetChange:
        """Removes a node that this console started and that ended before its mesh reported it."""
        row = self.rows.get(node)
        if row is None or row.fields.source != "spawned":
            return FleetChange()
        self._count(self.rows.pop(node), -1)
        return FleetChange(gone={node}, has_state_changes=True)

    def _upsert(self, data: Row, now: float) -> str:
        """Inserts or updates a member's row, and returns the node's id."""
        node_id = clean(data["id"])
        row = self.rows.get(node_id)
        if row is None:
            row = self.rows[node_id] = NodeRow(data, now)
            self._count(row, 1)
            return node_id
        before = _count_key(row)
        row.update(data, now)
        if before != _count_key(row):
            self.counts[before] -= 1
            self._count(row, 1)
        return node_id

    def _count(self, row: NodeRow, delta: int) -> None:
        self.counts[_count_key(row)] += delta
        self._counts_version += 1

    def _all_counts(self) -> Counter[tuple[str, str]]:
        return self.counts + Counter(map(_count_key, self.away.values()))

    def by_state(self, mesh: str | None = None) -> Counter[str]:
        """Counts the hosts of one mesh, or of all meshes, by state. Absent hosts are included."""
        totals: Counter[str] = Counter()
        for (host_mesh, state), count in self._all_counts().items():
            if state and mesh in (None, host_mesh):
                totals[state] += count
        return totals

    def meshes(self) -> dict[str, int]:
        """Counts the hosts of each mesh. For a mesh that doesn't list its nodes, uses the total that it publishes."""
        totals: Counter[str] = Counter()
        for (mesh, state), count in self._all_counts().items():
            totals[mesh] += count if state else 0
        for mesh, row in self.directory.rows.items():
            if mesh not in totals:
                totals[mesh] = int(row.total or 0)
        return dict(sorted(totals.items()))

    def silence_ms(self, now: float) -> float | None:
        """Returns the age of the fleet's data in milliseconds, or None before the first frame."""
        return None if self.received is None else (now - self.received) * 1000 + (self.unheard_ms or 0.0)


def _count_key(row: NodeRow) -> tuple[str, str]:
    return row.mesh, row.role if row.is_host else ""
