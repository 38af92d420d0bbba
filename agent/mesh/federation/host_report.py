"""Computes a mesh's `HostReport`: its host counts, and how long it may be offline as planned. Pure.

The report is part of the summary that the mesh publishes. When the summaries stop, other meshes use the last report to
distinguish planned downtime from an outage.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from agent.chain.admin.admin_state import Planned
from agent.core.planned_work import is_planned
from discovery.directory import MeshEntry
from discovery.lifecycle import State
from discovery.member import Member, Record
from discovery.summary import GRACE_MAX_S, HostReport

EMPTY_REPORT = HostReport(running=0, total=0, grace_s=0, by_host=False)
"""The report of a console or workstation that hasn't contacted any host yet. Other meshes ignore it."""


def seconds_until(at_ms: int | None, now_ms: int) -> int | None:
    """Returns the seconds until a deadline, clamped to the range from 0 to GRACE_MAX_S. Returns None for no deadline."""
    if at_ms is None:
        return None
    return min(GRACE_MAX_S, max(0, round((at_ms - now_ms) / 1000)))


def shortest_grace_s(periods: Iterable[int | None]) -> int | None:
    """Returns the shortest of the hosts' grace periods, where None means unlimited."""
    return min((period for period in periods if period is not None), default=None)


def running_host_grace_s(
    record: Record, planned: Mapping[str, Planned], now_ms: int, *, may_be_stopping: bool
) -> int | None:
    """Returns how many seconds a running host may go offline without causing an outage; None for no limit.

    The result is normally 0. A drain or maintenance in `planned` extends it to the scheduled end.

    `may_be_stopping` is True if the node that publishes the mesh's summary is shutting down. If the summaries then
    stop, this host is assumed to have been shut down too, so it gets its `back_within` time to return.
    """
    if record.back_within_s == 0:
        return None  # The host may be suspended at any time.
    grace_s = 0
    if may_be_stopping:
        if not record.back_within_s:
            return None
        grace_s = record.back_within_s
    if not is_planned(record, record.state):
        return grace_s
    for work in planned.keys() & {"drain", "maintenance"}:
        remaining_s = seconds_until(planned[work].as_of(now_ms).until_ms, now_ms)
        if remaining_s is None:
            return None
        grace_s = max(grace_s, remaining_s)
    return grace_s


def infer_report(listing: MeshEntry, backbone_members: Iterable[Member]) -> HostReport:
    """Estimates the host counts of a mesh that runs a version before 0.6.0, and so sends no `HostReport`.

    Such a mesh only counts all its nodes. The nodes known not to be hosts, such as consoles, are subtracted.
    """
    summary = listing.summary
    non_hosts = {member.id for member in listing.members.values() if not member.record.is_host}
    for member in backbone_members:
        record = member.record
        if member.present and record.kind == "console" and record.tags.get("mesh") == summary.mesh:
            non_hosts.add(member.id)
    # Over NATS there are no member records, and only its default name identifies a console.
    if summary.publisher_name.startswith(f"{summary.mesh}.console"):
        non_hosts.add(summary.publisher_id)

    total = max(0, sum(summary.counts.values()) - len(non_hosts))
    absent = summary.counts.get(State.DEAD, 0) + summary.counts.get(State.LEAVING, 0)
    by_host = summary.publisher_id not in non_hosts
    # A host that is shutting down is draining too, but it has given up the lease by then.
    all_drained = by_host and summary.counts.get(State.DRAINING, 0) >= max(1, total)
    return HostReport(
        running=max(int(by_host), total - absent),
        total=max(int(by_host), total),
        grace_s=None if all_drained else 0,
        by_host=by_host,
    )
