"""The rows on which alert rules are evaluated."""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_row import NodeRow
from agent.views.tables.polled_rows import ReportedRow

type ViewRow = NodeRow | MeshRow | ReportedRow
"""A node, a mesh, or a row of a list."""


class WholeList(NamedTuple):
    """All rows of a view, including healthy and ignored objects. `unsure` names nodes whose rows may be incomplete."""

    rows: Iterable[ViewRow] = ()
    unsure: Collection[str] = ()
    is_incomplete: bool = False
    """True if a queried node didn't respond, so any row may be missing."""
    unread_mounts: Collection[tuple[str, str]] = ()
    """(node, mount point) of each file system that couldn't be read. The node's other rows are complete."""
