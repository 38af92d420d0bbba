"""Decides which state changes of a check are dropped when histories are merged after a partition. No I/O.

An aggregator has a quorum while it sees more than half of the hosts. A change that was recorded without a quorum is
dropped if another aggregator had a quorum at that time. If none had, the change is the only evidence, and stays.
"""

from collections.abc import Iterable, Sequence
from itertools import zip_longest

import msgspec

from agent.checks.reports import UnixMs
from agent.protocol.lists.checks import DOWN, UP, StateChange
from discovery.time_units import MINUTE_MS

PERIODS_MAX = 8
MINORITY_CHANGES_MAX = 60
ADJACENT_MS = 10_000
"""Largest gap between two periods that are stored as one. Covers an aggregator's wait for reports."""
LAG_MS = MINUTE_MS
"""Time by which a period that continues may seem to have ended, because of delays and differences between clocks."""


class QuorumLog(msgspec.Struct, frozen=True, omit_defaults=True):
    """Records which parts of a check's history were observed with a quorum. Times are Unix times."""

    periods: tuple[tuple[UnixMs, UnixMs], ...] = ()
    """Start and end of the latest periods in which an aggregator with a quorum knew the check's state."""
    minority_changes: tuple[UnixMs, ...] = ()
    """Times of the changes that were recorded without a quorum. Dropped changes stay listed, because another
    aggregator's history may still have them."""

    def extended(
        self, periods: Iterable[tuple[int, int]] = (), minority_changes: Iterable[int] = ()
    ) -> QuorumLog:
        """Returns a copy with further entries. The oldest entries are removed if there are too many."""
        changes = sorted({*self.minority_changes, *minority_changes})
        joined: list[tuple[int, int]] = []
        for start_ms, end_ms in sorted([*self.periods, *periods]):
            if joined and _may_bridge(joined[-1][1], start_ms, changes):
                earlier_start_ms, earlier_end_ms = joined.pop()
                joined.append((earlier_start_ms, max(earlier_end_ms, end_ms)))
            else:
                joined.append((start_ms, end_ms))
        return QuorumLog(tuple(joined[-PERIODS_MAX:]), tuple(changes[-MINORITY_CHANGES_MAX:]))

    def merge_changes(self, lists: Sequence[Sequence[StateChange]], now_ms: int) -> list[StateChange]:
        """Merges the state changes of several aggregators. If two recorded the same change, the earlier time wins."""
        overruled = {change for changes in lists for change in self._overruled(changes, now_ms)}
        all_changes = (change for changes in lists for change in changes)
        merged: list[StateChange] = []
        is_down_for_quorum = False
        for change in sorted(all_changes, key=lambda each: (each.at_ms, each.state)):
            if change.at_ms not in self.minority_changes:
                is_down_for_quorum = change.state == DOWN
            # A recovery that the quorum doesn't contradict may end an outage from before there was a quorum.
            if change in overruled and (change.state != UP or is_down_for_quorum):
                continue
            if not merged or merged[-1].state != change.state:
                merged.append(change)
        return merged

    def _overruled(self, changes: Sequence[StateChange], now_ms: int) -> Iterable[StateChange]:
        """Yields the state changes that an aggregator recorded without a quorum, and that should be discarded.

        A change is discarded if another aggregator had a quorum for as long as the resulting state lasted.
        """
        for change, following in zip_longest(changes, changes[1:]):
            if change.at_ms not in self.minority_changes:
                continue
            until_ms = now_ms if following is None else following.at_ms
            if any(start <= change.at_ms < end and until_ms <= end + LAG_MS for start, end in self.periods):
                yield change


def _may_bridge(from_ms: int, until_ms: int, minority_changes: Iterable[int]) -> bool:
    """Returns True if two periods with a quorum may be merged across the gap from `from_ms` to `until_ms`."""
    # A change in the gap may be the only record of a real outage, which the joined period would overrule.
    has_change = any(from_ms <= at_ms <= until_ms for at_ms in minority_changes)
    return until_ms <= from_ms or (until_ms - from_ms <= ADJACENT_MS and not has_change)
