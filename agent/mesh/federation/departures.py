"""Emits events when nodes of other meshes join, change state or depart, and keeps a list of the departed nodes."""

import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from discovery.bounded_dict import BoundedDict
from discovery.directory import Directory
from discovery.identity import id_text
from discovery.lifecycle import EVIDENCE_TEXT, Evidence, State

DEPARTED_MAX = 1_000


class DepartedRemote(NamedTuple):
    """A node that has disappeared from another mesh.

    `evidence` says whether the node left, exited or went silent. `at` is the local monotonic time of the departure.
    """

    mesh: str
    name: str
    evidence: Evidence
    at: float


class Departures:
    """Tracks the nodes that were removed from other meshes, and emits `node.*` events for membership changes there."""

    def __init__(self, directory: Directory, emit: Callable[..., object]) -> None:
        self._directory = directory
        self._emit = emit
        self.gone = BoundedDict[int, DepartedRemote](DEPARTED_MAX)
        """The departed nodes by id, oldest first."""

    def update(self, mesh: str, before: Mapping[int, tuple[str, State]], gone: Mapping[int, str]) -> None:
        """Compares a mesh's current nodes with `before`, and emits an event for each difference.

        `before` maps node ids to (name, state). `gone` maps the ids of departed nodes to the way they departed, if the
        mesh's publisher has reported it.
        """
        listing = self._directory.meshes.get(mesh)
        members = listing.members if listing is not None else {}
        for node, member in members.items():
            _, old_state = before.get(node, (None, None))
            node_fields = {"node": member.record.name, "id": id_text(node), "mesh": mesh}
            if old_state is None:
                self.gone.pop(node, None)
                self._emit("node.joined", **node_fields, to=member.state.word, source="directory")
            elif old_state is not member.state:
                self._emit(
                    "node.changed",
                    **node_fields,
                    from_=old_state.word,
                    to=member.state.word,
                    source=member.evidence.value if member.evidence else "directory",
                    by=list(member.by_names) or None,
                    reason=member.record.reason or None,
                )

        for node in before.keys() - members.keys():
            name, state = before[node]
            if node not in gone and state is not State.DEAD:
                # The source may just lack the node, like a console that has only just started.
                continue
            evidence = _parse_evidence(gone.get(node))
            self.gone[node] = DepartedRemote(mesh, name, evidence, time.monotonic())
            self._emit(
                "node.evicted",
                node=name,
                id=id_text(node),
                mesh=mesh,
                from_=state.word,
                source=evidence.value,
            )

    def by_mesh(self) -> dict[str, list[tuple[int, str]]]:
        """Returns (node id, how it departed) for each departed node, by mesh name. See `Evidence` for the values."""
        by_mesh: dict[str, list[tuple[int, str]]] = {}
        for node, gone in self.gone.items():
            by_mesh.setdefault(gone.mesh, []).append((node, gone.evidence.value))
        return by_mesh

    def describe(self, node: int) -> str | None:
        """Returns a message that explains why a node of another mesh is unavailable, or None if no reason is known.

        The node may have left or died, or its whole mesh may be unreachable.
        """
        now = time.monotonic()
        member = self._directory.find(node)
        listing = self._directory.meshes.get(self._directory.mesh_of(node) or "")
        if member is not None and listing is not None:
            name = member.record.name
            if listing.expired:
                return (
                    f"{name}: mesh {listing.mesh} is unreachable: no message from it for "
                    f"{round(listing.silent_s(now))} s"
                )
            if member.state is State.DEAD and member.evidence is not None:
                return f"{name}: dead; {EVIDENCE_TEXT[member.evidence]}"
        if node not in self.gone:
            return None
        _, name, evidence, at = self.gone[node]
        if evidence is Evidence.LEFT:
            return f"{name}: left {max(0, round(now - at))} s ago"
        return f"{name}: dead; {EVIDENCE_TEXT[evidence]}"


def _parse_evidence(text: str | None) -> Evidence:
    try:
        return Evidence(str(text))
    except ValueError:
        return Evidence.SILENT
