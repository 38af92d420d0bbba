"""Recognizes workstations, the operators' own machines.

Commands that change hosts select a workstation only by its name, never by a filter.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agent.core.lists.nodes import ListedNode
    from agent.process.home import Home


class Workstations:
    """Identifies the nodes that run on operators' own machines.

    Agents of version 0.2.0 don't report this. Such a node counts as a workstation if it was started in the background
    from `home`, as `qd deploy` does.
    """

    def __init__(self, home: Home | None) -> None:
        from agent.process.home.spawn import SpawnRegistry

        self._spawned_ids = set() if home is None else {node.id for node in SpawnRegistry(home).entries()}

    def has(self, row: ListedNode) -> bool:
        """Returns True if the node is an operator's workstation."""
        reported = row.workstation
        return reported is True or (reported is None and row.id in self._spawned_ids)
