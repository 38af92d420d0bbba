"""Upkeep of stored feeds: old records are deleted, and the others verified, a few at a time."""

from __future__ import annotations

import time

from agent.core.chain.replication.feed_server import ALERTS, JOBS
from agent.core.chain.replication.feed_store import FeedStore
from agent.core.chain.verify import NODE_CHAIN

SCRUB_RECORDS = 20
SCRUB_EVERY_S = 60.0
SCRUB_SHARE = SCRUB_EVERY_S / 86_400
"""Share of all records that one scrub verifies, so that each has its turn within a day; at least SCRUB_RECORDS.
A signature check takes longer than anything else that an idle node does. The checksum of a row is verified at
every read anyway."""
RETAIN_EVERY_S = 3600.0
MIB, DAY_MS = 1024 * 1024, 24 * 3600 * 1000
KEPT = {NODE_CHAIN: (16 * MIB, 90 * DAY_MS), ALERTS: (4 * MIB, 7 * DAY_MS), JOBS: (4 * MIB, 90 * DAY_MS)}
"""Limits of size and age for replicas of other nodes' action chains, alerts and jobs. An alert that still fires is written
again long before."""


class StoreUpkeep:
    """Does the upkeep of one store whenever it is due."""

    def __init__(self, store: FeedStore) -> None:
        self._store = store
        self._retained_at = self._scrubbed_at = time.monotonic()

    async def run_due(self) -> None:
        now = time.monotonic()
        if now - self._retained_at >= RETAIN_EVERY_S:
            self._retained_at = now
            for chain in self._store.chains():
                limits = KEPT.get(NODE_CHAIN if chain.startswith(NODE_CHAIN) else chain)
                if limits is not None:
                    await self._store.retain(chain, keep_bytes=limits[0], keep_ms=limits[1])
        if now - self._scrubbed_at >= SCRUB_EVERY_S:
            self._scrubbed_at = now
            await self._store.scrub(SCRUB_RECORDS, SCRUB_SHARE)
