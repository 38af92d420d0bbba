"""Prepares pausing, resuming or cancelling jobs. Pure."""

from agent.protocol.ops.message import VERBS
from agent.views.lists.jobs import JobRow
from discovery.text import clean
from discovery.wording import counted
from tui.model.ops.blast_radius import Forecast
from tui.model.ops.job_plan import cancel_warnings
from tui.ops.one_version import require_upgraded
from tui.ops.prepare.operations import FleetView, JobControlOperation, Prepared


def prepare_job_control(operation: JobControlOperation, view: FleetView) -> Prepared:
    jobs = operation.jobs
    if operation.verb == "job_resume":
        for job in jobs:
            require_upgraded((row.fields for row in view.rows.values()), job.mesh)
    lines = [
        (f"{job.command}, {job.progress} done", _effect(operation, job, view.mesh_option(job.mesh)))
        for job in jobs
    ]
    title = "Retry {n}" if operation.retry else VERBS[operation.verb].title
    return Prepared(
        Forecast(
            title=title.format(n=counted(len(jobs), "job")),
            lines=tuple(lines),
            warnings=(),
            danger=False,
            changes_hosts=False,
            data_age_ms=view.age_ms(job.received for job in jobs),
            count=len(jobs),
        )
    )


def _effect(operation: JobControlOperation, job: JobRow, mesh_option: str) -> str:
    if operation.verb == "job_resume":
        failed = ", ".join(clean(host.node) for host in job.fields.hosts if host.failed)
        if not failed:
            return "continues"
        if operation.retry:
            return f"continues, starting with {failed}"
        return f"continues without {failed}; to try again: `qd jobs resume {job.id} --retry{mesh_option}`"
    effects = ["no more hosts are started"]
    if operation.verb == "job_cancel":
        effects += map(clean, cancel_warnings(job.fields, mesh_option))
    if job.at_work:
        effects.append(f"{job.at_work} and finishes")
    return "; ".join(effects)
