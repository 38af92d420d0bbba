"""Reads the audit of one node: first a list without the signed bytes, then single rows on request.

A new request continues the previous list and reads only new records. The list is built again if a record
arrived late, or if a cut or a fork voided earlier ones. The index is dropped when nobody has asked for a while.
Only the numbers of the listed journal records stay, so that no journal is searched twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from array import array
from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Iterator, Sequence

import msgspec

from agent.chain.admin.admin_chain import AdminChain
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
from agent.chain.verify import NODE_CHAIN, NUMBER_MAX
from agent.core.api.audit import AuditPage, AuditRecord
from agent.core.ops.message import VERBS
from discovery.bounded_dict import BoundedDict
from discovery.errors import RemoteError
from discovery.identity import node_id

PAGE_BYTES = 200_000
FORGET_AFTER_S = 60.0
SIGNERS_MAX = 8192
JOURNAL_ROWS = 512
SEARCHED_PER_STEP = 2_000
"""Number of journal records that are searched before other tasks get their turn."""
CONTROL = b"control."
"""Beginning of the kinds of all journal records that the audit lists. Nearly all others are records of the load."""
OFF_ADMIN_CHAIN = frozenset(name for name, verb in VERBS.items() if not verb.on_admin_chain) | {REACH}
"""Verbs whose ops a node accepts without a record on the admin chain."""


class _Searched:
    """Numbers of the records that the audit lists, among those of a journal after `base` and up to `last`."""

    def __init__(self, base: int) -> None:
        self.base = self.last = base
        self.numbers = array("Q")

    def forget(self, base: int) -> None:
        """Forgets the records that the journal has deleted."""
        del self.numbers[: bisect_right(self.numbers, base)]
        self.base, self.last = base, max(base, self.last)


class AuditReader:
    """Lists and reads the audit of a node: the admin chain, this node's `journal` (the chain `own`), and the
    copies of other nodes' journals."""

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
        self._listing = asyncio.Lock()
        self._used_at: float | None = None
        """Time of the last use; None if the index is empty."""
        self._searched: dict[tuple[str, int], _Searched] = {}
        """By chain and node."""
        self._reset()

    def _reset(self) -> None:
        self._index = AuditIndex()
        self._signers = BoundedDict[bytes, str | None](SIGNERS_MAX)
        self._authority_check = self._admin.fold.authority_check()
        self._mark = ReadMark()
        self._read: dict[tuple[str, int], int] = {}
        """Last record number that was read of each journal."""
        self._local_index = AuditIndex()
        self._local_read = 0

    def drop_idle_index(self) -> None:
        """Drops the index if nobody has asked for it for FORGET_AFTER_S."""
        if self._used_at is None or self._listing.locked():
            return
        if self._clock() - self._used_at > FORGET_AFTER_S:
            self._used_at = None
            self._reset()

    async def entries(self) -> list[AuditEntry]:
        """Returns all known entries, oldest first. Works in short steps; the first call takes about 0.2 ms a
        record."""
        async with self._listing:
            self._used_at = self._clock()
            await self._admin.catch_up()
            places = await self._admin.reader.sort_keys(
                self._mark, self._admin.reader.heads(), self._sort_key
            )
            if self._is_outdated(places):
                self._reset()
                places = await self._admin.reader.sort_keys(
                    self._mark, self._admin.reader.heads(), self._sort_key
                )
            async for _, event in self._admin.reader.in_order(places, self._mark):
                self._index.add_event(event, self._authority_check.void_reason(event))
            await self._index_journals()
            return self._index.entries()

    async def local_rows(
        self, most: int, shown: Callable[[AuditRecord], AuditRecord], *, with_bytes: bool = False
    ) -> list[AuditRecord]:
        """Returns the newest ops that are on no admin chain: those that this node refused, and those that it
        accepted alone. Oldest first, at most `most`, and no more than fit into a frame."""
        async with self._listing:
            self._used_at = self._clock()
            await self._journal.catch_up()
            base, last = self._journal.base.id, self._journal.committed.id
            after = max(base, self._local_read)
            async for record in self._listed(self._own, self._me, base, after, last):
                if record.kind != ACCEPTED_KIND or (record.body or {}).get("op") in OFF_ADMIN_CHAIN:
                    self._local_index.add_record(self._own, self._me, record)
            self._local_read = max(after, last)
            listed = self._local_index.entries()[-most:]
        listed.reverse()  # a full page drops its last rows, which must be the oldest
        page = await self.page(listed, 0, shown, outcomes=self._local_index.outcome, with_bytes=with_bytes)
        return page["rows"][::-1]

    def _row(self, entry: AuditEntry, outcomes: OutcomeLookup) -> AuditRecord | None:
        """Returns a row from its record, or None if that was deleted."""
        if entry.chain == ADMIN:
            writer = self._admin.reader.writer_of(entry.node)
            stored = self._admin.reader.record_at(writer, entry.number) if writer is not None else None
            event = self._admin.reader.event(stored) if stored is not None else None
            if event is None:
                return None
            row = row_of_event(event, entry.verdict, outcomes)
            if (
                entry.verdict is None
                and (other := self._admin.fold.state.unseen.get(entry.op_id)) is not None
            ):
                row["result"], row["reason"] = (
                    "superseded",
                    f"by command {other}, whose author had not seen it",
                )
            return row
        record = next(self._journal_records(entry.chain, entry.node, entry.number, entry.number), None)
        return row_of_record(entry.node, record, outcomes, self._signers) if record is not None else None

    async def page(
        self,
        listed: Sequence[AuditEntry | AuditRecord],
        offset: int,
        shown: Callable[[AuditRecord], AuditRecord],
        *,
        outcomes: OutcomeLookup | None = None,
        with_bytes: bool = False,
        most_bytes: int = PAGE_BYTES,
    ) -> AuditPage:
        """Returns as many rows from `offset` on as fit into one frame: `{rows, next}`. `next` is None at the
        end."""
        self._used_at = self._clock()
        found: list[AuditRecord] = []
        size = 0
        at = max(0, offset)
        while at < len(listed):
            each = listed[at]
            row = self._row(each, outcomes or self._index.outcome) if isinstance(each, AuditEntry) else each
            row = shown(row if with_bytes else without_bytes(row)) if row is not None else None
            size += len(msgspec.msgpack.encode(row))
            if size > most_bytes and found:
                return {"rows": found, "next": at}
            if row is not None:
                found.append(row)
            at += 1
            if at % RECORDS_PER_STEP == 0:
                await asyncio.sleep(0)
        return {"rows": found, "next": None}

    def _sort_key(self, stored: StoredRecord) -> SortKey | None:
        """Returns the place of a record in the list. A result has none and needs no order, because only that of
        the op's target counts."""
        if stored.record.kind != RESULT:
            return sort_key(stored)
        node = node_id(stored.writer)
        if sort_key(stored) and stored.record.id < self._authority_check.forks.get(node, NUMBER_MAX):
            self._index.add_result(node, stored.record.body or {})
        return None

    def _is_outdated(self, places: Sequence[SortKey]) -> bool:
        fold, judge = self._admin.fold, self._authority_check
        if judge.cuts != fold.state.cuts or judge.forks != fold.forks:
            return True
        return bool(places) and position_of(places[0]) <= judge.end

    async def _index_journals(self) -> None:
        """Adds the new records of each journal that is kept here to the index."""
        await self._journal.catch_up()
        feeds = [(self._own, self._me, self._journal.base.id, self._journal.committed.id)]
        for chain in self._store.chains():
            if chain.startswith(NODE_CHAIN) and chain != self._own:
                feeds += [(chain, f.node, f.base.id, f.head.id) for f in self._store.feeds(chain)]
        for gone in self._searched.keys() - {feed[:2] for feed in feeds}:
            del self._searched[gone]
        for chain, node, base, head in feeds:
            after = max(base, self._read.get((chain, node), 0))
            async for record in self._listed(chain, node, base, after, head):
                self._index.add_record(chain, node, record)
            self._read[chain, node] = max(after, head)

    async def _listed(self, chain: str, node: int, base: int, after: int, last: int) -> AsyncIterator[Record]:
        """Yields the records of a journal that the audit lists. What an earlier search has found is read by number, unless
        records were damaged or missing: they may have come back since."""
        searched = self._searched.pop((chain, node), None)
        is_own = chain == self._own
        is_whole = not (
            self._journal.problems if is_own else self._store.problems or self._store.missing(chain)
        )
        if searched is None or not is_whole or not searched.base <= base <= after <= searched.last:
            searched = _Searched(after)
            is_whole = is_whole and after == base and not (is_own and self._journal.missing())
        searched.forget(base)
        for count, number in enumerate(searched.numbers[bisect_right(searched.numbers, after) :], 1):
            for record in self._journal_records(chain, node, number, number):
                yield record
            if count % RECORDS_PER_STEP == 0:
                await asyncio.sleep(0)
        async for record in self._search(chain, node, searched.last, last):
            if record.kind.encode().startswith(CONTROL):
                searched.numbers.append(record.id)
                yield record
        searched.last = max(searched.last, last)
        if is_whole:
            self._searched[chain, node] = searched

    async def _search(self, chain: str, node: int, after: int, last: int) -> AsyncIterator[Record]:
        """Yields the records of a journal that have CONTROL in them, in short steps. Numbers jump by millions where a
        file was lost, and a peer can claim any, so the number of steps is limited."""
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
