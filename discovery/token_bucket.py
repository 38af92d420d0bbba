"""A token bucket, which allows a burst and then a sustained rate. The caller passes the time in seconds."""


class TokenBucket:
    """A rate limiter that holds up to `burst` tokens, and starts full."""

    __slots__ = ("_burst", "_filled_at", "tokens")

    def __init__(self, burst: float, now: float) -> None:
        self._burst = burst
        self._filled_at = now
        self.tokens = burst
        """Number of available tokens. It is negative if the caller has overdrawn the bucket."""

    def fill(self, per_s: float, now: float) -> None:
        """Adds the tokens that have accrued since the last call, at `per_s` per second."""
        self.tokens = min(self._burst, self.tokens + (now - self._filled_at) * per_s)
        self._filled_at = now

    def take(self, per_s: float, now: float) -> bool:
        """Takes one token. Returns False if there is none."""
        self.fill(per_s, now)
        if self.tokens < 1:
            return False
        self.tokens -= 1
        return True
