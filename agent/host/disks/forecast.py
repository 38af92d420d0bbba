"""Predicts when a file system will be full. Pure.

Only steady growth counts: the rate is the slowest of three consecutive intervals, so a single large file causes no
forecast. Short intervals catch a runaway log, but aren't extrapolated far.

Some tasks, such as nightly backups, use space and then free it. To avoid false alerts, short-term growth is ignored
until usage clearly exceeds the last week's temporary peaks.
"""

from itertools import pairwise
from typing import NamedTuple

import msgspec

from agent.host.disks.space import FULL_FROM
from discovery.time_units import DAY_S, HOUR_S


class Window(NamedTuple):
    """A time scale for forecasts: usage is sampled every `step_s`, and extrapolated by at most `ahead_s`."""

    step_s: int
    ahead_s: int


WINDOWS = (
    Window(40, 1200),
    Window(300, HOUR_S),
    Window(1200, 4 * HOUR_S),
    Window(2 * HOUR_S, 7 * DAY_S),
    Window(DAY_S, 90 * DAY_S),
)
STEPS = 3
SHORT_S = HOUR_S
"""Sampling intervals below this count as short: one run of a nightly job can look like steady growth."""
SHORT_MIN_LEVEL = 0.6
"""Minimum used fraction for a forecast from short intervals."""
SHORT_MIN_LEVEL_FIRST_DAY = 0.8
"""Replaces SHORT_MIN_LEVEL on the first day of monitoring, when the peaks of nightly jobs are still unknown."""
CLEANUP_DROP = 0.02
"""Drop in the used fraction that counts as a clean-up."""
PEAK_MARGIN = 0.05
"""Fraction of the capacity by which usage may exceed a recent peak and still count as usual."""
PEAK_DAYS = 8

type Point = tuple[int, float]
"""A usage sample: (Unix time in seconds, used fraction)."""


class Trend(msgspec.Struct, array_like=True):
    """The usage history of one file system, from which its forecast is computed."""

    points: list[list[Point]] = []
    """The most recent samples for each entry of WINDOWS."""
    first_s: int = 0
    highest: float = 0.0
    """The highest used fraction since the last clean-up."""
    peaks: dict[int, float] = {}
    """The highest used fraction that was followed by a clean-up, by day since the epoch."""

    def add(self, now_s: int, level: float) -> None:
        """Records a usage sample. `level` is the used fraction of the file system.

        Each time scale in WINDOWS keeps its own last few samples. A drop in usage is a clean-up, and the usage before
        it is stored in `peaks`, so that forecasts can ignore routine growth up to that level.
        """
        if len(self.points) != len(WINDOWS) or any(not each or now_s < each[-1][0] for each in self.points):
            # This is the first sample, or the clock was set back.
            self.points = [[(now_s, level)] for _ in WINDOWS]
            self.first_s = now_s
        for window, points in zip(WINDOWS, self.points, strict=True):
            if now_s - points[-1][0] >= window.step_s - 2:  # A sample may be up to 2 s early.
                points[:] = [*points[-STEPS:], (now_s, level)]

        today = now_s // DAY_S
        if self.peaks:
            self.peaks = {day: peak for day, peak in self.peaks.items() if 0 <= today - day < PEAK_DAYS}
        if level < self.highest - CLEANUP_DROP:
            # A drop from a full disk is no routine peak: somebody freed space, and the cause may return.
            if self.highest < FULL_FROM:
                self.peaks[today] = max(self.highest, self.peaks.get(today, 0.0))
                self.highest = level
            elif level < FULL_FROM:
                self.highest = level
        self.highest = max(self.highest, level)

    def full_in_s(self, now_s: int, level: float) -> float | None:
        """Returns the time until the file system is full; None unless it grows steadily."""
        is_usual = bool(self.peaks) and level <= max(self.peaks.values()) + PEAK_MARGIN
        short_min_level = SHORT_MIN_LEVEL if now_s - self.first_s >= DAY_S else SHORT_MIN_LEVEL_FIRST_DAY
        for window, points in zip(WINDOWS, self.points, strict=False):
            if len(points) <= STEPS or (is_usual and window.step_s < DAY_S):
                continue
            if window.step_s < SHORT_S and level < short_min_level:
                continue
            steps = (*pairwise(points), (points[-2], (now_s, level)))
            rate = min((end - start) / max(1, end_s - start_s) for (start_s, start), (end_s, end) in steps)
            if rate > 0 and (1 - level) / rate <= window.ahead_s:
                return (1 - level) / rate
        return None
