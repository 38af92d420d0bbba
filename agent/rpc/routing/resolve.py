"""Finds nodes by name or id, and names by node id: in this mesh, in other meshes, and among departed nodes."""

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from agent.context.node_context import NodeContext
from agent.mesh.federation.directory_client import running_member
from agent.mesh.federation.federation import Federation
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.inventory.inventory_entry import evidence_text, last_seen_ms
from agent.protocol.api.nodes import ResolvedNode
from agent.system.clocks.steady_clock import steady_ms
from discovery.directory import RemoteNode
from discovery.errors import Refused
from discovery.host_facts import matches_host
from discovery.identity import id_text
from discovery.lifecycle import EVIDENCE_TEXT, Evidence, State
from discovery.member import Member, Record
from discovery.swim import Swim
from discovery.wording import some_names

NAMES_SHOWN = 8


class NodeNames:
    """Looks up a node's name by its id."""

    def __init__(self, context: NodeContext, swim: Swim) -> None:
        self._context = context
        self._swim = swim
        self._lookups: tuple[Callable[[int], str | None], ...] = ()

    def add_lookups(self, *lookups: Callable[[int], str | None]) -> None:
        """Registers functions that look up a node's name by id. They are tried in order if gossip has no record of it."""
        self._lookups += lookups

    def name_of(self, node: int) -> str:
        """Returns a node's name, or its hex id if the name is unknown."""
        if node == self._context.id:
            return self._context.name
        member = self._swim.members.get(node)
        if member:
            return member.record.name
        tombstone = self._swim.tombstones.get(node)
        if tombstone:
            return tombstone.name
        for lookup in self._lookups:
            name = lookup(node)
            if name:
                return name
        return id_text(node)


@dataclass
class NodeResolver:
    """Finds the node that a user means by a name, an id or a prefix of either."""

    context: NodeContext
    swim: Swim
    federation: Federation
    inventory: Inventory

    def by_id(self, text: str) -> Member | None:
        """Returns the node with this hex id, in any visible mesh or started locally, or None if the id is this node's.

        Raises Refused `unknown` for an unknown id, and `gone` for a former member.
        """
        try:
            node = int(text, 16)
        except ValueError as error:
            raise Refused("unknown", f"{text[:40]!r}: not a node id") from error
        if node == self.context.id:
            return None
        member = self.swim.members.get(node) or self.federation.find(node)
        if member is not None:
            return member
        # A node on this host is found even before it has joined.
        for entry in self.context.home.running():
            if entry.id == text:
                return running_member(entry)
        raise self.departure(node) or Refused("unknown", f"{text[:40]}: not known to {self.context.name}")

    def resolve(self, text: str) -> ResolvedNode:
        """Resolves a name or id, a unique prefix of either, or a hostname to a node, in that order of precedence.

        Raises Refused `unknown`, `ambiguous` (listing the candidates), or `gone` if the node is no longer a member.
        """
        matches = self._matching_members(text)
        if not text:  # an empty prefix would match every node
            raise _unknown(text)
        if not matches:
            self._raise_if_prefix_of_departed(text)
            raise _unknown(text)
        if len(matches) > 1:
            # Nodes that share a name can be distinguished only by their ids.
            counts = Counter(member.record.name for member in matches)
            labels = [
                member.record.name if counts[member.record.name] == 1 else id_text(member.id)
                for member in matches
            ]
            raise _ambiguous(text, labels)

        (member,) = matches
        return {
            "id": id_text(member.id),
            "name": member.record.name,
            "mesh": member.record.mesh,
            "kind": member.record.kind,
            "state": member.state.word,
        }

    def _matching_members(self, text: str) -> list[Member]:
        """Returns the best matches among the members of all meshes.

        Raises Refused `gone` if `text` is the full name or id of a former member.
        """
        remote = [member for entry, member in self.federation.remote_nodes() if not entry.expired]
        members = [self.swim.local, *self.swim.members.values(), *remote]
        exact = [member for member in members if _is_exact(text, member.record.name, member.id)]
        if exact:
            return [member for member in exact if member.present] or exact

        # The full name of a former member must not select another node whose name starts with it.
        for node, name in self._departed_names():
            if _is_exact(text, name, node):
                self.raise_if_departed(node)

        by_prefix = [member for member in members if _is_prefix(text, member.record.name, member.id)]
        return by_prefix or self._members_on_host(members, text)

    def _raise_if_prefix_of_departed(self, text: str) -> None:
        """Raises Refused `gone` if `text` is a prefix of the name or id of a node that has departed or is cut off.

        A node is cut off if it belongs to an unreachable mesh. Raises Refused `ambiguous` if `text` matches departed
        nodes with different names.
        """
        departed = [(node, name) for node, name in self._departed_names() if _is_prefix(text, name, node)]
        names = [name for _, name in departed]
        if len(set(names)) > 1:
            raise _ambiguous(text, names)
        if departed:
            latest, _ = departed[-1]
            self.raise_if_departed(latest)

        for entry, member in self.federation.remote_nodes():
            name = member.record.name
            if entry.expired and _is_prefix(text, name, member.id):
                raise Refused(
                    "gone", f"{name}: no message from mesh {entry.mesh}; `qd meshes` shows since when"
                )

    def resolve_missing(self, text: str) -> ResolvedNode:
        """Finds an offline node of this mesh by its name or id, by a prefix of either, or by hostname, in that order.

        The result includes the node's last known gossip `incarnation`. Raises Refused `alive` if `text` matches a live
        node instead, `ambiguous` if it matches several offline nodes, and `unknown` if it matches none.
        """
        if not text:
            raise _unknown(text)
        present = [
            member.record for member in (self.swim.local, *self.swim.members.values()) if member.present
        ]
        missing = self._missing_records(text, present)
        hosts = {node: self.inventory.machine(node) for node in missing}

        matchers: tuple[Callable[[Record], bool], ...] = (
            lambda record: _is_exact(text, record.name, record.id),
            lambda record: _is_prefix(text, record.name, record.id),
            lambda record: matches_host(hosts.get(record.id), text),
        )
        for is_match in matchers:
            matches = [record for record in missing.values() if is_match(record)]
            if len(matches) > 1:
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
            for record in present:
                if is_match(record):
                    name = record.name
                    raise Refused(
                        "alive",
                        f"{name} is running; `qd kill {name}` stops it, and it won't be listed as away",
                    )
        raise _unknown(text)

    def _missing_records(self, text: str, present: list[Record]) -> dict[int, Record]:
        """Returns the offline nodes to match the user's input `text` against, by id. `present` has the live nodes."""
        away = {entry.id: entry.record for entry in self.inventory.away()}
        missing = {tombstone.record.id: tombstone.record for tombstone in self.swim.tombstones.values()}
        missing |= away
        missing |= {member.id: member.record for member in self.swim.members.values()}
        for record in present:
            missing.pop(record.id, None)

        # A forgotten node whose name has been reused can be selected only by its full id.
        names_in_use = {record.name for record in (*present, *away.values())}
        for node, record in list(missing.items()):
            if record.name in names_in_use and self.inventory.is_forgotten(record) and text != id_text(node):
                del missing[node]
        return missing

    def dead_member(self, text: str) -> Member:
        """Finds a dead, evicted node of this mesh by its name or id, or by a prefix of either.

        Prefers an exact match, and then the most recent death. Raises Refused `unknown` if no node matches.
        """
        now = time.monotonic()
        now_ms = steady_ms()
        dead = {}
        # The inventory also has the nodes that died before this node started.
        for entry in self.inventory.away():
            gone = entry.known.gone
            if gone is not None and gone.evidence is not Evidence.LEFT:
                died_s = now - (now_ms - gone.at_ms) / 1000
                dead[entry.id] = Member(
                    entry.record, entry.known.record, State.DEAD, died_s, died_s, died_s, gone.evidence
                )
        for node, tombstone in self.swim.tombstones.items():
            if not tombstone.has_left:
                died_s = tombstone.at
                dead[node] = Member(
                    tombstone.record,
                    tombstone.signed,
                    State.DEAD,
                    died_s,
                    died_s,
                    died_s,
                    tombstone.evidence,
                    tombstone.by,
                )

        matches = [member for member in dead.values() if _is_prefix(text, member.record.name, member.id)]
        if not text or not matches:
            raise Refused("unknown", f"{text}: {self.context.name} knows no dead node of that name")
        return max(matches, key=lambda member: (_is_exact(text, member.record.name, member.id), member.since))

    def _members_on_host(self, members: list[Member], hostname: str) -> list[Member]:
        matches = []
        for member in members:
            if not member.present:
                continue
            facts = member.machine if isinstance(member, RemoteNode) else self.inventory.machine(member.id)
            if matches_host(facts, hostname):
                matches.append(member)
        return matches

    def _departed_names(self) -> list[tuple[int, str]]:
        """Returns (id, name) for each former member of any mesh, in order of departure."""
        now = time.monotonic()
        now_ms = steady_ms()
        own_nodes = [
            (now - (now_ms - last_seen_ms(entry)) / 1000, entry.id, entry.record.name)
            for entry in self.inventory.away()
        ]
        own_nodes += [
            (tombstone.at, member_id, tombstone.name) for member_id, tombstone in self.swim.tombstones.items()
        ]
        remote_nodes = [
            (gone.at, member_id, gone.name) for member_id, gone in self.federation.departures.gone.items()
        ]
        return [(member_id, name) for _, member_id, name in sorted(own_nodes + remote_nodes)]

    def last_record(self, node: int) -> Record | None:
        """Returns the last known record of a current or former member of this mesh, or None if there is none."""
        entry = self.swim.members.get(node) or self.swim.tombstones.get(node) or self.inventory.entry(node)
        return None if entry is None else entry.record

    def raise_if_departed(self, node: int) -> None:
        """Raises Refused `gone` if the node is known to have left or died."""
        error = self.departure(node)
        if error is not None:
            raise error

    def departure(self, member_id: int) -> Refused | None:
        """Returns a Refused `gone` that describes how and when a node left or died, or None if no departure is recorded."""
        tombstone = self.swim.tombstones.get(member_id)
        if tombstone is None:
            entry = next((entry for entry in self.inventory.away() if entry.id == member_id), None)
            if entry is not None:
                ago_s = max(0, (steady_ms() - last_seen_ms(entry)) / 1000)
                return Refused("gone", f"{entry.record.name}: {evidence_text(entry)}, {ago_s:.0f} s ago")
            text = self.federation.departures.describe(member_id)
            return Refused("gone", text) if text is not None else None
        ago = f"{max(0, round(time.monotonic() - tombstone.at))} s ago"
        if tombstone.evidence is Evidence.LEFT:
            return Refused("gone", f"{tombstone.name}: left {ago}")
        return Refused("gone", f"{tombstone.name}: dead; {EVIDENCE_TEXT[tombstone.evidence]}")


def _is_exact(text: str, name: str, node: int) -> bool:
    return text in (name, id_text(node))


def _is_prefix(text: str, name: str, node: int) -> bool:
    return name.startswith(text) or id_text(node).startswith(text)


def _unknown(text: str) -> Refused:
    return Refused("unknown", f"{text}: no such node")


def _ambiguous(text: str, names: list[str]) -> Refused:
    candidates = some_names(sorted(set(names)), NAMES_SHOWN)
    return Refused("ambiguous", f"{text}: matches {candidates}; use a longer prefix")
