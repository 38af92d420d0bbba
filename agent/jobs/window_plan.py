"""Plans the job of a scheduled `[[patch]]` entry, and validates such a job against its entry. Does no I/O.

A host, not an operator, writes the job to the replicated log. The job's id is derived from the entry's name and the
scheduled time, so two hosts that write it create only one job. Because the job has no operator's signature, each host
checks it against the signed spec before running it.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from agent.chain.admin.admin_rules import JOBS_MAX
from agent.chain.admin.admin_state import Job
from agent.jobs.job_state import Progress, stopped_by
from agent.protocol.lists.jobs import WINDOW_CLOSED
from agent.protocol.ops.job_args import HOSTS_MAX, SHORT_CHARS, ImageArgs, JobArgs, PatchArgs, Window
from agent.protocol.ops.job_batches import batch_size, plan_batches, tag_key
from agent.spec.patch_entries import selects, settle_ms, window_ms
from agent.spec.schedule import last_time
from agent.spec.spec_file import PatchSpec
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.member import Record

CLOCK_SKEW_MS = 120_000
"""Time by which a host's clock may be behind that of the host which began the window."""
OUT_OF_SERVICE = ("away", "in maintenance", "drained")


class KnownHost(NamedTuple):
    """A node of the mesh, as seen by the host that plans a patch window."""

    record: Record
    is_present: bool
    has_left: bool = False
    """True if the node left the mesh gracefully, so it can't be running on the other side of a network partition."""


def open_since(entry: PatchSpec, now_ms: int) -> int | None:
    """Returns the start time of the `[[patch]]` entry's currently open window, or None if no window is open."""
    start_ms = last_time(entry.schedule, entry.timezone, now_ms)
    return start_ms if start_ms is not None and now_ms < start_ms + window_ms(entry) else None


def missed_start(entry: PatchSpec, since_ms: int, jobs: Collection[Job], now_ms: int) -> int | None:
    """Returns the start time of the entry's most recently closed patch window if that window has no job, else None.
    Windows before `since_ms`, when the entry took effect, are ignored."""
    start_ms = last_time(entry.schedule, entry.timezone, now_ms - window_ms(entry))
    if len(jobs) >= JOBS_MAX:  # the list is full, so the job of an older window may have been dropped
        since_ms = max(since_ms, min(job.at_ms for job in jobs))
    if start_ms is None or start_ms < since_ms:
        return None
    starts = (job.window.start_ms for job in jobs if job.window and job.window.name == entry.name)
    return None if any(0 <= at_ms - start_ms < window_ms(entry) for at_ms in starts) else start_ms


def plan_missed(
    entry: PatchSpec, start_ms: int, nodes: Sequence[KnownHost], why: str, writer: str
) -> tuple[Window, JobArgs]:
    """Returns the placeholder job that records a missed patch window, with `why` as the reason.

    Every job must list a host, so the placeholder lists `writer`, the host that records it. Its deadline has already
    passed, so it never runs.
    """
    wanted = sorted(
        (node for node in nodes if selects(entry, node.record)), key=lambda node: node.record.name
    )
    left_out = {node.record.name: why_left_out(node) or WINDOW_CLOSED for node in wanted[:HOSTS_MAX]}
    args = replace(_job_args(entry, start_ms, [[writer]], []), until_ms=start_ms)
    return Window(entry.name, start_ms, left_out, why[:SHORT_CHARS]), args


def has_quorum(nodes: Iterable[KnownHost]) -> bool:
    """Returns True if a majority of the hosts is reachable, so that no other partition can plan the same patch
    window."""
    hosts = [node for node in nodes if node.record.is_host and not node.has_left]
    return 2 * sum(host.is_present for host in hosts) > len(hosts)


def blocks_windows(job: Job, progress: Progress, nodes: Iterable[KnownHost]) -> bool:
    """Returns True if a failed job must block later patch windows, which could repeat the damage on more hosts.

    A scheduled job always blocks. A manual job blocks if it installed packages or images. A manual `qd patch` also
    blocks while one of its failed hosts is out of service.
    """
    has_installed = any(
        step.packages or (step.images and step.images.services) for step in progress.steps.values()
    )
    if job.window is not None or has_installed:
        return True
    out = {id_text(node.record.id) for node in nodes if why_left_out(node) in OUT_OF_SERVICE}
    return job.args.patch is not None and not out.isdisjoint(stopped_by(job, progress))


def why_left_out(host: KnownHost) -> str | None:
    """Returns why a patch window must skip a host, or None."""
    record = host.record
    if record.is_read_only:
        return "read-only"
    if not host.is_present:
        return "away"
    if record.maintenance != "active":
        return "in maintenance"
    if record.state is State.DRAINING:
        return "drained"
    if record.max_role != "admin":
        return f"max_role {record.max_role}"
    return None


def plan_window(
    entry: PatchSpec, start_ms: int, nodes: Sequence[KnownHost], first: Collection[str] = ()
) -> tuple[Window, JobArgs] | None:
    """Plans the job of a patch window; None if no host can be patched. The host ids in `first` are patched first."""
    wanted = [node for node in nodes if selects(entry, node.record)]
    wanted.sort(key=lambda node: (id_text(node.record.id) not in first, node.record.name, node.record.id))
    taken, reasons = _choose_hosts(wanted)
    if not taken:
        return None
    size = _batch_size(entry, len(taken))
    group_of = (lambda host: _group(entry, taken[host])) if entry.apart else None
    batches = plan_batches(list(taken), size, group_of)
    present = (id_text(node.record.id) for node in nodes if node.is_present and node.record.is_host)
    others = [host for host in present if host not in taken][: 2 * HOSTS_MAX]
    left_out = {n.record.name: reasons[n.record.id] for n in wanted if n.record.id in reasons}
    window = Window(entry.name, start_ms, dict(list(left_out.items())[:HOSTS_MAX]))
    return window, _job_args(entry, start_ms, batches, others)


def _choose_hosts(nodes: Sequence[KnownHost]) -> tuple[dict[str, Record], dict[int, str]]:
    """Chooses one patchable node per machine. Returns the chosen nodes, and the reasons for skipped nodes, both by id."""
    reasons: dict[int, str] = {}
    out_of_service: dict[bytes, str] = {}
    for node in nodes:
        reason = why_left_out(node)
        if reason is None:
            continue
        reasons[node.record.id] = reason
        if node.is_present and node.record.host and reason in ("drained", "in maintenance"):
            out_of_service[node.record.host] = reason

    machines: dict[bytes | int, Record] = {}
    for node in nodes:
        record = node.record
        if record.id in reasons:
            continue
        # Several agents can share a machine (`record.host`). A drain or maintenance applies to the whole machine.
        if record.host in out_of_service:
            reasons[record.id] = out_of_service[record.host]
        elif len(machines) >= HOSTS_MAX:
            reasons[record.id] = f"over {HOSTS_MAX} hosts"
        else:
            machines.setdefault(record.host or record.id, record)
    return {id_text(record.id): record for record in machines.values()}, reasons


def _batch_size(entry: PatchSpec, host_count: int) -> int:
    # A host must pass with an image before the next host can get the same digest.
    return 1 if entry.images else batch_size(str(entry.batch), host_count)


def _group(entry: PatchSpec, record: Record) -> str:
    """Returns a host's value of the entry's `apart` tag. Hosts with the same value must not share a batch."""
    return record.tags.get(tag_key(entry.apart or ""), "")


def _job_args(entry: PatchSpec, start_ms: int, batches: list[list[str]], others: list[str]) -> JobArgs:
    return JobArgs(
        batches=batches,
        others=others,
        patch=PatchArgs(security=entry.security) if entry.packages else None,
        images=ImageArgs(list(entry.images)) if entry.images else None,
        drain=entry.packages,
        reboot=entry.reboot if entry.packages else "never",
        settle_ms=settle_ms(entry),
        until_ms=start_ms + window_ms(entry),
    )


def spec_violation(
    entries: Iterable[PatchSpec],
    window: Window,
    args: JobArgs,
    me: Record,
    others: Mapping[str, Record],
    now_ms: int,
    *,
    is_resumed: bool = False,
) -> str | None:
    """Returns why the spec doesn't allow a scheduled patch job on this host (`me`), or None if the job is allowed.
    A job that an operator has resumed may run outside the schedule."""
    entry = next((each for each in entries if each.name == window.name), None)
    if entry is None:
        return f"the spec has no [[patch]] {window.name}"
    start_ms = window.start_ms
    is_scheduled = (
        start_ms <= now_ms + CLOCK_SKEW_MS and last_time(entry.schedule, entry.timezone, start_ms) == start_ms
    )
    if not is_scheduled and not is_resumed:
        return f"by its clock, [[patch]] {entry.name} is not scheduled for this time"
    if not selects(entry, me):
        return f"`on` of [[patch]] {entry.name} does not select it"
    expected = _job_args(entry, start_ms, args.batches, args.others)
    if is_resumed:
        expected = replace(expected, until_ms=args.until_ms)
    if not _is_batch_allowed(entry, args, me, others) or args != expected:
        return f"the job doesn't match [[patch]] {entry.name} in the active spec"
    return None


def _is_batch_allowed(entry: PatchSpec, args: JobArgs, me: Record, others: Mapping[str, Record]) -> bool:
    """Returns True if a `[[patch]]` entry allows this host (`me`) to be patched along with the rest of its batch.

    The batch must not exceed `entry.batch`, and no other host in it may have this host's value of the tag that
    `entry.apart` names.
    """
    my_id = id_text(me.id)
    batch = next((each for each in args.batches if my_id in each), [])
    beside = [others[host] for host in batch if host != my_id and host in others]
    is_apart = entry.apart is None or all(_group(entry, other) != _group(entry, me) for other in beside)
    hosts = sum(selects(entry, record) for record in {**others, my_id: me}.values())
    is_small = len(batch) <= _batch_size(entry, hosts)
    return is_apart and is_small
