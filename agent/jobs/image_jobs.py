"""Derives from the hosts' progress reports what image jobs must know about other hosts and jobs. Does no I/O."""

import re
from collections.abc import Iterator, Mapping

from agent.chain.admin.admin_state import Job
from agent.jobs.job_state import HostStep, Progress, mute_limit_ms, stopped_by, turn_ms
from agent.protocol.ops.job_args import selects_service

type Jobs = Mapping[str, tuple[Job, Progress]]
"""The listed jobs by id, oldest first."""


def passed_digests(jobs: Jobs, job_id: str) -> dict[str, str]:
    """Returns the digest of each image tag, as tested by the first host that finished the job with that tag."""
    if job_id not in jobs:
        return {}
    job, progress = jobs[job_id]
    digests: dict[str, str] = {}
    for host in job.args.hosts:
        step = progress.steps.get(host)
        if step is not None and step.stage == "done" and step.images is not None:
            digests = step.images.digests | digests
    return digests


def unmatched_patterns(progress: Progress) -> list[str]:
    """Returns the job's service patterns that matched nothing on any host, and so are probably mistyped."""
    by_host = [set(step.images.unmatched if step.images else ()) for step in progress.steps.values()]
    return sorted(set.intersection(*by_host)) if by_host else []


def recovered_by(jobs: Jobs, job_id: str) -> str | None:
    """Returns the id of the rollback or update that has repaired a failed image job's host; None if there is none.

    A job that has also installed packages, or has left its host drained, has to be resumed or cancelled instead.
    """
    job, progress = jobs[job_id]
    hosts = stopped_by(job, progress)
    if len(hosts) != 1 or any(step.packages for step in progress.steps.values()):
        return None
    failed = progress.steps[hosts[0]]
    if job.args.images is None or failed.drained:
        return None
    for other_id, (other_job, other) in jobs.items():
        is_later = other.recorded_ms.get(failed.host, 0) > progress.recorded_ms.get(failed.host, 0)
        if is_later and _repairs(other_job, other.steps[failed.host], job, failed):
            return other_id
    return None


def _repairs(job: Job, step: HostStep, failed_job: Job, failed: HostStep) -> bool:
    """Returns True if a host's progress report `step` shows that `job` has fixed the services that `failed` earlier."""
    if step.stage != "done" or step.images is None:
        return False
    if failed.images is not None and failed.images.services:
        return not set(failed.images.services).isdisjoint(step.images.services)
    # The host failed before it had a plan, as in a download. The reason then has `SERVICE: CAUSE`, if any service.
    if any(f" {key}: " in f" {failed.reason}" for key in step.images.services):
        return True
    has_read_registry = bool(step.images.digests)
    return has_read_registry and _repeats_update(job, failed_job, failed.host)


def _repeats_update(job: Job, earlier: Job, host: str) -> bool:
    """Returns True if `earlier` only updates images, and `job` selects at least the same services of a host."""
    earlier_images = earlier.args.images
    if (
        job.args.images is None
        or earlier_images is None
        or earlier_images.rollback
        or earlier.args.patch is not None
    ):
        return False
    patterns = job.args.images.patterns_of(host)
    return all(
        selects_service(patterns, [each, each.partition("/")[0]]) for each in earlier_images.patterns_of(host)
    )


def muted_services(jobs: Jobs, now_ms: int) -> Iterator[tuple[str, str]]:
    """Yields (host id, name) for each service whose alerts are muted by a job that updates container images.

    Such a job drains no host, and monitors the affected services itself. After a failure, only the services that the
    alert `job failed` names stay muted.
    """
    for job_id, (job, progress) in jobs.items():
        if job.args.images is None:
            continue
        hosts = progress.busy()
        if job.wanted != "cancelled" and recovered_by(jobs, job_id) is None:
            hosts.update(stopped_by(job, progress))
        for host in hosts:
            step = progress.steps[host]
            if turn_ms(job, progress, host, now_ms) < mute_limit_ms(job, step):
                yield from ((host, name) for name in _covered_services(step))


def _covered_services(step: HostStep) -> list[str]:
    if step.images is None:
        return []
    if step.stage != "failed":
        return step.images.affected
    return _named_in(step.reason or "", step.images.affected)


def _named_in(reason: str, names: list[str]) -> list[str]:
    """Returns the service `names` that occur in the failure message `reason`."""
    # A Quadlet's unit and container are one service. Podman's default name for the container is `systemd-UNIT`.
    named = {_quadlet_stem(word) for word in re.findall(r"[\w.@-]+", reason)}
    return [name for name in names if _quadlet_stem(name) in named]


def _quadlet_stem(name: str) -> str:
    return name.removeprefix("systemd-").removesuffix(".service")
