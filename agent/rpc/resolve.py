"""Finds nodes by name or id, and names by node id: in this mesh, in other meshes, and among departed nodes."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING

from agent.context.node_context import NodeContext
from agent.core.api.nodes import ResolvedNode
from agent.mesh.federation.directory_client import running_member
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.inventory.inventory_entry import evidence_text, last_seen_ms
from agent.process.event_log import wall_ms
from discovery.directory import RemoteNode
from discovery.errors import Refused
from discovery.host_facts import HostFacts, matches_host
from discovery.identity import id_text
from discovery.lifecycle import EVIDENCE_TEXT, Evidence, State
from discovery.member import Member, Record
from discovery.swim import Swim
from discovery.wording import some_names

if TYPE_CHECKING:
    from agent.mesh.federation.federation import Federation

NAMES_SHOWN = 8


class NodeNames:
    """Names of nodes in the view of this one."""

    def __init__(self, context: NodeContext, swim: Swim) -> None:
        self._context = context
        self._swim = swim
        self._lookups: tuple[Callable[[int], str | None], ...] = ()

    def add_lookups(self, *lookups: Callable[[int], str | None]) -> None:
        """Asks these, in this order, for the names of nodes that gossip doesn't know."""
        self._lookups += lookups

    def name_of(self, node: int) -> str:
        """Returns the name of a node in this view, or its id."""
        if node == self._context.id:
            return self._context.name
        if member := self._swim.members.get(node):
            return member.record.name
        if tombstone := self._swim.tombstones.get(node):
            return tombstone.name
        for lookup in self._lookups:
            if name := lookup(node):
                return name
        return id_text(node)


class NodeResolver:
    """Finds the node that a user has named."""

    def __init__(
        self, context: NodeContext, swim: Swim, federation: Federation, inventory: Inventory
    ) -> None:
        self._context = context
        self._swim = swim
        self._federation = federation
        self._inventory = inventory

    def by_id(self, text: str) -> Member | None:
        """Returns the node with this id (16 hex digits), of any mesh in view, or started by this home. Returns None for
        this node itself. Raises Refused when the id is unknown, or the node is gone."""
        try:
            node = int(text, 16)
        except ValueError as error:
            raise Refused("unknown", f"{text[:40]!r}: not a node id") from error
        if node == self._context.id:
            return None
        member = self._swim.members.get(node) or self._federation.find(node) or self._local_node(text)
        if member is None:
            raise self.departure(node) or Refused(
                "unknown", f"{text[:40]}: not known to {self._context.name}"
            )
        return member

    def _local_node(self, text: str) -> Member | None:
        """Returns a running node of this home that gossip doesn't know yet, from its run file."""
        entry = next((e for e in self._context.home.running() if e.id == text), None)
        return None if entry is None else running_member(entry)

    def resolve(self, text: str) -> ResolvedNode:
        """Returns the node that is meant by a name, an id, a unique prefix of either, or a hostname. The first of these
        that matches counts.

        Raises Refused `unknown`, `ambiguous` (with the candidates), or `gone` (the node is missing, or only its
        tombstone is known).
        """
        members: list[Member] = [self._swim.local, *self._swim.members.values()]
        members += [member for listing, member in self._federation.remote_nodes() if not listing.expired]
        exact = [m for m in members if text in (m.record.name, id_text(m.id))]
        matches = [m for m in exact if m.present] or exact
        if not exact:
            for member_id, name in self._departed_names():
                if text in (name, id_text(member_id)) and (error := self.departure(member_id)):
                    raise error
            matches = [m for m in members if m.record.name.startswith(text) or id_text(m.id).startswith(text)]
            matches = matches or [m for m in members if m.present and matches_host(self._machine(m), text)]
        if text and len(matches) == 1:
            member = matches[0]
            return {
                "id": id_text(member.id),
                "name": member.record.name,
                "mesh": member.record.mesh,
                "kind": member.record.kind,
                "state": member.state.word,
            }
        if text and matches:
            names = Counter(m.record.name for m in matches)
            raise _ambiguous(
                text, [m.record.name if names[m.record.name] == 1 else id_text(m.id) for m in matches]
            )
        departed = [
            (name, member_id)
            for member_id, name in self._departed_names()
            if name.startswith(text) or id_text(member_id).startswith(text)
        ]
        if text and len({name for name, _ in departed}) > 1:
            raise _ambiguous(text, [name for name, _ in departed])
        if text and departed and (error := self.departure(departed[-1][1])):
            raise error
        for listing, member in self._federation.remote_nodes():
            name = member.record.name
            if text and listing.expired and (name.startswith(text) or id_text(member.id).startswith(text)):
                sentence = f"{name}: no message from mesh {listing.mesh}; `qd meshes` shows since when"
                raise Refused("gone", sentence)
        raise Refused("unknown", f"{text}: no such node")

    def resolve_missing(self, text: str) -> ResolvedNode:
        """Returns the same as `resolve` for missing nodes of this mesh, with the last known `incarnation`. Raises
        Refused `alive` for a present node."""
        missing = {tombstone.record.id: tombstone.record for tombstone in self._swim.tombstones.values()}
        missing |= {entry.id: entry.record for entry in self._inventory.away()}
        missing |= {m.id: m.record for m in self._swim.members.values()}
        present = [m.record for m in (self._swim.local, *self._swim.members.values()) if m.present]
        for record in present:
            missing.pop(record.id, None)
        names = {record.name for record in (*present, *(entry.record for entry in self._inventory.away()))}
        for node, record in list(missing.items()):  # only its id selects a node that has lost its name
            if record.name in names and self._inventory.is_forgotten(record) and text != id_text(node):
                del missing[node]
        hosts = {node: self._inventory.machine(node) for node in missing}
        tests: tuple[Callable[[Record], bool], ...] = (
            lambda record: text in (record.name, id_text(record.id)),
            lambda record: record.name.startswith(text) or id_text(record.id).startswith(text),
            lambda record: matches_host(hosts.get(record.id), text),
        )
        for test in tests:
            matches = [record for record in missing.values() if text and test(record)]
            if len({record.id for record in matches}) > 1:
                raise _ambiguous(text, [f"{record.name} ({id_text(record.id)})" for record in matches])
            if matches:
                (record,) = matches
                return {
                    "id": id_text(record.id),
                    "name": record.name,
                    "mesh": record.mesh,
                    "kind": record.kind,
                    "incarnation": record.incarnation,
                }
            if text and any(map(test, present)):
                name = next(record.name for record in present if test(record))
                raise Refused(
                    "alive", f"{name} is running; `qd kill {name}` stops it, and it won't be listed as away"
                )
        raise Refused("unknown", f"{text}: no such node")

    def dead_member(self, text: str) -> Member:
        """Returns a dead node of this mesh that is out of view, by its name or id or the beginning of one: the exact match,
        else the latest to die. The inventory has those that died before this node started. Raises Refused `unknown`."""
        now, now_ms = time.monotonic(), wall_ms()
        dead = {}
        for entry in self._inventory.away():
            if (gone := entry.known.gone) is not None and gone.evidence is not Evidence.LEFT:
                at = now - (now_ms - gone.at_ms) / 1000
                dead[entry.id] = Member(
                    entry.record, entry.known.record, State.DEAD, at, at, at, gone.evidence
                )
        for node, stone in self._swim.tombstones.items():
            if not stone.has_left:
                at = stone.at
                dead[node] = Member(
                    stone.record, stone.signed, State.DEAD, at, at, at, stone.evidence, stone.by
                )
        named = [m for m in dead.values() if m.record.name.startswith(text) or id_text(m.id).startswith(text)]
        if not text or not named:
            raise Refused("unknown", f"{text}: {self._context.name} knows no dead node of that name")
        return max(named, key=lambda m: (text in (m.record.name, id_text(m.id)), m.since))

    def _machine(self, member: Member) -> HostFacts | None:
        return member.machine if isinstance(member, RemoteNode) else self._inventory.machine(member.id)

    def _departed_names(self) -> list[tuple[int, str]]:
        """Returns (id, name) of missing nodes and of tombstones, the latest last."""
        now, now_ms = time.monotonic(), wall_ms()
        own_nodes = [
            (now - (now_ms - last_seen_ms(e)) / 1000, e.id, e.record.name) for e in self._inventory.away()
        ]
        own_nodes += [(t.at, member_id, t.name) for member_id, t in self._swim.tombstones.items()]
        remote_nodes = [
            (gone.at, member_id, gone.name) for member_id, gone in self._federation.departures.gone.items()
        ]
        return [(member_id, name) for _, member_id, name in sorted(own_nodes + remote_nodes)]

    def last_record(self, node: int) -> Record | None:
        """Returns the last known record of another node of this mesh, also of one that is gone."""
        known = self._swim.members.get(node) or self._swim.tombstones.get(node) or self._inventory.entry(node)
        return None if known is None else known.record

    def departure(self, member_id: int) -> Refused | None:
        """Returns a Refused that says how and when a node has gone, or None if that isn't known."""
        tombstone = self._swim.tombstones.get(member_id)
        if tombstone is None:
            entry = next((e for e in self._inventory.away() if e.id == member_id), None)
            if entry is not None:
                ago_s = max(0, (wall_ms() - last_seen_ms(entry)) / 1000)
                return Refused("gone", f"{entry.record.name}: {evidence_text(entry)}, {ago_s:.0f} s ago")
            text = self._federation.departures.describe(member_id)
            return Refused("gone", text) if text is not None else None
        ago = f"{max(0, round(time.monotonic() - tombstone.at))} s ago"
        if tombstone.evidence is Evidence.LEFT:
            return Refused("gone", f"{tombstone.name}: left {ago}")
        return Refused("gone", f"{tombstone.name}: dead; {EVIDENCE_TEXT[tombstone.evidence]}")


def _ambiguous(text: str, names: list[str]) -> Refused:
    several = some_names(sorted(set(names)), NAMES_SHOWN)
    return Refused("ambiguous", f"{text}: matches {several}; use a longer prefix")
