"""Operators' own machines. A command that acts leaves them out of its filters: only their names select them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from agent.process.home import Home


class Workstations:
    """Tells workstations from other nodes. 0.2.0 doesn't report them: there it is the node that this home runs in the
    background, which `qd deploy` started."""

    def __init__(self, home: Home | None) -> None:
        from agent.process.home.spawn import SpawnRegistry

        self._in_background = set() if home is None else {one.id for one in SpawnRegistry(home).entries()}

    def has(self, row: Mapping[str, Any]) -> bool:
        """Returns True if the row of `qd nodes` is that of a workstation."""
        reported = row.get("workstation")
        return reported is True or (reported is None and row.get("id") in self._in_background)
