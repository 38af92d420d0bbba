"""Defines the jobs view: a mesh's jobs, newest first, with the progress of their hosts."""

from agent.protocol.lists.jobs import (
    JOBS,
    ListedJob,
    busy_hosts_text,
    host_outcome,
    job_name,
    output_lines,
    stage_text,
)
from agent.protocol.lists.list_spec import AnyRow
from agent.text import formatting
from agent.text.safe_text import shorten, width
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Locator, Term
from agent.views.tables.list_view import Fields, States, is_failing, list_view, or_blank
from agent.views.tables.polled_rows import PolledRows, ReportedRow
from agent.views.tables.table import CellContext, hidden_column, text_cell, text_column
from agent.views.tables.view_spec import PolledView
from discovery.text import clean

STATES = States(
    {"running": "updating", "paused": "degraded", "failed": "dead", "done": "alive", "cancelled": "leaving"},
    counted=("running", "paused", "failed"),
)


class JobRow(ReportedRow[ListedJob]):
    """A row of the jobs view."""

    __slots__ = ("by", "command", "state")
    spec = JOBS

    def __init__(self, row: AnyRow, now: float) -> None:
        job = ListedJob.decode(row)
        super().__init__(job, now)
        self.id = clean(job.id)
        self.state = clean(job.state)
        self.by = clean(job.by)
        self.command = job_name(clean(job.op), clean(job.command), clean(job.window))

    @property
    def is_report(self) -> bool:
        return self.problems[0].is_event

    @property
    def at_ms(self) -> float | None:
        """The Unix time at which the job ended, or None if it hasn't."""
        return self.fields.ended_at_ms

    @property
    def progress(self) -> str:
        return f"{self.fields.done}/{self.fields.total}"

    @property
    def at_work(self) -> str:
        """The current step of each active host, such as `web-2 rebooting`."""
        return busy_hosts_text(self.fields.hosts)

    @property
    def note(self) -> str:
        """The reason why the job paused or failed, or else the current steps of its hosts."""
        return self.reason or self.at_work

    def link_target(self) -> Locator:
        """Returns the fleet view, filtered to the hosts of the job, as a link target."""
        names = (clean(host.node) for host in self.fields.hosts)
        return Locator("fleet", (Term("compare", "\0".join(names), "name"),))

    def paragraph(self, now: float) -> str:
        """Returns the whole job as one paragraph."""
        failed_hosts = (host for host in self.fields.hosts if host.failed and output_lines(host))
        last_lines = (f"last line on {clean(host.node)}: {output_lines(host)[-1]}" for host in failed_hosts)
        return "; ".join((self.problems[0].text, *last_lines))

    def search_words(self) -> list[str]:
        nodes = [clean(host.node) for host in self.fields.hosts]
        return [self.id, self.state, self.by, self.command, *nodes]


def _started(job: JobRow, context: CellContext, cells: int) -> Line:
    return [(formatting.date(job.fields.started_at_ms, year=False), "text")]


def _failed(job: JobRow, context: CellContext, cells: int) -> Line:
    failed = job.fields.failed
    return [(f"{failed:.0f}", "dead")] if failed else []


field: Fields[JobRow] = Fields(JOBS)
VIEW: PolledView[JobRow] = list_view(
    JOBS,
    field("state", "", (9,), 0, cell=STATES.cell),
    field("done", "", (5, 9), 0, cell=text_cell(lambda row: row.progress), ideal=lambda row, context: width(row.progress)),
    field("failed", "", (6,), 1, cell=_failed, needs="failed"),
    field("started_at_ms", "", (14,), cell=_started),
    field("by", "", (8, 32), 3, grows=()),
    text_column(
        "command", "COMMAND", (10, 60), 1, lambda row: row.command, "the job's command; `reboot` for a reboot job",
        role="name", cut=shorten, grows=(1,),
    ),
    field("id", "", (26,), 4),
    or_blank(text_column(
        "note", "", (14, 400), 1, lambda row: row.note, "current activity, or why the job is paused or failed",
        cut=shorten, grows=(2,),
    )),
    field.mesh(1),
    hidden=(
        hidden_column("trouble", "flag", "whether the job has failed, is overdue, or lacks a quorum", is_failing),
        hidden_column("report", "flag", "whether the job sends a `patch report`",
        lambda row, now: row.is_report),
    ),
    model=lambda: PolledRows(JobRow),
    order=lambda job: (-(job.fields.started_at_ms or 0.0), job.id),
    lead=STATES.lead,
    summary=STATES.summary,
    every_s=1,
    empty=(
        "no job was started",
        "`qd patch`, `qd reboot` and `qd run --rolling` work on one host at a time",
    ),
)  # fmt: skip


def hosts_lines(job: ListedJob) -> list[list[str]]:
    """Returns a table of a job's hosts as rows of text, beginning with the headings."""
    lines = [["NODE", "BATCH>", "STATE", "STATUS>", "REBOOTED", "TOOK>", "WHY"]]
    for host in job.hosts:
        lines.append(
            [
                clean(host.node),
                str(host.batch),
                stage_text(host),
                formatting.UNKNOWN if host.status is None else str(host.status),
                "yes" if host.rebooted else "",
                formatting.age(host.took_ms),
                clean(host.reason if host.failed else host_outcome(host)),
            ]
        )
    return lines
