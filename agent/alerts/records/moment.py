"""The current time as a value, which is passed through the alert pipeline so that its stages never read a clock."""

from typing import NamedTuple

NEVER = float("inf")


class Now(NamedTuple):
    """Holds one moment: `s` by the monotonic clock, for durations, and `ms` as Unix time."""

    s: float
    ms: int

    def monotonic_s(self, unix_ms: float) -> float:
        """Converts a Unix time to the monotonic clock."""
        return self.s + (unix_ms - self.ms) / 1000
