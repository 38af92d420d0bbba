"""Says when a file system will be full. Pure.

Growth counts only if it was steady: it is measured over three steps of time, and the slowest is the pace. So one large file
raises no forecast. Short steps find a runaway log, and don't look far ahead. A level that the file system has come back
from in the last week is taken for the work of a job that cleans up after itself.
"""

from __future__ import annotations

from itertools import pairwise
from typing import NamedTuple

import msgspec

from agent.host.disks.space import FULL_FROM

HOUR_S, DAY_S = 3600, 86_400


class Window(NamedTuple):
    """`ahead_s`: how far growth over three steps of `step_s` is trusted."""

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
"""Steps below this length fit into one run of a nightly job."""
SHORT_FROM, SHORT_FROM_ON_FIRST_DAY = 0.6, 0.8
"""Levels from which short steps count. On its first day nobody knows how far the nightly jobs go."""
CLEANED, MARGIN = 0.02, 0.05
"""A fall that counts as a clean-up; and the share by which the next run of the job may be larger."""
PEAK_DAYS = 8

Point = tuple[int, float]
"""A Unix time in seconds, and the used share."""


class Trend(msgspec.Struct, array_like=True):
    """The past of one file system, as far as a forecast needs it."""

    points: list[list[Point]] = []
    """For each window, the ends of its last steps."""
    first_s: int = 0
    highest: float = 0.0
    """The highest level since the last clean-up."""
    peaks: dict[int, float] = {}
    """For each recent day, the highest level that was cleaned up."""

    def add(self, now_s: int, level: float) -> None:
        if len(self.points) != len(WINDOWS) or any(not each or now_s < each[-1][0] for each in self.points):
            self.points, self.first_s = (
                [[(now_s, level)] for _ in WINDOWS],
                now_s,
            )  # new, or the clock was set back
        for window, points in zip(WINDOWS, self.points, strict=True):
            if now_s - points[-1][0] >= window.step_s - 2:
                points[:] = [*points[-STEPS:], (now_s, level)]
        today = now_s // DAY_S
        if self.peaks:
            self.peaks = {day: peak for day, peak in self.peaks.items() if 0 <= today - day < PEAK_DAYS}
        if level < self.highest - CLEANED:
            if self.highest < FULL_FROM:  # else somebody has made room, and the cause may come back
                self.peaks[today] = max(self.highest, self.peaks.get(today, 0.0))
                self.highest = level
            elif level < FULL_FROM:
                self.highest = level
        self.highest = max(self.highest, level)

    def full_in_s(self, now_s: int, level: float) -> float | None:
        """Returns the time until the file system is full; None unless it grows steadily."""
        is_usual = bool(self.peaks) and level <= max(self.peaks.values()) + MARGIN
        short_from = SHORT_FROM if now_s - self.first_s >= DAY_S else SHORT_FROM_ON_FIRST_DAY
        for window, points in zip(WINDOWS, self.points, strict=False):
            if len(points) <= STEPS or (is_usual and window.step_s < DAY_S):
                continue
            if window.step_s < SHORT_S and level < short_from:
                continue
            steps = (*pairwise(points), (points[-2], (now_s, level)))
            pace = min((to - start) / max(1, to_s - start_s) for (start_s, start), (to_s, to) in steps)
            if pace > 0 and (1 - level) / pace <= window.ahead_s:
                return (1 - level) / pace
        return None
