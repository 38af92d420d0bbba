"""Notes that parts add to a push/pull, kept apart from it: members are exchanged whatever a part does."""

from __future__ import annotations

from typing import Any

from agent.mesh.network.connections import SyncNotes
from agent.process.tasks import contained


class ContainedNotes:
    """The notes of one part, whose errors are reported as its failures."""

    def __init__(self, part: str, notes: SyncNotes) -> None:
        self._part = part
        self._notes = notes

    def note(self) -> Any:
        """Returns the part's note; None, as from a node without that part, if it fails."""
        with contained(self._part):
            return self._notes.note()
        return None

    def heard(self, node: int, note: Any, *, act: bool = False) -> None:
        with contained(self._part):
            self._notes.heard(node, note, act=act)
