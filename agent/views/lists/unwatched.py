"""Defines the `unwatched` view: the data sources, checks and contacts that don't respond.

Those that used to work are listed first.
"""

from agent.protocol.lists.unwatched import UNWATCHED, ListedUnwatched
from agent.text.safe_text import shorten_reason
from agent.views.tables.list_view import Fields, ListRow, list_view
from agent.views.tables.view_spec import PolledView

type UnwatchedRow = ListRow[ListedUnwatched]

field: Fields[UnwatchedRow] = Fields(UNWATCHED)
VIEW: PolledView[UnwatchedRow] = list_view(
    UNWATCHED,
    field("node", priority=0, role="name"),
    field.mesh(),
    field("subject", priority=0, role="name"),
    field("kind", priority=3),
    field("lost", priority=1),
    field("since_ms", "FOR", priority=2),
    field("reason", "", (14, 56, 400), 0, cut=shorten_reason),
    order=lambda row: (not row.fields.lost, row.node, row.name),
    every_s=10,
    noun=("thing", "things"),
    none="everything is watched",
    empty=("everything is watched", "a source, check or contact that doesn't respond would show up here"),
)
