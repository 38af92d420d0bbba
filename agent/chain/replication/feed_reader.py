"""Reads feeds: version vectors, the records that another node lacks, and single records.

Only committed records are read. The checksum of each row is verified. A row that does not match is left out and
reported to the writing thread, which moves it to the quarantine.
"""

import hashlib
import logging
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from agent.chain.record import Record, decode, is_readable, record_hash
from agent.chain.replication import feed_tables
from agent.chain.replication.feed_tables import SELECT_CONTAINING, SELECT_RECORDS, record_number, row_key
from agent.chain.sqlite_file import CACHE_PRAGMA, is_damaged, read_only_uri
from agent.chain.verify import (
    NUMBER_MAX,
    Feed,
    Head,
    RecordRef,
    RecordRun,
    Row,
    Span,
    feed_genesis_hash,
    in_spans,
)
from agent.system.files.sqlite_uri import reader_uri
from discovery.bounded_dict import BoundedDict
from discovery.error_log import log_and_ignore
from discovery.errors import RemoteError
from discovery.identity import id_text

logger = logging.getLogger(__name__)

READ_ROWS = 128
ROW_OVERHEAD_BYTES = 16
"""Allowance for the encoding of one row in an RPC frame."""
_NO_FEEDS: Mapping[bytes, Feed] = {}
RECORD_BYTES_MIN = 64
"""Minimum size of a record, used to detect that a feed's range of numbers overstates its record count."""


class StoredRecord(NamedTuple):
    """A record as read from the file, with its writer and its hash."""

    writer: bytes
    record: Record
    digest: bytes


class MissingRecords(NamedTuple):
    """The ranges of record numbers that are missing from this node's copy of one writer's records."""

    chain: str
    writer: bytes
    spans: tuple[Span, ...]


class FetchRequest(NamedTuple):
    """A request for the records that `writer` has appended since the record `after`."""

    writer: bytes
    after: RecordRef


class FetchResult(NamedTuple):
    """The result of `fetch`.

    `diverged` lists the writers whose feed conflicts with the requester's copy. `more` is True if the size limit
    truncated the result.
    """

    runs: list[RecordRun]
    diverged: list[bytes]
    more: bool


class FeedReader:
    """The base class of `FeedStore` with its read methods. Use it only on the event loop's thread."""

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
        """Returns the names of all chains of which this node stores any records."""
        return sorted(self._chains)

    def feeds(self, chain: str) -> list[Feed]:
        """Returns the state of each writer's log (feed) in a chain, ordered by the writer's node id."""
        return sorted(self._chains.get(chain, {}).values(), key=lambda feed: feed.node)

    def feeds_by_writer(self, chain: str) -> Mapping[bytes, Feed]:
        """Returns the state of each writer's log in a chain, by writer. The same object is returned until one changes."""
        return self._chains.get(chain, _NO_FEEDS)

    def heads(self, chain: str) -> dict[bytes, Head]:
        """Returns the number and hash of each writer's newest record in a chain, by the writer's public key."""
        return {feed.writer: Head(feed.writer, feed.head, feed.fork) for feed in self.feeds(chain)}

    def checksum(self, chain: str) -> bytes:
        """Returns an 8-byte checksum of a chain, which is equal on any two nodes that have the same records."""
        return vector_checksum(self.heads(chain).values())

    def missing(self, chain: str | None = None) -> list[MissingRecords]:
        """Returns the ranges of records that must be fetched, because they were damaged or haven't arrived yet."""
        feeds = [feed for feed in list(self._feeds.values()) if feed.holes and chain in (None, feed.chain)]
        candidates = [MissingRecords(feed.chain, feed.writer, self._missing_spans(feed)) for feed in feeds]
        return [missing for missing in candidates if missing.spans]

    def forked_feeds(self) -> list[Feed]:
        """Returns the feeds (one writer's records each) that have a fork: two different records with the same number."""
        return [feed for feed in list(self._feeds.values()) if feed.fork is not None]

    def unmerged_feeds(self) -> list[Feed]:
        """Returns the feeds with a fork (conflicting records) whose writer has yet to renumber the disputed records."""
        feeds = list(self._feeds.values())
        return [
            feed for feed in feeds if not feed.is_journal and (feed.fork is not None or feed.has_stranded)
        ]

    def unmerged_runs(self, feed: Feed, limit_bytes: int) -> list[RecordRun]:
        """Returns the batches that a feed's writer needs to merge a fork: the proof, and the first records to renumber."""
        spans = [(max(first, feed.base.id + 1), last) for first, last in feed.abandoned]
        proof = RecordRun(feed.writer, feed.base, forks=self._fork_proof(feed))
        return [proof, *self.fetch_spans(feed.chain, feed.writer, spans, limit_bytes)]

    @staticmethod
    def fork_problem(feed: Feed) -> str:
        """Returns the message that tells the user about a fork: two different records with the same number in one feed."""
        return (
            f"chain {feed.chain}, records of {id_text(feed.node)}: two records {feed.fork}, because a disk was "
            f"restored from an old copy or two hosts use the same key; that node recovers within a minute"
        )

    def missing_count(self, feed: Feed) -> int:
        """Returns how many of one writer's records are missing locally and must be fetched again."""
        return sum(last - first + 1 for first, last in self._missing_spans(feed))

    def give_up(self, chain: str, writer: bytes, upto: int) -> None:
        """Stops requesting a feed's missing records up to `upto`, because the other replicas have pruned them.

        After a restart they are requested once more.
        """
        logger.debug("chain %s: no longer requesting pruned records up to %d", chain, upto)
        self._given_up[chain, writer] = max(upto, self._given_up.get((chain, writer), 0))

    def _missing_spans(self, feed: Feed) -> tuple[Span, ...]:
        abandoned_upto = self._given_up.get((feed.chain, feed.writer), 0)
        return tuple(
            (max(first, abandoned_upto + 1), last) for first, last in feed.holes if last > abandoned_upto
        )

    def head_of(self, chain: str, writer: bytes) -> RecordRef:
        """Returns the number and hash of a writer's newest record in a chain, or 0 and the initial hash if there is none."""
        feed = self._feeds.get((chain, writer))
        return feed.head if feed else RecordRef(0, feed_genesis_hash(self._mesh, chain, writer))

    def fetch(self, chain: str, requests: Sequence[FetchRequest], limit_bytes: int) -> FetchResult:
        """Returns the records that another node lacks, up to about `limit_bytes` in total.

        Each request names a writer, and that writer's newest record on the other node (`after`). The result has one
        batch of later records per writer. It also lists the writers whose record `after` differs from the local copy,
        and says whether the size limit truncated the result.
        """
        runs: list[RecordRun] = []
        diverged: list[bytes] = []
        bytes_left = limit_bytes
        for request in requests:
            feed = self._feeds.get((chain, request.writer))
            if feed is None:
                continue
            # Retention has deleted the records up to `feed.base`, so a batch can start no earlier.
            is_pruned = request.after.id < feed.base.id
            after = feed.base if is_pruned else request.after
            if (
                not is_pruned
                and after.id <= feed.head.id
                and not self.is_consistent_with(chain, feed.writer, after)
            ):
                diverged.append(request.writer)
            if bytes_left <= 0:
                return FetchResult(runs, diverged, more=True)

            proof = self._fork_proof(feed)
            # The other node may be on another branch, where it would stop at this node's stranded records.
            skipped = next((last for first, last in feed.abandoned if first <= after.id <= last), after.id)
            rows, holes, has_more = collect_rows(
                self._rows(feed, skipped + 1, feed.head.id), after.id + 1, bytes_left
            )
            if rows or proof or is_pruned:
                runs.append(RecordRun(request.writer, after, rows, holes, proof, cut=is_pruned))
                bytes_left -= wire_size(rows) + wire_size(proof)
            if has_more:
                return FetchResult(runs, diverged, more=True)
        return FetchResult(runs, diverged, more=False)

    def fetch_spans(
        self, chain: str, writer: bytes, spans: Sequence[Span], limit_bytes: int
    ) -> list[RecordRun]:
        """Returns a writer's records with the numbers in `spans`, in batches of up to about `limit_bytes` in total.

        If retention has deleted some of these records, the result starts with an empty batch that has `cut` set.
        """
        feed = self._feeds.get((chain, writer))
        if feed is None:
            return []

        runs = []
        if any(first <= feed.base.id for first, _ in spans):
            runs.append(RecordRun(writer, feed.base, cut=True))
        for first, last in spans:
            first = max(1, first)
            rows, holes, _ = collect_rows(
                self._rows(feed, first, min(last, feed.head.id)), first, limit_bytes
            )
            if rows:
                runs.append(RecordRun(writer, RecordRef(0, bytes(32)), rows, holes))
                limit_bytes -= wire_size(rows)
            if limit_bytes <= 0:
                break
        return runs

    def hashes(self, chain: str, writer: bytes, first: int, last: int) -> list[RecordRef]:
        """Returns the number and hash of each stored record from `first` to `last`."""
        feed = self._feeds.get((chain, writer))
        if feed is None:
            return []
        return [RecordRef(number, record_hash(blob)) for number, blob, _ in self._rows(feed, first, last)]

    def records(
        self,
        chain: str,
        writer: bytes | None = None,
        after: int = 0,
        upto: int | None = None,
        containing: bytes = b"",
    ) -> Iterator[StoredRecord]:
        """Yields the records of a chain, grouped by writer, and in order for each writer.

        A damaged record is left out and reported. The records are read in steps, so any number of them takes little
        memory. With `containing` only records with these bytes are read.
        """
        feeds = [self._feeds.get((chain, writer))] if writer is not None else self.feeds(chain)
        for feed in feeds:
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

    def newest_number(self, chain: str, writer: bytes, *, upto: int = NUMBER_MAX, skip: int = 0) -> int:
        """Returns the highest stored number up to `upto`, ignoring the newest `skip` records, or 0 if there is none.

        The number can't be computed by subtracting `skip`, because a writer may have skipped millions of numbers.
        """
        feed = self._feeds.get((chain, writer))
        if feed is None:
            return 0
        sql = "SELECT id FROM records WHERE id BETWEEN ? AND ? ORDER BY id DESC LIMIT 1 OFFSET ?"
        span = (row_key(feed.id, 0), row_key(feed.id, min(upto, feed.head.id)))
        with log_and_ignore(logger, "finding a record number", sqlite3.Error):
            for (key,) in self._connection().execute(sql, (*span, skip)).fetchall():
                return record_number(key)
        return 0

    def count(self, feed: Feed) -> int:
        """Returns how many records of a feed (one writer's part of a chain) are stored.

        The count normally follows from the record numbers. A writer that has lost its file skips many numbers, so in
        that case the rows are counted in the database.
        """
        if feed.records * RECORD_BYTES_MIN <= feed.bytes:
            return feed.records
        span = (row_key(feed.id, feed.base.id + 1), row_key(feed.id, feed.head.id))
        with log_and_ignore(logger, "counting records", sqlite3.Error):
            sql = "SELECT count(*) FROM records WHERE id BETWEEN ? AND ?"
            return int(self._connection().execute(sql, span).fetchone()[0])
        return 0

    def _fork_proof(self, feed: Feed) -> list[Row]:
        with log_and_ignore(logger, "reading the proof of a fork", sqlite3.Error):
            return feed_tables.fork_rows(self._connection(), feed.id) if feed.fork is not None else []
        return []

    def read_note(self, key: str) -> bytes | None:
        """Returns the value that `write_note` stored, or None if it is missing or altered."""
        with log_and_ignore(logger, "reading a note", sqlite3.Error):
            return feed_tables.read_note(self._connection(), key)
        return None

    def is_consistent_with(self, chain: str, writer: bytes, link: RecordRef) -> bool:
        """Returns False if the stored record with the number of `link` has a different hash, which indicates a fork."""
        feed = self._feeds.get((chain, writer))
        if feed is None or in_spans(link.id, feed.abandoned):
            return True
        if link.id == feed.head.id:
            return link.hash == feed.head.hash
        if link.id == feed.base.id:
            return link.hash == feed.base.hash
        stored = self.hashes(feed.chain, feed.writer, link.id, link.id)
        return not stored or stored[0].hash == link.hash

    def _rows(
        self, feed: Feed, first: int, last: int, containing: bytes = b""
    ) -> Iterator[tuple[int, bytes, bytes]]:
        """Yields (number, bytes, signature) for the records numbered `first` to `last`.

        A row with a wrong checksum is skipped and reported as damaged. If `containing` is set, only records that
        include these bytes are read.
        """
        sql = SELECT_CONTAINING if containing else SELECT_RECORDS
        filters = [containing] if containing else []
        while first <= last:
            try:
                rows = (
                    self._connection()
                    .execute(sql, (row_key(feed.id, first), row_key(feed.id, last), *filters, READ_ROWS))
                    .fetchall()
                )
            except sqlite3.Error as error:
                logger.debug("chain %s: reading failed: %s", feed.chain, type(error).__name__)
                self.counters["read_failed"] += 1
                self._report_damage(None, str(error), broken=is_damaged(error))
                return
            for row in rows:
                key, blob, sig, _ = row
                if feed_tables.is_intact(row):
                    yield record_number(key), blob, sig
                else:
                    self._report_damage((feed, record_number(key)), "not the bytes that were written")
            if len(rows) < READ_ROWS:
                return
            first = record_number(rows[-1][0]) + 1

    def _connection(self) -> sqlite3.Connection:
        if self._reader_outdated:
            self._reader.close()
            self._reader = self._read_connection()
            self._reader_outdated = False
        return self._reader

    def _read_connection(self) -> sqlite3.Connection:
        uri = read_only_uri(self.path) if self._read_only else reader_uri(self.path)
        db = sqlite3.connect(uri, uri=True, isolation_level=None, timeout=1.0, check_same_thread=False)
        with log_and_ignore(logger, "limiting the page cache", sqlite3.Error):
            db.execute(CACHE_PRAGMA)
        return db

    def _report_damage(self, location: tuple[Feed, int] | None, reason: str, *, broken: bool = False) -> None:
        """Reports a damaged record, or the whole file if `broken`."""
        raise NotImplementedError


def vector_checksum(heads: Iterable[Head]) -> bytes:
    """Returns an 8-byte checksum of a chain's version vector, which identifies the newest record of each writer."""
    digest = hashlib.sha256()
    for head in sorted(heads, key=lambda head: head.writer):
        digest.update(head.writer + head.link.hash + str((head.link.id, head.fork)).encode())
    return digest.digest()[:8]


def wire_size(rows: Iterable[Row]) -> int:
    """Returns the approximate number of bytes that the rows take in an RPC frame."""
    return sum(len(blob) + len(sig) + ROW_OVERHEAD_BYTES for blob, sig in rows)


def collect_rows(
    records: Iterable[tuple[int, bytes, bytes]], first: int, limit_bytes: int
) -> tuple[list[Row], list[Span], bool]:
    """Collects records up to `limit_bytes`, but at least one.

    Returns (rows, holes, has_more), where `holes` are the skipped ranges of numbers from `first` on.
    """
    rows: list[Row] = []
    holes: list[Span] = []
    previous = first - 1
    for number, blob, sig in records:
        if not is_readable(blob):  # an unsupported format is served as a hole until this node is upgraded
            continue
        size = len(blob) + len(sig) + ROW_OVERHEAD_BYTES
        if rows and limit_bytes < size:
            return rows, holes, True
        if number > previous + 1:
            holes.append((previous + 1, number - 1))
        rows.append((blob, sig))
        limit_bytes -= size
        previous = number
    return rows, holes, False
