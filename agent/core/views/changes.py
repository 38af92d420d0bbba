"""Lists what changed on all hosts, newest first."""

from __future__ import annotations

from agent.core.lists.changes import CHANGES
from agent.core.views import formatting
from agent.core.views.fleet_answers import FleetAnswers
from agent.core.views.list_view import Fields, ListRow, list_view, or_blank
from agent.core.views.safe_text import shorten


class ChangeRow(ListRow):
    """Shows one change."""

    __slots__ = ()

    def paragraph(self, now: float) -> str:
        by = f"by {self.text('by')}" if self.text("by") else ""
        return "; ".join(
            filter(None, (self.text("text"), f"on {self.node}", by, formatting.date(self.at_ms)))
        )


field = Fields(CHANGES)
NODE, KIND = field("node", "", (10, 40), 0, role="name"), field("kind", "", (7,), 3)
TEXT = field("text", "CHANGE", (20, 400), 0, cut=shorten, grows=(1,))
BY = field("by", "", (8, 24), 4, needs="by", grows=(2,))

VIEW = list_view(
    CHANGES,
    *(field("at_ms", priority=1), NODE, field.mesh(), KIND, TEXT, BY),
    printed=(field("at_ms", "AT"), NODE, KIND, TEXT, or_blank(BY)),
    model=lambda: FleetAnswers(lambda data, now: ChangeRow(CHANGES, data, now)),
    order=lambda row: (-(row.at_ms or 0.0), row.node, row.text("kind"), row.name),
    empty=("no changes in the last day", "`qd changes --since 7d` goes back further"),
)
