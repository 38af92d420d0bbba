"""Serves the directory: rows of this mesh to other meshes, and rows of other meshes to members of this one.

A follower gets all rows once, and then the changes. Each change is computed once for all followers, as a `Delta` in a
`DeltaLog`; a `Follower` is a position in that log. A follower that falls too far behind gets all rows again.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter, deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator
from typing import Protocol, cast

import msgspec

from agent.context.node_context import NodeContext
from agent.core.api.federation import DIRECTORY, DirectoryRequest, Frame, PackedSummary
from agent.core.api.meshes import MeshInfo
from agent.core.host_metrics import displayed_disk_usage
from agent.mesh.federation.departures import Departures
from agent.mesh.federation.mesh_watch import MeshWatch
from agent.mesh.federation.missing_nodes import MISSING_MAX, MissingNodes, encode_missing, from_inventory
from agent.mesh.inventory.inventory import Inventory
from discovery.directory import Directory, NodeEntry, encode_entries, entry_of
from discovery.errors import Refused, RemoteError
from discovery.lifecycle import Evidence
from discovery.links import Handler, Link
from discovery.member import Member, Vitals
from discovery.swim import Swim

DELTAS_KEPT = 512
ENTRIES_PER_FRAME = 400
UPDATE_DELAY_S = 0.03
"""Changes within this time are sent together."""
LOAD_CHECK_S = 1.0
"""Interval at which loads are compared with the sent ones."""
LOAD_STEP_PERMILLE = 20
LOAD_REPEAT_S = 10.0
"""A load is sent when one of its figures has moved by 2 points, or this long after it was sent last. Members are asked
for their loads this often."""
SEEN_EVERY_S = 2.5
SEEN_ROWS_PER_S = 40
"""The times when nodes were last seen are sent every SEEN_EVERY_S, and less often if that would be more rows per second
than this."""
KEEPALIVE_S = 2.0
REMOTE_UPDATE_S = 1.0
"""A member that follows the other meshes gets a frame this often."""
FOLLOWERS_MAX = 1_000
DEPARTED_MAX_AGE_S = 900.0
DEPARTED_MAX = 1_000
"""Number of departed nodes in a full update, with their evidence, up to an age of DEPARTED_MAX_AGE_S. A follower keeps
the rows of a silent mesh for a shorter time."""


class Delta(msgspec.Struct, frozen=True):
    """The changed rows of one mesh, and the departed nodes with their evidence."""

    mesh: str
    entries: tuple[NodeEntry, ...]
    gone: tuple[tuple[int, str], ...]
    full: bool = False
    """True if these rows replace all rows of the mesh."""


class Follower(msgspec.Struct, eq=False):
    """The position of one follower in a DeltaLog."""

    position: int
    changed: asyncio.Event = msgspec.field(default_factory=asyncio.Event)


class DeltaLog:
    """Deltas in order, and the followers that read them."""

    def __init__(self) -> None:
        self._deltas: deque[Delta] = deque(maxlen=DELTAS_KEPT)
        self._end = 0
        self.followers: set[Follower] = set()

    def append(self, delta: Delta) -> None:
        self._deltas.append(delta)
        self._end += 1
        self.notify()

    def notify(self) -> None:
        """Wakes the followers: something besides the rows has changed."""
        for follower in self.followers:
            follower.changed.set()

    @contextlib.contextmanager
    def follow(self) -> Iterator[Follower]:
        """Adds a follower at the end of the log. Raises Refused `busy` when there are too many."""
        if len(self.followers) >= FOLLOWERS_MAX:
            raise Refused("busy", f"already {FOLLOWERS_MAX} clients follow this directory")
        follower = Follower(self._end)
        self.followers.add(follower)
        try:
            yield follower
        finally:
            self.followers.discard(follower)

    def read(self, follower: Follower) -> list[Delta] | None:
        """Returns the deltas that this follower has not read, or None when it is too far behind."""
        unread = self._end - follower.position
        follower.position = self._end
        follower.changed.clear()
        if unread > len(self._deltas):
            return None
        return [self._deltas[i] for i in range(len(self._deltas) - unread, len(self._deltas))]


class Owner(Protocol):
    """The part of `Federation` that `DirectoryServer` uses."""

    directory: Directory
    inventory: Inventory
    missing_nodes: MissingNodes
    departures: Departures
    watch: MeshWatch

    @property
    def rows(self) -> Callable[[], list[MeshInfo]]: ...
    def own_summary(self) -> PackedSummary: ...
    def packed_summary(self, mesh: str) -> PackedSummary: ...
    def packed_summaries(self) -> list[PackedSummary]: ...
    def flush_soon(self) -> None: ...


class DirectoryServer:
    """Serves the stream `directory`. Call `schedule_update()` when rows of this mesh may have changed."""

    def __init__(
        self, context: NodeContext, swim: Swim, name_of: Callable[[int], str], federation: Owner
    ) -> None:
        self._context = context
        self._swim = swim
        self._name_of = name_of
        self._federation = federation
        self.own_log = DeltaLog()
        self.remote_log = DeltaLog()
        self.backbone_followers: Counter[str] = Counter()
        """Backbone members (ids as text) that follow this mesh over a link. They need no summary by gossip."""
        self.version = 0
        """Grows with each change of this mesh's rows."""
        self._changed = swim.watch_changes(vitals=True)
        """Members that have changed, or that gossip has heard from, since the last update."""
        self._unchecked_loads: set[int] = set()
        """Members whose load may differ from the one that was sent."""
        self._sent_marks: dict[int, tuple[object, ...]] = {}
        self._sent_loads: dict[int, tuple[Vitals, float]] = {}
        self._loads_checked_at = self._loads_requested_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._updated_at = 0.0
        self._leaving = False

    def schedule_update(self) -> None:
        """Sends the changes of this mesh to followers, at most once per UPDATE_DELAY_S."""
        if not self.own_log.followers:  # the first follower gets all rows anyway
            self._changed.clear()
            self._federation.inventory.changed_machines.clear()
            return
        if self._timer is not None:
            return
        loop = asyncio.get_running_loop()
        self._timer = loop.call_at(max(loop.time(), self._updated_at + UPDATE_DELAY_S), self._update)

    def _members(self) -> dict[int, Member]:
        """Returns all members of this mesh. This node is one of them until it has said goodbye."""
        mine = {} if self._leaving else {self._swim.local.id: self._swim.local}
        return {**mine, **self._swim.members}

    def _departed(self, now: float) -> tuple[tuple[int, str], ...]:
        """Returns the nodes that departed lately, with the evidence. A follower that comes from another publisher may
        still have their rows, and could not tell a goodbye from a death."""
        swim = self._swim
        gone = [
            (node, tombstone.evidence.value)
            for node, tombstone in swim.tombstones.items()
            if node not in swim.members and now - tombstone.at < DEPARTED_MAX_AGE_S
        ]
        mine = [(self._context.id, Evidence.LEFT.value)] if self._leaving else []
        return (*gone[-DEPARTED_MAX:], *mine)

    def _member(self, node: int) -> Member | None:
        if node == self._swim.local.id:
            return None if self._leaving else self._swim.local
        return self._swim.members.get(node)

    def announce_leave(self) -> None:
        """Tells followers that this node leaves, before their streams end. They still hear of members that leave at the
        same time."""
        self._update()  # sends the last record of this node, which says how long it may be gone
        self._sent_marks.pop(self._context.id, None)
        gone = ((self._context.id, Evidence.LEFT.value),)
        self.own_log.append(Delta(self._context.mesh, (), gone))
        self._leaving = True

    def _update(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        now = self._updated_at = time.monotonic()
        new_machines = self._federation.inventory.changed_machines
        candidates = {self._swim.local.id, *self._changed, *new_machines}
        self._changed.clear()
        new_machines.clear()
        changed = self._changed_members(candidates, now)
        gone = [node for node in candidates if node in self._sent_marks and self._member(node) is None]
        for node in gone:
            del self._sent_marks[node]
            self._sent_loads.pop(node, None)
        if changed or gone:
            entries = tuple(self._entry(member, now) for member in changed)
            self.version += 1
            departed = tuple((node, self._evidence(node)) for node in gone)
            self.own_log.append(Delta(self._context.mesh, entries, departed))

    def _changed_members(self, nodes: Iterable[int], now: float) -> list[Member]:
        """Returns the members among `nodes` whose rows differ from the sent ones. Loads are compared every LOAD_CHECK_S
        only."""
        changed = {}
        for node in nodes:
            if (member := self._member(node)) is None:
                continue
            machine = self._federation.inventory.machine(node)
            mark = (*member.change_key, machine and machine.host)
            if self._sent_marks.get(node) != mark:
                self._sent_marks[node] = mark
                changed[node] = member
            self._unchecked_loads.add(node)
        if now - self._loads_requested_at >= LOAD_REPEAT_S:
            self._loads_requested_at = now
            self._swim.request_loads(now)
            self._federation.flush_soon()
        if now - self._loads_checked_at >= LOAD_CHECK_S:
            self._loads_checked_at = now
            for node in self._unchecked_loads:
                member = self._member(node)
                if member is None or member.vitals is None:
                    continue
                if _load_changed(member.vitals, self._sent_loads.get(node), now):
                    self._sent_loads[node] = member.vitals, now
                    changed[node] = member
            self._unchecked_loads.clear()
        return list(changed.values())

    def _entry(self, member: Member, now: float) -> NodeEntry:
        machine = self._federation.inventory.machine(member.id)
        return entry_of(member, now, self._name_of, mine=member.id == self._context.id, machine=machine)

    def _evidence(self, node: int) -> str:
        tombstone = self._swim.tombstones.get(node)
        return (tombstone.evidence if tombstone is not None else Evidence.SILENT).value

    # --- the stream

    def methods(self) -> dict[str, Handler]:
        return {**DIRECTORY.serve(self.directory)}

    async def directory(self, link: Link, request: DirectoryRequest) -> AsyncGenerator[Frame, None]:
        scope = request["scope"]
        kind = link.login.kind
        if scope == "mesh" and kind == "mesh":
            follower = str(request.get("node"))[:16]
            self.backbone_followers[follower] += 1
            try:
                async for frame in self._own_frames():
                    yield frame
            finally:
                self.backbone_followers[follower] -= 1
                if self.backbone_followers[follower] <= 0:
                    del self.backbone_followers[follower]
        elif scope == "all" and kind == "member":
            async for frame in self._remote_frames():
                yield frame
        else:
            raise RemoteError(f"no directory of scope {scope[:20]!r} for a {kind} login")

    async def _own_frames(self) -> AsyncIterator[Frame]:
        mesh, summary_fields = self._context.mesh, self._federation.own_summary
        if self.own_log.followers:
            self._update()  # sends earlier changes to the present followers
        with self.own_log.follow() as follower:
            members, now = self._members(), time.monotonic()
            if len(self.own_log.followers) == 1:
                self._sent_marks.clear()
                self._sent_loads.clear()
                self._changed_members(members, now)
            entries = [self._entry(m, now) for m in members.values()]
            for frame in _row_frames(mesh, entries, self._departed(now), full=True):
                yield {**frame, **summary_fields()}
            sent_missing: object = None
            seen_at = sent_at = time.monotonic()
            while True:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(LOAD_CHECK_S):
                        await follower.changed.wait()
                if time.monotonic() - self._loads_checked_at >= LOAD_CHECK_S:
                    self._update()
                renewed = follower.changed.is_set()
                deltas = self.own_log.read(follower)
                if deltas is None:
                    now = time.monotonic()
                    entries_now = [self._entry(m, now) for m in self._members().values()]
                    deltas = [Delta(mesh, tuple(entries_now), self._departed(now), full=True)]
                frame = cast("Frame", {"mesh": mesh, **summary_fields()})
                for delta in deltas:
                    for rows in _row_frames(mesh, delta.entries, delta.gone, full=delta.full):
                        yield {**frame, **rows}
                now = time.monotonic()
                if now - seen_at >= max(SEEN_EVERY_S, len(self._sent_marks) / SEEN_ROWS_PER_S):
                    seen_at = now
                    frame["seen"] = _encode_last_seen(self._context.id, self._members().values(), now)
                missing = [e for e in self._federation.inventory.away() if e.id not in self._swim.members][
                    :MISSING_MAX
                ]
                if sent_missing != (stamps := [(entry.id, entry.row_stamp) for entry in missing]):
                    sent_missing = stamps
                    frame["away"] = encode_missing(map(from_inventory, missing))
                if (
                    "seen" in frame
                    or "away" in frame
                    or (not deltas and (renewed or now - sent_at >= KEEPALIVE_S))
                ):
                    yield frame
                    sent_at = now

    async def _remote_frames(self) -> AsyncIterator[Frame]:
        meshes = self._federation
        with self.remote_log.follow() as follower:
            for frame in self._full_frames():
                yield frame
            watch_version = meshes.watch.version
            yield {"whole": True, "rows": meshes.rows(), "watched": meshes.watch.sync.encode()}
            sent_version = 0
            while True:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(REMOTE_UPDATE_S):
                        await follower.changed.wait()
                deltas = self.remote_log.read(follower)
                if deltas is None:
                    for frame in self._full_frames():
                        yield frame
                    deltas = []
                for delta in deltas:
                    for rows in _row_frames(delta.mesh, delta.entries, delta.gone, full=delta.full):
                        yield {**meshes.packed_summary(delta.mesh), **rows}
                if sent_version != meshes.missing_nodes.version:
                    sent_version = meshes.missing_nodes.version
                    for mesh in list(meshes.directory.meshes):
                        yield {"mesh": mesh, "away": encode_missing(meshes.missing_nodes.in_mesh(mesh))}
                if watch_version != meshes.watch.version:
                    watch_version = meshes.watch.version
                    yield {"watched": meshes.watch.sync.encode()}
                yield {"rows": meshes.rows(), "summaries": meshes.packed_summaries()}

    def _full_frames(self) -> Iterator[Frame]:
        meshes, now = self._federation, time.monotonic()
        gone = meshes.departures.by_mesh()
        for mesh, listing in list(meshes.directory.meshes.items()):
            entries = [self._entry(m, now) for m in listing.members.values()]
            departed = gone.get(mesh, ()) if listing.has_rows else ()
            for rows in _row_frames(mesh, entries, departed, full=True):
                yield {**meshes.packed_summary(mesh), **rows}

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


def _load_changed(vitals: Vitals, last_sent: tuple[Vitals, float] | None, now: float) -> bool:
    """Returns True if this load should be sent, given the one that was sent last."""
    if last_sent is None or (now - last_sent[1] >= LOAD_REPEAT_S):
        return True
    old = last_sent[0]
    if (vitals.daemons_running, vitals.daemons_total, vitals.failures) != (
        old.daemons_running,
        old.daemons_total,
        old.failures,
    ):
        return True
    pairs = (
        (vitals.cpu, old.cpu),
        (vitals.mem, old.mem),
        (displayed_disk_usage(vitals), displayed_disk_usage(old)),
    )
    return any(
        (new is None) != (was is None)
        or (new is not None and was is not None and abs(new - was) >= LOAD_STEP_PERMILLE)
        for new, was in pairs
    )


def _row_frames(
    mesh: str, entries: Iterable[NodeEntry], gone: Iterable[tuple[int, str]], *, full: bool
) -> Iterator[Frame]:
    """Yields frames of at most ENTRIES_PER_FRAME rows. All but the last have `more`; the last one lists the departed
    nodes."""
    rows = list(entries)
    for start in range(0, max(1, len(rows)), ENTRIES_PER_FRAME):
        more = start + ENTRIES_PER_FRAME < len(rows)
        yield {
            "mesh": mesh,
            "full": full and start == 0,
            "more": more,
            "entries": encode_entries(rows[start : start + ENTRIES_PER_FRAME]),
            "gone": [] if more else list(gone),
        }


def _encode_last_seen(me: int, members: Iterable[Member], now: float) -> bytes:
    """Returns `[(id, ms since the node was last seen)]` of the present members."""
    return msgspec.msgpack.encode(
        [(m.id, 0 if m.id == me else max(0, round((now - m.heard_at) * 1000))) for m in members if m.present]
    )
