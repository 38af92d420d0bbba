"""Keeps the history of a removed check for 30 days, in case the check is added again. No I/O."""

from agent.checks.history import DAYS, History
from agent.system.clocks.steady_clock import retention
from discovery.time_units import DAY_MS

REMOVED_MAX = 1000


class RemovedChecks:
    def __init__(self) -> None:
        self.histories: dict[str, History] = {}

    def add(self, name: str, history: History, now_ms: int) -> None:
        if history.changes:
            history.removed_ms = history.removed_ms or now_ms
            self.histories[name] = history

    def expire(self, now_ms: int) -> None:
        """Drops the histories that are too old, and the oldest beyond REMOVED_MAX."""
        newest = sorted(self.histories.items(), key=lambda item: item[1].removed_ms)[-REMOVED_MAX:]
        self.histories = {
            name: each for name, each in newest if now_ms < each.removed_ms + retention(DAYS * DAY_MS)
        }
