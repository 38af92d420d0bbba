"""Serves directory streams: this mesh's node list to other meshes, and the other meshes' lists to this mesh's members.

A subscriber, called a follower, gets all rows once, and then only the changes. Each change is computed once and
appended to a `DeltaLog` that all followers read. A follower that falls too far behind gets all rows again.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter, deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import Protocol, cast

import msgspec

from agent.context.node_context import NodeContext
from agent.mesh.federation.departures import Departures
from agent.mesh.federation.mesh_watch import MeshWatch
from agent.mesh.federation.missing_nodes import MISSING_MAX, MissingNodes, encode_missing, from_inventory
from agent.mesh.inventory.inventory import Inventory
from agent.protocol.api.federation import DIRECTORY, DirectoryRequest, Frame, PackedSummary
from agent.protocol.api.meshes import MeshInfo
from agent.protocol.host_metrics import displayed_disk_usage
from discovery.directory import Directory, NodeEntry, encode_entries, to_node_entry
from discovery.errors import Refused, RemoteError
from discovery.lifecycle import Evidence
from discovery.links import Handler, Link
from discovery.member import Member, Vitals
from discovery.summary import pack_summary
from discovery.swim import Swim

logger = logging.getLogger(__name__)


DELTAS_MAX = 512
ENTRIES_PER_FRAME = 400
UPDATE_DELAY_S = 0.03
"""Changes within this time are sent together."""
LOAD_CHECK_S = 1.0
"""Interval at which each member's CPU, memory and disk usage is compared with the values last sent."""
LOAD_STEP_PERMILLE = 20
"""Change in CPU, memory or disk usage at which a member's load is sent again."""
LOAD_REPEAT_S = 10.0
"""Interval at which the members' loads are requested, and are sent even if they haven't changed."""
SEEN_EVERY_S = 2.5
"""Minimum interval at which the nodes' last-seen times are sent."""
SEEN_ROWS_PER_S = 40
"""Rate limit for last-seen times, which makes a large mesh send them less often."""
KEEPALIVE_S = 2.0
REMOTE_UPDATE_S = 1.0
"""A member that follows the other meshes gets a frame this often."""
FOLLOWERS_MAX = 1_000
DEPARTED_MAX_AGE_S = 900.0
"""Time for which a departed node is included in full updates. Longer than a follower keeps a silent mesh's rows."""
DEPARTED_MAX = 1_000
"""Maximum number of departed nodes in a full update."""


class Delta(msgspec.Struct, frozen=True):
    """One change to a mesh's node list: the updated rows, and (node id, how it departed) for the removed nodes."""

    mesh: str
    entries: tuple[NodeEntry, ...]
    gone: tuple[tuple[int, str], ...]
    full: bool = False
    """True if these rows replace all rows of the mesh."""


class Follower(msgspec.Struct, eq=False):
    """One subscriber's read position in a `DeltaLog`, the log of changes to node lists."""

    position: int
    changed: asyncio.Event = msgspec.field(default_factory=asyncio.Event)


class DeltaLog:
    """A bounded log of node list changes, which each subscriber reads at its own pace."""

    def __init__(self) -> None:
        self._deltas: deque[Delta] = deque(maxlen=DELTAS_MAX)
        self._end = 0
        self.followers: set[Follower] = set()

    def append(self, delta: Delta) -> None:
        self._deltas.append(delta)
        self._end += 1
        self.notify()

    def notify(self) -> None:
        """Wakes all subscribers. Also called when no node list has changed, such as for a new status summary."""
        for follower in self.followers:
            follower.changed.set()

    @contextlib.contextmanager
    def follow(self) -> Iterator[Follower]:
        """Context manager that subscribes to future changes. Raises Refused `busy` if there are too many subscribers."""
        if len(self.followers) >= FOLLOWERS_MAX:
            raise Refused("busy", f"already {FOLLOWERS_MAX} clients follow this directory")
        follower = Follower(self._end)
        self.followers.add(follower)
        try:
            yield follower
        finally:
            self.followers.discard(follower)

    def read(self, follower: Follower) -> list[Delta] | None:
        """Returns the changes that this subscriber hasn't read, or None if it is too far behind."""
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
    def flush_soon(self) -> None: ...


class DirectoryServer:
    """Streams this mesh's node list to other meshes, and theirs to members. Call `schedule_update()` after a change."""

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
        """Number of open streams by the id of the subscribed node. These nodes don't need the summary by gossip."""
        self.version = 0
        """Incremented whenever a change to this mesh's node list is sent."""
        self._changed = swim.watch_changes(vitals=True)
        """Members that have changed or sent gossip since the last update."""
        self._unchecked_loads: set[int] = set()
        """Members whose load may differ from the one that was sent."""
        self._sent_change_keys: dict[int, tuple[object, ...]] = {}
        """A value per member that changes with the member's row, as of the last time the row was sent."""
        self._sent_loads: dict[int, tuple[Vitals, float]] = {}
        self._loads_checked_at = self._loads_requested_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._updated_at = 0.0
        self._leaving = False

    def schedule_update(self) -> None:
        """Schedules sending the changes of this mesh's node list to subscribers, at most once per UPDATE_DELAY_S."""
        if not self.own_log.followers:  # the first follower gets all rows anyway
            self._changed.clear()
            self._federation.inventory.changed_machines.clear()
            return
        if self._timer is not None:
            return
        loop = asyncio.get_running_loop()
        self._timer = loop.call_at(max(loop.time(), self._updated_at + UPDATE_DELAY_S), self._update)

    def _members(self) -> dict[int, Member]:
        """Returns all members of this mesh by id, including this node unless it is leaving."""
        this_node = {} if self._leaving else {self._swim.local.id: self._swim.local}
        return {**this_node, **self._swim.members}

    def _departed(self, now: float) -> tuple[tuple[int, str], ...]:
        """Returns (node id, how it departed) for the nodes that recently left this mesh or failed.

        A subscriber that used to get the node list from another node may still list them, and needs to distinguish a
        clean leave from a failure.
        """
        swim = self._swim
        gone = [
            (node, tombstone.evidence.value)
            for node, tombstone in swim.tombstones.items()
            if node not in swim.members and now - tombstone.at < DEPARTED_MAX_AGE_S
        ]
        this_node = [(self._context.id, Evidence.LEFT.value)] if self._leaving else []
        return (*gone[-DEPARTED_MAX:], *this_node)

    def _member(self, node: int) -> Member | None:
        if node == self._swim.local.id:
            return None if self._leaving else self._swim.local
        return self._swim.members.get(node)

    def announce_leave(self) -> None:
        """Notifies subscribers that this node is leaving.

        The streams stay open, to report members that leave at the same time.
        """
        self._update()  # sends the last record of this node, which says how long it may be gone
        self._sent_change_keys.pop(self._context.id, None)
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
        gone = [node for node in candidates if node in self._sent_change_keys and self._member(node) is None]
        for node in gone:
            del self._sent_change_keys[node]
            self._sent_loads.pop(node, None)
        if changed or gone:
            entries = tuple(self._entry(member, now) for member in changed)
            self.version += 1
            departed = tuple((node, self._evidence(node)) for node in gone)
            self.own_log.append(Delta(self._context.mesh, entries, departed))

    def _changed_members(self, nodes: Iterable[int], now: float) -> list[Member]:
        """Returns the members whose row or load has to be sent again, and marks them as sent.

        The rows of `nodes` are compared on every call, but loads only every LOAD_CHECK_S.
        """
        changed = {}
        for node in nodes:
            member = self._member(node)
            if member is None:
                continue
            machine = self._federation.inventory.machine(node)
            change_key = (*member.change_key, machine and machine.host)
            if self._sent_change_keys.get(node) != change_key:
                self._sent_change_keys[node] = change_key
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
                if _should_send_load(member.vitals, self._sent_loads.get(node), now):
                    self._sent_loads[node] = member.vitals, now
                    changed[node] = member
            self._unchecked_loads.clear()
        return list(changed.values())

    def _entry(self, member: Member, now: float) -> NodeEntry:
        machine = self._federation.inventory.machine(member.id)
        return to_node_entry(member, now, self._name_of, mine=member.id == self._context.id, machine=machine)

    def _evidence(self, node: int) -> str:
        tombstone = self._swim.tombstones.get(node)
        return (tombstone.evidence if tombstone is not None else Evidence.SILENT).value

    def forward_rows(
        self, mesh: str, changed: Iterable[int], gone: Sequence[int], *, full: bool = False
    ) -> None:
        """Passes on an update of another mesh's node list. It goes to those members of this mesh that subscribe here."""
        listing = self._federation.directory.meshes.get(mesh)
        if listing is None or not self.remote_log.followers:
            return
        now = time.monotonic()
        departures = self._federation.departures.gone
        departed = tuple((node, departures[node].evidence.value) for node in gone if node in departures)
        if any(node not in departures for node in gone):
            # Only a full list can remove a row without saying how its node departed.
            full = True
            changed = listing.members
        members = listing.members
        entries = tuple(
            to_node_entry(members[node], now, self._name_of) for node in changed if node in members
        )
        self.remote_log.append(Delta(mesh, entries, departed, full))

    def _packed_summary(self, mesh: str) -> PackedSummary:
        """Returns the message fields that carry another mesh's signed summary and its age; empty for an unknown mesh."""
        listing = self._federation.directory.meshes.get(mesh)
        if listing is None:
            return {}
        age_ms = max(0, round((time.monotonic() - listing.made_at) * 1000))
        return {"summary": pack_summary(listing.signed), "age_ms": age_ms}

    # --- the stream

    def methods(self) -> dict[str, Handler]:
        return {**DIRECTORY.serve(self.directory)}

    async def directory(self, link: Link, request: DirectoryRequest) -> AsyncGenerator[Frame]:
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
        """Yields this mesh's node list for a subscriber in another mesh: first all rows, and then the changes."""
        mesh = self._context.mesh
        summary_fields = self._federation.own_summary
        if self.own_log.followers:
            self._update()  # Only the existing followers need the pending changes.
        with self.own_log.follow() as follower:
            if len(self.own_log.followers) == 1:
                # Changes weren't tracked while there was no follower.
                self._sent_change_keys.clear()
                self._sent_loads.clear()
                self._changed_members(self._members(), time.monotonic())
            for frame in _row_frames(self._full_delta()):
                yield {**frame, **summary_fields()}

            sent_missing: object = None
            seen_at = sent_at = time.monotonic()
            while True:
                deltas, was_notified = await self._wait_for_own_deltas(follower)
                frame = cast("Frame", {"mesh": mesh, **summary_fields()})
                for delta in deltas:
                    for rows in _row_frames(delta):
                        yield {**frame, **rows}

                now = time.monotonic()
                if now - seen_at >= max(SEEN_EVERY_S, len(self._sent_change_keys) / SEEN_ROWS_PER_S):
                    seen_at = now
                    frame["seen"] = _encode_last_seen(self._context.id, self._members().values(), now)
                sent_missing = self._add_missing_nodes(frame, sent_missing)
                # Frames with rows have already carried the summary.
                is_summary_due = not deltas and (was_notified or now - sent_at >= KEEPALIVE_S)
                if "seen" in frame or "away" in frame or is_summary_due:
                    yield frame
                    sent_at = now

    async def _wait_for_own_deltas(self, follower: Follower) -> tuple[list[Delta], bool]:
        """Waits up to LOAD_CHECK_S for changes to this mesh's node list.

        Returns (changes that the subscriber `follower` hasn't read, whether it was woken). A subscriber is also woken
        without any changes when the mesh has a new status summary.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LOAD_CHECK_S):
                await follower.changed.wait()
        if time.monotonic() - self._loads_checked_at >= LOAD_CHECK_S:
            self._update()
        was_notified = follower.changed.is_set()
        deltas = self.own_log.read(follower)
        if deltas is None:
            logger.debug("a follower has fallen behind: sending all rows again")
            deltas = [self._full_delta()]
        return deltas, was_notified

    def _full_delta(self) -> Delta:
        now = time.monotonic()
        entries = tuple(self._entry(member, now) for member in self._members().values())
        return Delta(self._context.mesh, entries, self._departed(now), full=True)

    def _add_missing_nodes(self, frame: Frame, sent_version: object) -> object:
        """Adds the list of this mesh's offline nodes to a stream message, if the list has changed since it was sent.

        Returns the list's current version, which the caller passes as `sent_version` next time.
        """
        away = self._federation.inventory.away()
        missing = [entry for entry in away if entry.id not in self._swim.members][:MISSING_MAX]
        version = [(entry.id, entry.row_version) for entry in missing]
        if version != sent_version:
            frame["away"] = encode_missing(map(from_inventory, missing))
        return version

    async def _remote_frames(self) -> AsyncIterator[Frame]:
        """Yields the summaries and node lists of all other meshes for a member: first in full, and then the changes."""
        federation = self._federation
        with self.remote_log.follow() as follower:
            for frame in self._full_frames():
                yield frame
            watch_version = federation.watch.version
            yield {"whole": True, "rows": federation.rows(), "watched": federation.watch.sync.encode()}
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
                    for rows in _row_frames(delta):
                        yield {**self._packed_summary(delta.mesh), **rows}
                if sent_version != federation.missing_nodes.version:
                    sent_version = federation.missing_nodes.version
                    for mesh in list(federation.directory.meshes):
                        yield {"mesh": mesh, "away": encode_missing(federation.missing_nodes.in_mesh(mesh))}
                if watch_version != federation.watch.version:
                    watch_version = federation.watch.version
                    yield {"watched": federation.watch.sync.encode()}
                summaries = map(self._packed_summary, federation.directory.meshes)
                yield {"rows": federation.rows(), "summaries": list(summaries)}

    def _full_frames(self) -> Iterator[Frame]:
        federation = self._federation
        now = time.monotonic()
        gone = federation.departures.by_mesh()
        for mesh, listing in list(federation.directory.meshes.items()):
            entries = tuple(self._entry(member, now) for member in listing.members.values())
            departed = tuple(gone.get(mesh, ())) if listing.has_rows else ()
            for rows in _row_frames(Delta(mesh, entries, departed, full=True)):
                yield {**self._packed_summary(mesh), **rows}

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


def _should_send_load(vitals: Vitals, last_sent: tuple[Vitals, float] | None, now: float) -> bool:
    """Returns True if a member's load has changed noticeably, or was last sent at least LOAD_REPEAT_S ago."""
    if last_sent is None:
        return True
    old, sent_at = last_sent
    return (
        now - sent_at >= LOAD_REPEAT_S
        or vitals.daemons_running != old.daemons_running
        or vitals.daemons_total != old.daemons_total
        or vitals.failures != old.failures
        or _usage_differs(vitals.cpu, old.cpu)
        or _usage_differs(vitals.mem, old.mem)
        or _usage_differs(displayed_disk_usage(vitals), displayed_disk_usage(old))
    )


def _usage_differs(new: int | None, old: int | None) -> bool:
    if new is None or old is None:
        return new != old
    return abs(new - old) >= LOAD_STEP_PERMILLE


def _row_frames(delta: Delta) -> Iterator[Frame]:
    """Splits an update of a node list into stream messages (frames) of at most ENTRIES_PER_FRAME rows.

    Every frame but the last has `more` set. The last frame lists the departed nodes.
    """
    rows = list(delta.entries)
    for start in range(0, max(1, len(rows)), ENTRIES_PER_FRAME):
        more = start + ENTRIES_PER_FRAME < len(rows)
        yield {
            "mesh": delta.mesh,
            "full": delta.full and start == 0,
            "more": more,
            "entries": encode_entries(rows[start : start + ENTRIES_PER_FRAME]),
            "gone": [] if more else list(delta.gone),
        }


def _encode_last_seen(own_id: int, members: Iterable[Member], now: float) -> bytes:
    """Returns (id, milliseconds since the node was last seen) for each running member."""
    ages = []
    for member in members:
        if member.present:
            age_s = 0 if member.id == own_id else now - member.heard_at
            ages.append((member.id, max(0, round(age_s * 1000))))
    return msgspec.msgpack.encode(ages)
