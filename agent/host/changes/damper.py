"""Limit for subjects that change again and again, so that they don't fill the node's journal. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import msgspec

from agent.host.changes.change import Change

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
SINGLE_PER_DAY = 20
"""Changes of one subject that are listed at once on one day. Later ones are one change an hour."""
SUBJECTS_MAX = 10_000


class Damper:
    """Passes changes on, and holds back those of subjects that change too often."""

    def __init__(self) -> None:
        self._day = self._hour = -1
        self._counts = Counter[tuple[str, str]]()
        self._held: dict[tuple[str, str], Change] = {}

    def is_due(self, now_ms: int) -> bool:
        """Returns True if `take` would return changes that were held back."""
        return bool(self._held) and self._hour != now_ms // HOUR_MS

    def take(self, changes: Iterable[Change], now_ms: int) -> list[Change]:
        """Returns the changes to list now: new ones, and at the begin of an hour those that were held back."""
        passed: list[Change] = []
        if self._hour != now_ms // HOUR_MS:
            self._hour = now_ms // HOUR_MS
            passed, self._held = list(self._held.values()), {}
        if self._day != now_ms // DAY_MS or len(self._counts) > SUBJECTS_MAX:
            self._day = now_ms // DAY_MS
            self._counts.clear()
        for change in changes:
            key = (change.kind, change.subject)
            self._counts[key] += 1
            if self._counts[key] <= SINGLE_PER_DAY:
                passed.append(change)
            elif (first := self._held.get(key)) is None:
                self._held[key] = change
            else:
                self._held[key] = msgspec.structs.replace(change, before=first.before)
        return passed
