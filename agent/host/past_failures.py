"""Stores failures of units and containers, so that `qd failures` still lists them after their recovery.

They are stored in the node's journal, and so survive a restart of the agent or the host.
"""

import logging
from collections import Counter
from collections.abc import Iterable, Sequence

import msgspec

from agent.chain.journal.journal import Journal
from agent.host.services.failed_services import ServiceFailure
from agent.system.clocks.steady_clock import retention
from agent.system.runtime.event_log import wall_ms
from discovery.time_units import WEEK_MS

logger = logging.getLogger(__name__)

FACT = "service_failures"
RETENTION_MS = WEEK_MS
FAILURES_MAX = 32
PER_SERVICE_MAX = 8
"""Limit for one service, so that a flapping service doesn't displace all others."""
REASON_CHARS = 240


class PastFailure(msgspec.Struct, frozen=True):
    at_ms: int
    source: str
    target: str
    reason: str

    @property
    def key(self) -> tuple[int, str, str]:
        return self.at_ms, self.source, self.target


def _key_of(row: ServiceFailure) -> tuple[int, str, str]:
    return row["at_ms"], row["source"], row["target"]


class PastFailures:
    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._failures: list[PastFailure] = journal.get(FACT, [], list[PastFailure])

    def record(self, current: Iterable[ServiceFailure]) -> None:
        """Adds the current failures to the history. Writes to the journal only if the history changes."""
        by_key = {failure.key: failure for failure in self._failures}
        for row in current:
            by_key[_key_of(row)] = PastFailure(*_key_of(row), row["reason"][:REASON_CHARS])
        retained = _within_limits(sorted(by_key.values(), key=lambda failure: failure.key), wall_ms())
        if retained != self._failures:
            logger.debug("storing %s failures of services", len(retained))
            self._failures = retained
            self._journal.set(FACT, retained)

    def recovered(self, current: Iterable[ServiceFailure]) -> list[ServiceFailure]:
        """Returns a row of `qd failures` for each stored failure that is not among the `current` ones."""
        current_keys = set(map(_key_of, current))
        now_ms = wall_ms()
        return [
            {
                "at_ms": failure.at_ms,
                "age_ms": max(0, now_ms - failure.at_ms),
                "source": failure.source,
                "action": None,
                "target": failure.target,
                "reason": failure.reason,
                "retry_after_ms": None,
                "until_ms": None,
                "from_replica": None,
            }
            for failure in _within_limits(self._failures, now_ms)
            if failure.key not in current_keys
        ]


def _within_limits(oldest_first: Sequence[PastFailure], now_ms: int) -> list[PastFailure]:
    """Prunes the failure history by age, by count per service, and by total count. Keeps the newest entries."""
    counts = Counter[tuple[str, str]]()
    retained = []
    for failure in reversed(oldest_first):
        service = (failure.source, failure.target)
        counts[service] += 1
        if counts[service] <= PER_SERVICE_MAX and now_ms - failure.at_ms < retention(RETENTION_MS):
            retained.append(failure)
    return retained[:FAILURES_MAX][::-1]
