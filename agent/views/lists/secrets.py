"""Lists the secrets of a mesh by name."""

from agent.protocol.lists.secrets import SECRETS, ListedSecret
from agent.views.tables.list_view import Fields, ListRow, list_view
from agent.views.tables.view_spec import PolledView

type SecretRow = ListRow[ListedSecret]

field: Fields[SecretRow] = Fields(SECRETS)
COLUMNS = (field("name", priority=0, role="name"), field("by", priority=1), field("at_ms", "SET", priority=1))

VIEW: PolledView[SecretRow] = list_view(
    SECRETS,
    COLUMNS[0],
    field.mesh(),
    *COLUMNS[1:],
    printed=COLUMNS,
    order=lambda row: row.name,
    empty=("no secrets", "`qd secrets set NAME` stores one for your programs"),
)
