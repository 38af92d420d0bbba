"""Defines the orders view: commands that were queued for offline hosts, newest first."""

from agent.protocol.lists.orders import ORDERS, ListedOrder
from agent.text.safe_text import shorten_reason
from agent.views.tables.list_view import Fields, ListRow, States, list_view, or_blank
from agent.views.tables.table import Column, text_cell
from agent.views.tables.view_spec import PolledView

type OrderRow = ListRow[ListedOrder]

STATES = States(
    {"waiting": "joining", "done": "alive", "lapsed": "degraded", "withdrawn": "leaving"},
    counted=("waiting",),
)

field: Fields[OrderRow] = Fields(ORDERS)
COLUMNS: tuple[Column[OrderRow], ...] = (
    field("id", "", (26,), 4),
    field("node", priority=0, role="name"),
    field("state", "", (9,), 0, cell=STATES.cell),
    field("op", "COMMAND", priority=0, cell=text_cell(lambda row: row.fields.op.replace("_", " "))),
    field("by", priority=3),
    field("made_at_ms", "GIVEN", priority=1),
    or_blank(
        field(
            "until_ms",
            value=lambda row, now: row.fields.until_ms if row.fields.state == "waiting" else None,
        )
    ),
    or_blank(field("reason", "", (8, 400), cut=shorten_reason)),
)

VIEW: PolledView[OrderRow] = list_view(
    ORDERS,
    *COLUMNS[:2],
    field.mesh(),
    *COLUMNS[2:],
    printed=COLUMNS,
    order=lambda row: -(row.fields.made_at_ms or 0),
    lead=STATES.lead,
    summary=STATES.summary,
    empty=("no orders", "`qd drain HOST --when-back` waits for a host that is away"),
)
