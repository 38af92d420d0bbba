"""Plan of a job: which hosts work at the same time, and in which order. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from agent.core.formatting import finite_number
from agent.core.lists.jobs import JobHost, ListedJob, is_busy, stage_text
from agent.core.lists.nodes import ListedNode
from agent.core.safe_text import clean
from discovery.wording import counted

ENDED = ("done", "failed", "cancelled")
"""States of a job that begins no further host by itself."""

JOB_MS = 3 * 24 * 3_600_000
"""Time after its start in which a job begins hosts."""


class Rolling(msgspec.Struct, frozen=True):
    """Options of a job."""

    batch: str = "1"
    apart: str | None = None
    drain: bool = False
    reboot: str = "never"
    settle_ms: int | None = None


def job_fields(
    fields: Mapping[str, object],
    options: Rolling,
    batches: Sequence[Sequence[str]],
    nodes: Iterable[ListedNode],
    wall_ms: float,
) -> dict[str, object]:
    """Returns the arguments of the op that starts a job. `fields`: its command, or `patch`. `nodes`: those of its mesh."""
    hosts = {host for batch in batches for host in batch}
    return {
        **fields,
        "batches": batches,
        "others": [row.id for row in nodes if _counts(row) and row.id not in hosts],
        "drain": options.drain,
        "reboot": options.reboot,
        "until_ms": int(wall_ms) + JOB_MS,
    }


def _counts(row: ListedNode) -> bool:
    """Returns True for a running node that is expected to stay: no console, and no workstation."""
    return row.state not in ("dead", "leaving", None) and row.kind != "console" and not row.workstation


def plan_text(
    fields: Mapping[str, Any], options: Rolling, batches: Sequence[Sequence[str]], names: Mapping[str, str]
) -> str:
    """Describes a job for the person who confirms it."""
    steps = ["drain"] if options.drain else []
    if "patch" in fields:
        steps = ["download", *steps, "install security fixes" if fields["patch"]["security"] else "upgrade"]
    if fields.get("argv"):
        steps.append(shlex.join(fields["argv"]))
    if options.reboot != "never":
        steps.append("reboot" if options.reboot == "always" else "reboot if the system needs it")
    order = ", then ".join(" and ".join(names[host] for host in batch) for batch in batches[:8])
    more = f", and {len(batches) - 8} more" if len(batches) > 8 else ""
    return f"each: {', '.join(steps)}; in this order: {order}{more}"


def has_ended(job: ListedJob) -> bool:
    """Returns True if no host of the job is at work, and none will begin."""
    return job.state in ENDED and not any(map(is_busy, job.hosts))


def host_text(host: JobHost) -> str:
    """Describes what a host does or how it ended."""
    stage = clean(host.get("stage"))
    reason = clean(host.get("reason"))
    text = stage_text(host)
    facts = [reason] if reason else []
    if stage == "done" and host.get("rebooted"):
        facts.insert(0, "rebooted")
    if stage == "done" and (upgraded := finite_number(host.get("upgraded"))):
        facts.insert(0, counted(round(upgraded), "package"))
    if stage == "done" and (took_ms := finite_number(host.get("took_ms"))) is not None:
        facts.append(f"{took_ms / 1000:.0f} s")
    return f"{text}: {', '.join(facts)}" if facts and stage == "failed" else ", ".join([text, *facts])


def state_text(job: ListedJob) -> str:
    """Returns the state of a job, with the reason if there is one. That of an operator names the state itself."""
    state = clean(job.state)
    reason = clean(job.reason)
    if not reason:
        return state
    by_operator = state == "cancelled" or (state == "paused" and not job.no_majority)
    return reason if by_operator else f"{state}: {reason}"


def summary(job: ListedJob, *, failures: bool = True) -> list[str]:
    """Returns lines that say how a job ended, with `failures` why each host failed, and how to go on from there."""
    hosts = job.hosts
    job_id = clean(job.id)
    done = _names(host for host in hosts if host.get("stage") == "done")
    failed = [host for host in hosts if host.get("stage") == "failed"]
    left = _names(host for host in hosts if host.get("stage") is None)
    state = clean(job.state)
    lines = [f"job {job_id} {state if failed and state != 'done' else state_text(job)}"]
    lines += [f"  {clean(host.get('node'))} {host_text(host)}" for host in failed if failures]
    if done and (failed or left):
        lines.append(f"  done: {done}")
    if left:
        lines.append(f"  not started: {left}")
    if failed and state != "cancelled":
        lines.append(f"  `qd jobs resume {job_id} --retry` tries {_names(failed)} again")
    if left and state == "failed" and failed:
        lines.append(f"  `qd jobs resume {job_id}` continues without {_names(failed)}")
    return lines


def _names(hosts: Iterable[JobHost]) -> str:
    return ", ".join(clean(host.get("node")) for host in hosts)


def left_by_cancel(job: ListedJob, mesh_option: str = "") -> list[str]:
    """Says what the cancellation of a failed job doesn't repair."""
    lines = [
        f"{host['node']} is not resumed automatically; once it is healthy: `qd resume {host['node']}{mesh_option}`"
        for host in job.hosts
        if host.get("failed") and host.get("drained")
    ]
    if job.state == "failed" and any(host.get("packages") for host in job.hosts):
        lines.append(
            "the next patch or window installs the same packages on the other hosts, unless you hold them there"
        )
    return lines
