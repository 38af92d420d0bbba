"""The SQLite tables of replicated feeds. Each row has a checksum, so that every read detects an altered byte."""

import contextlib
import hashlib
import logging
import sqlite3
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from agent.chain.record import (
    DAMAGE_KIND,
    SIGNATURE_CONTEXT,
    Record,
    UnsupportedVersion,
    decode,
    is_readable,
    record_hash,
)
from agent.chain.sqlite_file import QUARANTINE_MAX, WAL_PAGES_MAX, NewerFormat
from agent.chain.verify import (
    FORKED,
    NUMBER_MAX,
    Feed,
    Fork,
    RecordRef,
    Row,
    Span,
    abandoned_span,
    feed_genesis_hash,
    gaps_in,
    with_abandoned,
)
from discovery.error_log import log_and_ignore
from discovery.errors import RemoteError
from discovery.identity import verify

logger = logging.getLogger(__name__)

SCHEMA_VERSION = 1
NUMBER_BITS = 40
"""Bits of a row's key that hold the record number. The bits above them hold the id of the feed."""
TAIL_CHECKED = 16
CHECKSUM_BYTES = 16
SALVAGE_BATCH = 50
SALVAGE_MISSES_MAX = 10_000
"""Number of unreadable keys after which the recovery of a damaged table stops."""

TABLES = """
CREATE TABLE IF NOT EXISTS meta (key TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS feeds (id INTEGER PRIMARY KEY, chain TEXT NOT NULL, writer BLOB NOT NULL,
  ends BLOB NOT NULL, sum BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS records (id INTEGER PRIMARY KEY, at_ms INTEGER NOT NULL, blob BLOB NOT NULL,
  sig BLOB NOT NULL, sum BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS forks (feed INTEGER PRIMARY KEY, proof BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS quarantine
  (n INTEGER PRIMARY KEY, id INTEGER, blob BLOB, sig BLOB, reason TEXT, found_ms INTEGER);
"""
PUT_FEED = "INSERT OR REPLACE INTO feeds VALUES (?, ?, ?, ?, ?)"
PUT_RECORD = "INSERT OR REPLACE INTO records VALUES (?, ?, ?, ?, ?)"
SELECT_RECORDS = "SELECT id, blob, sig, sum FROM records WHERE id BETWEEN ? AND ? ORDER BY id LIMIT ?"
SELECT_CONTAINING = SELECT_RECORDS.replace("ORDER BY", "AND instr(blob, ?) ORDER BY")


class _Ends(msgspec.Struct, array_like=True):
    base: RecordRef
    head: RecordRef
    fork: int | None
    replaced: int = 0


def row_key(feed: int, number: int) -> int:
    return feed << NUMBER_BITS | number


def record_number(key: int) -> int:
    return key & NUMBER_MAX


def checksum(*parts: bytes) -> bytes:
    return hashlib.sha256(b"".join(parts)).digest()[:CHECKSUM_BYTES]


def is_intact(row: tuple[Any, ...]) -> bool:
    """Returns True if the bytes of a row match its checksum."""
    key, blob, sig, stored = row
    return isinstance(blob, bytes) and isinstance(sig, bytes) and stored == _row_sum(key, blob, sig)


def _row_sum(key: int, blob: bytes, sig: bytes) -> bytes:
    return checksum(key.to_bytes(8, "big", signed=True), blob, sig)


def _feed_sum(feed: int, chain: str, writer: bytes, ends: bytes) -> bytes:
    return checksum(feed.to_bytes(8, "big", signed=True), chain.encode("utf-8", "replace"), writer, ends)


def put_feed(db: sqlite3.Connection, feed: Feed) -> None:
    ends = msgspec.msgpack.encode(_Ends(feed.base, feed.head, feed.fork, feed.replaced))
    row_checksum = _feed_sum(feed.id, feed.chain, feed.writer, ends)
    db.execute(PUT_FEED, (feed.id, feed.chain, feed.writer, ends, row_checksum))


def put_rows(db: sqlite3.Connection, feed: int, rows: Iterable[tuple[int, bytes, bytes, int]]) -> None:
    values = []
    for number, blob, sig, at_ms in rows:
        key = row_key(feed, number)
        values.append((key, at_ms, blob, sig, _row_sum(key, blob, sig)))
    db.executemany(PUT_RECORD, values)


def put_fork(db: sqlite3.Connection, feed: int, fork: Fork) -> None:
    db.execute("INSERT OR REPLACE INTO forks VALUES (?, ?)", (feed, msgspec.msgpack.encode(fork.rows)))


def fork_rows(db: sqlite3.Connection, feed: int) -> list[Row]:
    row = db.execute("SELECT proof FROM forks WHERE feed = ?", (feed,)).fetchone()
    try:
        return msgspec.msgpack.decode(row[0], type=list[tuple[bytes, bytes]]) if row else []
    except msgspec.MsgspecError, TypeError:
        logger.debug("feed %d: the proof of its fork is unreadable", feed)
        return []


def read_records(db: sqlite3.Connection, feed: Feed, span: Span, containing: bytes = b"") -> Iterator[Record]:
    """Yields the intact, readable records of a feed in a range of numbers."""
    first, last = span
    no_limit = -1
    for row in db.execute(
        SELECT_CONTAINING, (row_key(feed.id, first), row_key(feed.id, last), containing, no_limit)
    ):
        if is_intact(row) and is_readable(row[1]):
            yield decode(row[1])


def put_note(db: sqlite3.Connection, key: str, value: bytes) -> None:
    db.execute(
        "INSERT OR REPLACE INTO meta VALUES (?, ?)", (f"note {key}", checksum(key.encode(), value) + value)
    )


def read_note(db: sqlite3.Connection, key: str) -> bytes | None:
    """Returns the value stored under a key, or None if it is missing or altered."""
    row = db.execute("SELECT value FROM meta WHERE key = ?", (f"note {key}",)).fetchone()
    stored = row[0] if row is not None else None
    if not isinstance(stored, bytes):
        return None
    value = stored[CHECKSUM_BYTES:]
    return value if stored[:CHECKSUM_BYTES] == checksum(key.encode(), value) else None


def read_row(db: sqlite3.Connection, feed: Feed, number: int) -> Row | None:
    row = db.execute("SELECT blob, sig FROM records WHERE id = ?", (row_key(feed.id, number),)).fetchone()
    return None if row is None else (row[0], row[1])


def quarantine(db: sqlite3.Connection, key: int, reason: str, now_ms: int) -> bool:
    """Moves a record to the `quarantine` table for later inspection. Returns False if there is no such record."""
    moved = db.execute(
        "INSERT INTO quarantine (id, blob, sig, reason, found_ms)"
        " SELECT id, blob, sig, ?, ? FROM records WHERE id = ?",
        (reason, now_ms, key),
    )
    db.execute("DELETE FROM records WHERE id = ?", (key,))
    db.execute(
        "DELETE FROM quarantine WHERE n <= (SELECT coalesce(max(n), 0) FROM quarantine) - ?",
        (QUARANTINE_MAX,),
    )
    return moved.rowcount > 0


def prepare(db: sqlite3.Connection, mesh: str) -> None:
    """Creates the missing tables.

    Raises NewerFormat for a file of a newer build and ValueError for a file of another mesh.
    """
    db.execute("PRAGMA journal_mode=WAL")
    db.execute(f"PRAGMA wal_autocheckpoint={WAL_PAGES_MAX}")
    db.execute("PRAGMA synchronous=NORMAL")
    if not db.execute("SELECT 1 FROM sqlite_master WHERE name = 'quarantine'").fetchone():
        db.executescript(f"BEGIN; {TABLES} COMMIT;")
        db.execute("INSERT OR IGNORE INTO meta VALUES ('schema', ?), ('mesh', ?)", (SCHEMA_VERSION, mesh))
    meta = dict(db.execute("SELECT key, value FROM meta").fetchall())
    schema = meta.get("schema")
    if isinstance(schema, int) and SCHEMA_VERSION < schema < 1000:
        raise NewerFormat(
            f"written by a newer version (schema {schema}, this version knows {SCHEMA_VERSION})"
        )
    if meta.get("mesh") != mesh:
        raise ValueError(f"not the chains of mesh {mesh}")


def load(db: sqlite3.Connection, mesh: str) -> tuple[list[Feed], list[tuple[str | None, str]]]:
    """Loads all feeds, and rebuilds corrupt rows of the `feeds` table from the records.

    Returns (feeds, problems), where each problem is (chain name or None, message) for one corrupt row.
    """
    feeds: list[Feed] = []
    problems: list[tuple[str | None, str]] = []
    for feed_id, chain, writer, packed_ends, row_checksum in db.execute(
        "SELECT * FROM feeds ORDER BY id"
    ).fetchall():
        if not isinstance(chain, str) or not isinstance(writer, bytes) or len(writer) != 32:
            problems.append((None, f"feed {feed_id} of the chains: its row was altered"))
            continue
        is_row_intact = isinstance(packed_ends, bytes) and row_checksum == _feed_sum(
            feed_id, chain, writer, packed_ends
        )
        try:
            ends = msgspec.msgpack.decode(packed_ends, type=_Ends) if is_row_intact else None
        except msgspec.MsgspecError:
            ends = None
        if ends is None:
            problems.append((chain, f"chain {chain}: the row of its feed {feed_id} was altered"))
            ends = _ends_from_records(db, feed_id, mesh, chain, writer)
            if ends is None:
                continue
        feed = Feed(feed_id, chain, writer, ends.base, ends.head, ends.fork, replaced=ends.replaced)
        feeds.append(with_size_and_holes(db, feed))
    return feeds, problems


def stray_keys(db: sqlite3.Connection, feeds: Iterable[Feed]) -> list[int]:
    """Returns the primary keys of orphaned records, which lie outside the number range of every known feed.

    This happens if a record's key, or its feed's row in the `feeds` table, is corrupt.
    """
    spans = {feed.id: (feed.base.id, feed.head.id) for feed in feeds}
    expected_count = sum(head - base for base, head in spans.values())
    expected_count -= sum(last - first + 1 for feed in feeds for first, last in feed.holes)
    if db.execute("SELECT count(*) FROM records").fetchone()[0] == expected_count:
        return []
    strays = []
    for (key,) in db.execute("SELECT id FROM records"):
        base, head = spans.get(key >> NUMBER_BITS, (0, -1))
        if not base < record_number(key) <= head:
            strays.append(key)
    return strays


def _ends_from_records(
    db: sqlite3.Connection, feed: int, mesh: str, chain: str, writer: bytes
) -> _Ends | None:
    """Reconstructs where a writer's log starts and ends from its oldest and newest stored records.

    Returns None if there are no records, or if they don't belong to this writer's log.
    """
    span = (row_key(feed, 0), row_key(feed, NUMBER_MAX))
    ends = []
    for order in ("ASC", "DESC"):
        sql = f"SELECT id, blob, sig FROM records WHERE id BETWEEN ? AND ? ORDER BY id {order} LIMIT 1"
        row = db.execute(sql, span).fetchone()
        if row is None:
            return None
        key, blob, sig = row
        if not isinstance(blob, bytes) or not verify(writer, SIGNATURE_CONTEXT + record_hash(blob), sig):
            return None
        ends.append((key, blob))

    (_, oldest_blob), (newest_key, newest_blob) = ends
    first = decode(oldest_blob)
    base = RecordRef(first.id - 1, first.prev)
    if first.id == 1 and first.prev != feed_genesis_hash(mesh, chain, writer):
        return None
    proof = fork_rows(db, feed)
    fork = decode(proof[0][0]).id if proof else None
    return _Ends(base, RecordRef(record_number(newest_key), record_hash(newest_blob)), fork)


def with_size_and_holes(db: sqlite3.Connection, feed: Feed) -> Feed:
    """Returns a copy of `feed` with its size, its missing record numbers and those abandoned after a fork filled in."""
    numbers = (feed.base.id + 1, feed.head.id)
    span = (row_key(feed.id, feed.base.id + 1), row_key(feed.id, feed.head.id))
    count, size = db.execute(
        "SELECT count(*), coalesce(sum(length(blob) + length(sig)), 0) FROM records WHERE id BETWEEN ? AND ?",
        span,
    ).fetchone()
    holes: list[Span] = []
    if count != feed.head.id - feed.base.id:
        rows = db.execute("SELECT id FROM records WHERE id BETWEEN ? AND ? ORDER BY id", span)
        holes = gaps_in(numbers, (record_number(key) for (key,) in rows))
    feed = msgspec.structs.replace(feed, holes=tuple(holes), bytes=size)
    if not holes and not feed.is_journal:  # only a journal's marker may skip no number
        return feed
    markers = read_records(db, feed, numbers, FORKED.encode())
    feed = with_abandoned(feed, filter(None, map(abandoned_span, markers)))
    stranded = (record for span in feed.abandoned for record in read_records(db, feed, span))
    return msgspec.structs.replace(feed, has_stranded=not feed.is_journal and any(stranded))


def check_records(
    db: sqlite3.Connection, feed: Feed, first: int, last: int, limit: int
) -> tuple[list[tuple[int, RemoteError]], int]:
    """Verifies up to `limit` stored records, numbered `first` to `last`: checksum, signature, number, `prev` hash.

    Returns (errors, last checked number), where each error is (number, exception). UnsupportedVersion means an intact
    record in an unknown format, and all other exceptions mean damage.
    """
    errors: list[tuple[int, RemoteError]] = []
    # The record whose hash the next row must contain; None if that record is unknown or corrupt.
    previous: RecordRef | None = feed.base if first == feed.base.id + 1 else None
    last_checked = first - 1
    for row in db.execute(SELECT_RECORDS, (row_key(feed.id, first), row_key(feed.id, last), limit)):
        key, blob, sig, _ = row
        number = last_checked = record_number(key)
        try:
            if not is_intact(row):
                raise RemoteError("not the bytes that were written")
            digest = record_hash(blob)
            if not verify(feed.writer, SIGNATURE_CONTEXT + digest, sig):
                raise RemoteError("its bytes don't fit the writer's signature")
            _check_link(decode(blob), number, previous)
            previous = RecordRef(number, digest)
        except RemoteError as error:
            errors.append((number, error))
            previous = RecordRef(number, digest) if isinstance(error, UnsupportedVersion) else None

    # The range is finished if it had no rows, or if its end was reached.
    if last_checked < first or last_checked >= last:
        last_checked = last
    # No successor contains the newest record's hash, so compare it with the separately stored hash.
    head = feed.head
    has_wrong_head = previous is not None and previous.id == head.id and previous.hash != head.hash
    if last_checked >= head.id and has_wrong_head:
        errors.append((head.id, RemoteError("not the record that was written")))
    return errors, last_checked


def _check_link(record: Record, number: int, previous: RecordRef | None) -> None:
    """Raises RemoteError if a record is stored under the wrong number, or has the wrong predecessor hash."""
    if record.id != number:
        raise RemoteError(f"it calls itself record {record.id}")
    is_link_broken = previous is not None and previous.id == number - 1 and previous.hash != record.prev
    # A damage record links to the last record before a loss, and the lost records may have been restored since.
    if is_link_broken and record.kind != DAMAGE_KIND:
        raise RemoteError(f"doesn't follow record {number - 1}")


def salvage(path: Path) -> Iterator[tuple[str, tuple[Any, ...]]]:
    """Yields the rows of a damaged file, table by table, as far as SQLite can read them."""
    with (
        log_and_ignore(logger, "recovering the damaged chains", sqlite3.Error),
        contextlib.closing(sqlite3.connect(path, timeout=1.0)) as db,
    ):
        for table, key in (("feeds", "id"), ("records", "id"), ("forks", "feed")):
            for row in _salvage_table(db, table, key):
                yield table, row


def _salvage_table(db: sqlite3.Connection, table: str, key: str) -> Iterator[tuple[Any, ...]]:
    """Yields the readable rows of a table in batches, and retries a failed batch row by row."""
    sql = f"SELECT * FROM {table} WHERE {key} > ? ORDER BY {key} LIMIT {SALVAGE_BATCH}"
    after = -1
    missed = 0
    while missed < SALVAGE_MISSES_MAX:
        try:
            rows = db.execute(sql, (after,)).fetchall()
        except sqlite3.Error:
            rows = _rows_one_by_one(db, table, key, after)
            missed += SALVAGE_BATCH - len(rows)
            after = max([after + SALVAGE_BATCH, *(row[0] for row in rows)])
        else:
            if not rows:
                break
            after = rows[-1][0]
        yield from rows
    logger.debug("recovered the table %s, skipping %d keys", table, missed)


def _rows_one_by_one(db: sqlite3.Connection, table: str, key: str, after: int) -> list[tuple[Any, ...]]:
    rows = []
    for row_id in range(after + 1, after + SALVAGE_BATCH + 1):
        with contextlib.suppress(sqlite3.Error):
            row = db.execute(f"SELECT * FROM {table} WHERE {key} = ?", (row_id,)).fetchone()
            if row is not None:
                rows.append(row)
    return rows
