"""Computes a mesh's `HostReport`: its host counts, and how long it may be offline as planned. Pure.

The report is part of the summary that the mesh publishes. When the summaries stop, other meshes use the last report to
distinguish planned downtime from an outage.
"""

from collections.abc import Iterable, Mapping

from agent.chain.admin.admin_state import Planned
from agent.chain.admin.planned_mutes import mute_left_ms
from agent.protocol.planned_work import is_planned
from discovery.member import Record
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

    The result is normally 0. During a drain or maintenance in `planned`, it lasts until the host's alerts are unmuted.

    `may_be_stopping` is True if the node that publishes the mesh's summary is shutting down. If the summaries then stop,
    this host is assumed to have been shut down too, so it gets its `back_within` time to return.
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
    return max(grace_s, round((mute_left_ms(planned, now_ms) or 0) / 1000))
