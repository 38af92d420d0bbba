"""Counts recent suspicions that proved wrong. Several of them show that the pool is overloaded.

Every member verifies and passes on each accusation, its retraction and its refutation. On shared processors that work
delays other responses, which causes more accusations. Round trips don't show this in time, because a member measures
few of them, and most stay short. But all members see the same suspicions end, so they can all slow down together.
"""

from collections.abc import Iterable

from discovery.bounded_dict import BoundedDict

WINDOW_S = 20.0
_COUNT_MAX = 16


class FalseSuspicions:
    """Tracks the members that were wrongly suspected of failure within the last `WINDOW_S`, and who suspected them."""

    def __init__(self) -> None:
        self._suspects = BoundedDict[int, float](_COUNT_MAX)
        self._accusers = BoundedDict[int, float](_COUNT_MAX)

    def add(self, suspect: int, accusers: Iterable[int], now: float) -> None:
        """Records that a suspect has proved to be alive."""
        self._suspects[suspect] = now
        for accuser in accusers:
            self._accusers[accuser] = now

    def count(self, now: float) -> int:
        """Returns the number of members that were recently suspected in error, as a measure of overload.

        The result is capped at the number of distinct members that raised the suspicions. One faulty member therefore
        counts only once, whether it freezes repeatedly or suspects all others.
        """
        for times in (self._suspects, self._accusers):
            times.drop_oldest_while(lambda at: at < now - WINDOW_S)
        return min(len(self._suspects), len(self._accusers))
