"""Serves `watch`, which streams node rows and events to consoles: first the full state, and then only the changes."""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from dataclasses import dataclass
from itertools import islice

from agent.context.node_context import NodeContext
from agent.mesh.federation.federation import Federation
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.inventory.inventory_entry import Entry
from agent.mesh.network.call_params import ROWS_PER_FRAME, checked_count
from agent.protocol.api.lists import Row
from agent.protocol.api.watch import WatchFrame, WatchRequest
from agent.rpc.nodes.member_rows import MemberRows, row_version
from agent.rpc.nodes.node_table import NodeTable
from agent.rpc.nodes.watchers import Watcher, Watchers
from agent.system.runtime.event import Event
from agent.system.runtime.event_log import wall_ms
from discovery.directory import RemoteNode
from discovery.identity import id_text
from discovery.lifecycle import Evidence
from discovery.links import Link
from discovery.member import Member
from discovery.swim import Swim

logger = logging.getLogger(__name__)

FRAME_GAP_S = 0.1
KEEPALIVE_S = 1.0
EVENTS_DEFAULT = 200
UNHEARD_PROBES = 4
"""Number of probe intervals without a packet from any host after which a console reports that its data is stale."""


@dataclass
class WatchMethods:
    """Serves `watch`, the stream that keeps a console's node table and events up to date."""

    context: NodeContext
    swim: Swim
    federation: Federation
    table: NodeTable
    member_rows: MemberRows
    inventory: Inventory
    watchers: Watchers
    counters: Callable[[], Mapping[str, int]]

    def __post_init__(self) -> None:
        self._last_packet_s = -math.inf
        """Cached time of the latest packet from any host. It is recomputed only when it looks too old."""
        self._own_stamp: object = None
        self._absence_version: object = None
        """The inventory's version and the queued commands at the time of the last frame, to detect changes in either."""

    async def watch(self, link: Link, request: WatchRequest) -> AsyncGenerator[WatchFrame]:
        """Yields one message with all node rows and recent events, and then between 1 and 10 a second with the changes.

        `all` includes the rows of offline nodes.
        """
        federation = self.federation
        watcher = Watcher(with_missing=request.get("all", False))
        past_events = checked_count("events", request.get("events", EVENTS_DEFAULT))
        try:
            with (
                federation.directory_client.reading(),
                self.context.events.subscribe(past_events) as feed,
            ):
                await federation.directory_client.ready()
                if self.swim.is_idle:
                    await self.table.refresh_vitals()
                self.watchers.add(watcher)
                logger.debug("opened a watch stream; %d are open", len(self.watchers))
                watcher.changed = dict.fromkeys((self.swim.local.id, *self.swim.members))
                watcher.remotes.update(member.id for _, member in federation.remote_nodes())

                full = True
                while True:
                    watcher.wake.clear()
                    sent_at = time.monotonic()
                    frame = self._frame(watcher, feed.take(), full=full)
                    if watcher.changed or len(frame["rows"]) >= ROWS_PER_FRAME:
                        watcher.wake.set()  # more rows may be pending than fit into this frame
                    yield frame
                    full = False
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(KEEPALIVE_S):
                            await watcher.wake.wait()
                    await asyncio.sleep(max(0.0, sent_at + FRAME_GAP_S - time.monotonic()))
        finally:
            self.watchers.discard(watcher)

    async def whole_frame(self) -> WatchFrame:
        """Returns one `watch` message with all node rows, regardless of the message size limit, and without events."""
        with self.federation.directory_client.reading():
            await asyncio.gather(self.federation.directory_client.ready(), self.table.refresh_vitals())
            return {**self._frame(Watcher(), [], full=True), "rows": self.table.rows(away=True)}

    def _frame(self, watcher: Watcher, events: list[Event], *, full: bool) -> WatchFrame:
        """Builds the next message of a `watch` stream, and marks its contents as sent."""
        federation = self.federation
        table = self.table
        now = time.monotonic()
        table.request_vitals()
        self._distribute_changes()
        rows, gone = self._own_rows(watcher, now)
        gone |= self._add_missing_rows(watcher, rows)
        remote_gone = self._add_remote_rows(watcher, rows, now)
        new_counters = {
            code: count for code, count in self.counters().items() if watcher.counters.get(code) != count
        }
        watcher.counters.update(new_counters)

        frame: WatchFrame = {
            "full": full,
            "more": bool(watcher.changed),
            "at_ms": wall_ms(),
            "rows": rows + (table.spawned_rows() if full else []),
            "gone": [
                id_text(node) for node in (gone | remote_gone) - {int(str(row["id"]), 16) for row in rows}
            ],
            "events": events,
            "counters": new_counters,
        }
        if not self.swim.local.record.is_host:
            frame["unheard_ms"] = self._unheard_ms(now)

        are_meshes_due = now - watcher.meshes_sent_at >= KEEPALIVE_S
        if full or remote_gone or are_meshes_due or federation.version != watcher.meshes_version:
            watcher.meshes_version = federation.version
            watcher.meshes_sent_at = now
            frame["meshes"] = federation.rows()
        if full:
            record = self.swim.local.record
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
        """Returns the ms since this console or workstation last got a packet from any host; None if none is overdue.

        The local `watch` stream keeps sending during a network outage, so this value shows how stale its rows are.
        """
        timeout_s = UNHEARD_PROBES * self.swim.config.probe_interval_s
        if now - self._last_packet_s < timeout_s:
            return None
        hosts = [member for member in self.swim.members.values() if member.record.is_host]
        self._last_packet_s = max([self._last_packet_s, *(member.last_seen for member in hosts)])
        silent = (
            entry.record.is_host
            and entry.known.gone is not None
            and entry.known.gone.evidence is Evidence.SILENT
            for entry in self.inventory.away()
        )
        # No packets are expected if all hosts are known to have shut down.
        expects_packets = any(member.present for member in hosts) or any(silent)
        unheard_s = now - self._last_packet_s
        if expects_packets and timeout_s <= unheard_s < math.inf:
            return round(unheard_s * 1000)
        return None

    def _distribute_changes(self) -> None:
        """Marks the members that have changed since the last call as unsent, in every open `watch` stream."""
        swim = self.swim
        changed_members = self.watchers.changed_members
        version = (self.inventory.version, self.member_rows.orders)
        own_stamp = row_version(swim.local)
        if own_stamp != self._own_stamp:
            self._own_stamp = own_stamp
            changed_members.add(swim.local.id)
        if version != self._absence_version:
            # A dead member may have been forgotten, or its queued commands may have changed.
            self._absence_version = version
            changed_members |= swim.members.keys() - swim.present.keys()
        for watcher in self.watchers:
            watcher.changed.update(dict.fromkeys(changed_members))
        changed_members.clear()

    def _own_rows(self, watcher: Watcher, now: float) -> tuple[list[Row], set[int]]:
        """Returns changed rows of this mesh, as many as fit into a frame, and the ids of departed members."""
        swim = self.swim
        changed = watcher.changed
        sent = watcher.sent
        others = len(swim.present)
        rows: list[Row] = []
        gone: set[int] = set()
        for node in list(islice(changed, ROWS_PER_FRAME)):
            del changed[node]
            member = self._visible_member(node)
            if member is None:
                if node in sent:
                    del sent[node]
                    gone.add(node)
                continue
            cpu_history = swim.load_history.get(node)
            is_history_new = node not in sent or sent[node] is not cpu_history
            rows.append(self.table.row(member, now, others=others, history=is_history_new))
            sent[node] = cpu_history
        return rows, gone

    def _visible_member(self, node: int) -> Member | None:
        """Returns the member of this mesh with this id, or None if it was evicted, or is dead and forgotten."""
        member = self.swim.local if node == self.swim.local.id else self.swim.members.get(node)
        if member is None or (not member.present and self.inventory.is_forgotten(member.record)):
            return None
        return member

    def _add_missing_rows(self, watcher: Watcher, rows: list[Row]) -> set[int]:
        """Appends the new or changed rows of offline nodes to `rows`, as many as fit into the frame.

        Returns the ids of the previously sent offline nodes that the watcher should remove.
        """
        if not watcher.with_missing:
            return set()
        federation = self.federation
        sent = watcher.sent_missing
        entries = {
            entry.id: entry for entry in self.inventory.away() if self._visible_member(entry.id) is None
        }
        remote_missing = federation.missing_nodes.all()
        version = (self.inventory.version, federation.missing_nodes.version, self.member_rows.orders)
        if entries.keys() | remote_missing.keys() == sent.keys() and version == watcher.missing_version:
            return set()

        if self._append_changed_missing(rows, sent, entries, remote_missing):
            watcher.missing_version = version
        gone = sent.keys() - entries.keys() - remote_missing.keys()
        for node in gone:
            del sent[node]
        return {
            node
            for node in gone
            if self._visible_member(node) is None and federation.directory.find(node) is None
        }

    def _append_changed_missing(
        self,
        rows: list[Row],
        sent: dict[int, object],
        entries: Mapping[int, Entry],
        remote: Mapping[int, RemoteNode],
    ) -> bool:
        """Appends to `rows` each offline node whose row has changed since it was last sent to this watcher.

        `sent` has the last sent version of each row, and is updated. Returns False if `rows` reaches ROWS_PER_FRAME
        before all nodes were examined.
        """
        now = time.monotonic()
        now_ms = wall_ms()
        for node in (*entries, *remote):
            if len(rows) >= ROWS_PER_FRAME:
                return False
            if node in entries:
                version = (entries[node].row_version, self.member_rows.orders.get(node))
                if sent.get(node) != version:
                    sent[node] = version
                    rows.append(self.member_rows.missing_row(entries[node], now, now_ms))
            elif sent.get(node) != remote[node].signed:
                sent[node] = remote[node].signed
                rows.append(self.member_rows.remote_missing_row(remote[node], now))
        return True

    def _add_remote_rows(self, watcher: Watcher, rows: list[Row], now: float) -> set[int]:
        """Adds changed rows of other meshes, as many as fit. Returns the ids of departed nodes."""
        gone: set[int] = set()
        for member_id in list(watcher.remotes):
            if len(rows) >= ROWS_PER_FRAME:
                break
            watcher.remotes.discard(member_id)
            row = self.table.remote_row(member_id, now)
            if row is not None:
                rows.append(row)
                if watcher.sent_remotes.get(member_id) != row["state"]:
                    watcher.sent_remotes[member_id] = row["state"]
                    watcher.meshes_version = -1  # the counts of its mesh have changed too
            elif member_id in watcher.sent_remotes:
                del watcher.sent_remotes[member_id]
                gone.add(member_id)
        return gone
