"""Detects disk corruption by re-reading every chunk of every blob at a low rate in the background.

A damaged blob is quarantined and reported at once. A node that still has to hold it fetches the bad chunks from another
holder.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass

from agent.storage.blobs import ArtifactEntry, BlobStore
from agent.storage.chunks import CHUNK_BYTES, chunk_count
from agent.system.files.disk_threads import run_on_disk
from discovery.errors import QuarterdeckError, Refused
from discovery.time_units import HOUR_S

logger = logging.getLogger(__name__)

BYTES_PER_S = 8e6
"""Reading speed: 1 TB of artifacts takes a day and a half, with no noticeable load on the processor."""
ROUND_PAUSE_S = HOUR_S
"""Pause between two rounds."""
SUSPECTS_MAX = 64

type OnDamage = Callable[[ArtifactEntry, int | None], None]
"""Called with (entry, chunk index) for a damaged artifact. The index is None if the chunk list is damaged."""


@dataclass(eq=False)
class Scrub:
    """Re-reads the stored blobs in the background to detect corruption, until `run` is cancelled.

    A damaged blob is quarantined, and then reported to `on_damage`.
    """

    store: BlobStore
    on_damage: OnDamage
    _: KW_ONLY
    bytes_per_s: float = BYTES_PER_S
    rest_s: float = ROUND_PAUSE_S

    def __post_init__(self) -> None:
        self._suspects: dict[str, int] = {}
        self._wake = asyncio.Event()
        self.rounds = 0
        self.damaged = 0

    def suspect(self, hash: str, chunk: int) -> None:
        """Queues a chunk for a priority check, because a reader received it damaged from this node."""
        if len(self._suspects) < SUSPECTS_MAX:
            self._suspects[hash] = chunk
            self._wake.set()

    async def run(self) -> None:
        while True:
            for entry in sorted(self.store.complete_entries(), key=lambda entry: entry.name):
                await self._check_suspects()
                await self.check_entry(entry)
            self.rounds += 1
            until = time.monotonic() + self.rest_s
            while (remaining_s := until - time.monotonic()) > 0:
                self._wake.clear()
                await self._check_suspects()
                try:
                    async with asyncio.timeout(remaining_s):
                        await self._wake.wait()
                except TimeoutError:
                    break

    async def check_entry(self, entry: ArtifactEntry) -> bool:
        """Checks one artifact completely, at the configured speed. Returns True if it is intact."""
        store = self.store
        due = time.monotonic()
        try:
            hashes = await run_on_disk(store.verified_list, entry)
        except Refused as error:
            # The code `unknown` means that the blob was deleted meanwhile, which is not damage.
            return error.code == "unknown" or await self._report_damage(entry, None)

        for index in range(chunk_count(entry.size)):
            if not store.has(entry.hash):
                return True
            if not await run_on_disk(store.check_chunk, entry.hash, index, hashes):
                return await self._report_damage(entry, index)
            due = max(due, time.monotonic()) + CHUNK_BYTES / self.bytes_per_s
            await asyncio.sleep(max(0.0, due - time.monotonic()))
        return True

    async def _check_suspects(self) -> None:
        while self._suspects:
            hash, chunk = self._suspects.popitem()
            entry = next((entry for entry in self.store.complete_entries() if entry.hash == hash), None)
            if entry is None or chunk >= chunk_count(entry.size):
                continue
            try:
                hashes = await run_on_disk(self.store.verified_list, entry)
                is_intact = await run_on_disk(self.store.check_chunk, hash, chunk, hashes)
            except QuarterdeckError as error:
                logger.debug("checking a suspect chunk of %s failed: %s", entry.name, type(error).__name__)
                continue
            if not is_intact:
                await self._report_damage(entry, chunk)

    async def _report_damage(self, entry: ArtifactEntry, chunk: int | None) -> bool:
        """Quarantines a blob and calls `on_damage`. Always returns False, for `check_entry` to pass on."""
        if self.store.has(entry.hash):
            self.damaged += 1
            self.store.counters["bad_chunk"] += 1
            await run_on_disk(self.store.quarantine, entry.hash)
            self.on_damage(entry, chunk)
        return False
