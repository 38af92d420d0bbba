"""Handles timestamps that a wrong clock or a program may have set to any value. Pure."""

from typing import NamedTuple

LATEST_MS = 253_402_128_000_000
"""The latest accepted Unix time: two days before the year 10000, so `datetime` handles it in any time zone."""
_DIGITS_MAX = 30
STEP_MIN_MS = 30_000
"""Smallest difference between two clocks that counts. It allows for a response that takes 10 s."""


class ClockStep(NamedTuple):
    """A jump of the agent's clock by `by_ms`, at the time `at_ms`. Timestamps recorded since `since_ms` need correcting."""

    by_ms: int
    since_ms: int
    at_ms: int

    def moved(self, ms: int) -> int:
        """Converts a timestamp from before the clock jump to the new time, so that its age stays the same."""
        is_affected = self.since_ms <= ms <= self.at_ms + STEP_MIN_MS
        return max(0, ms + self.by_ms) if ms and is_affected else ms


def host_time_ms(value: object, per_second: int) -> int | None:
    """Converts a Unix time, given as an integer or a string of digits, to milliseconds.

    `per_second` is the number of input units in a second. Returns None for other input, and for a time before 1970 or
    after 9999.
    """
    if isinstance(value, (str, bytes)) and value.isascii() and value.isdigit() and len(value) <= _DIGITS_MAX:
        value = int(value)
    if not isinstance(value, int):
        return None
    at_ms = value * 1000 // per_second
    return at_ms if 0 <= at_ms <= LATEST_MS else None
