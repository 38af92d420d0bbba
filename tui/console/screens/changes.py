"""The view Changes: what changed on all hosts in the last day, newest first. Enter opens the node's page."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from agent.core.views import changes
from agent.core.views.spans import Line
from tui.client.mesh_clients import ask_meshes
from tui.console.chain_poll import joined
from tui.console.screens.base_view import ConsoleView
from tui.console.screens.fleet_answers import FleetAnswersView

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp


class ChangesView(FleetAnswersView):
    """The table of changes."""

    view = "changes"
    noun = ("change", "changes")
    beats = 5
    lead = staticmethod(changes.change_lead)
    facts = staticmethod(changes.change_facts)

    def new_model(self, app: QuarterdeckApp) -> Any:
        return changes.Changes()

    async def ask(self, client: Any) -> dict[str, Any]:
        """Asks every mesh: only its own nodes know its changes."""
        return joined(*await ask_meshes(self.app, client, self._mesh(), lambda of, mesh: of.changes(mesh)))

    def nothing(self) -> list[Line]:
        return [
            [("   no changes in the last day", "text")],
            [("   qd changes --since 7d", "name"), (" goes back further", "soft")],
        ]


def make(app: QuarterdeckApp) -> ConsoleView:
    """Makes the view."""
    return ChangesView(app)
