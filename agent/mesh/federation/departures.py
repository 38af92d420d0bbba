"""Nodes of other meshes that join, change or leave: each change becomes an event, and departed nodes are remembered."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from discovery.bounded_dict import BoundedDict
from discovery.directory import Directory
from discovery.identity import id_text
from discovery.lifecycle import EVIDENCE_TEXT, Evidence, State

DEPARTED_MAX = 1_000


class DepartedRemote(NamedTuple):
    """A departed node: the evidence, and the time by this node's clock."""

    mesh: str
    name: str
    evidence: Evidence
    at: float


class Departures:
    """Nodes that were in the directory and are not any more. `emit` records an event."""

    def __init__(self, directory: Directory, emit: Callable[..., object]) -> None:
        self._directory = directory
        self._emit = emit
        self.gone = BoundedDict[int, DepartedRemote](DEPARTED_MAX)
        """Departed nodes by id, the latest last."""

    def update(self, mesh: str, before: Mapping[int, tuple[str, State]], gone: Mapping[int, str]) -> None:
        """Emits an event for each row of a mesh that differs from `before` (names and states by node id). `gone` has
        the evidence for departed nodes, where the publisher gave it."""
        listing = self._directory.meshes.get(mesh)
        members = listing.members if listing is not None else {}
        for node, member in members.items():
            old = before.get(node)
            about = {"node": member.record.name, "id": id_text(node), "mesh": mesh}
            if old is None:
                self.gone.pop(node, None)
                self._emit("node.joined", **about, to=member.state.word, source="directory")
            elif old[1] is not member.state:
                self._emit(
                    "node.changed",
                    **about,
                    from_=old[1].word,
                    to=member.state.word,
                    source=member.evidence.value if member.evidence else "directory",
                    by=list(member.by_names) or None,
                    reason=member.record.reason or None,
                )
        for node in before.keys() - members.keys():
            name, state = before[node]
            if node not in gone and state is not State.DEAD:
                continue  # The source doesn't know the node, as a console that has just started. That is no death.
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
        """Returns the ids and evidence of all remembered nodes, by mesh."""
        found: dict[str, list[tuple[int, str]]] = {}
        for node, gone in self.gone.items():
            found.setdefault(gone.mesh, []).append((node, gone.evidence.value))
        return found

    def describe(self, node: int) -> str | None:
        """Returns a sentence that says how a node of another mesh departed, or None when that isn't known: its mesh
        expired, or it left, died or was evicted."""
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


def _parse_evidence(word: str | None) -> Evidence:
    try:
        return Evidence(str(word))
    except ValueError:
        return Evidence.SILENT
