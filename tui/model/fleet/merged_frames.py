"""Merges the `watch` streams of several meshes into one. Pure.

The hosts of a mesh that stops responding stay in the stream, with an unknown state.
"""

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import islice

from agent.protocol.api.events import Event
from agent.protocol.api.lists import Row
from agent.protocol.api.meshes import MeshInfo
from agent.protocol.api.watch import AckedAlert, ActiveSilence, WatchFrame
from agent.protocol.lists.nodes import is_host_row
from tui.model.fleet.merged_rows import MeshFailure, is_own_event, merge_mesh_rows

logger = logging.getLogger(__name__)


MESHES_INTERVAL_S = 1.0
"""Interval at which the lists of meshes are merged. A new list from the primary mesh is merged immediately."""
AGING_MIN_S = 0.5
"""Minimum age of a stored row at which its durations are adjusted. A younger row is forwarded without a copy."""


@dataclass
class _Stream:
    """The node rows, events and counters received so far from one mesh's live updates (the `watch` stream)."""

    summary: WatchFrame
    """The latest value of each key since the last full frame, without rows and events."""
    rows: dict[str, Row] = field(default_factory=dict)
    row_times: dict[str, float] = field(default_factory=dict)
    """When each row arrived."""
    counters: dict[str, int] = field(default_factory=dict)
    unconfirmed: set[str] = field(default_factory=set)
    """Nodes from before a reconnect that the new agent hasn't sent yet."""
    events: list[Event] = field(default_factory=list)
    has_new_meshes: bool = False
    received_at: float = 0.0

    def row(self, node: str, now: float) -> Row | None:
        row = self.rows.get(node)
        return None if row is None else _advance_times(row, now - self.row_times[node])


class FrameMerger:
    """Merges the live updates (frames) of several meshes into one stream.

    `add`, `fail` and `remove` record changes, and `take` returns them as one frame.
    """

    def __init__(self) -> None:
        self._streams: dict[str, _Stream] = {}
        self._failures: dict[str, MeshFailure] = {}
        self._failed_at: dict[str, float] = {}
        self._lost_rows: dict[str, Row] = {}
        """Rows of the hosts of failed meshes, by id."""
        self._changed: dict[str, str] = {}
        """Nodes for the next frame: id → mesh."""
        self._last_event_ms: dict[str, int] = {}
        self._published: dict[str, MeshInfo] = {}
        self._meshes_due_at = 0.0
        self._is_first = True
        self._primary_id: str | None = None

    @property
    def has_live_mesh(self) -> bool:
        return bool(self._streams)

    @property
    def has_changed_rows(self) -> bool:
        return bool(self._changed)

    def published_meshes(self) -> dict[str, MeshInfo]:
        """Returns the meshes that the connected agents report, by name, as of the last call to `take`."""
        return self._published

    def add(self, mesh: str, frame: WatchFrame, now: float) -> None:
        """Records a frame from an agent of `mesh`."""
        if mesh not in self._streams:
            self.remove(mesh)
            logger.debug("receiving frames from mesh %s", mesh)
            self._streams[mesh] = _Stream(frame)
        stream = self._streams[mesh]
        events = frame.get("events") or []
        if frame.get("full"):
            stream.unconfirmed = set(stream.rows)
            stream.summary = frame
            stream.counters = {}
            # A new stream begins with past events, which the previous one has delivered.
            events = [event for event in events if _time_of(event) > self._last_event_ms.get(mesh, -1)]
        if events:
            stream.events += events
            self._last_event_ms[mesh] = _time_of(events[-1])
        stream.summary = {**stream.summary, **frame, "rows": [], "events": []}
        stream.counters |= frame.get("counters") or {}
        stream.has_new_meshes |= "meshes" in frame
        stream.received_at = now
        self._add_rows(mesh, stream, frame)

    def _add_rows(self, mesh: str, stream: _Stream, frame: WatchFrame) -> None:
        rows = {str(row.get("id")): row for row in frame.get("rows") or ()}
        stream.unconfirmed -= rows.keys()
        gone = set(frame.get("gone") or ())
        if not frame.get("more"):
            gone |= stream.unconfirmed
            stream.unconfirmed = set()
        removed = {node: stream.rows.pop(node) for node in gone if node in stream.rows}
        stream.rows |= rows
        for node in removed:
            del stream.row_times[node]
        stream.row_times |= dict.fromkeys(rows, stream.received_at)
        for node, row in (removed | rows).items():
            owner = str(row.get("mesh"))
            if owner == mesh or owner not in self._streams:
                self._changed[node] = owner

    def fail(self, mesh: str, failure: MeshFailure, now: float) -> None:
        """Marks a mesh as unavailable. Its hosts keep their last received rows, or else get the rows in `failure`."""
        previous = self._failures.get(mesh)
        stream = self._streams.get(mesh)
        if stream is not None:
            # The mesh was connected until now. Its hosts were last seen when its last frame arrived.
            silent_ms = round((now - stream.received_at) * 1000)
            hosts = [row for row in stream.rows.values() if row.get("mesh") == mesh and is_host_row(row)]
            hosts = [{**row, "since_ms": silent_ms, "last_seen_ms": silent_ms} for row in hosts]
            failure = replace(failure, hosts=hosts or failure.hosts)
        elif previous is not None and previous.hosts:
            # The mesh was already unavailable. Reuse the rows from then, with updated ages.
            failure = replace(
                failure, hosts=[_advance_times(row, now - self._failed_at[mesh]) for row in previous.hosts]
            )
        if previous is not None and previous.access == failure.access:
            return  # this kind of failure is already recorded

        self.remove(mesh)
        logger.debug(
            "mesh %s is %s; %s hosts have an unknown state", mesh, failure.access, len(failure.hosts)
        )
        self._failures[mesh] = failure
        self._failed_at[mesh] = now
        for row in failure.host_rows():
            self._lost_rows[str(row["id"])] = row
            self._changed[str(row["id"])] = mesh

    def remove(self, mesh: str) -> None:
        """Drops all data received from `mesh`.

        If another mesh also reports those nodes, the next merged frame uses that mesh's rows for them.
        """
        self._meshes_due_at = 0.0
        self._failed_at.pop(mesh, None)
        failure = self._failures.pop(mesh, None)
        for row in failure.hosts if failure is not None else ():
            self._lost_rows.pop(str(row["id"]), None)
            self._changed[str(row["id"])] = mesh
        for source, stream in self._streams.items():
            for node, row in stream.rows.items():
                if mesh in (source, row.get("mesh")):
                    self._changed[node] = str(row.get("mesh"))
        self._streams.pop(mesh, None)

    def take(self, order: Sequence[str], now: float, max_rows: int | None = None) -> WatchFrame:
        """Returns a merged frame with the changes since the last call, limited to `max_rows` node rows.

        `order` lists mesh names. The first one with a live stream is the primary mesh, which supplies the frame's time
        and connected node.
        """
        streams = {mesh: self._streams[mesh] for mesh in order if mesh in self._streams}
        primary = next(iter(streams.values()))
        self._resend_primary_node(primary)
        rows = {
            node: self._best_row(node, mesh, now) for node, mesh in islice(self._changed.items(), max_rows)
        }
        for node in rows:
            del self._changed[node]
        summaries = {mesh: stream.summary for mesh, stream in streams.items()}
        counters, counted_by = _merge_counters(streams)
        frame: WatchFrame = {
            "full": self._is_first,
            "more": self._expects_more_rows(streams),
            "rows": [row for row in rows.values() if row is not None],
            "gone": [node for node, row in rows.items() if row is None],
            "events": _take_events(streams),
            "counters": counters,
            "counted_by": counted_by,
            "unheard_ms": _unheard_ms(streams),
            "at_ms": primary.summary.get("at_ms", 0) + round((now - primary.received_at) * 1000),
            "alerts": sum(summary.get("alerts") or 0 for summary in summaries.values()),
            "acked": _label_with_mesh({mesh: each.get("acked") for mesh, each in summaries.items()}),
            "silences": _label_with_mesh({mesh: each.get("silences") for mesh, each in summaries.items()}),
            "alert_gaps": {mesh: summary.get("alert_gap") for mesh, summary in summaries.items()},
        }
        if "me" in primary.summary:
            frame["me"] = primary.summary["me"]
        if primary.has_new_meshes or now >= self._meshes_due_at:
            primary.has_new_meshes = False
            self._meshes_due_at = now + MESHES_INTERVAL_S
            frame["meshes"] = self._mesh_rows(summaries)
        self._is_first = False
        return frame

    def _expects_more_rows(self, streams: dict[str, _Stream]) -> bool:
        is_receiving = any(stream.summary.get("more") for stream in streams.values())
        is_connecting = any(failure.access == "connecting" for failure in self._failures.values())
        return is_connecting or is_receiving or self.has_changed_rows

    def _resend_primary_node(self, primary: _Stream) -> None:
        """Queues the connected node's row for the next frame, if the client has failed over to another node.

        The console needs the row again to label that node as the connected one.
        """
        me = primary.summary.get("me")
        if not me or me["id"] == self._primary_id:
            return
        logger.debug("the primary node is now %s", me["id"])
        self._primary_id = me["id"]
        if me["id"] in primary.rows:
            self._changed[me["id"]] = me["mesh"]

    def _best_row(self, node: str, mesh: str, now: float) -> Row | None:
        if mesh in self._streams:
            return self._streams[mesh].row(node, now)
        for stream in self._streams.values():
            if node in stream.rows and not self._is_premature(stream.rows[node]):
                return stream.row(node, now)
        lost = self._lost_rows.get(node)
        return None if lost is None else _advance_times(lost, now - self._failed_at.get(mesh, now))

    def _mesh_rows(self, summaries: dict[str, WatchFrame]) -> list[MeshInfo]:
        reports = {mesh: summary.get("meshes") or () for mesh, summary in summaries.items()}
        self._published = {str(row.get("mesh")): row for row in merge_mesh_rows(reports, {})}
        shown = {mesh: [row for row in rows if not self._is_premature(row)] for mesh, rows in reports.items()}
        return merge_mesh_rows(shown, self._failures)

    def _is_premature(self, row: MeshInfo | Row) -> bool:
        """Returns True if a row reports a mesh as lost while this client is still connecting to that mesh.

        The mesh may be healthy, with only its link to the reporting mesh down.
        """
        failure = self._failures.get(str(row.get("mesh")))
        return bool(row.get("expired")) and failure is not None and failure.access == "connecting"


def _advance_times(row: Row, passed_s: float) -> Row:
    """Returns a row with its ages and deadlines advanced by `passed_s`, because they are relative to the row's arrival."""
    if passed_s < AGING_MIN_S:
        return row
    passed_ms = round(passed_s * 1000)
    aged = row.copy()
    for age_key in ("since_ms", "last_seen_ms", "vitals_age_ms", "uptime_ms"):
        age_ms = row.get(age_key)
        if isinstance(age_ms, int):
            aged[age_key] = age_ms + passed_ms
    for deadline_key in ("deadline_ms", "maintenance_until_ms"):
        left_ms = row.get(deadline_key)
        if isinstance(left_ms, int):
            aged[deadline_key] = left_ms - passed_ms
    return aged


def _merge_counters(streams: dict[str, _Stream]) -> tuple[dict[str, int], dict[str, list[str]]]:
    """Returns two dicts by counter name: the sum over all meshes, and the agents that report a non-zero value."""
    sums: dict[str, int] = {}
    agents: dict[str, list[str]] = {}
    for mesh, stream in streams.items():
        agent = stream.summary.get("me")
        for code, count in stream.counters.items():
            sums[code] = sums.get(code, 0) + count
            if count:
                agents.setdefault(code, []).append(agent.get("name", mesh) if agent else mesh)
    return sums, agents


def _unheard_ms(streams: dict[str, _Stream]) -> int | None:
    """Returns the time since any mesh last got a response from a host; None unless all meshes' responses are overdue."""
    times = []
    for stream in streams.values():
        unheard_ms = stream.summary.get("unheard_ms")
        if unheard_ms is None:
            return None
        times.append(unheard_ms)
    return min(times)


def _label_with_mesh[Entry: (AckedAlert, ActiveSilence)](
    by_mesh: dict[str, list[Entry] | None],
) -> list[Entry]:
    """Concatenates the meshes' lists. If there are several meshes, each entry gets its mesh's name under `in_mesh`."""
    labelled: list[Entry] = []
    for mesh, entries in by_mesh.items():
        for entry in entries or ():
            copy = entry.copy()
            if len(by_mesh) > 1:
                copy["in_mesh"] = mesh
            labelled.append(copy)
    return labelled


def _take_events(streams: dict[str, _Stream]) -> list[Event]:
    connected = list(streams)
    events: list[Event] = []
    for mesh, stream in streams.items():
        events += [event for event in stream.events if is_own_event(event, mesh, connected)]
        stream.events = []
    return sorted(events, key=_time_of)


def _time_of(event: Event) -> int:
    return int(event.get("at_ms") or 0)
