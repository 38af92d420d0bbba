"""Rate-limits the changes of a frequently changing file or other subject, to keep the journal small. Pure."""

import logging
from collections import Counter
from collections.abc import Iterable

import msgspec

from agent.host.changes.change import Change
from discovery.time_units import DAY_MS, HOUR_MS

logger = logging.getLogger(__name__)


SINGLE_PER_DAY = 20
"""Number of changes per subject and day that are recorded individually. Further changes are merged into one per hour."""
SUBJECTS_MAX = 10_000


class Damper:
    """Rate-limits the changes of a file or other item that changes too often, by merging them into one per hour."""

    def __init__(self) -> None:
        self._day = self._hour = -1
        self._counts = Counter[tuple[str, str]]()
        self._held: dict[tuple[str, str], Change] = {}

    def is_due(self, now_ms: int) -> bool:
        """Returns True if rate-limited changes are waiting and a new hour has begun, so they can be recorded now."""
        return bool(self._held) and self._hour != now_ms // HOUR_MS

    def admit(self, changes: Iterable[Change], now_ms: int) -> list[Change]:
        """Returns the changes to record now: those within the rate limit and, once per hour, those held back."""
        admitted: list[Change] = []
        if self._hour != now_ms // HOUR_MS:
            self._hour = now_ms // HOUR_MS
            admitted = list(self._held.values())
            self._held = {}
        if self._day != now_ms // DAY_MS or len(self._counts) > SUBJECTS_MAX:
            self._day = now_ms // DAY_MS
            self._counts.clear()

        for change in changes:
            key = (change.kind, change.subject)
            self._counts[key] += 1
            if self._counts[key] <= SINGLE_PER_DAY:
                admitted.append(change)
            elif key in self._held:
                self._held[key] = msgspec.structs.replace(change, before=self._held[key].before)
            else:
                logger.debug("holding back a frequent change of kind %s until the next hour", change.kind)
                self._held[key] = change
        return admitted
