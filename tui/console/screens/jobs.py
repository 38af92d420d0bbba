"""The view Jobs: commands and reboots that go from host to host, and how far each job is."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from agent.core.views import jobs
from agent.core.views.jobs import JobRow
from agent.core.views.locator import Locator
from agent.core.views.spans import Line
from agent.core.views.table import CellContext
from tui.console.screens.base_view import ConsoleView
from tui.console.screens.fleet_answers import FleetAnswersView

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp


class JobsView(FleetAnswersView):
    """The table of jobs. `pause`, `resume` and `cancel` act on the marked ones, or on the selected one."""

    view = "jobs"
    noun = ("job", "jobs")
    model: jobs.Jobs
    facts = staticmethod(jobs.job_facts)

    @staticmethod
    def lead(item: JobRow, context: CellContext) -> Line:
        return jobs.job_lead(item, context.glyphs)

    def new_model(self, app: QuarterdeckApp) -> jobs.Jobs:
        return jobs.Jobs()

    def summary(self) -> Line:
        return jobs.counts_line(Counter(row.state for row in self.model.rows.values()))

    def opens(self) -> Locator | None:
        job: JobRow | None = self.table.current
        return job.hosts_locator() if job is not None else None

    def nothing(self) -> list[Line]:
        return [
            [("   no job was started in this mesh", "text")],
            [("   qd reboot HOST… ", "name"), ("reboots hosts one after the other; ", "soft"),
             ("qd run --rolling", "name"), (" also runs a command on each", "soft")],
        ]  # fmt: skip


def make(app: QuarterdeckApp) -> ConsoleView:
    """Makes the view."""
    return JobsView(app)
