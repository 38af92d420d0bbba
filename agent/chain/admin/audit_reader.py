"""Reads the audit log of one node: builds an index first, and loads full rows on request.

Each request extends the index with the new records. The index is rebuilt if a record arrived late, or if a revocation
or a fork voided earlier records. An idle index is dropped, but the numbers of the relevant journal records stay
cached, so that no journal is searched twice.
"""

import asyncio
import contextlib
import logging
import time
from array import array
from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Iterator, Sequence

import msgspec

from agent.chain.admin.admin_chain import AdminChain
from agent.chain.admin.admin_fold import fits
from agent.chain.admin.admin_reader import RECORDS_PER_STEP, ReadMark, SortKey, position_of, sort_key
from agent.chain.admin.admin_record import ADMIN, RESULT
from agent.chain.admin.audit_rows import (
    ACCEPTED_KIND,
    REACH,
    AuditEntry,
    AuditIndex,
    OutcomeLookup,
    row_of_event,
    row_of_record,
    without_bytes,
)
from agent.chain.journal.journal_log import JournalLog
from agent.chain.record import Record, decode
from agent.chain.replication.feed_reader import StoredRecord
from agent.chain.replication.feed_store import FeedStore
from agent.chain.verify import NODE_CHAIN
from agent.protocol.api.audit import AuditPage, AuditRecord
from agent.protocol.ops.message import VERBS
from discovery.bounded_dict import BoundedDict
from discovery.errors import RemoteError
from discovery.identity import node_id

logger = logging.getLogger(__name__)

PAGE_BYTES = 200_000
FORGET_AFTER_S = 60.0
SIGNERS_MAX = 8192
JOURNAL_ROWS = 512
SEARCHED_PER_STEP = 2_000
"""Number of journal records to search before yielding to the event loop."""
CONTROL = b"control."
"""Prefix of the journal record kinds that appear in the audit log. Nearly all other records are load samples."""
OFF_ADMIN_CHAIN = frozenset(name for name, verb in VERBS.items() if not verb.on_admin_chain) | {REACH}
"""Verbs whose ops a node accepts without a record on the admin chain."""


class _SearchCache:
    """Caches which records of one journal belong in the audit log, so that they are searched for only once.

    `numbers` has their sequence numbers. The search has covered the numbers above `base` and up to `last`.
    """

    def __init__(self, base: int) -> None:
        self.base = self.last = base
        self.numbers = array("Q")

    def forget(self, base: int) -> None:
        """Removes the numbers up to `base`, whose records the journal has pruned."""
        del self.numbers[: bisect_right(self.numbers, base)]
        self.base = base
        self.last = max(base, self.last)


class AuditReader:
    """Reads the audit log from the admin chain, this node's `journal`, and replicas of other nodes' journals.

    `own` is the chain name of this node's journal, and `me` is this node's id.
    """

    def __init__(
        self,
        admin: AdminChain,
        store: FeedStore,
        journal: JournalLog,
        *,
        own: str,
        me: int,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._admin = admin
        self._store = store
        self._journal = journal
        self._own = own
        self._me = me
        self._clock = clock
        self._index_lock = asyncio.Lock()
        self._used_at: float | None = None
        """Time of the last use; None if the index is empty."""
        self._search_caches: dict[tuple[str, int], _SearchCache] = {}
        """Cached search results for each journal, by (chain, node)."""
        self._reset()

    def _reset(self) -> None:
        self._index = AuditIndex()
        self._signers = BoundedDict[bytes, str | None](SIGNERS_MAX)
        self._authority_check = self._admin.fold.authority_check()
        self._mark = ReadMark()
        self._replaced = self._admin.reader.replaced_count()
        self._read: dict[tuple[str, int], int] = {}
        """Last record number that was read of each journal."""
        self._local_index = AuditIndex()
        self._local_read = 0

    def drop_idle_index(self) -> None:
        """Frees the in-memory index of the audit log if it hasn't been used for FORGET_AFTER_S."""
        if self._used_at is None or self._index_lock.locked():
            return
        if self._clock() - self._used_at > FORGET_AFTER_S:
            self._used_at = None
            self._reset()

    async def entries(self) -> list[AuditEntry]:
        """Returns all audit entries, oldest first.

        Regularly yields to the event loop, because the first call takes about 0.2 ms per record.
        """
        async with self._index_lock:
            self._used_at = self._clock()
            await self._admin.catch_up()
            sort_keys = await self._admin.reader.sort_keys(
                self._mark, self._admin.reader.heads(), self._sort_key
            )
            if self._is_outdated(sort_keys):
                logger.debug("rebuilding the audit index after a late record, a revocation or a fork")
                self._reset()
                sort_keys = await self._admin.reader.sort_keys(
                    self._mark, self._admin.reader.heads(), self._sort_key
                )
            async for _, event in self._admin.reader.in_order(sort_keys, self._mark):
                self._index.add_event(event, self._authority_check.void_reason(event))
            await self._index_journals()
            return self._index.entries()

    async def local_rows(
        self, limit: int, format_row: Callable[[AuditRecord], AuditRecord], *, with_bytes: bool = False
    ) -> list[AuditRecord]:
        """Returns the newest refused or accepted ops that are only in this node's journal, oldest first.

        The result has at most `limit` rows, and fits into one RPC frame.
        """
        async with self._index_lock:
            self._used_at = self._clock()
            await self._journal.catch_up()
            base = self._journal.base.id
            last = self._journal.committed.id
            after = max(base, self._local_read)
            async for record in self._audit_records(self._own, self._me, base, after, last):
                if record.kind != ACCEPTED_KIND or (record.body or {}).get("op") in OFF_ADMIN_CHAIN:
                    self._local_index.add_record(self._own, self._me, record)
            self._local_read = max(after, last)
            entries = self._local_index.entries()[-limit:]
        entries.reverse()  # a full page drops its last rows, which must be the oldest
        page = await self.page(
            entries, 0, format_row, outcomes=self._local_index.outcome, with_bytes=with_bytes
        )
        return page["rows"][::-1]

    def _row(self, entry: AuditEntry, outcomes: OutcomeLookup) -> AuditRecord | None:
        """Loads the full row of an index entry. Returns None if its record was deleted."""
        if entry.chain == ADMIN:
            return self._admin_row(entry, outcomes)
        record = next(self._journal_records(entry.chain, entry.node, entry.number, entry.number), None)
        if record is None:
            return None
        return row_of_record(entry.node, record, outcomes, self._signers)

    def _admin_row(self, entry: AuditEntry, outcomes: OutcomeLookup) -> AuditRecord | None:
        reader = self._admin.reader
        writer = reader.writer_of(entry.node)
        stored = reader.record_at(writer, entry.number) if writer is not None else None
        event = reader.event(stored) if stored is not None else None
        if event is None:
            return None

        row = row_of_event(event, entry.verdict, outcomes)
        if entry.verdict is None:
            successor = self._admin.fold.state.unseen.get(entry.op_id)
            if successor is not None:
                row["result"] = "superseded"
                row["reason"] = f"by command {successor}, whose author had not seen it"
        return row

    async def page(
        self,
        entries: Sequence[AuditEntry | AuditRecord],
        offset: int,
        format_row: Callable[[AuditRecord], AuditRecord],
        *,
        outcomes: OutcomeLookup | None = None,
        with_bytes: bool = False,
        max_bytes: int = PAGE_BYTES,
    ) -> AuditPage:
        """Returns one page of audit rows, starting at `entries[offset]` and limited to about `max_bytes`.

        The result is `{rows, next}`, where `next` is the offset of the following page, or None on the last page.
        """
        self._used_at = self._clock()
        rows: list[AuditRecord] = []
        size = 0
        index = max(0, offset)
        while index < len(entries):
            entry = entries[index]
            row = (
                self._row(entry, outcomes or self._index.outcome) if isinstance(entry, AuditEntry) else entry
            )
            if row is not None:
                row = format_row(row if with_bytes else without_bytes(row))
            size += len(msgspec.msgpack.encode(row))
            if size > max_bytes and rows:
                return {"rows": rows, "next": index}
            if row is not None:
                rows.append(row)
            index += 1
            if index % RECORDS_PER_STEP == 0:
                await asyncio.sleep(0)
        return {"rows": rows, "next": None}

    def _sort_key(self, stored: StoredRecord) -> SortKey | None:
        """Returns the record's sort key, or None for a record that reports the result of an op.

        Such a result is added to the audit index right away. Results needn't be sorted, because they are looked up by
        the op's id and target node.
        """
        if stored.record.kind != RESULT:
            return sort_key(stored)
        if sort_key(stored):
            self._index.add_result(node_id(stored.writer), stored.record.body or {})
        return None

    def _is_outdated(self, sort_keys: Sequence[SortKey]) -> bool:
        """Returns True if the audit index must be rebuilt: after a revocation or a fork, or if a new record sorts too early.

        A record sorts too early if it precedes a record that is already indexed.
        """
        fold = self._admin.fold
        check = self._authority_check
        if not fits(check.state, fold.access) or self._replaced != self._admin.reader.replaced_count():
            return True
        check.use_access(fold.access)
        return bool(sort_keys) and position_of(sort_keys[0]) <= check.end

    async def _index_journals(self) -> None:
        """Adds the new records of each journal that is kept here to the index."""
        await self._journal.catch_up()
        feeds = [(self._own, self._me, self._journal.base.id, self._journal.committed.id)]
        for chain in self._store.chains():
            if chain.startswith(NODE_CHAIN) and chain != self._own:
                feeds += [(chain, feed.node, feed.base.id, feed.head.id) for feed in self._store.feeds(chain)]
        for removed in self._search_caches.keys() - {(chain, node) for chain, node, _, _ in feeds}:
            del self._search_caches[removed]
        for chain, node, base, head in feeds:
            after = max(base, self._read.get((chain, node), 0))
            async for record in self._audit_records(chain, node, base, after, head):
                self._index.add_record(chain, node, record)
            self._read[chain, node] = max(after, head)

    async def _audit_records(
        self, chain: str, node: int, base: int, after: int, last: int
    ) -> AsyncIterator[Record]:
        """Yields the audit records of a journal with numbers above `after` and up to `last`.

        Earlier search results are reused, unless the journal has damaged or missing records, which may have been
        restored since.
        """
        cache, is_cacheable = self._pop_search_cache(chain, node, base, after)
        cache.forget(base)
        for count, number in enumerate(cache.numbers[bisect_right(cache.numbers, after) :], 1):
            for record in self._journal_records(chain, node, number, number):
                yield record
            if count % RECORDS_PER_STEP == 0:
                await asyncio.sleep(0)

        async for record in self._search(chain, node, cache.last, last):
            if record.kind.encode().startswith(CONTROL):
                cache.numbers.append(record.id)
                yield record
        cache.last = max(cache.last, last)
        if is_cacheable:
            self._search_caches[chain, node] = cache

    def _pop_search_cache(self, chain: str, node: int, base: int, after: int) -> tuple[_SearchCache, bool]:
        """Takes a journal's cached search results, or creates an empty cache if there are no usable results.

        Returns (cache, is_cacheable). `is_cacheable` is True if the caller may store the cache again after its search.
        """
        cache = self._search_caches.pop((chain, node), None)
        is_own = chain == self._own
        if is_own:
            is_intact = not self._journal.problems
        else:
            is_intact = not (self._store.problems or self._store.missing(chain))
        if cache is not None and is_intact and cache.base <= base <= after <= cache.last:
            return cache, True

        # A new search is reusable only if it covers the whole journal.
        is_cacheable = is_intact and after == base and not (is_own and self._journal.missing())
        return _SearchCache(after), is_cacheable

    async def _search(self, chain: str, node: int, after: int, last: int) -> AsyncIterator[Record]:
        """Yields a journal's possible audit records: those in the given range whose bytes contain `CONTROL`.

        Searches in batches, and lets the event loop run in between. The batch size grows with the range, which may be
        huge and mostly empty: record numbers jump by millions after a lost file, and a peer can claim any number.
        """
        step = max(SEARCHED_PER_STEP, (last - after) // 1_000)
        for first in range(after + 1, last + 1, step):
            records = self._journal_records(chain, node, first, min(last, first + step - 1))
            for count, record in enumerate(records, 1):
                yield record
                if count % RECORDS_PER_STEP == 0:
                    await asyncio.sleep(0)
            await asyncio.sleep(0)

    def _journal_records(self, chain: str, node: int, first: int, last: int) -> Iterator[Record]:
        if chain != self._own:
            for feed in self._store.feeds(chain):
                if feed.node == node:
                    for stored in self._store.records(chain, feed.writer, first - 1, last, CONTROL):
                        yield stored.record
            return
        while first <= last:
            rows = self._journal.rows(first, last, JOURNAL_ROWS, CONTROL)
            for _, blob, _ in rows:
                with contextlib.suppress(RemoteError):
                    yield decode(blob)
            if len(rows) < JOURNAL_ROWS:
                return
            first = rows[-1][0] + 1
