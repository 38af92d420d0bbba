"""Keeps a second copy of the admin chain on a host that has no peer to restore it from.

The copy is a `FeedStore` that acts as a replica, so its records are verified like a peer's. It is open only during a
transfer.
"""

import asyncio
import logging

from agent.chain.replication.feed_reader import FetchRequest
from agent.chain.replication.feed_server import ADMIN, PULL_BYTES
from agent.chain.replication.feed_store import FeedStore
from agent.chain.sqlite_file import move_aside
from agent.system.files.disk_threads import run_on_disk
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Refused
from discovery.identity import Identity

logger = logging.getLogger(__name__)

COPY_FILE = "chains.copy.db"


class AdminCopy:
    """Keeps the admin chain in `store` in sync with a backup database in the same folder."""

    def __init__(self, store: FeedStore, mesh: str) -> None:
        self._store = store
        self._mesh = mesh
        self._path = store.path.with_name(COPY_FILE)
        self._synced: object = None
        """The version of `store` after the last exchange."""
        self._lock = asyncio.Lock()

    async def sync(self) -> None:
        """Copies missing records between `store` and the backup, unless `store` is unchanged since the last call."""
        async with self._lock:
            version = (self._store.checksum(ADMIN), len(self._store.problems))
            if version == self._synced or not (self._store.feeds(ADMIN) or self._path.exists()):
                return
            with log_and_ignore(logger, "copying the admin chain", LocalError, Refused, OSError):
                if not await self._exchange():
                    logger.debug("the copy of the admin chain is on another branch: replacing it")
                    await run_on_disk(move_aside, self._path, wall_ms())
                    await self._exchange()
                self._synced = version

    async def _exchange(self) -> bool:
        """Copies missing records in both directions. Returns False if the backup has a conflicting record."""
        # With this node's key, the copy would take itself for a writer and merge forks.
        copy = await run_on_disk(FeedStore, self._path, Identity.generate(), self._mesh)
        try:
            await _transfer(copy, self._store)
            return await _transfer(self._store, copy)
        finally:
            await copy.close()


async def _transfer(source: FeedStore, target: FeedStore) -> bool:
    """Stores the admin records that `target` lacks. Returns False if the two have conflicting records."""
    is_consistent = True
    for writer in source.heads(ADMIN):
        while True:
            fetched = source.fetch(ADMIN, [FetchRequest(writer, target.head_of(ADMIN, writer))], PULL_BYTES)
            runs = fetched.runs
            is_consistent &= not fetched.diverged
            for missing in target.missing(ADMIN):
                if missing.writer == writer:
                    runs += source.fetch_spans(ADMIN, writer, missing.spans, PULL_BYTES)
            if not runs or not (await target.merge(ADMIN, runs, durable=True)).added:
                break
    return is_consistent
