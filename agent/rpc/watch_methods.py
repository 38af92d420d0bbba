"""The method `watch`: rows and events as they change, for consoles. Each watcher gets only changes that it hasn't
seen."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from itertools import islice

import msgspec

from agent.context.node_context import NodeContext
from agent.core.api.lists import Row
from agent.core.api.watch import WatchFrame, WatchRequest
from agent.mesh.federation.federation import Federation
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.network.call_params import ROWS_A_FRAME, checked_count
from agent.process.event import Event
from agent.process.event_log import wall_ms
from agent.rpc.member_rows import MemberRows, stamp
from agent.rpc.node_table import NodeTable
from discovery.identity import id_text
from discovery.lifecycle import Evidence
from discovery.links import Link
from discovery.member import Member
from discovery.swim import Swim

FRAME_GAP_S = 0.1
KEEPALIVE_S = 1.0
EVENTS_DEFAULT = 200
UNHEARD_PROBES = 4
"""Probe intervals without an answer of any host after which a console says so."""


class Watchers(set["_Watcher"]):
    """The open `watch` streams of this node. They depend on no other part, so that every part can report changes to
    them."""

    def __init__(self, changed_members: set[int]) -> None:
        self.changed_members = changed_members
        """Members whose rows have changed since the watchers were told."""

    def is_open_since(self, at_s: float) -> bool:
        return any(watcher.began_s <= at_s for watcher in self)

    def changed(self, remotes: Iterable[int] = ()) -> None:
        """Wakes every watcher, because a row or an event has changed. `remotes` are the changed nodes of other
        meshes."""
        if not self:
            self.changed_members.clear()  # a new watcher begins with all members
        for watcher in self:
            watcher.remotes.update(remotes)
            watcher.wake.set()


class WatchMethods:
    """Serves the `watch` streams of a node."""

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        federation: Federation,
        table: NodeTable,
        member_rows: MemberRows,
        inventory: Inventory,
        watchers: Watchers,
        counters: Callable[[], Mapping[str, int]],
    ) -> None:
        self._context = context
        self._swim = swim
        self._federation = federation
        self._table = table
        self._member_rows = member_rows
        self._inventory = inventory
        self._watchers = watchers
        self._counters = counters
        self._changed_members = watchers.changed_members
        self._heard_at = -math.inf
        """Time of an answer of a host, read again when it is too old."""
        self._own_stamp: object = None
        self._absence_version: object = None
        """State of the inventory and of the commands that wait for nodes, as the watchers were told."""

    async def watch(self, link: Link, request: WatchRequest) -> AsyncGenerator[WatchFrame, None]:
        """Yields a full frame with rows and events, then the changes: at most 10 frames a second, and at least one.
        With `all` also the rows of missing nodes."""
        meshes = self._federation
        watcher = _Watcher(with_missing=request.get("all", False))
        past_events = checked_count("events", request.get("events", EVENTS_DEFAULT))
        try:
            with (
                meshes.directory_client.reading(),
                self._context.events.subscribe(past_events) as feed,
            ):
                await meshes.directory_client.ready()
                if self._swim.is_calm:
                    await self._table.refresh_vitals()
                self._watchers.add(watcher)
                watcher.changed = dict.fromkeys((self._swim.local.id, *self._swim.members))
                watcher.remotes.update(member.id for _, member in meshes.remote_nodes())
                full = True
                while True:
                    watcher.wake.clear()
                    sent_at = time.monotonic()
                    frame = self._frame(watcher, feed.take(), full=full)
                    if watcher.changed or len(frame["rows"]) >= ROWS_A_FRAME:
                        watcher.wake.set()
                    yield frame
                    full = False
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(KEEPALIVE_S):
                            await watcher.wake.wait()
                    await asyncio.sleep(max(0.0, sent_at + FRAME_GAP_S - time.monotonic()))
        finally:
            self._watchers.discard(watcher)

    async def whole_frame(self) -> WatchFrame:
        """Returns one full frame with all rows, however many, and without events."""
        with self._federation.directory_client.reading():
            await asyncio.gather(self._federation.directory_client.ready(), self._table.refresh_vitals())
            return {**self._frame(_Watcher(), [], full=True), "rows": self._table.rows(away=True)}

    def _frame(self, watcher: _Watcher, events: list[Event], *, full: bool) -> WatchFrame:
        """Returns the next frame for a watcher, and notes what it contains."""
        meshes = self._federation
        table = self._table
        now = time.monotonic()
        table.request_vitals()
        self._distribute_changes()
        rows, gone = self._own_rows(watcher, now)
        gone |= self._add_missing_rows(watcher, rows)
        remote_gone = self._add_remote_rows(watcher, rows, now)
        new_counters = {code: n for code, n in self._counters().items() if watcher.counters.get(code) != n}
        watcher.counters.update(new_counters)
        frame: WatchFrame = {
            "full": full,
            "more": bool(watcher.changed),
            "at_ms": wall_ms(),
            "rows": rows + (table.spawned_rows() if full else []),
            "gone": [id_text(g) for g in (gone | remote_gone) - {int(str(row["id"]), 16) for row in rows}],
            "events": events,
            "counters": new_counters,
        }
        if not self._swim.local.record.is_host:
            frame["unheard_ms"] = self._unheard_ms(now)
        if (
            full
            or remote_gone
            or now - watcher.meshes_sent_at >= KEEPALIVE_S
            or meshes.version != watcher.meshes_version
        ):
            watcher.meshes_version = meshes.version
            watcher.meshes_sent_at = now
            frame["meshes"] = meshes.rows()
        if full:
            record = self._swim.local.record
            frame["me"] = {
                "id": id_text(record.id),
                "name": record.name,
                "mesh": record.mesh,
                "kind": record.kind,
                "build": record.build,
                "wire": record.wire,
            }
        return frame

    def _unheard_ms(self, now: float) -> int | None:
        """Returns the time since any host has answered this console or workstation, if one should have by now. Its rows
        are that old, although frames go on."""
        timeout_s = UNHEARD_PROBES * self._swim.config.probe_interval_s
        if now - self._heard_at < timeout_s:
            return None
        hosts = [member for member in self._swim.members.values() if member.record.is_host]
        self._heard_at = max([self._heard_at, *(member.last_seen for member in hosts)])
        silent = (
            entry.record.is_host
            and entry.known.gone is not None
            and entry.known.gone.evidence is Evidence.SILENT
            for entry in self._inventory.away()
        )
        is_missed = any(member.present for member in hosts) or any(silent)
        unheard_s = now - self._heard_at
        return round(unheard_s * 1000) if is_missed and timeout_s <= unheard_s < math.inf else None

    def _distribute_changes(self) -> None:
        """Adds the changed members to the list of each watcher. Dead members may have been forgotten since the last
        call."""
        swim, version = self._swim, (self._inventory.version, self._member_rows.orders)
        if (own_stamp := stamp(swim.local)) != self._own_stamp:
            self._own_stamp = own_stamp
            self._changed_members.add(swim.local.id)
        if version != self._absence_version:
            self._absence_version = version
            self._changed_members |= swim.members.keys() - swim.present.keys()
        for watcher in self._watchers:
            watcher.changed.update(dict.fromkeys(self._changed_members))
        self._changed_members.clear()

    def _own_rows(self, watcher: _Watcher, now: float) -> tuple[list[Row], set[int]]:
        """Returns changed rows of this mesh, as many as fit into a frame, and the ids of departed members."""
        swim = self._swim
        changed = watcher.changed
        sent = watcher.sent
        others = len(swim.present)
        rows: list[Row] = []
        gone: set[int] = set()
        for node in list(islice(changed, ROWS_A_FRAME)):
            del changed[node]
            member = self._in_view(node)
            if member is None:
                if sent.pop(node, self) is not self:
                    gone.add(node)
                continue
            past = swim.load_history.get(node)
            history = node not in sent or sent[node] is not past
            rows.append(self._table.row(member, now, others=others, history=history))
            sent[node] = past
        return rows, gone

    def _in_view(self, node: int) -> Member | None:
        """Returns a node of this mesh, or None if it is gone, or dead and forgotten."""
        member = self._swim.local if node == self._swim.local.id else self._swim.members.get(node)
        if member is None or (not member.present and self._inventory.is_forgotten(member.record)):
            return None
        return member

    def _add_missing_rows(self, watcher: _Watcher, rows: list[Row]) -> set[int]:
        """Adds the rows of nodes that went missing, as many as fit. Returns the ids of those that are back or
        forgotten. Does nothing while no node comes or goes."""
        if not watcher.with_missing:
            return set()
        meshes, sent = self._federation, watcher.sent_missing
        entries = {entry.id: entry for entry in self._inventory.away() if self._in_view(entry.id) is None}
        remote_missing, version = (
            meshes.missing_nodes.all(),
            (self._inventory.version, meshes.missing_nodes.version, self._member_rows.orders),
        )
        if entries.keys() | remote_missing.keys() == sent.keys() and version == watcher.missing_version:
            return set()
        now, now_ms = time.monotonic(), wall_ms()
        for node in (*entries, *remote_missing):
            if len(rows) >= ROWS_A_FRAME:
                break
            stamp: object = (
                (entries[node].row_stamp, self._member_rows.orders.get(node))
                if node in entries
                else remote_missing[node].signed
            )
            if sent.get(node) != stamp:
                sent[node] = stamp
                rows.append(
                    self._member_rows.missing_row(entries[node], now, now_ms)
                    if node in entries
                    else self._member_rows.remote_missing_row(remote_missing[node], now)
                )
        else:
            watcher.missing_version = version
        gone = sent.keys() - entries.keys() - remote_missing.keys()
        for node in gone:
            del sent[node]
        return {node for node in gone if self._in_view(node) is None and meshes.directory.find(node) is None}

    def _add_remote_rows(self, watcher: _Watcher, rows: list[Row], now: float) -> set[int]:
        """Adds changed rows of other meshes, as many as fit. Returns the ids of departed nodes."""
        gone: set[int] = set()
        for member_id in list(watcher.remotes):
            if len(rows) >= ROWS_A_FRAME:
                break
            watcher.remotes.discard(member_id)
            row = self._table.remote_row(member_id, now)
            if row is not None:
                rows.append(row)
                if watcher.sent_remotes.get(member_id) != row["state"]:
                    watcher.sent_remotes[member_id] = row["state"]
                    watcher.meshes_version = -1  # the counts of its mesh have changed too
            elif member_id in watcher.sent_remotes:
                del watcher.sent_remotes[member_id]
                gone.add(member_id)
        return gone


class _Watcher(msgspec.Struct, eq=False):
    """One `watch` stream, with everything that it has sent."""

    with_missing: bool = False
    """True if it shows missing nodes."""
    began_s: float = msgspec.field(default_factory=time.monotonic)
    sent_missing: dict[int, object] = msgspec.field(default_factory=dict)
    missing_version: object = None
    wake: asyncio.Event = msgspec.field(default_factory=asyncio.Event)
    changed: dict[int, None] = msgspec.field(default_factory=dict)
    """Members whose rows it still has to send, in this order."""
    sent: dict[int, bytes | None] = msgspec.field(default_factory=dict)
    """Members whose rows it has sent, with the processor history that it sent for them."""
    counters: dict[str, int] = msgspec.field(default_factory=dict)
    remotes: set[int] = msgspec.field(default_factory=set)
    """Nodes of other meshes whose rows have changed since."""
    sent_remotes: dict[int, object] = msgspec.field(default_factory=dict)
    """Nodes of other meshes that it has sent, with their state."""
    meshes_version: int = -1
    meshes_sent_at: float = 0.0
