"""Backoff of daemons that crashed: each restart is delayed longer, and much longer in a crash loop.

The delay doubles from 0.5 s to 60 s. Five crashes within a minute are a crash loop: the next start is delayed by 300 s,
and the doubling begins again. When a run of a minute or longer ends, the crashes before it are forgotten. A crash never
shortens an active backoff. If a disk was full at the last crash, the backoff and its history end as soon as that
disk has room.
"""

from collections import deque
from collections.abc import Iterable

import msgspec

from agent.programs.reconciler.tuning import EngineConfig
from discovery.backoff import Backoff


class CrashBackoff(msgspec.Struct):
    """The delay before a crashed daemon is restarted, and the recent crashes that determine it.

    `until_ms` is the earliest time for the restart on the engine's clock, or None if the daemon may start now.
    """

    until_ms: int | None = None
    looping: bool = False
    delay_ms: int = 0
    """Latest delay; 0 if the next crash is a first one."""
    crashes: deque[int] = msgspec.field(default_factory=deque)
    """Loop times of the crashes within the window, oldest first."""
    full_disk: str = ""
    """Folder on a disk that was full at the last crash; empty if none was."""

    def record_end(self, run_ms: int | None, config: EngineConfig) -> None:
        """Records that a daemon has exited, whether or not it crashed. `run_ms` is how long it ran, or None if unknown."""
        if run_ms is not None and run_ms >= config.stable_run_ms:
            self.crashes.clear()
            self.delay_ms = 0

    def record_crash(self, now_ms: int, config: EngineConfig) -> None:
        """Counts a crash and starts the backoff."""
        crashes = self.crashes
        crashes.append(now_ms)
        while crashes[0] < now_ms - config.crash_window_ms or len(crashes) > config.crash_loop_crashes:
            crashes.popleft()
        if len(crashes) >= config.crash_loop_crashes:
            self.looping = True
            self.delay_ms = 0
            self._extend(now_ms + config.crash_loop_ms)
            return
        backoff = Backoff(config.backoff_initial_ms, config.backoff_max_ms)
        self.delay_ms = backoff.next_delay(self.delay_ms)
        self._extend(now_ms + self.delay_ms)

    def restore(
        self,
        until_ms: int | None,
        looping: bool,
        delay_ms: int,
        crashes_ms: Iterable[int],
        now_ms: int,
        config: EngineConfig,
    ) -> None:
        """Restores the backoff that the previous agent process saved.

        In case the clock was set back, the delay is capped at its maximum, and crash times are capped at `now_ms`.
        """
        crashes = sorted([*self.crashes, *(min(at_ms, now_ms) for at_ms in crashes_ms)])
        self.crashes = deque(crashes[-config.crash_loop_crashes :])
        self.delay_ms = min(max(self.delay_ms, delay_ms), config.backoff_max_ms)
        if until_ms is not None and until_ms > now_ms:
            longest_ms = config.crash_loop_ms if looping else config.backoff_max_ms
            self.looping = self.looping or looping
            self._extend(min(until_ms, now_ms + longest_ms))

    def _extend(self, until_ms: int) -> None:
        self.until_ms = until_ms if self.until_ms is None else max(self.until_ms, until_ms)

    def expire(self, now_ms: int) -> bool:
        """Clears the backoff if `now_ms` has reached `until_ms`. Returns True if this call cleared it."""
        if self.until_ms is None or now_ms < self.until_ms:
            return False
        self.until_ms = None
        self.looping = False
        return True

    def may_start(self, now_ms: int) -> bool:
        """Returns True if the daemon may start now."""
        return self.until_ms is None or now_ms >= self.until_ms
