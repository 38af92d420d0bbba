"""Upkeep of stored feeds: old records are deleted, and the others verified, a few at a time."""

from __future__ import annotations

import time
from collections.abc import Callable, Container

from agent.chain.replication.feed_server import ALERTS, JOBS
from agent.chain.replication.feed_store import FeedStore
from agent.chain.verify import NODE_CHAIN

SCRUB_RECORDS = 20
SCRUB_EVERY_S = 60.0
SCRUB_SHARE = SCRUB_EVERY_S / 86_400
"""Share of all records that one scrub verifies, so that each has its turn within a day; at least SCRUB_RECORDS.
A signature check takes longer than anything else that an idle node does. The checksum of a row is verified at
every read anyway."""
FIRST_RETAIN_S, RETAIN_EVERY_S = 10.0, 3600.0
"""The first time is early, because a console seldom runs for an hour."""
MIB, DAY_MS = 1024 * 1024, 24 * 3600 * 1000
KEPT = {NODE_CHAIN: (16 * MIB, 90 * DAY_MS), ALERTS: (4 * MIB, 7 * DAY_MS), JOBS: (4 * MIB, 90 * DAY_MS)}
"""Limits of size and age for replicas of other nodes' action chains, alerts and jobs. An alert that still fires is written
again long before."""
JOURNALS_MAX_BYTES = 128 * MIB
"""Limit of all copies of journals together. A node keeps three on average, and also those that it kept before members came
or left."""


class StoreUpkeep:
    """Does the upkeep of one store whenever it is due. `members()` has the ids of the nodes in view."""

    def __init__(
        self, store: FeedStore, members: Callable[[], Container[int]], now_ms: Callable[[], int]
    ) -> None:
        self._store = store
        self._members = members
        self._now_ms = now_ms
        self._scrubbed_at = time.monotonic()
        self._retain_at = self._scrubbed_at + FIRST_RETAIN_S
        self.expired: set[str] = set()
        """Copies of former nodes' journals that will be deleted. They are offered to no member for a day before, or the
        members would fetch them back from each other for ever."""

    async def run_due(self) -> None:
        now = time.monotonic()
        if now >= self._retain_at:
            self._retain_at = now + RETAIN_EVERY_S
            await self.retain()
        if now - self._scrubbed_at >= SCRUB_EVERY_S:
            self._scrubbed_at = now
            await self._store.scrub(SCRUB_RECORDS, SCRUB_SHARE)

    async def retain(self) -> None:
        """Deletes what is beyond the limits. The journals that were written last get the room first."""
        store = self._store
        for chain in {ALERTS, JOBS}.intersection(store.chains()):
            await store.retain(chain, keep_bytes=KEPT[chain][0], keep_ms=KEPT[chain][1])
        ages_ms = {chain: self._age_ms(chain) for chain in store.chains() if chain.startswith(NODE_CHAIN)}
        (keep_bytes, keep_ms), room, expired = KEPT[NODE_CHAIN], JOURNALS_MAX_BYTES, set()
        for chain in sorted(ages_ms, key=ages_ms.__getitem__):
            if ages_ms[chain] > keep_ms and not any(f.node in self._members() for f in store.feeds(chain)):
                if ages_ms[chain] > keep_ms + DAY_MS and store.pub not in store.feeds_by_writer(chain):
                    await store.drop(chain)
                    continue
                expired.add(chain)
            await store.retain(chain, keep_bytes=min(keep_bytes, room), keep_ms=keep_ms)
            room -= sum(feed.bytes for feed in store.feeds(chain))
        self.expired = expired

    def _age_ms(self, chain: str) -> int:
        """Returns the age of a chain's newest record; 0 while that is missing."""
        newest = (s for feed in self._store.feeds(chain) for s in self._store.tail(chain, feed.writer, 1))
        return min((self._now_ms() - stored.record.emitted_at_ms for stored in newest), default=0)
