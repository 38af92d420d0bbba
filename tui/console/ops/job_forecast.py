"""Preconditions and forecasts of the jobs that the console starts and controls. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from agent.core.ops.job_args import HOSTS_MAX
from agent.core.ops.message import VERBS
from agent.core.rights import ADMIN
from agent.core.safe_text import clean
from agent.views.fleet import Fleet
from agent.views.jobs import JobRow
from agent.views.node_row import NodeRow
from discovery.levels import PATCHING, supports, too_old
from discovery.wording import counted, some_names
from tui.model.blast import Forecast, forecast
from tui.model.job_plan import Rolling, left_by_cancel, plan_text


class JobDefaults(NamedTuple):
    fields: Mapping[str, object]
    options: Rolling


JOBS = {
    "patch": JobDefaults({"patch": {"security": False}}, Rolling(drain=True, reboot="needed")),
    "reboot": JobDefaults({}, Rolling(drain=True, reboot="always")),
    "run": JobDefaults({}, Rolling()),
}
"""The defaults of each action, which match those of its `qd` command."""


def why_no_job(action: str, hosts: Sequence[NodeRow], receiver: NodeRow | None) -> str:
    """Returns why these nodes can't take part in a job that is sent to `receiver`; empty if they can."""
    unfit = {
        "is not a host": [row for row in hosts if not row.is_host],
        "is not running": [row for row in hosts if not row.present],
        "has a max_role that allows no jobs": [
            row for row in hosts if row.fields.max_role not in (None, ADMIN)
        ],
        f"is not in mesh {hosts[0].mesh}; a job can't span meshes": [
            row for row in hosts if row.mesh != hosts[0].mesh
        ],
    }
    for reason, rows in unfit.items():
        if rows:
            return f"{rows[0].name} {reason}"
    if len(hosts) > HOSTS_MAX:
        return f"a job can have at most {HOSTS_MAX} hosts"
    if action != "patch":
        return ""
    participants = {row.name: row for row in (*hosts, receiver) if row}
    old = [name for name, row in participants.items() if not supports(row.data, PATCHING)]
    return too_old(*old, to="patch") if old else ""


def forecast_job(
    action: str, fields: Mapping[str, object], hosts: Sequence[NodeRow], fleet: Fleet, now: float
) -> Forecast:
    """Returns the steps of a job, and its effect on each host."""
    options = JOBS[action].options
    names = {row.id: row.name for row in hosts}
    drained = forecast(fleet.rows.values(), names, "drain", now=now)
    lines = []
    for row, (_, drain_effect) in zip(hosts, drained.lines, strict=True):
        stops_daemons = options.drain and bool(row.daemons and row.daemons[0])
        effect = _host_effect(action, fleet.rows.get(row.id, row))
        if stops_daemons:
            effect += f"; {drain_effect}"
        lines.append((row.name, effect))
    return Forecast(
        title=f"{'Run a command on' if action == 'run' else action.capitalize()} {some_names(names.values(), 2)}",
        lines=tuple(lines),
        warnings=(),
        danger=False,
        must_type_count=len(hosts) > 1,
        data_age_ms=drained.data_age_ms,
        count=len(hosts),
        order_text=plan_text(fields, options, [[host] for host in names], names),
    )


def _host_effect(action: str, row: NodeRow) -> str:
    if action == "reboot":
        return "is offline while it reboots"
    if action != "patch":
        return "runs it as the agent's user"
    if row.fields.patches is None:
        return "pending upgrades are not known yet"
    effect = f"{counted(round(row.fields.patches), 'upgrade')} pending"
    if row.fields.security_patches:
        effect += f", {row.fields.security_patches:.0f} for security"
    return effect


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
        must_type_count=False,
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
