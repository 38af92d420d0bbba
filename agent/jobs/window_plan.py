"""Turns a `[[patch]]` entry into a job, and checks such a job against its entry. Pure.

No operator signs the job of a window: a host writes it on the admin chain. Its id follows from the entry's name and the
scheduled time, so that it counts once if two hosts write it. Each host checks it against the signed spec before its turn.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from agent.chain.admin.admin_rules import JOBS_KEPT
from agent.chain.admin.admin_state import Job
from agent.core.lists.jobs import WINDOW_CLOSED
from agent.core.ops.job_args import HOSTS_MAX, SHORT_CHARS, JobArgs, PatchArgs, Window
from agent.core.ops.job_batches import batch_size, plan_batches, tag_key
from agent.jobs.job_state import Progress, stopped_by
from agent.spec.patch_entries import selects, settle_ms, window_ms
from agent.spec.schedule import last_time
from agent.spec.spec_file import PatchSpec
from discovery import levels
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.member import Record

CLOCK_SKEW_MS = 120_000
"""Time by which a host's clock may be behind that of the host which began the window."""
OUT_OF_SERVICE = ("away", "in maintenance", "drained")


class KnownHost(NamedTuple):
    """A node of the mesh, as the one sees it that begins a window."""

    record: Record
    is_present: bool
    has_left: bool = False
    """True if it is away after a goodbye, so that it can't be on the other side of a broken network."""


def open_since(entry: PatchSpec, now_ms: int) -> int | None:
    """Returns the scheduled time of the window that is open now, or None."""
    start_ms = last_time(entry.schedule, entry.timezone, now_ms)
    return start_ms if start_ms is not None and now_ms < start_ms + window_ms(entry) else None


def missed_start(entry: PatchSpec, since_ms: int, jobs: Collection[Job], now_ms: int) -> int | None:
    """Returns the scheduled time of the entry's last window that has closed, if no job stands for it. `since_ms`: time
    since which the entry is in force."""
    start_ms = last_time(entry.schedule, entry.timezone, now_ms - window_ms(entry))
    if len(jobs) >= JOBS_KEPT:  # its job may have left the list
        since_ms = max(since_ms, min(job.at_ms for job in jobs))
    if start_ms is None or start_ms < since_ms:
        return None
    starts = (job.window.start_ms for job in jobs if job.window and job.window.name == entry.name)
    return None if any(0 <= at_ms - start_ms < window_ms(entry) for at_ms in starts) else start_ms


def plan_missed(
    entry: PatchSpec, start_ms: int, nodes: Sequence[KnownHost], why: str, writer: str
) -> tuple[Window, JobArgs]:
    """Returns the job that stands for a missed window. A job needs a host, so it has the `writer`, and no time for it."""
    wanted = sorted(
        (node for node in nodes if selects(entry, node.record)), key=lambda node: node.record.name
    )
    left_out = {node.record.name: why_left_out(node) or WINDOW_CLOSED for node in wanted[:HOSTS_MAX]}
    args = replace(_job_args(entry, start_ms, [[writer]], []), until_ms=start_ms)
    return Window(entry.name, start_ms, left_out, why[:SHORT_CHARS]), args


def sees_majority(nodes: Iterable[KnownHost]) -> bool:
    """Returns True if no other part of the mesh can believe the same, and plan the window differently."""
    hosts = [node for node in nodes if node.record.is_host and not node.has_left]
    return 2 * sum(host.is_present for host in hosts) > len(hosts)


def holds_windows(job: Job, progress: Progress, nodes: Iterable[KnownHost]) -> bool:
    """Returns True if no window may begin behind this failed job. One of `qd patch` counts if any of its hosts has installed
    something, or while a host with which it stopped is out of service: a window would do the same on the next."""
    if job.window is not None or any(step.packages for step in progress.steps.values()):
        return True
    out = {id_text(node.record.id) for node in nodes if why_left_out(node) in OUT_OF_SERVICE}
    return job.args.patch is not None and not out.isdisjoint(stopped_by(job, progress))


def why_left_out(host: KnownHost) -> str | None:
    """Returns why a host has no turn, or None."""
    record = host.record
    if not host.is_present:
        return "away"
    if record.maintenance != "active":
        return "in maintenance"
    if record.state is State.DRAINING:
        return "drained"
    if record.max_role != "admin":
        return f"max_role {record.max_role}"
    return None if levels.supports(record, levels.PATCHING) else "older version"


def plan_window(
    entry: PatchSpec, start_ms: int, nodes: Sequence[KnownHost], first: Collection[str] = ()
) -> tuple[Window, JobArgs] | None:
    """Returns the job of a window; None while it has no host. `first`: ids of the hosts that go before the others."""
    wanted = [node for node in nodes if selects(entry, node.record)]
    wanted.sort(key=lambda node: (id_text(node.record.id) not in first, node.record.name, node.record.id))
    reasons = {node.record.id: why for node in wanted if (why := why_left_out(node))}
    # A machine is out of service as a whole, whichever of its agents says so.
    resting = {n.record.host: reasons[n.record.id] for n in wanted if n.is_present and n.record.id in reasons}
    resting = {
        machine: why for machine, why in resting.items() if machine and why in ("drained", "in maintenance")
    }
    machines: dict[bytes | int, Record] = {}
    for record in (node.record for node in wanted if node.record.id not in reasons):
        if record.host in resting:
            reasons[record.id] = resting[record.host]
        elif len(machines) >= HOSTS_MAX:
            reasons[record.id] = f"over {HOSTS_MAX} hosts"
        else:
            machines.setdefault(record.host or record.id, record)
    taken = {id_text(record.id): record for record in machines.values()}
    if not taken:
        return None
    size = batch_size(str(entry.batch), len(taken))
    batches = plan_batches(
        list(taken), size, (lambda host: _group(entry, taken[host])) if entry.apart else None
    )
    present = (id_text(node.record.id) for node in nodes if node.is_present and node.record.is_host)
    others = [host for host in present if host not in taken][: 2 * HOSTS_MAX]
    left_out = {n.record.name: reasons[n.record.id] for n in wanted if n.record.id in reasons}
    window = Window(entry.name, start_ms, dict(list(left_out.items())[:HOSTS_MAX]))
    return window, _job_args(entry, start_ms, batches, others)


def _group(entry: PatchSpec, record: Record) -> str:
    return record.tags.get(tag_key(entry.apart or ""), "")


def _job_args(entry: PatchSpec, start_ms: int, batches: list[list[str]], others: list[str]) -> JobArgs:
    return JobArgs(
        batches=batches,
        others=others,
        patch=PatchArgs(security=entry.security),
        drain=True,
        reboot=entry.reboot,
        settle_ms=settle_ms(entry),
        until_ms=start_ms + window_ms(entry),
    )


def why_not_wanted(
    entries: Iterable[PatchSpec],
    window: Window,
    args: JobArgs,
    me: Record,
    others: Mapping[str, Record],
    now_ms: int,
    *,
    is_resumed: bool = False,
) -> str | None:
    """Returns why the spec doesn't allow this host's turn in a job that claims to be a window; None if it does. If an
    operator has resumed the job, that decides its time."""
    entry = next((each for each in entries if each.name == window.name), None)
    if entry is None:
        return f"the spec has no [[patch]] {window.name}"
    start_ms, my_id = window.start_ms, id_text(me.id)
    is_scheduled = (
        start_ms <= now_ms + CLOCK_SKEW_MS and last_time(entry.schedule, entry.timezone, start_ms) == start_ms
    )
    if not is_scheduled and not is_resumed:
        return f"by its clock and the spec, it is not the time of [[patch]] {entry.name}"
    if not selects(entry, me):
        return f"`on` of [[patch]] {entry.name} does not select it"
    batch = next((each for each in args.batches if my_id in each), [])
    beside = [others[host] for host in batch if host != my_id and host in others]
    is_apart = entry.apart is None or all(_group(entry, other) != _group(entry, me) for other in beside)
    hosts = sum(selects(entry, record) for record in {**others, my_id: me}.values())
    is_small = len(batch) <= batch_size(str(entry.batch), hosts)
    wanted = _job_args(entry, start_ms, args.batches, args.others)
    if (
        args != (replace(wanted, until_ms=args.until_ms) if is_resumed else wanted)
        or not is_apart
        or not is_small
    ):
        return f"the job is not what [[patch]] {entry.name} of the spec says now"
    return None
