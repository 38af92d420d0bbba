"""Columns of the Services view."""

from agent.views.lists.daemon_columns import VIEW
from agent.views.lists.daemons import DaemonRow
from agent.views.tables.column_layout import layout
from agent.views.tables.table import CellContext


def test_names_of_service_and_node_are_whole_at_80_columns() -> None:
    row = DaemonRow({"name": "postgresql@15-ha.service", "kind": "unit", "node": "database-zone-12"}, 0.0)
    context = CellContext(facts=frozenset({"next", "usage", "errors"}))
    widths = {placed.column.key: placed.width for placed in layout(VIEW.columns, 80, context, [row])}
    assert (widths["name"], widths["node"]) == (len(row.name), len(row.node))
