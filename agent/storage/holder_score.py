"""Default scorer: rates each node as a holder from 0 to 1. Pure, and the same on every node with the same view.

    score = 0.4 · free + 0.2 · (1 − load) + 0.2 · proximity + 0.2 · spread

    free       share of its disk that is free, less the copies that it is downloading; unknown: 0.5
    load       the higher of CPU and memory use, as shares of the host; unknown: 0.5
    proximity  1 / (1 + rtt / 50 ms), measured by the node that scores; for itself 1; unknown: 0.5
    spread     1 / (1 + other holders in its zone); a node without a zone shares its zone with no other node

Nodes that are not live, cordoned, draining, avoided, or in or entering maintenance are not eligible and have no
score. The same holds for a workstation, and for a node whose disk has less free space than `least_free` (5 % by
default). A node that already holds a copy and is avoided, a workstation, or has such a disk, scores 0: each reason is
enough to move its copies, whatever its other values.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable

import msgspec

FREE_WEIGHT = 0.4
LOAD_WEIGHT = 0.2
PROXIMITY_WEIGHT = 0.2
SPREAD_WEIGHT = 0.2
HALF_SCORE_RTT_MS = 50.0
"""Round trip time at which `proximity` is 0.5."""
MIN_FREE_SHARE = 0.05
UNKNOWN = 0.5
PENDING_SHARE = 0.01
"""Fraction of a disk that each pending download is assumed to use, because the disk's size is unknown."""


class HolderCandidate(msgspec.Struct, frozen=True):
    """The state and load of a node, as input to replica placement. Usage is from 0 to 1, or None if unknown."""

    id: int
    name: str = ""
    live: bool = True
    cordoned: bool = False
    draining: bool = False
    """True if the node is draining, or in or entering maintenance. Its copies then don't count as replicas."""
    avoided: bool = False
    disk: float | None = None
    """Used share of the disk."""
    cpu: float | None = None
    mem: float | None = None
    rtt_ms: float | None = None
    zone: str = ""
    pending: int = 0
    """Number of copies that the node has accepted and is still downloading."""
    workstation: bool = False
    """True for an operator's own machine. It is often off, so it gets no new copies and existing ones are moved away."""
    least_free: float = MIN_FREE_SHARE
    """Share of the disk that has to stay free; with less the node counts as full."""


def is_eligible(candidate: HolderCandidate) -> bool:
    """Returns True if the node may take new copies."""
    return _may_hold(candidate) and not _should_shed_copies(candidate)


def _may_hold(candidate: HolderCandidate) -> bool:
    """Returns True if the node is live, and neither cordoned nor draining."""
    return candidate.live and not candidate.cordoned and not candidate.draining


def _should_shed_copies(candidate: HolderCandidate) -> bool:
    """Returns True if copies should move off the node, because it is avoided, a workstation or low on disk space."""
    is_full = candidate.disk is not None and _free_share(candidate) < candidate.least_free
    return candidate.avoided or candidate.workstation or is_full


def score(candidate: HolderCandidate, me: int, zones_of_holders: Counter[str]) -> float:
    """Returns a candidate's score from 0 to 1, weighing free space, load, proximity and spread across zones.

    `zones_of_holders` counts the holders in each zone, excluding the candidate.
    """
    usages = [
        usage for usage in (candidate.cpu, candidate.mem) if usage is not None and not math.isnan(usage)
    ]
    load = max(usages, default=UNKNOWN)
    if candidate.id == me:
        proximity = 1.0
    elif candidate.rtt_ms is None or not math.isfinite(candidate.rtt_ms):
        proximity = UNKNOWN
    else:
        proximity = 1 / (1 + max(0.0, candidate.rtt_ms) / HALF_SCORE_RTT_MS)

    spread = 1.0 if not candidate.zone else 1 / (1 + max(0, zones_of_holders[candidate.zone]))
    total = (
        FREE_WEIGHT * _free_share(candidate)
        + LOAD_WEIGHT * (1 - _clamp(load))
        + PROXIMITY_WEIGHT * proximity
        + SPREAD_WEIGHT * spread
    )
    return _clamp(total)


def scores(candidates: Iterable[HolderCandidate], holders: Collection[int], me: int) -> dict[int, float]:
    """Rates each usable node from 0 to 1 as a location for a replica, and returns the scores by node id.

    `holders` are the nodes that already have a replica. A node scores lower for each other holder in its zone.
    """
    by_id = {candidate.id: candidate for candidate in candidates}
    zones = Counter(by_id[node].zone for node in holders if node in by_id and by_id[node].zone)
    score_by_node = {}
    for node, candidate in sorted(by_id.items()):
        is_holder = node in holders
        if not _may_hold(candidate):
            continue
        if _should_shed_copies(candidate):
            if is_holder:
                score_by_node[node] = 0.0
            continue
        other_zones = zones.copy()
        if is_holder and candidate.zone:
            other_zones[candidate.zone] -= 1
        score_by_node[node] = score(candidate, me, other_zones)
    return score_by_node


def rank_candidates(
    candidates: Iterable[HolderCandidate], holders: Collection[int], exclude: Collection[int], me: int
) -> list[int]:
    """Returns the ids of the candidates for another copy, best first. The higher id wins a tie."""
    by_node = scores(candidates, holders, me)
    eligible = [node for node in by_node if node not in exclude and node not in holders]
    return sorted(eligible, key=lambda node: (-by_node[node], -node))


def placement_obstacle(candidates: Iterable[HolderCandidate], holders: Collection[int]) -> str | None:
    """Returns why no node can accept another copy, or None if one can."""
    others = [candidate for candidate in candidates if candidate.live and candidate.id not in holders]
    if any(map(is_eligible, others)):
        return None
    if not others:
        return "every running node has a copy" if holders else "no node is running"
    reasons = Counter(_ineligible_reason(candidate) for candidate in others)
    summary = ", ".join(f"{count} {reason}" for reason, count in sorted(reasons.items()))
    return f"no {'other ' if holders else ''}node can take it: {summary}"


def _ineligible_reason(candidate: HolderCandidate) -> str:
    if candidate.draining:
        return "draining or in maintenance"
    if candidate.cordoned or candidate.workstation:
        return "accepting no new copies"
    return "avoided" if candidate.avoided else "low on disk space"


def _free_share(candidate: HolderCandidate) -> float:
    used = UNKNOWN if candidate.disk is None or math.isnan(candidate.disk) else _clamp(candidate.disk)
    return max(0.0, 1 - used - PENDING_SHARE * max(0, candidate.pending))


def _clamp(value: float) -> float:
    return min(1.0, max(0.0, value))
