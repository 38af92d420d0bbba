"""Lists the listening ports of all hosts."""

from agent.protocol.lists.host_details import PORTS, ListedPort
from agent.views.tables.list_view import Fields, ListRow, list_view, or_blank
from agent.views.tables.view_spec import PolledView

type PortRow = ListRow[ListedPort]

field: Fields[PortRow] = Fields(PORTS)
VIEW: PolledView[PortRow] = list_view(
    PORTS,
    field("node", "", (6, 40), 0, role="name"),
    field.mesh(),
    field("protocol", "PROTO", (5,), 1),
    field("address", "", (9, 15, 39), 2),
    field("port", "", (5,), 0),
    field("service", "", (12, 60), 0),
    field("pid", priority=5),
    field("exposed", priority=1),
    or_blank(field("check", "", (8, 40), 3)),
    order=lambda row: (row.node, row.fields.port, row.id),
    every_s=10,
    searches_cells=True,
)
