"""Reads the admin chain: it knows which records were read and whose signatures were verified, and gives the
records in their order.

It holds no record in memory. For each feed it keeps the number of the last record that was read and the few
gaps below. The order of any number of records is found from their sort keys, 32 bytes each, and then the
records are read one after another.
"""

from __future__ import annotations

import asyncio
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
from agent.chain.verify import RecordRef, Span, merge_spans, subtract_span
from discovery.errors import RemoteError
from discovery.identity import node_id

ADMIN = admin_record.ADMIN
RECORDS_PER_STEP = 20
"""Number of records that are read before other tasks get their turn: a few milliseconds of work."""
UNVERIFIED_SPANS_MAX = 1000

_SORT_KEY = struct.Struct(">QQQQ")
SortKey = bytes
"""A position in bytes that sort in the same order."""


def state_sort_key(stored: StoredRecord) -> SortKey | None:
    """Returns the sort key of a record that may change the state, and None for all others."""
    return _stamped_sort_key(stored) if stored.record.kind in (OP, OWN) else None


def sort_key(stored: StoredRecord) -> SortKey | None:
    """Returns the sort key of any record, as `read_event` orders it, or None if it has none."""
    place = _stamped_sort_key(stored)
    if place is not None or stored.record.kind not in (OP, OWN):
        return place
    return _SORT_KEY.pack(stored.record.emitted_at_ms, 0, node_id(stored.writer), stored.record.id)


def _stamped_sort_key(stored: StoredRecord) -> SortKey | None:
    try:
        stamp = order_stamp(stored.record.body or {})
    except RemoteError:
        return None
    return _SORT_KEY.pack(*stamp, node_id(stored.writer), stored.record.id)


def position_of(place: SortKey) -> Position:
    return Position(*_SORT_KEY.unpack(place))


class ReadMark:
    """Progress of a reader: the newest record of each feed that was read (`read`), and the numbers below it
    that were not (`gaps`)."""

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
        """Marks numbers to be read as soon as they are there."""
        self.gaps[writer] = list(merge_spans([*self.gaps.get(writer, ()), (first, last)]))

    def mark_read(self, writer: bytes, first: int, last: RecordRef, numbers: Iterable[int]) -> None:
        """Marks the records from `first` to `last` as read; `numbers` are those that were there."""
        at = first - 1
        left = subtract_span(self.gaps.get(writer, ()), (first, last.id))
        for number in [*numbers, last.id + 1]:
            if number > at + 1:
                left.append((at + 1, number - 1))
            at = number
        self.gaps[writer] = list(merge_spans(left))
        if not self.gaps[writer]:
            del self.gaps[writer]
        if last.id > self.last_number(writer):
            self.read[writer] = last

    def last_number(self, writer: bytes) -> int:
        """Returns the number of the newest record of a feed that was read."""
        link = self.read.get(writer)
        return 0 if link is None else link.id

    def gap_spans(self) -> list[tuple[bytes, int, int]]:
        """Returns all gaps."""
        return [(writer, first, last) for writer, spans in self.gaps.items() for first, last in spans]


class VerifiedRecords:
    """The records whose operator signature was verified, by this process or an earlier one."""

    def __init__(self, kept: bytes | None = None) -> None:
        self._upto: dict[bytes, int] = {}
        self._unverified: dict[bytes, list[Span]] = {}
        try:
            writers = msgspec.msgpack.decode(kept or b"\x90", type=list[tuple[bytes, int, list[Span]]])
        except msgspec.MsgspecError:
            return
        for writer, upto, doubts in writers:
            self._upto[writer], self._unverified[writer] = upto, doubts

    def packed(self) -> bytes:
        return msgspec.msgpack.encode([(w, n, self._unverified.get(w, [])) for w, n in self._upto.items()])

    def contains(self, writer: bytes, number: int) -> bool:
        if number > self._upto.get(writer, 0):
            return False
        return not any(first <= number <= last for first, last in self._unverified.get(writer, ()))

    def add(self, writer: bytes, number: int, good: bool) -> None:
        upto = self._upto.get(writer, 0)
        if number > upto:
            self._upto[writer] = number
            if not good:
                self._add_unverified(writer, upto + 1, number)
            elif number > upto + 1:
                self._add_unverified(writer, upto + 1, number - 1)
        elif good and writer in self._unverified:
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

    def forks(self) -> dict[int, int]:
        """Returns the forked feeds by node, with the number of the fork."""
        return {feed.node: feed.fork for feed in self._store.feeds(ADMIN) if feed.fork is not None}

    def heads(self) -> dict[bytes, RecordRef]:
        """Returns the newest record of each feed."""
        return {feed.writer: feed.head for feed in self._store.feeds(ADMIN)}

    def unread_count(self, mark: ReadMark) -> int:
        """Returns the approximate number of records beyond a mark."""
        feeds = self._store.feeds_by_writer(ADMIN).values()
        return sum(max(0, feed.head.id - mark.last_number(feed.writer)) for feed in feeds)

    def read_filled_gaps(self, mark: ReadMark) -> list[StoredRecord]:
        """Reads the records that were restored in the gaps of a mark since they were last checked."""
        filled = self._store.counters["record_filled"]
        if mark.filled_count == filled:
            return []
        mark.filled_count = filled
        found = []
        for writer, first, last in mark.gap_spans():
            for stored in self._store.records(ADMIN, writer, first - 1, last):
                mark.mark_read(
                    writer, stored.record.id, RecordRef(stored.record.id, stored.digest), [stored.record.id]
                )
                found.append(stored)
        return found

    def read_next(self, mark: ReadMark, most: int) -> list[StoredRecord]:
        """Reads up to `most` records beyond a mark, all from one feed. Returns none at the end."""
        for feed in self._store.feeds_by_writer(ADMIN).values():
            first = mark.last_number(feed.writer) + 1
            if feed.head.id < first:
                continue
            found = list(islice(self._store.records(ADMIN, feed.writer, first - 1, feed.head.id), most))
            last = feed.head
            if len(found) == most:
                last = RecordRef(found[-1].record.id, found[-1].digest)
            mark.mark_read(feed.writer, first, last, [stored.record.id for stored in found])
            if found:
                return found
        return []

    def record_at(self, writer: bytes, number: int) -> StoredRecord | None:
        """Returns one record, or None if it is not here."""
        return next(self._store.records(ADMIN, writer, number - 1, number), None)

    def event(self, stored: StoredRecord) -> AdminEvent | None:
        """Returns the event of a record, or None if it has no place in the order. The signature is verified
        only once."""
        record, writer = stored.record, stored.writer
        checked = self.verified.contains(writer, record.id)
        event = admin_record.read_event(record, stored.digest, writer, self._mesh, checked=checked)
        if not checked:
            self.verified.add(writer, record.id, event is None or event.kind != OP or event.defect is None)
        return event

    def writer_of(self, node: int) -> bytes | None:
        """Returns the key of a node's feed."""
        return next((feed.writer for feed in self._store.feeds(ADMIN) if feed.node == node), None)

    async def sort_keys(
        self,
        mark: ReadMark,
        ends: Mapping[bytes, RecordRef],
        key_of: Callable[[StoredRecord], SortKey | None] = state_sort_key,
    ) -> list[SortKey]:
        """Returns the sort keys of all records between a mark and `ends`, in order, and moves the mark there.
        Works in short steps."""
        found = [key_of(stored) for stored in self.read_filled_gaps(mark)]
        for writer, last in ends.items():
            first = mark.last_number(writer) + 1
            if last.id < first:
                continue
            numbers = array("Q")
            for stored in self._store.records(ADMIN, writer, first - 1, last.id):
                numbers.append(stored.record.id)
                found.append(key_of(stored))
                if len(numbers) % RECORDS_PER_STEP == 0:
                    await asyncio.sleep(0)
            mark.mark_read(writer, first, last, numbers)
        return sorted(place for place in found if place is not None)

    async def in_order(
        self, places: Iterable[SortKey], mark: ReadMark | None = None
    ) -> AsyncIterator[tuple[StoredRecord, AdminEvent]]:
        """Yields the records with these sort keys, in short steps. A record that is no longer here becomes a
        gap of the mark."""
        writers = {feed.node: feed.writer for feed in self._store.feeds(ADMIN)}
        for count, place in enumerate(places, 1):
            position = position_of(place)
            writer = writers.get(position.node)
            stored = self.record_at(writer, position.number) if writer is not None else None
            if stored is not None and (event := self.event(stored)) is not None:
                yield stored, event
            elif stored is None and writer is not None and mark is not None:
                mark.mark_missing(writer, position.number, position.number)
            if count % RECORDS_PER_STEP == 0:
                await asyncio.sleep(0)
