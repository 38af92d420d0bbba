"""Rows of `qd jobs`. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from agent.core.chain.admin.admin_state import Job
from agent.core.lists.list_spec import Row
from agent.exec.jobs.job_state import Progress, next_hosts, sight_of, state_of, stopped_by
from discovery.wording import some_names

OUTPUT_BUDGET_CHARS = 100_000
"""Output in one list. When it is spent, older jobs keep only that of failed hosts."""


class MeshView(NamedTuple):
    """The mesh as one node sees it. Hosts are given by id."""

    mesh: str
    present: Collection[str]
    drained: Collection[str]
    name_of: Callable[[str], str]
    now_ms: int


def job_rows(jobs: Mapping[str, tuple[Job, Progress]], view: MeshView) -> list[Row]:
    """Returns a row for each job, newest first. `jobs` is by id, oldest first."""
    rows, first = [], None
    for job_id, (job, progress) in jobs.items():
        rows.append(row := _job_row(job_id, job, progress, view))
        if first is not None and row["state"] == "running" and not progress.busy():
            row["reason"] = f"waits for the end of job {first}"
        if first is None and (progress.busy() or next_hosts(job, progress, view.now_ms)):
            first = job_id
    rows.reverse()
    left = OUTPUT_BUDGET_CHARS
    for host in (host for row in rows for host in row["hosts"] if not host["failed"]):
        if (left := left - len(host["output"] or "")) < 0:
            host["output"] = None
    return rows


def _job_row(job_id: str, job: Job, progress: Progress, view: MeshView) -> Row:
    state, reason = state_of(job, progress, sight_of(job, progress, view.present), view.now_ms)
    hosts = [
        _host_row(host, number, job, progress, view)
        for number, batch in enumerate(job.args.batches, 1)
        for host in batch
    ]
    if state == "failed" and reason is None:
        reason = "; ".join(
            f"{view.name_of(host)}: {progress.failed[host]}" for host in stopped_by(job, progress)
        )
    elif state == "done":
        reason = "; ".join(filter(None, (reason, *_left_behind(job, progress, view)))) or None
    return {
        "id": job_id,
        "mesh": view.mesh,
        "op": job.args.verb,
        "by": job.by,
        "state": state,
        "done": sum(host["stage"] == "done" for host in hosts),
        "total": len(hosts),
        "failed": len(progress.failed),
        "started_at_ms": job.at_ms,
        "until_ms": job.args.until_ms,
        "no_majority": state == "paused" and job.wanted == "running",
        "command": str(job.args) or None,
        "reason": reason,
        "hosts": hosts,
    }


def _host_row(host: str, batch: int, job: Job, progress: Progress, view: MeshView) -> Row:
    step = progress.steps.get(host)
    return {
        "node": view.name_of(host),
        "node_id": host,
        "batch": batch,
        "stage": step and step.stage,
        "result": step and step.result,
        "status": step and step.status,
        "reason": step.reason if step else "forgotten before its turn" if host in job.forgotten else None,
        "drained": step is not None and step.drained,
        "rebooted": step is not None and step.rebooted,
        "failed": host in progress.failed,
        "began_at_ms": step and step.began_ms,
        "took_ms": step and max(0, step.at_ms - step.began_ms),
        "output": step and step.output,
    }


def _left_behind(job: Job, progress: Progress, view: MeshView) -> list[str]:
    """Names the hosts without which a job has come to its end."""
    failed = [host for host in job.args.hosts if host in progress.failed]
    drained = [host for host in failed if progress.steps[host].drained and host in view.drained]
    forgotten = [host for host in job.args.hosts if host in job.forgotten and host not in progress.steps]
    groups = {"failed and left out": failed, "still drained": drained, "forgotten and left out": forgotten}
    return [f"{what}: {some_names(map(view.name_of, hosts))}" for what, hosts in groups.items() if hosts]
