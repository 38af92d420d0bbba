"""The Jobs view: rolling commands, patches and reboots, with the progress of each host."""

from dataclasses import replace

from textual.widget import Widget

from agent.protocol.lists.jobs import JobHost, output_lines
from agent.text.safe_text import pad, shorten, width, wrap
from agent.views.drawing.glyphs import RANK
from agent.views.drawing.spans import Line
from agent.views.lists.jobs import VIEW, JobRow
from agent.views.tables.polled_rows import PolledRows
from agent.views.tables.table import CellContext
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.console.dialogs.base import TextDialog
from tui.console.keymap import Action
from tui.console.messages import OpenDialog
from tui.console.screens.list_view import ListView
from tui.console.widgets.detail_panel import DetailPanel
from tui.model.line_layout import wrapped
from tui.model.ops.job_plan import host_text, state_text

ALLOWED_STATES = {
    "job_pause": ("running",),
    "job_resume": ("paused", "failed"),
    "job_cancel": ("running", "paused", "failed"),
}


class JobDialog(TextDialog):
    """A dialog with each host's progress and last output lines in a rolling job. Reads the latest state from `jobs`."""

    def __init__(self, ctx: ConsoleContext, job: JobRow, jobs: PolledRows[JobRow]) -> None:
        super().__init__(job.command, self._lines)
        self.note = "only the last lines of each command are shown"
        self._reword = ctx.with_keys
        self._job = job
        self._jobs = jobs

    def _lines(self, cells: int) -> list[Line]:
        # The last known state stays on screen if the job disappears from the list.
        self._job = self._jobs.rows.get(self._job.id, self._job)
        lines = wrapped(f"{self._reword(state_text(self._job.fields))}; {self._job.progress} done", cells)
        for host in self._job.fields.hosts:
            role = "dead" if host.failed else "name"
            lines.append([])
            lines += wrapped(f"{clean(host.node)}: {self._reword(host_text(host))}", cells, role)
            for output in output_lines(host):
                lines += [[(f"  {part}", "text")] for part in wrap(output, cells - 2)]
        return lines


def _host_role(host: JobHost) -> str:
    """Returns the node state whose symbol and colour represent a host's progress in a job, such as `dead` for failed."""
    if host.failed:
        return "dead"
    if host.stage is None:
        return "joining"
    return "alive" if host.stage == "done" else "updating"


class JobsView(ListView[JobRow]):
    """The table of jobs. Pause, resume and cancel act on the selected job."""

    def __init__(self, ctx: ConsoleContext) -> None:
        def note_cell(job: JobRow, context: CellContext, cells: int) -> Line:
            return [(shorten(ctx.with_keys(job.note), cells, context.glyphs.ellipsis), "text")]

        columns = tuple(
            replace(each, cell=note_cell) if each.key == "note" else each for each in VIEW.columns
        )
        super().__init__(ctx, replace(VIEW, columns=columns))
        self._progress = DetailPanel(self._progress_lines, title="Progress")

    def lower_panels(self) -> list[Widget]:
        return [self.whole, self._progress]

    def update_details(self) -> None:
        super().update_details()
        job = self.table.current
        self._progress.set_title("Progress", job.progress if job else "")
        self._progress.remake()

    def _progress_lines(self, cells: int) -> list[Line]:
        """Returns a line for each host of the selected job: failed ones first, then active, waiting and finished ones."""
        job = self.table.current
        if job is None:
            return []
        name_width = max((width(clean(host.node)) for host in job.fields.hosts), default=0)
        lines = []
        for host in sorted(job.fields.hosts, key=lambda host: RANK[_host_role(host)]):
            role = _host_role(host)
            name = pad(clean(host.node), name_width)
            text = self.ctx.with_keys(host_text(host))
            lines.append([(self.ctx.glyphs.state(role), role), (f" {name}  ", "name"), (text, "text")])
        return lines

    def label(self, action: Action) -> str:
        """Returns an action's footer label, or an empty string to hide an action that can't affect the selected job."""
        job = self.table.current
        has_no_effect = action.verb in ALLOWED_STATES and (
            job is None or job.state not in ALLOWED_STATES[action.verb]
        )
        if action.id == "op_job_retry" and job is not None:
            has_no_effect |= not any(host.failed for host in job.fields.hosts)
        if action.id == "log":
            return "output"
        return "" if has_no_effect else super().label(action)

    def do_log(self) -> None:
        job = self.table.current
        if job is not None:
            self.ctx.post(OpenDialog(JobDialog(self.ctx, job, self.model)))
