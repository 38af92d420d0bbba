"""Tracks when the console was last used, so that problems since then can be marked as new."""

import contextlib
import logging
import os
import time
from collections.abc import Callable
from pathlib import Path

from discovery.time_units import MINUTE_MS

logger = logging.getLogger(__name__)

AWAY_MS = 5 * MINUTE_MS
"""After this time without a key press, the user counts as away."""
SAVE_INTERVAL_MS = MINUTE_MS


class LastUsed:
    """Tracks when the user last worked in the console. The time is persisted as a file's modification time."""

    def __init__(self, file: Path | None, now_ms: Callable[[], float] = lambda: time.time() * 1000) -> None:
        self._file = file
        self._now_ms = now_ms
        self._previous_visit_ms: float | None = None
        if file is not None:
            with contextlib.suppress(OSError):
                self._previous_visit_ms = file.stat().st_mtime * 1000
        self._last_key_ms = now_ms()
        self._saved_ms = float("-inf")

    @property
    def ago_ms(self) -> float | None:
        """The time since the user's previous period of activity in the console ended, or None if there was none."""
        if self._previous_visit_ms is None:
            return None
        return max(0.0, self._now_ms() - self._previous_visit_ms)

    def pressed(self) -> None:
        """Records a key press."""
        now = self._now_ms()
        if now - self._last_key_ms > AWAY_MS:
            self._previous_visit_ms = self._last_key_ms
        self._last_key_ms = now
        if now - self._saved_ms > SAVE_INTERVAL_MS:
            self.save()

    def save(self) -> None:
        """Saves the time of the last key press, so that the next console session can read it."""
        self._saved_ms = self._now_ms()
        if self._file is None:
            return
        seconds = self._last_key_ms / 1000
        try:
            self._file.parent.mkdir(parents=True, exist_ok=True)
            self._file.touch()
            os.utime(self._file, (seconds, seconds))
        except OSError as error:
            logger.debug("time of last use not saved: %s", error)
