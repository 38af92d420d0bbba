"""A daemon's watchdog timer, modelled on systemd's `WatchdogSec=`."""

import asyncio
import logging
from collections.abc import Callable

logger = logging.getLogger(__name__)

LATE_S = 0.5
"""A timer that fires later than this shows that the agent itself was blocked: the daemon gets another period."""


class Watchdog:
    """Calls `on_timeout(period_s)` once when `feed` wasn't called for a whole period. Inactive until `start`."""

    def __init__(self, period_s: float | None, on_timeout: Callable[[float], None]) -> None:
        self._period_s = period_s or 0.0
        self._on_timeout = on_timeout
        self._loop = asyncio.get_running_loop()
        self._fed_at = 0.0
        self._active = False
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Activates the watchdog and restarts its countdown. It never fires while its timeout is 0."""
        self._active = True
        self.feed()
        self._set_timer()

    def feed(self) -> None:
        self._fed_at = self._loop.time()

    def set_period(self, period_s: float) -> None:
        """Sets the watchdog's timeout, and restarts the countdown if it is active. 0 disables the watchdog."""
        self._period_s = period_s
        if self._active:
            self.start()

    def stop(self) -> None:
        self._active = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._active and self._period_s:
            self._timer = self._loop.call_at(self._fed_at + self._period_s, self._on_timer)

    def _on_timer(self) -> None:
        late_s = self._loop.time() - self._fed_at - self._period_s
        if 0 <= late_s <= min(LATE_S, self._period_s):
            self.stop()
            self._on_timeout(self._period_s)
            return
        if late_s > 0:
            # The agent was blocked, so the daemon's keep-alive may still be unread.
            logger.debug("watchdog timer fired %.1f s late, starting a new period", late_s)
            self.feed()
        self._set_timer()
