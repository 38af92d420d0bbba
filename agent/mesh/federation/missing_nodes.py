"""Missing nodes of other meshes, as their publishers list them. The list is sent beside the rows of a mesh, complete,
whenever it changes. Builds that don't know it ignore it.

The last nodes of a mesh have no publisher that could list them. They are kept from their rows, so that a mesh whose hosts
were all shut down is missed.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterable, Iterator
from math import inf

import msgspec

from agent.mesh.inventory.inventory_entry import UNTRACKED_KIND, away_member
from agent.mesh.inventory.inventory_entry import Entry as Kept
from agent.process.event_log import wall_ms
from discovery.directory import (
    Directory,
    MeshEntry,
    NodeEntry,
    RemoteNode,
    encode_entries,
    entry_of,
    remote_of,
)
from discovery.levels import ABSENCE, supports
from discovery.lifecycle import Evidence, State

MISSING_MAX = 200
"""Number of missing nodes that are listed for one mesh: the last ones to go."""


GOODBYE_S = 1.0
"""Longest time for which a publisher that has said goodbye still reports others."""
LISTED_WITHIN_S = 5.0
"""Time within which a publisher has listed a node that said goodbye, if it is missed."""


def from_inventory(entry: Kept) -> RemoteNode:
    """Returns a missing node of this mesh in the form in which other meshes get it."""
    member = away_member(entry, time.monotonic(), wall_ms())
    gone, card = entry.known.gone, entry.card
    return RemoteNode(
        record=member.record,
        signed=member.signed,
        state=member.state,
        since=member.since,
        last_seen=member.last_seen,
        received=member.received,
        evidence=member.evidence,
        by_names=tuple(gone.by) if gone is not None else (),
        machine=None if card is None else msgspec.structs.replace(card.machine, up_ms=None),
    )


def encode_missing(nodes: Iterable[RemoteNode]) -> bytes:
    """Returns these nodes as bytes for the wire."""
    now = time.monotonic()
    return encode_entries([entry_of(member, now, str) for member in nodes])


class MissingNodes:
    """Missing nodes of other meshes, by mesh."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._listed: dict[str, dict[int, RemoteNode]] = {}
        """Nodes in the last list of each mesh's publisher."""
        self._last: dict[str, dict[int, RemoteNode]] = {}
        """Nodes that have said goodbye lately. They count once their mesh has no other node."""
        self.version = 0
        self.deadline = inf
        """Time of the next `wake` call."""

    def update(self, mesh: str, entries: Iterable[NodeEntry]) -> bool:
        """Replaces the missing nodes of a mesh. Returns True if they have changed. Nodes that don't prove to be of that
        mesh are left out."""
        now, missing = time.monotonic(), dict[int, RemoteNode]()
        for entry in entries:
            record = self._directory.verified_record(entry.record)
            if record is not None and record.mesh == mesh and entry.state in (State.DEAD, State.LEAVING):
                missing[record.id] = remote_of(entry, record, now)
        before = self._listed.get(mesh, {})
        if [(m.id, m.signed, m.state) for m in before.values()] == [
            (m.id, m.signed, m.state) for m in missing.values()
        ]:
            return False
        self._listed[mesh] = missing
        self._changed()
        return True

    def add_departed(self, mesh: str, members: Iterable[RemoteNode], now: float) -> None:
        """Adds nodes that have just said goodbye, except those that are not missed."""
        lately = {node: m for node, m in self._last.get(mesh, {}).items() if now - m.since < LISTED_WITHIN_S}
        for member in members:
            if member.record.kind != UNTRACKED_KIND and member.record.back_within_s != 0:
                lately[member.id] = dataclasses.replace(
                    member, state=State.LEAVING, evidence=Evidence.LEFT, since=now, last_seen=now
                )
        self._last[mesh] = lately
        self._changed()

    def drop(self, mesh: str) -> None:
        """Forgets a mesh that has left the directory."""
        self._last.pop(mesh, None)
        if self._listed.pop(mesh, None):
            self._changed()

    def wake(self, now: float) -> bool:
        """Marks nodes as dead that are not back in time. Returns True if there are any."""
        late = [member for member, at in self._awaited() if at <= now]
        for member in late:
            member.state, member.evidence = State.DEAD, Evidence.LEFT
        self._changed()
        return bool(late)

    def _changed(self) -> None:
        self.version += 1
        self.deadline = min((at for _, at in self._awaited()), default=inf)

    def _awaited(self) -> Iterator[tuple[RemoteNode, float]]:
        """Yields the nodes that have said goodbye, with the time by which they have to be back."""
        for member in self.all().values():
            has_left = member.evidence is Evidence.LEFT or member.record.state is State.LEAVING
            if member.state is State.LEAVING and has_left and member.record.back_within_s:
                yield member, member.since + member.record.back_within_s

    def in_mesh(self, mesh: str) -> list[RemoteNode]:
        """Returns the missing nodes of a mesh, without those that are back."""
        listing = self._directory.meshes.get(mesh)
        present = listing.members if listing is not None else {}
        missing = self._listed.get(mesh, {})
        if listing is None or self.ended(listing):
            missing = {**self._last.get(mesh, {}), **missing}
        return [member for node, member in missing.items() if node not in present]

    def all(self) -> dict[int, RemoteNode]:
        """Returns the missing nodes of all meshes, by id."""
        meshes = sorted(self._listed.keys() | self._last.keys())
        return {member.id: member for mesh in meshes for member in self.in_mesh(mesh)}

    def ended(self, listing: MeshEntry) -> bool:
        """Returns True if the last message from a mesh was a goodbye. Nodes that left after its publisher may still have
        rows."""
        if not listing.members or not listing.expired:
            return not listing.members
        heard_at = (listing.rows_at or 0.0) - GOODBYE_S
        return any(member.since >= heard_at for member in self._last.get(listing.mesh, {}).values())

    def is_missed(self, mesh: str) -> bool:
        """Returns True if a mesh without nodes should have some: one counts as dead, or its version doesn't say how
        long it may be gone."""
        return any(m.state is State.DEAD or not supports(m.record, ABSENCE) for m in self.in_mesh(mesh))
