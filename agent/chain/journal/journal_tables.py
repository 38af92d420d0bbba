"""The SQLite tables of the journal: statements, checks, and the rescue of rows from a damaged file."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from agent.chain.record import (
    UnsupportedVersion,
    decode,
    genesis_hash,
    is_readable,
    record_hash,
    verify_record,
)
from agent.chain.sqlite_file import QUARANTINE_MAX, WAL_PAGES_MAX, NewerFormat
from agent.chain.verify import RecordRef
from discovery.errors import RemoteError
from discovery.identity import verify as verify_signature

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
_OP = "SELECT op_id, content, verb, target, operator, received_ms, finished_ms, result FROM ops"
SELECT_OP = f"{_OP} WHERE op_id = ?"

Statement = tuple[str, Sequence[Any]]


class Damage(msgspec.Struct, frozen=True):
    """A record, or several up to `last`, that failed a check, and the reason. `present`: its bytes exist."""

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
    """Result of a check of the whole chain. `first` and `last` are record numbers, or None if the chain is
    empty."""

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
    """The contents of an opened file."""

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
    return "INSERT INTO facts VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value", (
        key,
        text,
    )


def put_link(name: str, link: RecordRef) -> Statement:
    value = msgspec.msgpack.encode(link)
    return "INSERT INTO meta VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value", (
        name,
        value,
    )


def forget_ops(now_ms: int, kept_ms: int, most: int, never_younger_ms: int) -> list[Statement]:
    """Returns statements that delete the ops older than `kept_ms`, and the oldest ones beyond `most`. No op
    younger than `never_younger_ms` falls under the second rule."""
    return [
        ("DELETE FROM ops WHERE received_ms < ?", (now_ms - kept_ms,)),
        (
            "DELETE FROM ops WHERE received_ms < ? AND op_id NOT IN"
            " (SELECT op_id FROM ops ORDER BY received_ms DESC LIMIT ?)",
            (now_ms - never_younger_ms, most),
        ),
    ]


def quarantine(damage: Iterable[Damage], now_ms: int) -> list[Statement]:
    """Returns statements that move damaged records to the quarantine, where people can look at their bytes."""
    moves: list[Statement] = []
    for d in damage:
        if d.present and d.seq is not None:
            moves.append(
                (
                    "INSERT INTO quarantine (id, blob, sig, reason, found_ms)"
                    " SELECT id, blob, sig, ?, ? FROM records WHERE id = ?",
                    (d.reason, now_ms, d.seq),
                )
            )
            moves.append(("DELETE FROM records WHERE id = ?", (d.seq,)))
    moves.append(
        (
            "DELETE FROM quarantine WHERE n <= (SELECT coalesce(max(n), 0) FROM quarantine) - ?",
            (QUARANTINE_MAX,),
        )
    )
    return moves


def open_tables(db: sqlite3.Connection, pub: bytes, tail: int) -> OpenedFile:
    """Creates the missing tables, reads the facts, and verifies the newest `tail` records."""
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
    notes: list[str] = []
    base = _parse_link(meta.get("base")) or RecordRef(0, genesis_hash(pub))
    facts = {}
    for key, value in db.execute("SELECT key, value FROM facts").fetchall():
        try:
            msgspec.json.decode(value)
            facts[key] = value
        except (msgspec.DecodeError, TypeError):
            notes.append(f"journal fact {key!r}: not readable, dropped")
    newest_first = "SELECT id, blob, sig FROM records WHERE id > ? ORDER BY id DESC LIMIT ?"
    rows = db.execute(newest_first, (base.id, tail)).fetchall()[::-1]
    whole = len(rows) < tail
    damage = check_records(rows, pub, base if whole else None)
    strays = db.execute("SELECT id FROM records WHERE id <= ? LIMIT 1000", (base.id,)).fetchall()
    damage += [Damage(number, "before the beginning of the chain", number) for (number,) in strays]
    for blob in (blob for _, blob, _ in rows if isinstance(blob, bytes) and blob and not is_readable(blob)):
        if (note := f"journal: {UnsupportedVersion(blob[0])}") not in notes:
            notes.append(note)
    bad = {d.seq for d in damage}
    good = [row for row in rows if row[0] not in bad]
    newest = RecordRef(good[-1][0], _row_hash(good[-1][1])) if good else base
    head = _parse_link(meta.get("head")) or newest
    if (missing := _missing_at_end(db, base, head)) is not None:
        damage.append(missing)
    elif head.id == newest.id and head.hash != newest.hash:
        damage.append(Damage(newest.id, "not the record that was written", newest.id))
    return OpenedFile(RecordRef(max(head.id, newest.id), newest.hash), base, facts, damage, notes)


def check_records(rows: Iterable[tuple[int, Any, Any]], pub: bytes, before: RecordRef | None) -> list[Damage]:
    """Returns the damage in these rows, which must be in ascending order. `before` is the link that the first
    row must follow, or None if that is unknown."""
    damage: list[Damage] = []
    missing_spans: list[tuple[int, int]] = []
    explained: list[tuple[int, int]] = []
    at = before.id if before else None
    link = before
    for number, blob, sig in rows:
        next_one = at is None or number == at + 1
        try:
            digest, problem = _check_row(number, blob, sig, pub, link if next_one else None)
        except RemoteError as error:
            damage.append(Damage(number, str(error), number))
            explained.append((number, number))
            link = None
            at = number if next_one else at
            continue
        if problem is not None:
            explained.append(problem)
        if at is not None and not next_one:
            missing_spans.append((at + 1, number - 1))
        at, link = number, RecordRef(number, digest)
    for gap in missing_spans:
        while (missing := _first_unexplained(*gap, explained)) is not None:
            damage.append(Damage(missing[0], "missing", missing[1], present=False))
            explained.append(missing)
    return sorted(damage, key=lambda d: d.seq or 0)


def _check_row(
    number: int, blob: Any, sig: Any, pub: bytes, follows: RecordRef | None
) -> tuple[bytes, tuple[int, int] | None]:
    """Returns the hash of a valid row, and the numbers whose absence the record explains. Raises RemoteError
    with the reason if the row is damaged."""
    if not (isinstance(blob, bytes) and isinstance(sig, bytes)):
        raise RemoteError("not bytes")
    try:
        record, digest = verify_record(blob, sig, pub=pub, verify=verify_signature)
    except UnsupportedVersion:
        return record_hash(blob), None
    if record.id != number:
        raise RemoteError(f"it calls itself record {record.id}")
    if record.kind != "chain.damage":
        if follows is not None and record.prev != follows.hash:
            raise RemoteError(f"doesn't follow record {follows.id}")
        return digest, None
    if (
        not record.body
    ):  # it follows the last valid record of its time, and the lost ones may have been restored since
        return digest, None
    first, last = record.body.get("first"), record.body.get("last")
    return digest, (first if isinstance(first, int) else 0, last if isinstance(last, int) else 0)


def _first_unexplained(first: int, last: int, explained: Iterable[tuple[int, int]]) -> tuple[int, int] | None:
    """Returns the first part of `first`…`last` that no explained range covers, or None."""
    for a, b in sorted(explained):
        if a <= first <= b:
            first = b + 1
        elif first < a <= last:
            last = a - 1
    return (first, last) if first <= last else None


def _missing_at_end(db: sqlite3.Connection, base: RecordRef, head: RecordRef) -> Damage | None:
    """Returns the records missing at the end, by the head that was stored with them."""
    row = db.execute("SELECT max(id) FROM records WHERE id BETWEEN ? AND ?", (base.id, head.id)).fetchone()
    newest = base.id if row[0] is None else row[0]
    if newest >= head.id:
        return None
    return Damage(newest + 1, "missing at the end", head.id, present=False)


def missing_spans(db: sqlite3.Connection, base: RecordRef, head: RecordRef) -> list[tuple[int, int]]:
    """Returns the numbers between base and head that no record has."""
    span = (base.id + 1, head.id)
    if (
        db.execute("SELECT count(*) FROM records WHERE id BETWEEN ? AND ?", span).fetchone()[0]
        == head.id - base.id
    ):
        return []
    found, at = [], base.id
    for (number,) in db.execute("SELECT id FROM records WHERE id BETWEEN ? AND ? ORDER BY id", span):
        if number > at + 1:
            found.append((at + 1, number - 1))
        at = number
    return [*found, (at + 1, head.id)] if at < head.id else found


def lost_record_number(db: sqlite3.Connection, pub: bytes, blob: bytes, sig: bytes) -> int:
    """Returns the number of a lost record that another node still had. Raises RemoteError unless it is signed
    by this writer and linked to the records beside the gap."""
    record, digest = verify_record(blob, sig, pub=pub, verify=verify_signature)
    beside = dict(
        db.execute(
            "SELECT id, blob FROM records WHERE id IN (?, ?)", (record.id - 1, record.id + 1)
        ).fetchall()
    )
    before, after = beside.get(record.id - 1), beside.get(record.id + 1)
    if before is not None and record.kind != "chain.damage" and record.prev != _row_hash(before):
        raise RemoteError(f"doesn't follow record {record.id - 1}")
    if after is not None and is_readable(after):
        following = decode(after)
        if following.kind != "chain.damage" and following.prev != digest:
            raise RemoteError(f"not the one that record {record.id + 1} follows")
    return record.id


def newest_except(db: sqlite3.Connection, without: set[int]) -> RecordRef | None:
    """Returns the newest record whose number is not in `without`."""
    for number, blob in db.execute("SELECT id, blob FROM records ORDER BY id DESC"):
        if number not in without:
            return RecordRef(number, _row_hash(blob))
    return None


def verify_file(path: Path, pub: bytes) -> Report:
    """Verifies a whole journal file without writing to it, from any thread or process."""
    try:
        with contextlib.closing(
            sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True, timeout=2.0)
        ) as db:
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
            if head is not None and (missing := _missing_at_end(db, base, head)) is not None:
                damage.append(missing)
            return Report(count, first, last, damage)
    except sqlite3.Error as error:
        return Report(0, None, None, [Damage(None, f"SQLite: {error}", 0, present=False)])


def checkpoint(path: Path) -> None:
    """Moves the WAL into the file without blocking a writer."""
    with contextlib.suppress(sqlite3.Error), contextlib.closing(sqlite3.connect(path, timeout=1.0)) as db:
        db.execute("PRAGMA wal_checkpoint(PASSIVE)")


def salvage(path: Path, pub: bytes) -> SalvagedRows:
    """Returns the facts, the ops and the head of a damaged file, each as far as SQLite can read them."""
    saved = SalvagedRows()
    with contextlib.suppress(sqlite3.Error), contextlib.closing(sqlite3.connect(path, timeout=1.0)) as db:
        meta: dict[str, Any] = {}
        with contextlib.suppress(sqlite3.Error):
            meta = _meta(db)
        if meta.get("writer", pub) != pub:
            return saved
        saved.head = _parse_link(meta.get("head"))
        with contextlib.suppress(sqlite3.Error, msgspec.DecodeError, TypeError):
            for key, value in db.execute("SELECT key, value FROM facts"):
                msgspec.json.decode(value)
                saved.facts[str(key)] = value
        with contextlib.suppress(sqlite3.Error):
            for row in db.execute(_OP):
                saved.ops.append(row)
    return saved


def _meta(db: sqlite3.Connection) -> dict[str, Any]:
    return dict(db.execute("SELECT key, value FROM meta").fetchall())


def _row_hash(blob: Any) -> bytes:
    return record_hash(blob) if isinstance(blob, bytes) else b"\0" * 32


def _parse_link(value: Any) -> RecordRef | None:
    try:
        number, digest = msgspec.msgpack.decode(value, type=tuple[int, bytes])
    except (msgspec.MsgspecError, TypeError):
        return None
    return RecordRef(number, digest) if 0 <= number < NUMBER_MAX and len(digest) == 32 else None
