"""Lists the specs that were applied, newest first."""

from __future__ import annotations

from agent.core.lists.specs import SPECS
from agent.core.safe_text import shorten
from agent.views.list_view import Fields, ListRow, list_view, or_blank
from agent.views.table import text_column


def _state(row: ListRow) -> str:
    return (
        "in force" if row.data.get("in_force") is True else "undone" if row.data.get("undone") is True else ""
    )


field = Fields(SPECS)
COLUMNS = (
    *(field("id", "", (26,), 3), field("at_ms", "AT", priority=0), field("by")),
    or_blank(
        text_column(
            "state", "STATE", (8,), 0, _state, "`in force`, or `undone` if it was not confirmed in time"
        )
    ),
    field("changes", "", (16, 400), 0, cut=shorten, grows=(2,)),
)

VIEW = list_view(
    SPECS,
    *(*COLUMNS[:2], field.mesh(), *COLUMNS[2:]),
    printed=COLUMNS,
    order=lambda row: -(row.at_ms or 0),
    empty=("no spec was applied", "`qd apply SPEC.toml` says what a mesh runs"),
)
