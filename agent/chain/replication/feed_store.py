"""Stores this node's own feeds and its replicas of other nodes' feeds in one SQLite file.

A feed is the sequence of one writer's records in one chain.

One thread writes. Jobs that arrive while it waits for the disk go into the next transaction, so one fsync
serves many of them. `append` and `merge` return when their own transaction is committed, and the event loop
never waits for a disk. A second connection reads what is committed.

Stored records aren't trusted either. Each row has a checksum, which is verified at every read, and
`scrub` verifies signatures and links, a few records at a time. A damaged record is reported and moved to the
`quarantine` table. It is then listed by `missing` until a replica fills the gap. A file that SQLite can't read
is moved aside, and its readable rows are copied to a new one.

If the head of this node's own feed was lost, `append` refuses until other members have been queried and
`confirm_own_head` is called. Otherwise the node could reuse a record number, which would fork its feed.
"""

import contextlib
import logging
import sqlite3
from collections.abc import Iterator, Sequence
from typing import Any

from agent.chain.record import (
    DISPATCHED,
    Disposition,
)
from agent.chain.replication import feed_tables
from agent.chain.replication.feed_writer import Draft, FeedWriter, MergeResult
from agent.chain.verify import (
    RecordRef,
    RecordRun,
)
from agent.system.clocks.steady_clock import retention
from agent.system.files.disk_threads import refuse_if_stalled
from discovery.error_log import log_and_ignore
from discovery.errors import Refused

logger = logging.getLogger(__name__)


class FeedStore(FeedWriter):
    """The SQLite store of a node's replicated chains. Raises LocalError if `path` can't be used.

    If `wrote_before` is True, a missing or empty file counts as data loss. With `read_only`, all writes fail.
    `problems` has a user-facing message for each case of damage, and `counters` counts refusals and failures.
    """

    async def append(
        self,
        chain: str,
        kind: str,
        body: dict[str, Any] | None = None,
        disposition: Disposition = DISPATCHED,
        *,
        at_ms: int | None = None,
        durable: bool = True,
    ) -> RecordRef:
        """Appends a record written by this node to a chain. If `durable`, the record is on disk when this returns.

        Raises Refused `journal_full` (nothing changed), or `unsettled` if this node may have lost its newest records.
        Raises LocalError if the body can't be encoded.
        """
        links = await self.append_all(chain, [Draft(kind, body, disposition, at_ms)], durable=durable)
        return links[-1]

    async def append_all(
        self, chain: str, drafts: Sequence[Draft], *, durable: bool = True
    ) -> list[RecordRef]:
        """Appends records in one transaction: all of them or none."""
        with self._track_write_failure(chain):
            links = await self._jobs.run(lambda: self._append(chain, drafts), durable)
        self.unwritable.discard(chain)
        return links

    async def merge(self, chain: str, runs: Sequence[RecordRun], *, durable: bool) -> MergeResult:
        """Verifies batches of records from another node, and stores the valid records.

        Problems are counted and listed in the result. Raises Refused `journal_full` (nothing changed), `too_many`
        (feeds or chains) or `bad_chain`.
        """
        with self._track_write_failure(chain):
            refuse_if_stalled("journal_full")
            result = await self._jobs.run(lambda: self._merge(chain, runs), durable)
        if result.added:
            self.unwritable.discard(chain)
        return result

    @contextlib.contextmanager
    def _track_write_failure(self, chain: str) -> Iterator[None]:
        try:
            yield
        except Refused as error:
            if error.code == "journal_full":
                self.unwritable.add(chain)
            raise

    async def confirm_own_head(self, chain: str) -> None:
        """Marks this node's own records in a chain as up to date, which allows appending to the chain.

        Call this after fetching the newest of those records from the other members, if there are any.
        """
        self._own_head_confirmed.add(chain)
        self._own_head_lost.discard(chain)

    async def retain(
        self, chain: str, *, keep_bytes: int, keep_ms: int, floor: dict[bytes, int] | None = None
    ) -> int:
        """Deletes a chain's oldest records until it is within `keep_ms` and `keep_bytes`. Returns their count.

        The newest record of each feed is retained. `floor` has the highest number that may be deleted for each
        writer, from the last checkpoint. Without `floor`, nothing is deleted from the admin chain.
        """
        age_ms = retention(keep_ms)
        return await self._jobs.run(lambda: self._retain(chain, keep_bytes, age_ms, floor), False)

    async def drop(self, chain: str, *, own: bool = False) -> None:
        """Deletes the local replica of a chain.

        Raises Refused `own_chain` if this node has written to the chain, unless `own` is set. In that case, the
        caller must prevent appends until this node's records have been fetched again.
        """
        await self._jobs.run(lambda: self._drop(chain, own), False)

    async def resume(self, chain: str, after: RecordRef) -> None:
        """Makes this node's next record in a chain follow the record `after`, so that no number is reused.

        Has an effect only if none of this node's records in the chain are stored locally.
        """
        await self._jobs.run(lambda: self._resume(chain, after), True)

    async def scrub(self, records: int = 1000, share: float = 0.0) -> list[str]:
        """Verifies the signatures and links of the next batch of records, and returns a message for each damaged one.

        The batch size is `records`, or the fraction `share` of all records if that is more. After each full pass, the
        file's structure is checked too. Takes about 0.1 ms per record, in the writer thread.
        """
        return await self._jobs.run(lambda: self._scrub(records, share), False)

    async def write_note(self, key: str, value: bytes) -> None:
        """Stores a small cached value under a key.

        It isn't synced or replicated, so the caller must be able to recompute it.
        """
        await self._jobs.run(lambda: feed_tables.put_note(self._file.db, key, value), False)

    async def flush(self) -> None:
        """Waits until all writes that were queued earlier are committed and on disk."""
        await self._jobs.run(lambda: None, True)

    async def close(self) -> None:
        """Finishes the queued writes and closes the file. A second call does nothing."""
        if not self._jobs.closed:
            with log_and_ignore(logger, "closing the read connection", sqlite3.Error):
                self._reader.close()
            await self._jobs.close()
