"""Builds the node list: members of this mesh, nodes of other meshes, and locally started nodes that are still joining.

Members send their load metrics only while a user is viewing them; see `request_vitals`.
"""

import asyncio
import logging
import time
from collections.abc import Iterator
from dataclasses import dataclass

from agent.mesh.federation.federation import Federation
from agent.mesh.inventory.inventory import Inventory
from agent.protocol.api.lists import Row
from agent.rpc.nodes.member_rows import MemberRows, spawned_row
from agent.system.clocks.steady_clock import steady_ms
from agent.system.home import Home
from agent.system.processes.machine import machine
from discovery.directory import MeshEntry, RemoteNode
from discovery.identity import id_text
from discovery.member import Member
from discovery.swim import Swim
lazy from agent.system.home.spawn import SpawnRegistry

logger = logging.getLogger(__name__)

VITALS_POLL_S = 0.005
VITALS_POLLS = 30
"""Maximum number of polls while waiting for the members' load metrics. Most arrive within a few milliseconds."""


@dataclass
class NodeTable:
    """Builds the rows of all nodes that are visible from this node."""

    home: Home
    swim: Swim
    federation: Federation
    member_rows: MemberRows
    inventory: Inventory

    def request_vitals(self) -> None:
        """Requests that the members send their load metrics for the next few seconds."""
        now = time.monotonic()
        interval_s = machine().sample_interval_s
        if interval_s is None:
            self.swim.request_loads(now)
        else:
            self.swim.request_loads(now, newer_than=now - interval_s)
        self.federation.flush_soon()

    async def refresh_vitals(self) -> None:
        """Requests the members' load metrics, and waits up to 150 ms for them. For callers that read the rows only once."""
        self.request_vitals()
        for _ in range(VITALS_POLLS):
            await asyncio.sleep(VITALS_POLL_S)
            if not self.swim.pending_loads:
                return
        logger.debug("continuing without the current load metrics of some members")

    def row(self, member: Member, now: float, *, others: int | None = None, history: bool = False) -> Row:
        """Returns the row of one member. `others` is the number of other present members, if the caller knows it."""
        if others is None:
            others = len(self.swim.present)
        return self.member_rows.row(member, now, others=others, history=history)

    def members(self) -> list[Member]:
        """Returns this node and then the other members, except for dead members that an operator has forgotten."""
        is_forgotten = self.inventory.is_forgotten
        others = (
            member
            for member in self.swim.members.values()
            if member.present or not is_forgotten(member.record)
        )
        return [self.swim.local, *others]

    def rows(self, *, away: bool = False) -> list[Row]:
        """Returns the rows of this node, the other members by name, other meshes' nodes, and nodes that are still joining.

        With `away`, also includes the inventory's offline nodes, whose rows have `away` set.
        """
        return list(self.iter_rows(away=away))

    def iter_rows(self, *, away: bool = False) -> Iterator[Row]:
        """Yields the same rows as `rows`, but lazily, because building all rows of a large mesh takes a while."""
        local, *members = self.members()
        members.sort(key=lambda member: member.record.name)
        others = len(self.swim.present)
        missing = self.missing_rows() if away else {}
        listed_ids = set[object]()
        for member in (local, *members):
            row = self.member_rows.row(member, time.monotonic(), others=others)
            row["away"] = row["id"] in missing
            listed_ids.add(row["id"])
            yield row

        spawned = self.spawned_rows()
        listed_ids |= {row["id"] for row in spawned}
        yield from (row for node, row in missing.items() if node not in listed_ids)
        remote = sorted(self.federation.remote_nodes(), key=lambda pair: (pair[0].mesh, pair[1].record.name))
        for mesh_entry, remote_member in remote:
            yield self._remote_row(mesh_entry, remote_member, time.monotonic())
        if away:
            yield from self.remote_missing_rows().values()
        yield from spawned

    def missing_rows(self) -> dict[str, Row]:
        """Returns the rows of the known nodes that are offline, by id, most recently lost first.

        A node may be both here and, as a dead member, in the gossip member list.
        """
        now = time.monotonic()
        now_ms = steady_ms()
        return {
            id_text(entry.id): self.member_rows.missing_row(entry, now, now_ms)
            for entry in self.inventory.away()
        }

    def remote_missing_rows(self) -> dict[str, Row]:
        """Returns the rows of other meshes' offline nodes, by id."""
        now = time.monotonic()
        nodes = self.federation.missing_nodes.all().items()
        return {id_text(node): self.member_rows.remote_missing_row(member, now) for node, member in nodes}

    def remote_row(self, node_id: int, now: float) -> Row | None:
        """Returns the row of a node in another mesh, or None if the directory doesn't list the node."""
        member = self.federation.directory.find(node_id)
        mesh_entry = self.federation.directory.meshes.get(member.record.mesh) if member is not None else None
        if member is None or mesh_entry is None:
            return None
        return self._remote_row(mesh_entry, member, now)

    def _remote_row(self, mesh_entry: MeshEntry, member: RemoteNode, now: float) -> Row:
        silent_s = mesh_entry.silent_s(now) if mesh_entry.expired else None
        return self.member_rows.remote_row(member, now, silent_s=silent_s)

    def spawned_rows(self) -> list[Row]:
        """Returns rows for the nodes that were started locally in the background, and haven't joined the mesh yet."""
        remotes = [member for _, member in self.federation.remote_nodes()]
        all_nodes = (self.swim.local, *self.swim.members.values(), *remotes)
        listed_ids = {id_text(member.id) for member in all_nodes}
        names = {(member.record.mesh, member.record.name) for member in all_nodes}
        return [
            spawned_row(
                entry.id, entry.name, entry.mesh, entry.kind, entry.addr or None, time.time() - entry.start
            )
            for entry in SpawnRegistry(self.home).entries()
            if entry.id and entry.id not in listed_ids and (entry.mesh, entry.name) not in names
        ]
