"""Exponential backoff: a delay that doubles after each attempt, up to a maximum. Pure."""

_DOUBLINGS_MAX = 64
"""Limit of the exponent, which would overflow a float after about 1,000 attempts."""


class Backoff[Delay: (int, float)]:
    """A sequence of delays that starts at `initial` and doubles up to `maximum`, in any unit.

    An instance has no state, so it can be a module constant. The caller stores the current delay and adds any jitter.
    """

    __slots__ = ("initial", "maximum")

    def __init__(self, initial: Delay, maximum: Delay) -> None:
        self.initial: Delay = initial
        self.maximum: Delay = maximum

    def next_delay(self, previous: Delay) -> Delay:
        """Returns the delay that follows `previous`. Pass 0 to get the first delay."""
        delay = 2 * previous if previous else self.initial
        return min(delay, self.maximum)

    def nth_delay(self, index: int) -> Delay:
        """Returns the delay at a position in the sequence, counting from 0."""
        factor = 1 << min(index, _DOUBLINGS_MAX)
        return min(self.initial * factor, self.maximum)
