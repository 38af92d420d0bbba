"""Tests the deadlines for which notifications wait. Pure."""

from agent.alerts.records.alert_record import FUTURE_MS
from agent.alerts.records.moment import NEVER, Now

MAX_WAIT_MS = 600_000
"""Default for the longest plausible time until a deadline."""


class Deadlines:
    """Compares deadlines with the current time, and remembers the earliest deadline that is still ahead."""

    def __init__(self, now: Now) -> None:
        self.now = now
        self.next_s = NEVER
        """Monotonic time of the earliest future deadline, at which routing must run again."""

    def has_passed(self, deadline_ms: int, max_wait_ms: int = MAX_WAIT_MS) -> bool:
        """Returns True if the deadline has passed. Otherwise schedules a wake-up for the deadline."""
        if deadline_ms <= self.now.ms:
            return True
        if deadline_ms > self.now.ms + max_wait_ms + FUTURE_MS:
            return True  # A wrong clock set this deadline; waiting would hold the notification for too long.
        self.wake_at(deadline_ms)
        return False

    def wake_at(self, at_ms: int) -> None:
        """Schedules another routing pass for a Unix time in the future."""
        self.next_s = min(self.next_s, self.now.monotonic_s(at_ms))
