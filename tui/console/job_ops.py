"""`pause`, `resume` and `cancel` of jobs in the console: the selected jobs, and the forecast."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from agent.core.ops.message import VERBS
from agent.core.safe_text import clean
from agent.views.jobs import JobRow
from discovery.wording import counted
from tui.model.blast import Forecast
from tui.model.job_plan import left_by_cancel

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp


def selected_jobs(app: QuarterdeckApp) -> list[JobRow]:
    """Returns the marked jobs of the current view, or the selected one, without those that are over."""
    view: Any = app.view_shown()
    found: list[JobRow] = view.table.targets() if view.view == "jobs" else []
    return [job for job in found if job.state not in ("done", "cancelled")]


def forecast_jobs(verb: str, jobs: Sequence[JobRow], data_age_ms: float) -> Forecast:
    """Returns the forecast of the op for each job."""
    count = len(jobs)
    return Forecast(
        title=VERBS[verb].title.format(n=counted(count, "job")),
        lines=tuple((f"{job.command}, {job.progress} done", _effect(verb, job)) for job in jobs),
        warnings=(),
        danger=False,
        must_type_count=False,
        data_age_ms=data_age_ms,
        count=count,
    )


def _effect(verb: str, job: JobRow) -> str:
    if verb == "job_resume":
        failed = ", ".join(clean(host.get("node")) for host in job.hosts if host.get("failed"))
        retry = f"to try again: `qd jobs resume {job.id} --retry`"
        return f"continues without {failed}; {retry}" if failed else "continues"
    ends = "; ".join(
        ["no further host begins", *map(clean, left_by_cancel(job.data) if verb == "job_cancel" else ())]
    )
    return f"{ends}; {job.at_work} and finishes" if job.at_work else ends
