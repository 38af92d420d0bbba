"""Recognizes workstations, the operators' own machines. Commands that change hosts select a workstation only by its
name, never by a filter."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agent.core.lists.nodes import ListedNode
    from agent.process.home import Home


class Workstations:
    """Recognizes which nodes are operators' own machines. Agents of 0.2.0 don't report that, so for them any node
    that was started in the background from `home`, as `qd deploy` does, counts as a workstation."""

    def __init__(self, home: Home | None) -> None:
        from agent.process.home.spawn import SpawnRegistry

        self._in_background = set() if home is None else {one.id for one in SpawnRegistry(home).entries()}

    def has(self, row: ListedNode) -> bool:
        """Returns True if the row of `qd nodes` is that of a workstation."""
        reported = row.workstation
        return reported is True or (reported is None and row.id in self._in_background)
