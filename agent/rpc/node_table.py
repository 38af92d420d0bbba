"""The rows of all nodes in view: of this mesh, of other meshes, and nodes that this home has started and gossip doesn't
know yet.

Members send their load only while a user looks, see `request_vitals`. A row has the values that are known when it is
made.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

from agent.core.api.lists import Row
from agent.mesh.federation.federation import Federation
from agent.mesh.inventory.inventory import Inventory
from agent.process.event_log import wall_ms
from agent.process.home import Home
from agent.process.machine import machine
from agent.rpc.member_rows import MemberRows, spawned_row
from discovery.directory import MeshEntry, RemoteNode
from discovery.identity import id_text
from discovery.member import Member
from discovery.swim import Swim

VITALS_POLL_S = 0.005
VITALS_POLLS = 30
"""Number of checks whether all members have sent their load. Most do within a few ms."""


class NodeTable:
    """The rows of one node's view."""

    def __init__(
        self, home: Home, swim: Swim, federation: Federation, member_rows: MemberRows, inventory: Inventory
    ) -> None:
        self._home = home
        self._swim = swim
        self._federation = federation
        self._member_rows = member_rows
        self._inventory = inventory

    def request_vitals(self) -> None:
        """Asks members to send their load for the next seconds."""
        now = time.monotonic()
        interval_s = machine().sample_interval_s
        if interval_s is None:
            self._swim.request_loads(now)
        else:
            self._swim.request_loads(now, newer_than=now - interval_s)
        self._federation.flush_soon()

    async def refresh_vitals(self) -> None:
        """Waits until members have sent their load, for at most 150 ms. For callers that read the rows once."""
        self.request_vitals()
        for _ in range(VITALS_POLLS):
            await asyncio.sleep(VITALS_POLL_S)
            if not self._swim.pending_loads:
                return

    def row(self, member: Member, now: float, *, others: int | None = None, history: bool = False) -> Row:
        """Returns the row of one member. `others` is the number of other present members, if the caller knows it."""
        if others is None:
            others = len(self._swim.present)
        return self._member_rows.row(member, now, others=others, history=history)

    def members(self) -> list[Member]:
        """Returns the members in view, this node first, without dead ones that were forgotten."""
        forgotten = self._inventory.is_forgotten
        others = (m for m in self._swim.members.values() if m.present or not forgotten(m.record))
        return [self._swim.local, *others]

    def rows(self, *, away: bool = False) -> list[Row]:
        """Returns all rows: this node first, then the others by name, then nodes that gossip doesn't know yet. With
        `away` also those of missing nodes, which are marked."""
        return list(self.iter_rows(away=away))

    def iter_rows(self, *, away: bool = False) -> Iterator[Row]:
        """Yields the same rows as `rows`. Each is built when it is read, because the rows of a large mesh take a
        while."""
        me, *members = self.members()
        members.sort(key=lambda m: m.record.name)
        others = len(self._swim.present)
        missing = self.missing_rows() if away else {}
        known = set[object]()
        for member in (me, *members):
            row = self._member_rows.row(member, time.monotonic(), others=others)
            row["away"] = row["id"] in missing
            known.add(row["id"])
            yield row
        spawned = self.spawned_rows()
        known |= {row["id"] for row in spawned}
        yield from (row for node, row in missing.items() if node not in known)
        yield from self._remote_rows()
        if away:
            yield from self.remote_missing_rows().values()
        yield from spawned

    def missing_rows(self) -> dict[str, Row]:
        """Returns the rows of missing nodes by id, those that went missing last first. Some of them may still be in
        view as dead."""
        now = time.monotonic()
        now_ms = wall_ms()
        return {
            id_text(entry.id): self._member_rows.missing_row(entry, now, now_ms)
            for entry in self._inventory.away()
        }

    def remote_missing_rows(self) -> dict[str, Row]:
        """Returns the rows of missing nodes of other meshes, by id."""
        now = time.monotonic()
        found = self._federation.missing_nodes.all().items()
        return {id_text(node): self._member_rows.remote_missing_row(member, now) for node, member in found}

    def _remote_rows(self) -> Iterator[Row]:
        """Returns the rows of nodes of other meshes, by mesh and name."""
        found = sorted(self._federation.remote_nodes(), key=lambda f: (f[0].mesh, f[1].record.name))
        return (self._remote_row(listing, member, time.monotonic()) for listing, member in found)

    def remote_row(self, node_id: int, now: float) -> Row | None:
        """Returns the row of one node of another mesh, or None if it isn't in view."""
        member = self._federation.directory.find(node_id)
        listing = self._federation.directory.meshes.get(member.record.mesh) if member is not None else None
        if member is None or listing is None:
            return None
        return self._remote_row(listing, member, now)

    def _remote_row(self, listing: MeshEntry, member: RemoteNode, now: float) -> Row:
        return self._member_rows.remote_row(
            member, now, silent_s=listing.silent_s(now) if listing.expired else None
        )

    def spawned_rows(self) -> list[Row]:
        """Returns the rows of running processes that this home has started and that gossip doesn't know yet."""
        from agent.process.home.spawn import SpawnRegistry

        remotes = [member for _, member in self._federation.remote_nodes()]
        everybody = (self._swim.local, *self._swim.members.values(), *remotes)
        known = {id_text(m.id) for m in everybody}
        names = {(m.record.mesh, m.record.name) for m in everybody}
        return [
            spawned_row(
                entry.id, entry.name, entry.mesh, entry.kind, entry.addr or None, time.time() - entry.start
            )
            for entry in SpawnRegistry(self._home).entries()
            if entry.id and entry.id not in known and (entry.mesh, entry.name) not in names
        ]
