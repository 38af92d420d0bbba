"""A token bucket: allows a burst, and after it a lasting rate. The caller passes the time in seconds."""

from __future__ import annotations


class TokenBucket:
    """Begins full, with `burst` tokens."""

    __slots__ = ("_burst", "_filled_at", "tokens")

    def __init__(self, burst: float, now: float) -> None:
        self._burst, self._filled_at = burst, now
        self.tokens = burst
        """Negative if the owner has spent more than there was."""

    def fill(self, per_s: float, now: float) -> None:
        """Adds the tokens of the time since the last call."""
        self.tokens = min(self._burst, self.tokens + (now - self._filled_at) * per_s)
        self._filled_at = now

    def take(self, per_s: float, now: float) -> bool:
        """Takes one token. Returns False if there is none."""
        self.fill(per_s, now)
        if self.tokens < 1:
            return False
        self.tokens -= 1
        return True
