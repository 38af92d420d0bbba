"""The rows on which alert rules are evaluated."""

from agent.views.meshes import MeshRow
from agent.views.node_row import NodeRow
from agent.views.polled_rows import ReportedRow

ViewRow = NodeRow | MeshRow | ReportedRow
"""A node, a mesh, or a row of a list."""
