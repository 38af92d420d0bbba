"""Refuses specs and jobs during an upgrade.

Agents of this version refuse them too, but the connected agent may not be upgraded yet, and a preview sends nothing.
"""

from collections.abc import Iterable

from discovery.versions import require_one_version
lazy from agent.protocol.lists.nodes import ListedNode


def require_upgraded(rows: Iterable[ListedNode], mesh: str) -> None:
    """Raises Refused `old_build` if a live host of `mesh` runs another version."""
    # The row of a spawned node is only a placeholder, without a version.
    require_one_version(
        row.data for row in rows if row.mesh == mesh and row.is_host and row.is_up and row.source != "spawned"
    )
