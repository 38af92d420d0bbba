"""Builds the arguments of a rolling job, and describes its plan, progress and result. Pure."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from agent.protocol.lists.jobs import NOTHING_UPDATED, JobHost, ListedJob, is_busy, stage_text
from agent.protocol.lists.nodes import ListedNode
from discovery.text import clean
from discovery.time_units import DAY_MS
from discovery.wording import counted

ENDED_STATES = ("done", "failed", "cancelled")
"""Job states in which no further host starts unless an operator resumes the job."""

SHOWN_BATCHES_MAX = 8
JOB_MS = 3 * DAY_MS
"""Time limit of a job. No host starts later than this after the job was submitted."""


class JobOptions(msgspec.Struct, frozen=True):
    """The options of a rolling job, such as how many hosts run at once, and whether they drain and reboot."""

    batch: str = "1"
    apart: str | None = None
    drain: bool = False
    reboot: str = "never"
    settle_ms: int | None = None


def job_fields(
    fields: Mapping[str, object],
    options: JobOptions,
    batches: Sequence[Sequence[str]],
    nodes: Iterable[ListedNode],
    wall_ms: float,
) -> dict[str, object]:
    """Returns the arguments of the operation that starts a rolling job. `fields` has its command or patch options.

    `nodes` are all nodes of the job's mesh.
    """
    hosts = {host for batch in batches for host in batch}
    return {
        **fields,
        "batches": batches,
        "others": [row.id for row in nodes if _is_permanent_member(row) and row.id not in hosts],
        "drain": options.drain,
        "reboot": options.reboot,
        "until_ms": int(wall_ms) + JOB_MS,
    }


def _is_permanent_member(row: ListedNode) -> bool:
    """Returns True for a running node that is expected to stay in the mesh, unlike a console or a workstation."""
    return row.state not in ("dead", "leaving", None) and row.kind != "console" and not row.workstation


def plan_text(
    fields: Mapping[str, Any], options: JobOptions, batches: Sequence[Sequence[str]], names: Mapping[str, str]
) -> str:
    """Describes a job's steps and the order of its hosts, for the confirmation prompt."""
    steps = ["drain"] if options.drain else []
    if "patch" in fields:
        steps = ["download", *steps, "install security fixes" if fields["patch"]["security"] else "upgrade"]
    if "images" in fields:
        steps += [
            "restore the previous image (but not its data)" if fields["images"]["rollback"] else "download",
            "recreate containers",
        ]
    if fields.get("argv"):
        steps.append(shlex.join(fields["argv"]))
    if options.reboot != "never":
        steps.append("reboot" if options.reboot == "always" else "reboot if the system needs it")
    order = ", then ".join(
        " and ".join(names[host] for host in batch) for batch in batches[:SHOWN_BATCHES_MAX]
    )
    hidden_count = len(batches) - SHOWN_BATCHES_MAX
    more = f", and {hidden_count} more" if hidden_count > 0 else ""
    return f"each: {', '.join(steps)}; in this order: {order}{more}"


def has_ended(job: ListedJob) -> bool:
    """Returns True if the job isn't running on any host, and won't start on any more hosts."""
    return job.state in ENDED_STATES and not any(map(is_busy, job.hosts))


def host_text(host: JobHost) -> str:
    """Describes the current stage or the result of a job on one host."""
    reason = clean(host.reason)
    text = stage_text(host)
    facts = [reason] if reason else []
    if host.stage == "failed" and reason:
        return f"{text}: {reason}"
    if host.stage == "done":
        if host.rebooted:
            facts.insert(0, "rebooted")
        if host.upgraded:
            facts.insert(0, counted(host.upgraded, "package"))
        if host.took_ms is not None:
            facts.append(f"{host.took_ms / 1000:.0f} s")
    return ", ".join([text, *facts])


def state_text(job: ListedJob) -> str:
    """Returns a job's state as `STATE: REASON`.

    If an operator paused or cancelled the job, returns only the reason, which already names the state.
    """
    state = clean(job.state)
    reason = clean(job.reason)
    if not reason:
        return state
    by_operator = state == "cancelled" or (state == "paused" and not job.no_majority)
    return reason if by_operator else f"{state}: {reason}"


def summary(job: ListedJob, *, failures: bool = True) -> list[str]:
    """Describes a job's result and the commands that resume it. `failures` adds a line for each failed host."""
    done = _names(host for host in job.hosts if host.stage == "done")
    failed = [host for host in job.hosts if host.stage == "failed"]
    not_started = _names(host for host in job.hosts if host.stage is None)
    state = clean(job.state)
    headline = state if failed and state != "done" else state_text(job)

    job_id = clean(job.id)
    lines = [f"job {job_id} {headline}"]
    if state == "done" and not any(host.images for host in job.hosts):
        lines += _why_nothing_was_updated(job)
    if failures:
        lines += [f"  {clean(host.node)} {host_text(host)}" for host in failed]
    if done and (failed or not_started):
        lines.append(f"  done: {done}")
    if not_started:
        lines.append(f"  not started: {not_started}")
    if failed and state != "cancelled":
        lines.append(f"  `qd jobs resume {job_id} --retry` tries {_names(failed)} again")
        if not_started and state == "failed":
            lines.append(f"  `qd jobs resume {job_id}` continues without {_names(failed)}")
    return lines


def _why_nothing_was_updated(job: ListedJob) -> list[str]:
    """Returns lines that explain why an image update changed nothing. Each names one reason and the hosts that gave it."""
    hosts_by_reason: dict[str, list[JobHost]] = {}
    for host in job.hosts:
        reason = clean(host.reason)
        if reason.startswith(NOTHING_UPDATED):
            hosts_by_reason.setdefault(reason, []).append(host)
    return [f"  {_names(hosts)}: {reason}" for reason, hosts in hosts_by_reason.items()]


def _names(hosts: Iterable[JobHost]) -> str:
    return ", ".join(clean(host.node) for host in hosts)


def cancel_warnings(job: ListedJob, mesh_option: str = "") -> list[str]:
    """Returns warnings about the effects of a failed job that cancelling it doesn't undo."""
    lines = [
        f"{host.node} is not resumed automatically; once it is healthy: `qd resume {host.node}{mesh_option}`"
        for host in job.hosts
        if host.failed and host.drained
    ]
    if job.state == "failed" and any(host.packages for host in job.hosts):
        lines.append(
            "the next patch or window installs the same packages on the other hosts, unless you hold them there"
        )
    if job.state == "failed" and not job.recovered_by and any(host.images for host in job.hosts):
        lines.append("the next window may install the same images on other hosts, unless you roll them back")
    return lines
