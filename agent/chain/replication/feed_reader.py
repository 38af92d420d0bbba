"""Reads feeds: version vectors, the records that another node lacks, and single records.

Only committed records are read. The checksum of each row is verified. A row that does not match is left out and
reported to the writing thread, which moves it to the quarantine.
"""

from __future__ import annotations

import contextlib
import hashlib
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from agent.chain.record import Record, decode, is_readable, record_hash
from agent.chain.replication import feed_tables
from agent.chain.replication.feed_tables import SELECT_CONTAINING, SELECT_RECORDS, record_number, row_key
from agent.chain.sqlite_file import CACHE_PRAGMA, is_damaged, read_only_uri
from agent.chain.verify import Feed, Head, RecordRef, RecordRun, Row, Span, feed_genesis_hash
from discovery.bounded_dict import BoundedDict
from discovery.errors import RemoteError
from discovery.identity import id_text

READ_ROWS = 128
_NO_FEEDS: Mapping[bytes, Feed] = {}
RECORD_BYTES_MIN = 64
"""Minimum size of a record. If a feed counts more records than fit into its bytes, some of them are not there."""


class StoredRecord(NamedTuple):
    """A record as read from the file, with its writer and its hash."""

    writer: bytes
    record: Record
    digest: bytes


class MissingRecords(NamedTuple):
    """Numbers of the records that this node should have and lacks."""

    chain: str
    writer: bytes
    spans: tuple[Span, ...]


class FetchRequest(NamedTuple):
    """A request for the records of one feed after a given record."""

    writer: bytes
    after: RecordRef


class FetchResult(NamedTuple):
    """Answer to fetch requests: the runs, the writers whose feed differs from the requester's, and True if
    there is more."""

    runs: list[RecordRun]
    diverged: list[bytes]
    more: bool


class FeedReader:
    """The reading half of `FeedStore`. Only the thread of the event loop uses it."""

    def __init__(self, path: Path, mesh: str, *, read_only: bool = False) -> None:
        self._read_only = read_only
        self.path = path
        self.counters: Counter[str] = Counter()
        self._mesh = mesh
        self._feeds: dict[tuple[str, bytes], Feed] = {}
        self._chains: dict[str, dict[bytes, Feed]] = {}
        self._reader: sqlite3.Connection
        self._given_up = BoundedDict[tuple[str, bytes], int]()
        self._reader_outdated = False
        """True if the file was replaced and the connection must be opened again."""

    def chains(self) -> list[str]:
        """Returns the names of all chains of which this node has a feed."""
        return sorted(self._chains)

    def feeds(self, chain: str) -> list[Feed]:
        """Returns the feeds of a chain, ordered by node."""
        return sorted(self._chains.get(chain, {}).values(), key=lambda feed: feed.node)

    def feeds_by_writer(self, chain: str) -> Mapping[bytes, Feed]:
        """Returns the feeds of a chain by writer. The object is the same as long as none of the feeds has
        changed."""
        return self._chains.get(chain, _NO_FEEDS)

    def heads(self, chain: str) -> dict[bytes, Head]:
        """Returns the version vector of a chain."""
        return {f.writer: Head(f.writer, f.head, f.fork) for f in self.feeds(chain)}

    def checksum(self, chain: str) -> bytes:
        """Returns eight bytes that are equal on two nodes with the same records of a chain."""
        return vector_checksum(self.heads(chain).values())

    def missing(self, chain: str | None = None) -> list[MissingRecords]:
        """Returns the records to fetch again: damaged here, or not yet found at any member that was asked."""
        feeds = [f for f in list(self._feeds.values()) if f.holes and chain in (None, f.chain)]
        found = [MissingRecords(f.chain, f.writer, self._missing_spans(f)) for f in feeds]
        return [missing for missing in found if missing.spans]

    def forked_feeds(self) -> list[Feed]:
        """Returns the feeds with a known fork."""
        return [feed for feed in list(self._feeds.values()) if feed.fork is not None]

    @staticmethod
    def fork_problem(feed: Feed) -> str:
        """Returns the message for people about a forked feed."""
        cure = "give the node a new key with `qd rekey`"
        if feed.is_journal:
            cure = "that node recovers automatically within a minute, once it runs version 0.5.0 or later"
        return (
            f"chain {feed.chain}, records of {id_text(feed.node)}: two records {feed.fork}; later "
            f"ones are ignored: two hosts use the same key, or a disk was restored from an old "
            f"copy; {cure}"
        )

    def missing_count(self, feed: Feed) -> int:
        """Returns how many records of a feed have to be fetched again."""
        return sum(last - first + 1 for first, last in self._missing_spans(feed))

    def give_up(self, chain: str, writer: bytes, upto: int) -> None:
        """Stops asking for the missing records up to a number, because every member that could hold them has
        deleted them. After a restart they are asked for once more."""
        self._given_up[chain, writer] = max(upto, self._given_up.get((chain, writer), 0))

    def _missing_spans(self, feed: Feed) -> tuple[Span, ...]:
        gone = self._given_up.get((feed.chain, feed.writer), 0)
        return tuple((max(first, gone + 1), last) for first, last in feed.holes if last > gone)

    def head_of(self, chain: str, writer: bytes) -> RecordRef:
        """Returns the newest record of a feed, which the next one follows."""
        feed = self._feeds.get((chain, writer))
        return feed.head if feed else RecordRef(0, feed_genesis_hash(self._mesh, chain, writer))

    def fetch(self, chain: str, wants: Sequence[FetchRequest], limit_bytes: int) -> FetchResult:
        """Returns the records after each requested one, up to about `limit_bytes`."""
        parcels: list[RecordRun] = []
        diverged: list[bytes] = []
        left = limit_bytes
        for want in wants:
            feed = self._feeds.get((chain, want.writer))
            if feed is None:
                continue
            after = want.after
            if after.id < feed.base.id:
                after = feed.base
            elif after.id <= feed.head.id and not self._has_record(feed, after):
                diverged.append(want.writer)
            if left <= 0:
                return FetchResult(parcels, diverged, True)
            proof = self._proof(feed)
            last = feed.head.id if feed.fork is None else min(feed.head.id, feed.fork - 1)
            rows, holes, more = take_rows(self._rows(feed, after.id + 1, last), after.id + 1, left)
            if rows or proof or after is not want.after:
                parcels.append(RecordRun(want.writer, after, rows, holes, proof, after is not want.after))
                left -= sum(len(blob) + len(sig) + 16 for blob, sig in [*rows, *proof])
            if more:
                return FetchResult(parcels, diverged, True)
        return FetchResult(parcels, diverged, False)

    def fetch_spans(
        self, chain: str, writer: bytes, spans: Sequence[Span], limit_bytes: int
    ) -> list[RecordRun]:
        """Returns the records with these numbers that are here. If some of them were deleted, the first run
        says so (`cut`)."""
        feed = self._feeds.get((chain, writer))
        parcels = []
        if feed is not None and any(first <= feed.base.id for first, _ in spans):
            parcels.append(RecordRun(writer, feed.base, cut=True))
        for first, last in spans if feed is not None else ():
            assert feed is not None
            first = max(1, first)
            rows, holes, _ = take_rows(self._rows(feed, first, min(last, feed.head.id)), first, limit_bytes)
            if rows:
                parcels.append(RecordRun(writer, RecordRef(0, bytes(32)), rows, holes))
                limit_bytes -= sum(len(blob) + len(sig) + 16 for blob, sig in rows)
            if limit_bytes <= 0:
                break
        return parcels

    def hashes(self, chain: str, writer: bytes, first: int, last: int) -> list[RecordRef]:
        """Returns the numbers and hashes of these records."""
        feed = self._feeds.get((chain, writer))
        return (
            [RecordRef(n, record_hash(blob)) for n, blob, _ in self._rows(feed, first, last)] if feed else []
        )

    def records(
        self,
        chain: str,
        writer: bytes | None = None,
        after: int = 0,
        upto: int | None = None,
        containing: bytes = b"",
    ) -> Iterator[StoredRecord]:
        """Yields the records of a chain, feed by feed, in the order of each feed. A damaged record is left out
        and reported. The records are read in steps, so any number of them takes little memory. With `containing`
        only records with these bytes are read."""
        found = [self._feeds.get((chain, writer))] if writer is not None else self.feeds(chain)
        for feed in found:
            if feed is None:
                return
            last = feed.head.id if upto is None else min(upto, feed.head.id)
            for _, blob, _ in self._rows(feed, max(after, feed.base.id) + 1, last, containing):
                try:
                    yield StoredRecord(feed.writer, decode(blob), record_hash(blob))
                except RemoteError:
                    self.counters["record_unreadable"] += 1

    def tail(self, chain: str, writer: bytes, count: int) -> list[StoredRecord]:
        """Returns the newest `count` records of a feed, oldest first."""
        return list(self.records(chain, writer, max(0, self.head_of(chain, writer).id - count)))

    def count(self, feed: Feed) -> int:
        """Returns how many records of a feed are here. They are counted in the file if the numbers of the feed
        jump, which happens when its writer lost its file."""
        if feed.records * RECORD_BYTES_MIN <= feed.bytes:
            return feed.records
        span = (row_key(feed.id, feed.base.id + 1), row_key(feed.id, feed.head.id))
        with contextlib.suppress(sqlite3.Error):
            sql = "SELECT count(*) FROM records WHERE id BETWEEN ? AND ?"
            return int(self._reader.execute(sql, span).fetchone()[0])
        return 0

    def _proof(self, feed: Feed) -> list[Row]:
        with contextlib.suppress(sqlite3.Error):
            return feed_tables.fork_rows(self._reader, feed.id) if feed.fork is not None else []
        return []

    def read_note(self, key: str) -> bytes | None:
        """Returns the value that `write_note` stored, or None if it is missing or altered."""
        with contextlib.suppress(sqlite3.Error):
            return feed_tables.read_note(self._reader, key)
        return None

    def _has_record(self, feed: Feed, link: RecordRef) -> bool:
        if link.id == feed.head.id:
            return link.hash == feed.head.hash
        if link.id == feed.base.id:
            return link.hash == feed.base.hash
        found = self.hashes(feed.chain, feed.writer, link.id, link.id)
        return not found or found[0].hash == link.hash

    def _rows(
        self, feed: Feed, first: int, last: int, containing: bytes = b""
    ) -> Iterator[tuple[int, bytes, bytes]]:
        """Yields only rows with a valid checksum and reports the others."""
        sql, wanted = (SELECT_CONTAINING, [containing]) if containing else (SELECT_RECORDS, [])
        while first <= last:
            try:
                if self._reader_outdated:
                    self._reader.close()
                    self._reader, self._reader_outdated = self._read_connection(), False
                found = self._reader.execute(
                    sql, (row_key(feed.id, first), row_key(feed.id, last), *wanted, READ_ROWS)
                ).fetchall()
            except sqlite3.Error as error:
                self.counters["read_failed"] += 1
                self._report_damage(None, str(error), broken=is_damaged(error))
                return
            for row in found:
                if feed_tables.is_intact(row):
                    yield record_number(row[0]), row[1], row[2]
                else:
                    self._report_damage((feed, record_number(row[0])), "not the bytes that were written")
            if len(found) < READ_ROWS:
                return
            first = record_number(found[-1][0]) + 1

    def _read_connection(self) -> sqlite3.Connection:
        uri = read_only_uri(self.path) if self._read_only else f"{self.path.absolute().as_uri()}?mode=ro"
        db = sqlite3.connect(uri, uri=True, isolation_level=None, timeout=1.0, check_same_thread=False)
        with contextlib.suppress(sqlite3.Error):
            db.execute(CACHE_PRAGMA)
        return db

    def _report_damage(self, what: tuple[Feed, int] | None, reason: str, *, broken: bool = False) -> None:
        """Reports a damaged record, or the whole file if `broken`."""
        raise NotImplementedError


def vector_checksum(heads: Iterable[Head]) -> bytes:
    """Returns eight bytes for a version vector."""
    digest = hashlib.sha256()
    for head in sorted(heads, key=lambda h: h.writer):
        digest.update(head.writer + head.link.hash + str((head.link.id, head.fork)).encode())
    return digest.digest()[:8]


def take_rows(
    records: Iterable[tuple[int, bytes, bytes]], first: int, limit_bytes: int
) -> tuple[list[Row], list[Span], bool]:
    """Returns records from number `first` on, up to `limit_bytes` but at least one; the missing numbers between
    them; and True if there were more."""
    rows: list[Row] = []
    holes: list[Span] = []
    at = first - 1
    for number, blob, sig in records:
        if not is_readable(blob):  # missing for other nodes until a build that reads it runs here again
            continue
        if rows and limit_bytes < len(blob) + len(sig) + 16:
            return rows, holes, True
        if number > at + 1:
            holes.append((at + 1, number - 1))
        rows.append((blob, sig))
        limit_bytes -= len(blob) + len(sig) + 16
        at = number
    return rows, holes, False
