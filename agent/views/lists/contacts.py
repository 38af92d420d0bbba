"""Defines the contacts view: the destinations of a mesh's notifications."""

from agent.protocol.lists.contacts import CONTACTS, ListedContact
from agent.text.safe_text import shorten_reason
from agent.views.tables.list_view import Fields, ListRow, list_view, or_blank
from agent.views.tables.view_spec import PolledView

type ContactRow = ListRow[ListedContact]

field: Fields[ContactRow] = Fields(CONTACTS)
COLUMNS = (
    field("name", priority=0, role="name"),
    field("service", priority=0),
    field("builtin", priority=1),
    or_blank(field("ping_ms", priority=1)),
    or_blank(field("report", priority=1)),
    field("by", priority=4),
    field("at_ms", "ADDED", priority=5),
    field("last_sent_at_ms", priority=2),
    or_blank(field("last_error", "", (10, 400), 0, role="dead", cut=shorten_reason)),
)

VIEW: PolledView[ContactRow] = list_view(
    CONTACTS,
    COLUMNS[0],
    field.mesh(),
    *COLUMNS[1:],
    printed=COLUMNS,
    order=lambda row: row.name,
    empty=("no contacts", "`qd contacts add NAME URL` adds one, such as ntfys://ntfy.sh/TOPIC"),
)
