"""The view Jobs: commands and reboots that go from host to host, and how far each job is."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from agent.core.lists.jobs import JOBS
from agent.core.lists.listing import Query
from tui.console.screens.base_view import ConsoleView
from tui.console.screens.list_view import ListView

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp


class JobsView(ListView):
    """The table of jobs. `pause`, `resume` and `cancel` act on the marked ones, or on the selected one."""

    async def ask(self, client: Any) -> Any:
        """Asks only the attached agent, which gets those commands, too."""
        return await client.fetch(JOBS, Query(mesh=self._mesh()))


def make(app: QuarterdeckApp) -> ConsoleView:
    """Makes the view."""
    return JobsView(app, "jobs")
