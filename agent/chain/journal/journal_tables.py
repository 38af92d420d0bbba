"""The journal's SQLite schema, with its statements, integrity checks and recovery from a damaged file."""

import contextlib
import logging
import sqlite3
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from agent.chain.record import (
    DAMAGE_KIND,
    UnsupportedVersion,
    decode,
    genesis_hash,
    is_readable,
    record_hash,
    verify_record,
)
from agent.chain.sqlite_file import QUARANTINE_MAX, WAL_PAGES_MAX, NewerFormat
from agent.chain.verify import RecordRef, gaps_in
from agent.system.files.sqlite_uri import reader_uri
from discovery.error_log import log_and_ignore
from discovery.errors import RemoteError
from discovery.identity import verify as verify_signature

logger = logging.getLogger(__name__)

SCHEMA_VERSION = 1
NUMBER_MAX = 2**53
"""Highest record number; a larger one in the file is damage."""

TABLES = """
CREATE TABLE IF NOT EXISTS meta (key TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS records (id INTEGER PRIMARY KEY, blob BLOB NOT NULL, sig BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS quarantine
  (n INTEGER PRIMARY KEY, id INTEGER, blob BLOB, sig BLOB, reason TEXT, found_ms INTEGER);
CREATE TABLE IF NOT EXISTS facts (key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS ops (op_id TEXT PRIMARY KEY, content BLOB NOT NULL,
  verb TEXT NOT NULL, target TEXT NOT NULL, operator TEXT NOT NULL, received_ms INTEGER NOT NULL,
  finished_ms INTEGER, result TEXT);
CREATE INDEX IF NOT EXISTS ops_received ON ops (received_ms);
"""
INSERT_RECORD = "INSERT INTO records (id, blob, sig) VALUES (?, ?, ?)"
FILL_RECORD = "INSERT OR IGNORE INTO records (id, blob, sig) VALUES (?, ?, ?)"
INSERT_OP = "INSERT INTO ops (op_id, content, verb, target, operator, received_ms) VALUES (?, ?, ?, ?, ?, ?)"
INSERT_WHOLE_OP = "INSERT OR IGNORE INTO ops VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
FINISH_OP = "UPDATE ops SET finished_ms = ?, result = ? WHERE op_id = ?"
_SELECT_OPS = "SELECT op_id, content, verb, target, operator, received_ms, finished_ms, result FROM ops"
SELECT_OP = f"{_SELECT_OPS} WHERE op_id = ?"

type Statement = tuple[str, Sequence[Any]]


class Damage(msgspec.Struct, frozen=True):
    """The records `seq` to `last` that failed an integrity check.

    `seq` is None if the file itself is damaged, and `present` is False if the records are missing.
    """

    seq: int | None
    reason: str
    last: int
    present: bool = True

    @property
    def name(self) -> str:
        if self.seq is None:
            return "file"
        return str(self.seq) if self.last == self.seq else f"{self.seq}–{self.last}"


class Report(msgspec.Struct, frozen=True):
    """Result of a check of the whole chain. `first` and `last` are record numbers, or None if the chain is empty."""

    records: int
    first: int | None
    last: int | None
    damage: list[Damage]

    @property
    def ok(self) -> bool:
        return not self.damage


class AnotherWriter(Exception):
    """Raised if another key wrote the journal."""


class OpenedFile(msgspec.Struct):
    """The state that is read from a journal file when it is opened, with any damage and warnings found."""

    head: RecordRef
    base: RecordRef
    facts: dict[str, str]
    damage: list[Damage]
    notes: list[str]


class SalvagedRows(msgspec.Struct):
    """The rows that could be read from a damaged file."""

    head: RecordRef | None = None
    facts: dict[str, str] = msgspec.field(default_factory=dict)
    ops: list[Sequence[Any]] = msgspec.field(default_factory=list)


def put_fact(key: str, text: str | None) -> Statement:
    if text is None:
        return "DELETE FROM facts WHERE key = ?", (key,)
    sql = "INSERT INTO facts VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
    return sql, (key, text)


def put_link(name: str, link: RecordRef) -> Statement:
    value = msgspec.msgpack.encode(link)
    sql = "INSERT INTO meta VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
    return sql, (name, value)


def prune_ops(now_ms: int, retention_ms: int, max_ops: int, min_age_ms: int) -> list[Statement]:
    """Returns statements that delete ops older than `retention_ms`, and the oldest ops beyond `max_ops`.

    The count limit never deletes an op younger than `min_age_ms`.
    """
    return [
        ("DELETE FROM ops WHERE received_ms < ?", (now_ms - retention_ms,)),
        (
            "DELETE FROM ops WHERE received_ms < ? AND op_id NOT IN"
            " (SELECT op_id FROM ops ORDER BY received_ms DESC LIMIT ?)",
            (now_ms - min_age_ms, max_ops),
        ),
    ]


def quarantine(damage: Iterable[Damage], now_ms: int) -> list[Statement]:
    """Returns statements that move damaged records to the `quarantine` table for later inspection."""
    statements: list[Statement] = []
    for entry in damage:
        if entry.present and entry.seq is not None:
            statements.append(
                (
                    "INSERT INTO quarantine (id, blob, sig, reason, found_ms)"
                    " SELECT id, blob, sig, ?, ? FROM records WHERE id = ?",
                    (entry.reason, now_ms, entry.seq),
                )
            )
            statements.append(("DELETE FROM records WHERE id = ?", (entry.seq,)))
    statements.append(
        (
            "DELETE FROM quarantine WHERE n <= (SELECT coalesce(max(n), 0) FROM quarantine) - ?",
            (QUARANTINE_MAX,),
        )
    )
    return statements


def open_tables(db: sqlite3.Connection, pub: bytes, tail: int) -> OpenedFile:
    """Creates the journal's missing tables, reads its key-value data, and verifies its newest `tail` records."""
    meta = _prepare_schema(db, pub)
    base = _parse_link(meta.get("base")) or RecordRef(0, genesis_hash(pub))
    facts, notes = _read_facts(db)

    newest_first = "SELECT id, blob, sig FROM records WHERE id > ? ORDER BY id DESC LIMIT ?"
    rows = db.execute(newest_first, (base.id, tail)).fetchall()[::-1]
    is_whole_chain = len(rows) < tail
    damage = check_records(rows, pub, base if is_whole_chain else None)
    strays = db.execute("SELECT id FROM records WHERE id <= ? LIMIT 1000", (base.id,)).fetchall()
    damage += [Damage(number, "before the beginning of the chain", number) for (number,) in strays]
    notes += _version_warnings(rows)

    # Hash links can't reveal a truncated or replaced end, so compare it with the separately stored head.
    newest = _newest_intact(rows, damage) or base
    head = _parse_link(meta.get("head")) or newest
    missing = _missing_at_end(db, base, head)
    if missing is not None:
        damage.append(missing)
    elif head.id == newest.id and head.hash != newest.hash:
        damage.append(Damage(newest.id, "not the record that was written", newest.id))
    return OpenedFile(RecordRef(max(head.id, newest.id), newest.hash), base, facts, damage, notes)


def _prepare_schema(db: sqlite3.Connection, pub: bytes) -> dict[str, Any]:
    """Creates the tables of a new file, and returns the existing metadata. Raises NewerFormat or AnotherWriter."""
    db.execute("PRAGMA journal_mode=WAL")
    db.execute(f"PRAGMA wal_autocheckpoint={WAL_PAGES_MAX}")
    meta = _meta(db) if db.execute("SELECT 1 FROM sqlite_master WHERE name = 'meta'").fetchone() else {}
    if int(meta.get("schema", SCHEMA_VERSION)) > SCHEMA_VERSION:
        raise NewerFormat(
            f"written by a newer version (schema {meta['schema']}, this version knows {SCHEMA_VERSION})"
        )
    if meta.get("writer", pub) != pub:
        raise AnotherWriter("written by another key")
    if not meta:
        db.executescript(f"BEGIN; {TABLES} COMMIT;")
        db.execute("INSERT OR IGNORE INTO meta VALUES ('schema', ?), ('writer', ?)", (SCHEMA_VERSION, pub))
    return meta


def _read_facts(db: sqlite3.Connection) -> tuple[dict[str, str], list[str]]:
    """Reads the journal's key-value table, `facts`.

    Returns (facts, notes): the valid JSON values by key, and a warning for each invalid value.
    """
    notes: list[str] = []
    facts = {}
    for key, value in db.execute("SELECT key, value FROM facts").fetchall():
        try:
            msgspec.json.decode(value)
            facts[key] = value
        except msgspec.DecodeError, TypeError:
            notes.append(f"journal fact {key!r}: not readable, dropped")
    return facts, notes


def _version_warnings(rows: Iterable[tuple[int, object, object]]) -> list[str]:
    """Returns one warning for each unsupported record format among the rows."""
    warnings = []
    for _, blob, _ in rows:
        if isinstance(blob, bytes) and blob and not is_readable(blob):
            warning = f"journal: {UnsupportedVersion(blob[0])}"
            if warning not in warnings:
                warnings.append(warning)
    return warnings


def _newest_intact(rows: Sequence[tuple[int, object, object]], damage: Iterable[Damage]) -> RecordRef | None:
    damaged_numbers = {entry.seq for entry in damage}
    for number, blob, _ in reversed(rows):
        if number not in damaged_numbers:
            return RecordRef(number, _row_hash(blob))
    return None


def check_records(rows: Iterable[tuple[int, Any, Any]], pub: bytes, before: RecordRef | None) -> list[Damage]:
    """Verifies journal rows, and returns the records that are corrupt or unexpectedly missing.

    `rows` are (number, bytes, signature) in ascending order, and `pub` is the writer's public key. `before` has the
    number and hash of the record that precedes the first row, or is None if that record is unknown.
    """
    damage: list[Damage] = []
    gaps: list[tuple[int, int]] = []
    # Ranges of numbers that are already reported, or that a `chain.damage` record declares lost.
    explained: list[tuple[int, int]] = []
    last_number = before.id if before else None
    # The record whose hash the next row must contain; None if that record is unknown or corrupt.
    predecessor = before
    for number, blob, sig in rows:
        is_consecutive = last_number is None or number == last_number + 1
        try:
            digest, lost_span = _check_row(number, blob, sig, pub, predecessor if is_consecutive else None)
        except RemoteError as error:
            damage.append(Damage(number, str(error), number))
            explained.append((number, number))
            predecessor = None
            if is_consecutive:
                last_number = number
            continue
        if lost_span is not None:
            explained.append(lost_span)
        if last_number is not None and not is_consecutive:
            gaps.append((last_number + 1, number - 1))
        last_number = number
        predecessor = RecordRef(number, digest)

    # A gap is new damage only where no `chain.damage` record and no damaged row accounts for it.
    for gap in gaps:
        while (missing := _first_unexplained(*gap, explained)) is not None:
            damage.append(Damage(missing[0], "missing", missing[1], present=False))
            explained.append(missing)
    return sorted(damage, key=lambda entry: entry.seq or 0)


def _check_row(
    number: int, blob: Any, sig: Any, pub: bytes, follows: RecordRef | None
) -> tuple[bytes, tuple[int, int] | None]:
    """Verifies a row, and returns (hash, lost span).

    The span is the range that a `chain.damage` record declares lost, and otherwise None. Raises RemoteError if the
    row is damaged.
    """
    if not (isinstance(blob, bytes) and isinstance(sig, bytes)):
        raise RemoteError("not bytes")
    try:
        record, digest = verify_record(blob, sig, pub=pub, verify=verify_signature)
    except UnsupportedVersion:
        return record_hash(blob), None
    if record.id != number:
        raise RemoteError(f"it calls itself record {record.id}")
    if record.kind != DAMAGE_KIND:
        if follows is not None and record.prev != follows.hash:
            raise RemoteError(f"doesn't follow record {follows.id}")
        return digest, None

    # The link of a damage record isn't checked: it skips the lost records, which may have been restored since.
    if not record.body:
        return digest, None
    first = record.body.get("first")
    last = record.body.get("last")
    return digest, (first if isinstance(first, int) else 0, last if isinstance(last, int) else 0)


def _first_unexplained(first: int, last: int, explained: Iterable[tuple[int, int]]) -> tuple[int, int] | None:
    """Returns the first subrange of `first` to `last` that is outside all `explained` ranges, or None.

    All ranges are inclusive. For example, 1 to 9 with [(1, 2), (6, 7)] gives (3, 5).
    """
    for span_first, span_last in sorted(explained):
        if span_first <= first <= span_last:
            first = span_last + 1
        elif first < span_first <= last:
            last = span_first - 1
    return (first, last) if first <= last else None


def _missing_at_end(db: sqlite3.Connection, base: RecordRef, head: RecordRef) -> Damage | None:
    """Returns the damage if the stored records end before `head`, and otherwise None."""
    row = db.execute("SELECT max(id) FROM records WHERE id BETWEEN ? AND ?", (base.id, head.id)).fetchone()
    newest = base.id if row[0] is None else row[0]
    if newest >= head.id:
        return None
    return Damage(newest + 1, "missing at the end", head.id, present=False)


def missing_spans(db: sqlite3.Connection, base: RecordRef, head: RecordRef) -> list[tuple[int, int]]:
    """Returns the inclusive ranges of record numbers that are missing between `base` and `head`."""
    span = (base.id + 1, head.id)
    (count,) = db.execute("SELECT count(*) FROM records WHERE id BETWEEN ? AND ?", span).fetchone()
    if count == head.id - base.id:
        return []
    rows = db.execute("SELECT id FROM records WHERE id BETWEEN ? AND ? ORDER BY id", span)
    return gaps_in(span, (number for (number,) in rows))


def lost_record_number(db: sqlite3.Connection, pub: bytes, blob: bytes, sig: bytes) -> int:
    """Verifies a lost record that a replica has sent, and returns its number.

    Raises RemoteError unless `pub` signed the record and its hash links match the adjacent records.
    """
    record, digest = verify_record(blob, sig, pub=pub, verify=verify_signature)
    neighbours = dict(
        db.execute(
            "SELECT id, blob FROM records WHERE id IN (?, ?)", (record.id - 1, record.id + 1)
        ).fetchall()
    )
    before = neighbours.get(record.id - 1)
    after = neighbours.get(record.id + 1)
    if before is not None and record.kind != DAMAGE_KIND and record.prev != _row_hash(before):
        raise RemoteError(f"doesn't follow record {record.id - 1}")
    if after is not None and is_readable(after):
        following = decode(after)
        if following.kind != DAMAGE_KIND and following.prev != digest:
            raise RemoteError(f"not the one that record {record.id + 1} follows")
    return record.id


def newest_except(db: sqlite3.Connection, excluded: set[int]) -> RecordRef | None:
    """Returns the newest record whose number is not in `excluded`."""
    for number, blob in db.execute("SELECT id, blob FROM records ORDER BY id DESC"):
        if number not in excluded:
            return RecordRef(number, _row_hash(blob))
    return None


def verify_file(path: Path, pub: bytes) -> Report:
    """Verifies a whole journal file without writing to it, from any thread or process."""
    try:
        with contextlib.closing(sqlite3.connect(reader_uri(path), uri=True, timeout=2.0)) as db:
            damage = []
            pages = [row[0] for row in db.execute("PRAGMA quick_check(5)").fetchall()]
            if pages != ["ok"]:
                damage.append(
                    Damage(None, f"SQLite: {'; '.join(str(p).strip() for p in pages)}", 0, present=False)
                )
            db.execute("BEGIN")
            meta = _meta(db)
            count, first, last = db.execute("SELECT count(*), min(id), max(id) FROM records").fetchone()
            base = _parse_link(meta.get("base")) or RecordRef(0, genesis_hash(pub))
            damage += check_records(db.execute("SELECT id, blob, sig FROM records ORDER BY id"), pub, base)
            head = _parse_link(meta.get("head"))
            missing = _missing_at_end(db, base, head) if head is not None else None
            if missing is not None:
                damage.append(missing)
            return Report(count, first, last, damage)
    except sqlite3.Error as error:
        return Report(0, None, None, [Damage(None, f"SQLite: {error}", 0, present=False)])


def checkpoint(path: Path) -> None:
    """Copies SQLite's write-ahead log into the database file, without blocking a writer."""
    with (
        log_and_ignore(logger, "checkpointing the journal", sqlite3.Error),
        contextlib.closing(sqlite3.connect(path, timeout=1.0)) as db,
    ):
        db.execute("PRAGMA wal_checkpoint(PASSIVE)")


def salvage(path: Path, pub: bytes) -> SalvagedRows:
    """Reads what it can from a damaged journal: key-value data, operations, and the last record's number and hash."""
    saved = SalvagedRows()
    with (
        log_and_ignore(logger, "opening the damaged journal", sqlite3.Error),
        contextlib.closing(sqlite3.connect(path, timeout=1.0)) as db,
    ):
        meta: dict[str, Any] = {}
        with log_and_ignore(logger, "recovering the journal's metadata", sqlite3.Error):
            meta = _meta(db)
        if meta.get("writer", pub) != pub:
            return saved
        saved.head = _parse_link(meta.get("head"))
        with log_and_ignore(
            logger, "recovering the journal's facts", sqlite3.Error, msgspec.DecodeError, TypeError
        ):
            for key, value in db.execute("SELECT key, value FROM facts"):
                msgspec.json.decode(value)
                saved.facts[str(key)] = value
        with log_and_ignore(logger, "recovering the journal's ops", sqlite3.Error):
            for row in db.execute(_SELECT_OPS):
                saved.ops.append(row)
    return saved


def _meta(db: sqlite3.Connection) -> dict[str, Any]:
    return dict(db.execute("SELECT key, value FROM meta").fetchall())


def _row_hash(blob: Any) -> bytes:
    return record_hash(blob) if isinstance(blob, bytes) else b"\0" * 32


def _parse_link(value: Any) -> RecordRef | None:
    try:
        number, digest = msgspec.msgpack.decode(value, type=tuple[int, bytes])
    except msgspec.MsgspecError, TypeError:
        return None
    return RecordRef(number, digest) if 0 <= number < NUMBER_MAX and len(digest) == 32 else None
