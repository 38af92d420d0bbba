"""Periodic maintenance of the feed store: applies retention limits, and verifies (scrubs) records in small batches."""

import logging
import time
from collections.abc import Callable, Container
from dataclasses import dataclass

from agent.chain.replication.feed_server import ALERTS, JOBS
from agent.chain.replication.feed_store import FeedStore
from agent.chain.verify import NODE_CHAIN
from agent.system.clocks.steady_clock import retention
from discovery.time_units import DAY_MS, DAY_S, HOUR_S

logger = logging.getLogger(__name__)

SCRUB_RECORDS = 20
SCRUB_EVERY_S = 300.0
SCRUB_SHARE = SCRUB_EVERY_S / DAY_S
"""Fraction of all records that one scrub verifies, so that a full pass takes at most a day.

Scrubbing is slow on purpose: signature checks are an idle node's most expensive work, and every read verifies the
row's checksum anyway.
"""
FIRST_RETAIN_S = 10.0
"""Delay before retention is first applied. It is short, because a console seldom runs for an hour."""
RETAIN_EVERY_S = HOUR_S
MIB = 1024 * 1024
RETENTION = {NODE_CHAIN: (16 * MIB, 90 * DAY_MS), ALERTS: (4 * MIB, 7 * DAY_MS), JOBS: (4 * MIB, 90 * DAY_MS)}
"""The (size, age) limits for journal replicas, alerts and jobs.

A firing alert is rewritten long before it expires.
"""
JOURNALS_MAX_BYTES = 128 * MIB
"""Total size limit of all journal replicas.

A node has three on average, plus those left from earlier placements.
"""


@dataclass(eq=False)
class StoreUpkeep:
    """Periodically deletes old records from one store, and verifies its integrity. `members()` returns the member ids."""

    store: FeedStore
    members: Callable[[], Container[int]]
    now_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self._scrubbed_at = time.monotonic()
        self._retain_at = self._scrubbed_at + FIRST_RETAIN_S
        self.expired: set[str] = set()
        """Journal replicas of former members that are about to be deleted.

        They aren't advertised during their last day, because members would otherwise keep fetching them back from
        each other.
        """

    async def run_due(self) -> None:
        now = time.monotonic()
        if now >= self._retain_at:
            self._retain_at = now + RETAIN_EVERY_S
            await self.retain()
        if now - self._scrubbed_at >= SCRUB_EVERY_S:
            self._scrubbed_at = now
            await self.store.scrub(SCRUB_RECORDS, SCRUB_SHARE)

    async def retain(self) -> None:
        """Deletes the records that exceed the retention limits. Recently written journals have priority for space."""
        store = self.store
        for chain in {ALERTS, JOBS}.intersection(store.chains()):
            keep_bytes, keep_ms = RETENTION[chain]
            await store.retain(chain, keep_bytes=keep_bytes, keep_ms=keep_ms)

        ages_ms = {chain: self._age_ms(chain) for chain in store.chains() if chain.startswith(NODE_CHAIN)}
        keep_bytes, keep_ms = RETENTION[NODE_CHAIN]
        bytes_left = JOURNALS_MAX_BYTES
        expired = set()
        for chain in sorted(ages_ms, key=ages_ms.__getitem__):
            is_old = ages_ms[chain] > retention(keep_ms)
            if is_old and not any(feed.node in self.members() for feed in store.feeds(chain)):
                if ages_ms[chain] > keep_ms + DAY_MS and store.pub not in store.feeds_by_writer(chain):
                    logger.debug("chain %s: deleting the expired journal of a former member", chain)
                    await store.drop(chain)
                    continue
                expired.add(chain)
            await store.retain(chain, keep_bytes=min(keep_bytes, bytes_left), keep_ms=keep_ms)
            bytes_left -= sum(feed.bytes for feed in store.feeds(chain))
        self.expired = expired

    def _age_ms(self, chain: str) -> int:
        """Returns the age of a chain's newest record, or 0 if that record isn't available on this node."""
        ages_ms = []
        for feed in self.store.feeds(chain):
            for stored in self.store.tail(chain, feed.writer, 1):
                ages_ms.append(self.now_ms() - stored.record.emitted_at_ms)
        return min(ages_ms, default=0)
