"""Rows of `qd jobs`. Does no I/O."""

from collections.abc import Callable, Collection, Mapping
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from agent.chain.admin.admin_state import Job
from agent.jobs.image_jobs import recovered_by, unmatched_patterns
from agent.jobs.job_state import (
    HostStep,
    Progress,
    blames_earlier_upgrade,
    is_overdue,
    next_hosts,
    quorum_of,
    state_of,
    stopped_by,
    turn_ms,
)
from agent.protocol.lists.jobs import WINDOW_CLOSED, JobHost, ListedJob, busy_hosts_text, left_out_text
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import Listing
from discovery.wording import some_names, span_text

OUTPUT_BUDGET_CHARS = 100_000
"""Limit on the command output in one job list. Beyond the limit, older jobs show only the output of failed hosts."""


class MeshView(NamedTuple):
    """The mesh state needed to build job rows: the ids of online and drained hosts, their names, and the time."""

    mesh: str
    present: Collection[str]
    drained: Collection[str]
    name_of: Callable[[str], str]
    now_ms: int


def job_rows(jobs: Mapping[str, tuple[Job, Progress]], view: MeshView) -> list[Row]:
    """Returns a row for each job, newest first. `jobs` is by id, oldest first."""
    rows: list[ListedJob] = []
    active_job_id = None
    failed_sources: dict[str, list[str]] = {}
    for job_id, (job, progress) in jobs.items():
        row = _job_row(job_id, job, progress, view)
        if job.window is not None and row.state == "done" and not progress.failed:
            row = replace(row, newly_unread=tuple(_update_failed_sources(failed_sources, progress)))
            unmatched = unmatched_patterns(progress)
            if unmatched and not row.left_out:  # a skipped host may have the service
                warning = f"no host has a service that matches {some_names(unmatched)}"
                row = replace(row, reason=_join(warning, row.reason))
        repair_id = recovered_by(jobs, job_id) if row.state == "failed" else None
        if repair_id is not None:
            row = replace(
                row, recovered_by=repair_id, reason=_join(f"recovered by job {repair_id}", row.reason)
            )
        # Only the oldest unfinished job advances.
        if active_job_id is None:
            if progress.busy() or next_hosts(job, progress, view.now_ms):
                active_job_id = job_id
        elif row.state == "running" and not progress.busy():
            row = replace(row, reason=f"waiting for job {active_job_id} to finish")
        rows.append(row)
    rows.reverse()
    _limit_output(rows)
    return Listing.of(rows).rows


def _update_failed_sources(by_host: dict[str, list[str]], progress: Progress) -> list[str]:
    """Updates `by_host` with the package repositories that each host couldn't fetch in one job.

    Returns the repositories that weren't in `by_host` for any host before.
    """
    # A host without an exit status didn't try to fetch, so its earlier entry stays.
    current = {host: step.unread for host, step in progress.steps.items() if step.status is not None}
    newly_failed = set(chain(*current.values())) - set(chain(*by_host.values()))
    by_host.update(current)
    return sorted(newly_failed)


def _limit_output(rows: list[ListedJob]) -> None:
    """Removes command output beyond OUTPUT_BUDGET_CHARS from job rows. Failed hosts always keep their output."""
    remaining_chars = OUTPUT_BUDGET_CHARS
    for row in rows:
        for host in row.hosts:
            if host.failed:
                continue
            remaining_chars -= len(host.output or "")
            if remaining_chars < 0:
                host.output = None


def _job_row(job_id: str, job: Job, progress: Progress, view: MeshView) -> ListedJob:
    """Builds the `qd jobs` row of one rolling job: its state, the reason for that state, and each host's progress."""
    state, reason = state_of(job, progress, quorum_of(job, progress, view.present), view.now_ms)
    hosts = _host_rows(job, progress, view)
    left_out = _left_out(job, progress, view)
    if state == "failed" and reason is None:
        reason = _failure_text(job, progress, view)
    elif state == "done":
        reason = _join(reason, *_left_behind(job, progress, view), left_out_text(left_out))
    reason = _join(reason, _overdue_text(hosts))
    ended_at_ms = _end_time_ms(job, progress)
    # `job.missed` marks the placeholder for a scheduled patch window that closed without starting.
    has_ended = state == "done" or job.missed is not None
    return ListedJob(
        id=job_id,
        mesh=view.mesh,
        op=job.args.verb,
        by=job.by,
        state=state,
        done=sum(step.stage == "done" and not step.left_out for step in _steps(job, progress)),
        total=len(hosts or left_out),
        failed=len(progress.failed),
        started_at_ms=job.at_ms,
        until_ms=job.args.until_ms,
        # A job that no operator has paused is paused only because too few nodes are reachable.
        no_majority=state == "paused" and job.wanted == "running",
        command=str(job.args) or None,
        reason=reason,
        hosts=hosts,
        window=job.window.name if job.window else None,
        left_out=left_out,
        ended_at_ms=ended_at_ms if has_ended else None,
        age_ms=max(0, view.now_ms - ended_at_ms) if has_ended else None,
        missed=job.missed is not None,
        # Package sources that newly failed to fetch. `job_rows` fills this in, by comparing with earlier jobs.
        newly_unread=(),
    )


def _end_time_ms(job: Job, progress: Progress) -> int:
    """Returns the Unix time at which a finished job ended, which is normally that of the last progress report."""
    ended_at_ms = max((step.at_ms for step in progress.steps.values()), default=job.at_ms)
    not_reached = set(job.args.hosts).difference(progress.steps, progress.away, job.forgotten)
    if job.window is not None and not_reached:
        # These hosts could still have started, so the job ends only when its patch window closes.
        return max(ended_at_ms, job.args.until_ms)
    return ended_at_ms


def _host_rows(job: Job, progress: Progress, view: MeshView) -> list[JobHost]:
    if job.missed:
        return []  # The patch window closed before the job could start, so no host took part.
    rows = []
    for number, batch in enumerate(job.args.batches, 1):
        rows += [_host_row(host, number, job, progress, view) for host in batch]
    return rows


def _join(*texts: str | None) -> str | None:
    return "; ".join(text for text in texts if text) or None


def _failure_text(job: Job, progress: Progress, view: MeshView) -> str:
    """Names the hosts whose failure stopped the job, each with its reason."""
    text = "; ".join(f"{view.name_of(host)}: {progress.failed[host]}" for host in stopped_by(job, progress))
    if blames_earlier_upgrade(job, progress):
        # Damage can appear with a delay, so the last upgrade may be the cause.
        last = max((step for step in progress.steps.values() if step.packages), key=lambda step: step.at_ms)
        text += f"; the upgrade of {view.name_of(last.host)}: {last.packages}"
    return text


def _overdue_text(hosts: list[JobHost]) -> str | None:
    """Describes the hosts that have been running a job for too long; None if there are none."""
    overdue = [host for host in hosts if host.overdue]
    if not overdue:
        return None
    names = some_names(host.node for host in overdue)
    duration = span_text(max(host.turn_ms or 0 for host in overdue))
    return f"it still runs on {names} after {duration}: {busy_hosts_text(overdue)}"


def _steps(job: Job, progress: Progress) -> list[HostStep]:
    return [progress.steps[host] for host in job.args.hosts if host in progress.steps]


def _host_row(host: str, batch: int, job: Job, progress: Progress, view: MeshView) -> JobHost:
    """Returns one host's entry in a job's row. A host that hasn't started has no progress report, and gets defaults."""
    step = progress.steps.get(host)
    return JobHost(
        node=view.name_of(host),
        node_id=host,
        batch=batch,
        stage=step.stage if step else None,
        result=step.result if step else None,
        # `stage` is how far the host has got, and `status` is its command's exit status.
        status=step.status if step else None,
        reason=step.reason if step else _why_no_turn(host, job, progress, view),
        drained=step is not None and step.drained,
        rebooted=step is not None and step.rebooted,
        failed=host in progress.failed,
        began_at_ms=step.began_ms if step else None,
        # `took_ms` ends at the host's latest report. `turn_ms` runs until now, but excludes waits for other programs.
        took_ms=max(0, step.at_ms - step.began_ms) if step else None,
        turn_ms=turn_ms(job, progress, host, view.now_ms) if host in progress.busy() else None,
        overdue=is_overdue(job, progress, host, view.now_ms),
        output=step.output if step else None,
        upgraded=step.upgraded if step else 0,
        packages=step.packages if step else None,
        restarted=step.restarted if step else 0,
        retries=job.retries.get(host, 0),
        images=step.images.services if step and step.images else [],
        away_ms=step.away_ms if step else None,
        held_back=step.images.held_back if step and step.images else [],
    )


def _why_no_turn(host: str, job: Job, progress: Progress, view: MeshView) -> str | None:
    if host in job.forgotten:
        return "forgotten before its turn"
    if job.window is not None and host in progress.away:
        return "away"
    return WINDOW_CLOSED if job.window is not None and view.now_ms >= job.args.until_ms else None


def _left_out(job: Job, progress: Progress, view: MeshView) -> dict[str, str]:
    """Returns the hosts that a scheduled patch job skipped, as a map from host name to reason."""
    if job.window is None:
        return {}
    if job.missed:
        return job.window.left_out
    waiting = (host for host in job.args.hosts if host not in progress.steps and host not in job.forgotten)
    reasons = {view.name_of(host): _why_no_turn(host, job, progress, view) for host in waiting}
    reasons |= {view.name_of(step.host): step.left_out for step in _steps(job, progress)}
    return job.window.left_out | {name: why for name, why in reasons.items() if why}


def _left_behind(job: Job, progress: Progress, view: MeshView) -> list[str]:
    """Describes the hosts that a finished job didn't complete: failed, still drained, or removed from the mesh."""
    failed = [host for host in job.args.hosts if host in progress.failed]
    drained = [host for host in failed if progress.steps[host].drained and host in view.drained]
    forgotten = [host for host in job.args.hosts if host in job.forgotten and host not in progress.steps]
    groups = {"failed and left out": failed, "still drained": drained, "forgotten and left out": forgotten}
    return [f"{what}: {some_names(map(view.name_of, hosts))}" for what, hosts in groups.items() if hosts]
