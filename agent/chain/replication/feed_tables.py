"""The SQLite tables of replicated feeds. Each row has a checksum, so that every read detects an altered byte."""

from __future__ import annotations

import contextlib
import hashlib
import sqlite3
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from agent.chain.record import SIGNATURE_CONTEXT, UnsupportedVersion, decode, is_readable, record_hash
from agent.chain.sqlite_file import QUARANTINE_MAX, WAL_PAGES_MAX, NewerFormat
from agent.chain.verify import (
    FORKED,
    NUMBER_MAX,
    Feed,
    Fork,
    RecordRef,
    Row,
    Span,
    feed_genesis_hash,
    resumes,
    subtract_span,
)
from discovery.errors import RemoteError
from discovery.identity import verify

SCHEMA_VERSION = 1
NUMBER_BITS = 40
"""Bits of a row's key that hold the record number. The bits above them hold the id of the feed."""
TAIL_CHECKED = 16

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


def row_key(feed: int, number: int) -> int:
    return feed << NUMBER_BITS | number


def record_number(key: int) -> int:
    return key & NUMBER_MAX


def checksum(*parts: bytes) -> bytes:
    return hashlib.sha256(b"".join(parts)).digest()[:16]


def is_intact(row: tuple[Any, ...]) -> bool:
    """Returns True if the bytes of a row match its checksum."""
    key, blob, sig, kept = row
    return isinstance(blob, bytes) and isinstance(sig, bytes) and kept == _row_sum(key, blob, sig)


def _row_sum(key: int, blob: bytes, sig: bytes) -> bytes:
    return checksum(key.to_bytes(8, "big", signed=True), blob, sig)


def _feed_sum(feed: int, chain: str, writer: bytes, ends: bytes) -> bytes:
    return checksum(feed.to_bytes(8, "big", signed=True), chain.encode("utf-8", "replace"), writer, ends)


def put_feed(db: sqlite3.Connection, feed: Feed) -> None:
    ends = msgspec.msgpack.encode(_Ends(feed.base, feed.head, feed.fork))
    check = _feed_sum(feed.id, feed.chain, feed.writer, ends)
    db.execute(PUT_FEED, (feed.id, feed.chain, feed.writer, ends, check))


def put_rows(db: sqlite3.Connection, feed: int, rows: Iterable[tuple[int, bytes, bytes, int]]) -> None:
    keyed = [(row_key(feed, n), at, blob, sig) for n, blob, sig, at in rows]
    db.executemany(PUT_RECORD, [(*row, _row_sum(row[0], row[2], row[3])) for row in keyed])


def put_fork(db: sqlite3.Connection, feed: int, fork: Fork) -> None:
    db.execute("INSERT OR REPLACE INTO forks VALUES (?, ?)", (feed, msgspec.msgpack.encode(fork.rows)))


def fork_rows(db: sqlite3.Connection, feed: int) -> list[Row]:
    found = db.execute("SELECT proof FROM forks WHERE feed = ?", (feed,)).fetchone()
    try:
        return msgspec.msgpack.decode(found[0], type=list[tuple[bytes, bytes]]) if found else []
    except (msgspec.MsgspecError, TypeError):
        return []


def resumed_at(db: sqlite3.Connection, feed: Feed) -> int:
    """Returns the number of the last record that resumes a journal after a fork; 0 if none is here."""
    span = (row_key(feed.id, 0), row_key(feed.id, NUMBER_MAX))
    rows = db.execute(SELECT_CONTAINING, (*span, FORKED.encode(), -1)) if feed.is_journal else ()
    records = (decode(row[1]) for row in rows if is_intact(row) and is_readable(row[1]))
    return max((record.id for record in records if resumes(record)), default=0)


def put_note(db: sqlite3.Connection, key: str, value: bytes) -> None:
    db.execute(
        "INSERT OR REPLACE INTO meta VALUES (?, ?)", (f"note {key}", checksum(key.encode(), value) + value)
    )


def read_note(db: sqlite3.Connection, key: str) -> bytes | None:
    """Returns the value stored under a key, or None if it is missing or altered."""
    row = db.execute("SELECT value FROM meta WHERE key = ?", (f"note {key}",)).fetchone()
    kept = row[0] if row is not None else None
    if not isinstance(kept, bytes) or kept[:16] != checksum(key.encode(), kept[16:]):
        return None
    return kept[16:]


def read_row(db: sqlite3.Connection, feed: Feed, number: int) -> Row | None:
    row = db.execute("SELECT blob, sig FROM records WHERE id = ?", (row_key(feed.id, number),)).fetchone()
    return None if row is None else (row[0], row[1])


def quarantine(db: sqlite3.Connection, key: int, reason: str, now_ms: int) -> bool:
    """Moves a record from its feed to the quarantine, where people can look at its bytes. Returns False if
    there is no such record."""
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
    """Creates the missing tables. Raises NewerFormat for a file of a newer build and ValueError for a file of
    another mesh."""
    db.execute("PRAGMA journal_mode=WAL")
    db.execute(f"PRAGMA wal_autocheckpoint={WAL_PAGES_MAX}")
    db.execute("PRAGMA synchronous=NORMAL")
    if not db.execute("SELECT 1 FROM sqlite_master WHERE name = 'quarantine'").fetchone():
        db.executescript(f"BEGIN; {TABLES} COMMIT;")
        db.execute("INSERT OR IGNORE INTO meta VALUES ('schema', ?), ('mesh', ?)", (SCHEMA_VERSION, mesh))
    meta = dict(db.execute("SELECT key, value FROM meta").fetchall())
    if isinstance(schema := meta.get("schema"), int) and SCHEMA_VERSION < schema < 1000:
        raise NewerFormat(
            f"written by a newer version (schema {schema}, this version knows {SCHEMA_VERSION})"
        )
    if meta.get("mesh") != mesh:
        raise ValueError(f"not the chains of mesh {mesh}")


def load(db: sqlite3.Connection, mesh: str) -> tuple[list[Feed], list[tuple[str | None, str]]]:
    """Returns the feeds, and a message with the chain (if known) for each altered row. The data of an altered
    feed row is restored from the records."""
    feeds: list[Feed] = []
    problems: list[tuple[str | None, str]] = []
    for number, chain, writer, ends, check in db.execute("SELECT * FROM feeds ORDER BY id").fetchall():
        if not isinstance(chain, str) or not isinstance(writer, bytes) or len(writer) != 32:
            problems.append((None, f"feed {number} of the chains: its row was altered"))
            continue
        intact = isinstance(ends, bytes) and check == _feed_sum(number, chain, writer, ends)
        try:
            found = msgspec.msgpack.decode(ends, type=_Ends) if intact else None
        except msgspec.MsgspecError:
            found = None
        if found is None:
            problems.append((chain, f"chain {chain}: the row of its feed {number} was altered"))
            found = _ends_from_records(db, number, mesh, chain, writer)
            if found is None:
                continue
        feeds.append(
            _with_size_and_holes(db, Feed(number, chain, writer, found.base, found.head, found.fork))
        )
    return feeds, problems


def stray_keys(db: sqlite3.Connection, feeds: Iterable[Feed]) -> list[int]:
    """Returns the keys of records that belong to no feed, because their key or the row of their feed was
    altered."""
    spans = {f.id: (f.base.id, f.head.id) for f in feeds}
    counted = sum(head - base for base, head in spans.values())
    counted -= sum(last - first + 1 for f in feeds for first, last in f.holes)
    if db.execute("SELECT count(*) FROM records").fetchone()[0] == counted:
        return []
    found = []
    for (key,) in db.execute("SELECT id FROM records"):
        base, head = spans.get(key >> NUMBER_BITS, (0, -1))
        if not base < record_number(key) <= head:
            found.append(key)
    return found


def _ends_from_records(
    db: sqlite3.Connection, feed: int, mesh: str, chain: str, writer: bytes
) -> _Ends | None:
    """Returns base and head of a feed, read from its oldest and newest record, or None if these are not by this
    writer."""
    span = (row_key(feed, 0), row_key(feed, NUMBER_MAX))
    ends = []
    for order in ("ASC", "DESC"):
        sql = f"SELECT id, blob, sig FROM records WHERE id BETWEEN ? AND ? ORDER BY id {order} LIMIT 1"
        row = db.execute(sql, span).fetchone()
        if (
            row is None
            or not isinstance(row[1], bytes)
            or not verify(writer, SIGNATURE_CONTEXT + record_hash(row[1]), row[2])
        ):
            return None
        ends.append(row)
    first = decode(ends[0][1])
    base = RecordRef(first.id - 1, first.prev)
    if first.id == 1 and first.prev != feed_genesis_hash(mesh, chain, writer):
        return None
    proof = fork_rows(db, feed)
    fork = decode(proof[0][0]).id if proof else None
    return _Ends(base, RecordRef(record_number(ends[1][0]), record_hash(ends[1][1])), fork)


def _with_size_and_holes(db: sqlite3.Connection, feed: Feed) -> Feed:
    """Returns the feed with its size and its missing numbers, read from the records."""
    span = (row_key(feed.id, feed.base.id + 1), row_key(feed.id, feed.head.id))
    count, size = db.execute(
        "SELECT count(*), coalesce(sum(length(blob) + length(sig)), 0) FROM records WHERE id BETWEEN ? AND ?",
        span,
    ).fetchone()
    holes: list[Span] = []
    if count != feed.head.id - feed.base.id:
        at = feed.base.id
        for (key,) in db.execute("SELECT id FROM records WHERE id BETWEEN ? AND ? ORDER BY id", span):
            if record_number(key) > at + 1:
                holes.append((at + 1, record_number(key) - 1))
            at = record_number(key)
        if at < feed.head.id:
            holes.append((at + 1, feed.head.id))
    if holes:  # before the end of a fork, other nodes may have records of the other branch
        holes = subtract_span(holes, (0, resumed_at(db, feed)))
    return msgspec.structs.replace(feed, holes=tuple(holes), bytes=size)


def check_records(
    db: sqlite3.Connection, feed: Feed, first: int, last: int, most: int
) -> tuple[list[tuple[int, RemoteError]], int]:
    """Verifies the records `first`…`last` of a feed, at most `most` of them: checksum, signature, number and
    link. Returns the errors by number, and the last number looked at. An UnsupportedVersion error means that
    the record is intact as far as this build can tell."""
    wrong: list[tuple[int, RemoteError]] = []
    before: RecordRef | None = feed.base if first == feed.base.id + 1 else None
    seen = first - 1
    for row in db.execute(SELECT_RECORDS, (row_key(feed.id, first), row_key(feed.id, last), most)):
        number = seen = record_number(row[0])
        try:
            if not is_intact(row):
                raise RemoteError("not the bytes that were written")
            digest = record_hash(row[1])
            if not verify(feed.writer, SIGNATURE_CONTEXT + digest, row[2]):
                raise RemoteError("its bytes don't fit the writer's signature")
            record = decode(row[1])
            if record.id != number:
                raise RemoteError(f"it calls itself record {record.id}")
            follows = before is not None and before.id == number - 1 and before.hash != record.prev
            if follows and record.kind != "chain.damage":
                raise RemoteError(f"doesn't follow record {number - 1}")
            before = RecordRef(number, digest)
        except RemoteError as error:
            wrong.append((number, error))
            before = RecordRef(number, digest) if isinstance(error, UnsupportedVersion) else None
    if seen < first or seen >= last:
        seen = last
    if (
        seen >= feed.head.id
        and before is not None
        and before.id == feed.head.id
        and before.hash != feed.head.hash
    ):
        wrong.append((before.id, RemoteError("not the record that was written")))
    return wrong, seen


def salvage(path: Path) -> Iterator[tuple[str, tuple[Any, ...]]]:
    """Yields the rows of a damaged file, table by table, as far as SQLite can read them."""
    with contextlib.suppress(sqlite3.Error), contextlib.closing(sqlite3.connect(path, timeout=1.0)) as db:
        for table, key in (("feeds", "id"), ("records", "id"), ("forks", "feed")):
            at, missed = -1, 0
            while missed < 10_000:
                try:
                    sql = f"SELECT * FROM {table} WHERE {key} > ? ORDER BY {key} LIMIT 50"
                    rows = db.execute(sql, (at,)).fetchall()
                except sqlite3.Error:
                    rows = _rows_one_by_one(db, table, key, at)
                    missed += 50 - len(rows)
                    at = max([at + 50, *(row[0] for row in rows)])
                    yield from ((table, row) for row in rows)
                    if missed >= 10_000:
                        break
                    continue
                if not rows:
                    break
                at = rows[-1][0]
                yield from ((table, row) for row in rows)


def _rows_one_by_one(db: sqlite3.Connection, table: str, key: str, at: int) -> list[tuple[Any, ...]]:
    found = []
    for each in range(at + 1, at + 51):
        with contextlib.suppress(sqlite3.Error):
            row = db.execute(f"SELECT * FROM {table} WHERE {key} = ?", (each,)).fetchone()
            if row is not None:
                found.append(row)
    return found
