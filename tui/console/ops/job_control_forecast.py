"""Forecasts the effect of pausing, resuming or cancelling jobs. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from agent.core.ops.message import VERBS
from agent.core.safe_text import clean
from agent.views.jobs import JobRow
from discovery.wording import counted
from tui.model.blast import Forecast
from tui.model.job_plan import left_by_cancel


def forecast_job_control(
    verb: str, jobs: Sequence[JobRow], data_age_ms: float, mesh_option: Callable[[str], str]
) -> Forecast:
    """Returns the effect of pausing, resuming or cancelling each job."""
    lines = [
        (f"{job.command}, {job.progress} done", _control_effect(verb, job, mesh_option(job.mesh)))
        for job in jobs
    ]
    return Forecast(
        title=VERBS[verb].title.format(n=counted(len(jobs), "job")),
        lines=tuple(lines),
        warnings=(),
        danger=False,
        changes_hosts=False,
        data_age_ms=data_age_ms,
        count=len(jobs),
    )


def _control_effect(verb: str, job: JobRow, mesh_option: str) -> str:
    if verb == "job_resume":
        failed = ", ".join(clean(host.get("node")) for host in job.hosts if host.get("failed"))
        if not failed:
            return "continues"
        return f"continues without {failed}; to try again: `qd jobs resume {job.id} --retry{mesh_option}`"
    effects = ["no more hosts are started"]
    if verb == "job_cancel":
        effects += map(clean, left_by_cancel(job.fields, mesh_option))
    if job.at_work:
        effects.append(f"{job.at_work} and finishes")
    return "; ".join(effects)
