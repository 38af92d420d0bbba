"""Lists the busiest processes of all hosts."""

from agent.protocol.lists.processes import PROCESSES, ListedProcess
from agent.text.safe_text import elide, shorten, width
from agent.views.tables.list_view import Fields, ListRow, list_view
from agent.views.tables.view_spec import PolledView

type ProcessRow = ListRow[ListedProcess]

COMMAND_CELLS = 100
"""Wide enough to show the script after a long path of its interpreter, as for a deployed agent."""


def _cut_service(name: str, cells: int, ellipsis: str) -> str:
    return name if width(name) <= cells else elide(name.removesuffix(".service"), cells, ellipsis)


field: Fields[ProcessRow] = Fields(PROCESSES)
LEADING_COLUMNS = (
    field("cpu", priority=0),
    field("mem_bytes", priority=1),
    field("pid", priority=3),
    field("user", "", (4, 16), 4),
    field("since_ms", "FOR", priority=5),
    field("node", priority=1, role="name"),
)
SERVICE = field("service", "", (8, 16, 32), 2, cut=_cut_service, grows=(2, 6))

VIEW: PolledView[ProcessRow] = list_view(
    PROCESSES,
    *LEADING_COLUMNS,
    field.mesh(),
    SERVICE,
    field("command", "", (16, 32, 400), 0, cut=shorten, grows=(2, 7)),
    printed=(*LEADING_COLUMNS, SERVICE, field("command", "", (COMMAND_CELLS,), cut=shorten)),
    order=lambda row: (-(row.fields.cpu or 0), -(row.fields.mem_bytes or 0), row.id),
    noun=("process", "processes"),
    every_s=3,
)
