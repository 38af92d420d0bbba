"""Tracks the nodes of other meshes that are dead or have left.

One node of each mesh, its publisher, sends the complete list of missing nodes whenever that list changes.

When the last nodes of a mesh leave, no publisher remains to list them, so this node remembers those departures itself.
It can thereby detect a mesh whose hosts were all shut down and haven't returned.
"""

import dataclasses
import logging
import time
from collections.abc import Container, Iterable, Iterator
from math import inf

import msgspec

from agent.mesh.inventory.inventory_entry import UNTRACKED_KIND, Entry, away_member
from agent.system.clocks.steady_clock import steady_ms
from discovery.directory import (
    Directory,
    MeshEntry,
    NodeEntry,
    RemoteNode,
    encode_entries,
    to_node_entry,
    to_remote_node,
)
from discovery.lifecycle import Evidence, State

logger = logging.getLogger(__name__)


MISSING_MAX = 200
"""Maximum number of missing nodes listed per mesh. The most recent departures are included."""


LEAVE_LINGER_S = 1.0
"""Maximum time for which a publisher keeps sending updates after announcing that it is leaving."""
LISTED_WITHIN_S = 5.0
"""Time that a publisher needs at most to add a departed node to its list of missing nodes."""


def from_inventory(entry: Entry) -> RemoteNode:
    """Converts the inventory entry of an absent node to the form that is sent to other meshes."""
    member = away_member(entry, time.monotonic(), steady_ms())
    gone = entry.known.gone
    card = entry.card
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
    """Serializes a list of dead or departed nodes, for sending to another node."""
    now = time.monotonic()
    return encode_entries([to_node_entry(member, now, str) for member in nodes])


class MissingNodes:
    """Tracks, for each other mesh, the nodes that are dead or have left."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._listed: dict[str, dict[int, RemoteNode]] = {}
        """Nodes in the last list of each mesh's publisher."""
        self._recently_left: dict[str, dict[int, RemoteNode]] = {}
        """Nodes that have left and that no list covers yet, by mesh. They are reported once their mesh has ended."""
        self._last_left_at: dict[str, float] = {}
        """Time at which the last node that is expected to return left each mesh."""
        self.version = 0
        self.deadline = inf
        """Time of the next `wake` call."""

    def update(self, mesh: str, entries: Iterable[NodeEntry]) -> bool:
        """Replaces the list of a mesh's dead or departed nodes. Returns True if the list has changed.

        Entries with an invalid signature, or that belong to another mesh, are skipped.
        """
        now = time.monotonic()
        missing: dict[int, RemoteNode] = {}
        for entry in entries:
            record = self._directory.verified_record(entry.record)
            if record is not None and record.mesh == mesh and entry.state in (State.DEAD, State.LEAVING):
                missing[record.id] = to_remote_node(entry, record, now)
        self._drop_covered_departures(mesh, missing, now)
        before = self._listed.get(mesh, {})
        old_states = [(member.id, member.signed, member.state) for member in before.values()]
        new_states = [(member.id, member.signed, member.state) for member in missing.values()]
        if old_states == new_states:
            return False
        self._listed[mesh] = missing
        self._mark_changed()
        return True

    def _drop_covered_departures(self, mesh: str, listed_ids: Container[int], now: float) -> None:
        """Forgets the locally observed departures from `mesh` that its own list of absent nodes has, or should have by now.

        This needs a newly received list (`listed_ids`), because a mesh can go without publishing for any length of time.
        """
        self._recently_left[mesh] = {
            node: member
            for node, member in self._recently_left.get(mesh, {}).items()
            if node not in listed_ids and now - member.since < LISTED_WITHIN_S
        }

    def add_departed(self, mesh: str, members: Iterable[RemoteNode], now: float) -> None:
        """Records nodes that have just left `mesh` and are expected to return.

        Skips consoles, and hosts that may stay offline indefinitely.
        """
        listing = self._directory.meshes.get(mesh)
        present = listing.members if listing is not None else {}
        # A node that has returned must not be missed later, if an operator then stops it for good.
        recent = {
            node: member for node, member in self._recently_left.get(mesh, {}).items() if node not in present
        }
        for member in members:
            if member.record.kind != UNTRACKED_KIND and member.record.back_within_s != 0:
                recent[member.id] = dataclasses.replace(
                    member, state=State.LEAVING, evidence=Evidence.LEFT, since=now, last_seen=now
                )
                self._last_left_at[mesh] = now
        self._recently_left[mesh] = dict(list(recent.items())[-MISSING_MAX:])
        self._mark_changed()

    def drop(self, mesh: str) -> None:
        """Forgets the absent nodes of a mesh, after the mesh itself was removed from the known meshes."""
        self._recently_left.pop(mesh, None)
        self._last_left_at.pop(mesh, None)
        if self._listed.pop(mesh, None):
            self._mark_changed()

    def wake(self, now: float) -> bool:
        """Marks the nodes whose return is overdue as dead. Returns True if there were any."""
        overdue = [member for member, at in self._return_deadlines() if at <= now]
        for member in overdue:
            logger.debug("%s: not back in time, so it counts as dead", member.record.name)
            member.state = State.DEAD
            member.evidence = Evidence.LEFT
        self._mark_changed()
        return bool(overdue)

    def _mark_changed(self) -> None:
        self.version += 1
        self.deadline = min((at for _, at in self._return_deadlines()), default=inf)

    def _return_deadlines(self) -> Iterator[tuple[RemoteNode, float]]:
        """Yields (node, deadline for its return) for each node that has left cleanly."""
        for member in self.all().values():
            has_left = member.evidence is Evidence.LEFT or member.record.state is State.LEAVING
            if member.state is State.LEAVING and has_left and member.record.back_within_s:
                yield member, member.since + member.record.back_within_s

    def in_mesh(self, mesh: str) -> list[RemoteNode]:
        """Returns the nodes of `mesh` that died or left, and haven't rejoined since."""
        listing = self._directory.meshes.get(mesh)
        present = listing.members if listing is not None else {}
        missing = self._listed.get(mesh, {})
        if listing is None or self.ended(listing):
            missing = {**self._recently_left.get(mesh, {}), **missing}
        return [member for node, member in missing.items() if node not in present]

    def all(self) -> dict[int, RemoteNode]:
        """Returns the dead or departed nodes of all other meshes, by id."""
        meshes = sorted(self._listed.keys() | self._recently_left.keys())
        return {member.id: member for mesh in meshes for member in self.in_mesh(mesh)}

    def ended(self, listing: MeshEntry) -> bool:
        """Returns True if all nodes of another mesh appear to have shut down on purpose.

        That is the case if its node list is empty, or if its updates stopped right after a node announced that it was
        leaving. The list needn't be empty then: once the node that sends the updates has left, later departures aren't
        reported.
        """
        if not listing.members:
            return True
        if not listing.expired:
            return False
        cutoff = (listing.rows_at or 0.0) - LEAVE_LINGER_S
        return self._last_left_at.get(listing.mesh, -inf) >= cutoff

    def has_overdue_nodes(self, mesh: str) -> bool:
        """Returns True if a mesh has an absent node that counts as dead."""
        return any(member.state is State.DEAD for member in self.in_mesh(mesh))
