"""Reads the admin chain in order, and tracks which records have been read and verified.

Each node writes its own numbered sequence of records, called a feed. To save memory, the reader keeps only the last
number read from each feed, and any skipped numbers. It sorts keys of 32 bytes instead of records, and then loads the
records one at a time.
"""

import asyncio
import logging
import struct
from array import array
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from itertools import islice

import msgspec

from agent.chain.admin import admin_record
from agent.chain.admin.admin_record import OP, OWN, AdminEvent
from agent.chain.hlc import Position, order_stamp
from agent.chain.replication.feed_reader import StoredRecord
from agent.chain.replication.feed_store import FeedStore
from agent.chain.verify import RecordRef, Span, gaps_in, merge_spans, subtract_span
from discovery.errors import RemoteError
from discovery.identity import node_id

logger = logging.getLogger(__name__)

ADMIN = admin_record.ADMIN
RECORDS_PER_STEP = 20
"""Number of records to read before yielding to the event loop, which takes a few milliseconds."""
UNVERIFIED_SPANS_MAX = 1000

_SORT_KEY = struct.Struct(">QQQQ")
type SortKey = bytes
"""A `Position` encoded as bytes that have the same sort order."""


def state_sort_key(stored: StoredRecord) -> SortKey | None:
    """Returns the sort key of a record that may change the state, and None for all others."""
    return _stamped_sort_key(stored) if stored.record.kind in (OP, OWN) else None


def sort_key(stored: StoredRecord) -> SortKey | None:
    """Returns the sort key of any record, as `read_event` orders it, or None if it has none."""
    key = _stamped_sort_key(stored)
    if key is not None or stored.record.kind not in (OP, OWN):
        return key
    return _SORT_KEY.pack(stored.record.emitted_at_ms, 0, node_id(stored.writer), stored.record.id)


def _stamped_sort_key(stored: StoredRecord) -> SortKey | None:
    try:
        stamp = order_stamp(stored.record.body or {})
    except RemoteError:
        return None
    return _SORT_KEY.pack(*stamp, node_id(stored.writer), stored.record.id)


def position_of(key: SortKey) -> Position:
    return Position(*_SORT_KEY.unpack(key))


class ReadMark:
    """Tracks which records of the admin chain have been read, separately for each writing node.

    `read` has each writer's newest record that was read. `gaps` has the ranges of lower record numbers that are still
    unread.
    """

    def __init__(
        self, read: Iterable[tuple[bytes, RecordRef]] = (), gaps: Iterable[tuple[bytes, int, int]] = ()
    ) -> None:
        self.read: dict[bytes, RecordRef] = dict(read)
        self.gaps: dict[bytes, list[Span]] = {}
        for writer, first, last in gaps:
            self.mark_missing(writer, first, last)
        self.filled_count = -1
        """Number of restored records when the gaps were last checked."""

    def mark_missing(self, writer: bytes, first: int, last: int) -> None:
        """Marks a range of records as missing, so that they are read once they arrive."""
        self.gaps[writer] = list(merge_spans([*self.gaps.get(writer, ()), (first, last)]))

    def mark_read(self, writer: bytes, first: int, last: RecordRef, numbers: Iterable[int]) -> None:
        """Records that a writer's records from `first` to `last` were scanned, and those in `numbers` were found.

        The other numbers in the range are remembered as missing, so that they are read once they arrive.
        """
        scanned = (first, last.id)
        other_gaps = subtract_span(self.gaps.get(writer, ()), scanned)
        self.gaps[writer] = list(merge_spans([*other_gaps, *gaps_in(scanned, numbers)]))
        if not self.gaps[writer]:
            del self.gaps[writer]
        if last.id > self.last_number(writer):
            self.read[writer] = last

    def last_number(self, writer: bytes) -> int:
        """Returns the highest record number read so far from the node with the public key `writer`, or 0."""
        link = self.read.get(writer)
        return 0 if link is None else link.id

    def gap_spans(self) -> list[tuple[bytes, int, int]]:
        """Returns (writer, first number, last number) for each range of unread records."""
        return [(writer, first, last) for writer, spans in self.gaps.items() for first, last in spans]


class VerifiedRecords:
    """The records whose operator signature was verified, by this process or an earlier one."""

    def __init__(self, packed: bytes | None = None) -> None:
        self._upto: dict[bytes, int] = {}
        self._unverified: dict[bytes, list[Span]] = {}
        if not packed:
            return
        try:
            writers = msgspec.msgpack.decode(packed, type=list[tuple[bytes, int, list[Span]]])
        except msgspec.MsgspecError:
            logger.debug("the list of verified records is unreadable; verifying all signatures again")
            return
        for writer, upto, unverified in writers:
            self._upto[writer] = upto
            self._unverified[writer] = unverified

    def packed(self) -> bytes:
        return msgspec.msgpack.encode(
            [(writer, upto, self._unverified.get(writer, [])) for writer, upto in self._upto.items()]
        )

    def contains(self, writer: bytes, number: int) -> bool:
        if number > self._upto.get(writer, 0):
            return False
        return not any(first <= number <= last for first, last in self._unverified.get(writer, ()))

    def add(self, writer: bytes, number: int, is_verified: bool) -> None:
        upto = self._upto.get(writer, 0)
        if number > upto:
            self._upto[writer] = number
            if not is_verified:
                self._add_unverified(writer, upto + 1, number)
            elif number > upto + 1:
                self._add_unverified(writer, upto + 1, number - 1)
        elif is_verified and writer in self._unverified:
            self._unverified[writer] = subtract_span(self._unverified[writer], (number, number))

    def _add_unverified(self, writer: bytes, first: int, last: int) -> None:
        spans = list(merge_spans([*self._unverified.get(writer, ()), (first, last)]))
        self._unverified[writer] = spans if len(spans) <= UNVERIFIED_SPANS_MAX else [(1, last)]


class AdminReader:
    """Reads the records of a mesh's admin chain from a store."""

    def __init__(self, store: FeedStore, mesh: str) -> None:
        self.verified = VerifiedRecords()
        self._store = store
        self._mesh = mesh

    def replaced_count(self) -> int:
        """Returns how many records were renumbered to resolve forks (conflicting records with the same number).

        If this count changes, all records must be read again.
        """
        return sum(feed.replaced for feed in self._store.feeds_by_writer(ADMIN).values())

    def heads(self) -> dict[bytes, RecordRef]:
        """Returns the number and hash of each node's newest admin record, by the node's public key."""
        return {feed.writer: feed.head for feed in self._store.feeds(ADMIN)}

    def unread_count(self, mark: ReadMark) -> int:
        """Returns the approximate number of records that are newer than the read progress `mark`."""
        feeds = self._store.feeds_by_writer(ADMIN).values()
        return sum(max(0, feed.head.id - mark.last_number(feed.writer)) for feed in feeds)

    def read_filled_gaps(self, mark: ReadMark) -> list[StoredRecord]:
        """Returns previously missing records that have arrived since the last call, and marks them as read."""
        filled = self._store.counters["record_filled"]
        if mark.filled_count == filled:
            return []
        mark.filled_count = filled
        records = []
        for writer, first, last in mark.gap_spans():
            for stored in self._store.records(ADMIN, writer, first - 1, last):
                mark.mark_read(
                    writer, stored.record.id, RecordRef(stored.record.id, stored.digest), [stored.record.id]
                )
                records.append(stored)
        return records

    def read_next(self, mark: ReadMark, limit: int) -> list[StoredRecord]:
        """Returns up to `limit` unread records, all written by one node, and marks them as read in `mark`.

        Returns an empty list once the records of all nodes have been read.
        """
        for feed in self._store.feeds_by_writer(ADMIN).values():
            first = mark.last_number(feed.writer) + 1
            if feed.head.id < first:
                continue
            records = list(islice(self._store.records(ADMIN, feed.writer, first - 1, feed.head.id), limit))
            last = feed.head
            if len(records) == limit:
                last = RecordRef(records[-1].record.id, records[-1].digest)
            mark.mark_read(feed.writer, first, last, [stored.record.id for stored in records])
            if records:
                return records
        return []

    def record_at(self, writer: bytes, number: int) -> StoredRecord | None:
        """Returns one record, or None if it is not here."""
        return next(self._store.records(ADMIN, writer, number - 1, number), None)

    def event(self, stored: StoredRecord) -> AdminEvent | None:
        """Parses a record as an event, or returns None if it can't be ordered. Verifies each signature only once."""
        record = stored.record
        writer = stored.writer
        checked = self.verified.contains(writer, record.id)
        event = admin_record.read_event(record, stored.digest, writer, self._mesh, checked=checked)
        if not checked:
            self.verified.add(writer, record.id, event is None or event.kind != OP or event.defect is None)
        return event

    def writer_of(self, node: int) -> bytes | None:
        """Returns the public key with which a node signs its admin records, or None if none of them is known here."""
        return next((feed.writer for feed in self._store.feeds(ADMIN) if feed.node == node), None)

    async def sort_keys(
        self,
        mark: ReadMark,
        heads: Mapping[bytes, RecordRef],
        key_of: Callable[[StoredRecord], SortKey | None] = state_sort_key,
    ) -> list[SortKey]:
        """Returns the sort keys of the unread records in ascending order, and marks the records as read in `mark`.

        `heads` has the last record to read from each writing node. Regularly yields to the event loop.
        """
        keys = [key_of(stored) for stored in self.read_filled_gaps(mark)]
        for writer, last in heads.items():
            first = mark.last_number(writer) + 1
            if last.id < first:
                continue
            numbers = array("Q")
            for stored in self._store.records(ADMIN, writer, first - 1, last.id):
                numbers.append(stored.record.id)
                keys.append(key_of(stored))
                if len(numbers) % RECORDS_PER_STEP == 0:
                    await asyncio.sleep(0)
            mark.mark_read(writer, first, last, numbers)
        return sorted(key for key in keys if key is not None)

    async def in_order(
        self, keys: Iterable[SortKey], mark: ReadMark | None = None
    ) -> AsyncIterator[tuple[StoredRecord, AdminEvent]]:
        """Yields (record, event) for each sort key, and regularly yields to the event loop.

        A record that is no longer stored is marked as missing in `mark`.
        """
        writers = {feed.node: feed.writer for feed in self._store.feeds(ADMIN)}
        for count, key in enumerate(keys, 1):
            position = position_of(key)
            writer = writers.get(position.node)
            stored = self.record_at(writer, position.number) if writer is not None else None
            if stored is not None:
                event = self.event(stored)
                if event is not None:
                    yield stored, event
            elif writer is not None and mark is not None:
                mark.mark_missing(writer, position.number, position.number)
            if count % RECORDS_PER_STEP == 0:
                await asyncio.sleep(0)
