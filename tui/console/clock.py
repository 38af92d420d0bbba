"""The console's clocks."""

import time


class Clock:
    """Monotonic time for ages, and the connected agent's wall-clock time for timestamps."""

    def __init__(self) -> None:
        self._agent_offset_ms = 0.0

    def now(self) -> float:
        """Returns monotonic seconds. Every age on the screen is measured with this clock."""
        return time.monotonic()

    def wall_ms(self) -> float:
        """Returns the wall-clock time of the connected agent."""
        return time.time() * 1000 + self._agent_offset_ms

    def synchronize(self, agent_time_ms: float) -> None:
        self._agent_offset_ms = agent_time_ms - time.time() * 1000
