"""Lists the specs that were applied, newest first."""

from agent.protocol.lists.specs import SPECS, ListedSpec
from agent.text.safe_text import shorten
from agent.views.tables.list_view import Fields, ListRow, list_view, or_blank
from agent.views.tables.table import text_column
from agent.views.tables.view_spec import PolledView

type SpecRow = ListRow[ListedSpec]


def _state(row: SpecRow) -> str:
    if row.fields.in_force:
        return "in force"
    return "undone" if row.fields.undone else ""


field: Fields[SpecRow] = Fields(SPECS)
COLUMNS = (
    field("id", "", (26,), 3),
    field("at_ms", "AT", priority=0),
    field("by"),
    or_blank(
        text_column(
            "state",
            "STATE",
            (8,),
            0,
            _state,
            "`in force`, or `undone` if `qd apply --confirm` rolled the spec back",
        )
    ),
    field("changes", "", (16, 400), 0, cut=shorten, grows=(2,)),
)

VIEW: PolledView[SpecRow] = list_view(
    SPECS,
    *COLUMNS[:2],
    field.mesh(),
    *COLUMNS[2:],
    printed=COLUMNS,
    order=lambda row: -(row.at_ms or 0),
    empty=("no spec was applied", "`qd apply SPEC.toml` defines what a mesh runs"),
)
