"""The record log of a node's journal: a signed chain that survives crashes, full disks and corruption.

It is one SQLite file in WAL mode. This class belongs to the event loop, and never makes the loop wait for a write: one
transaction at a time runs in the disk's writer thread (`journal_writer`). The caller chooses between two guarantees:

- A *durable* write is awaited, and returns after one fsync. Otherwise it raises Refused `journal_full` and changes
  nothing.
- All other writes are collected and committed together after a short delay, without an fsync. Once committed
  they survive the end of the process. They cost an idle node nothing and never fail the caller; `counters`
  counts the losses. `start_commit` skips the delay and can add the fsync, and `commit` waits for the result.

The constructor, `append_blocking`, `flush`, `verify` and `close` block. Use them only during start-up and shutdown,
and in CLI commands.

Damage never stops the agent. A torn, altered or missing record is reported and moved to the table `quarantine`.
The chain then continues with a `chain.damage` record that follows the last valid one. A file that SQLite can't
read is moved aside, and its readable facts and ops are copied to a new one. `problems` has a user-facing message
for each case.

Long chains lose their oldest records. A `chain.pruned` record and `base` keep the number and hash of the last
deleted record, so the rest can still be verified.
"""

import logging
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Self

from agent.chain.journal import journal_tables
from agent.chain.journal.journal_file import Replacement
from agent.chain.journal.journal_tables import Damage, Report, Statement
from agent.chain.journal.journal_writer import Change, JournalWriter
from agent.chain.record import (
    DAMAGE_KIND,
    DISPATCHED,
    Disposition,
    Record,
    decode,
)
from agent.chain.verify import FORKED, RecordRef
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Refused, RemoteError
from discovery.identity import Identity

logger = logging.getLogger(__name__)

PENDING_MAX = 1024
"""Maximum number of buffered records while writes fail."""
BACKLOG_MAX = 16_384
"""Maximum number of buffered records while the disk is slow, which is about 7 MB."""
SEARCH_BATCH = 32
KEEP_RECORDS = 75_000
"""Number of retained records, about 15 MB. An idle node writes 1,500 a day, so this covers more than 30 days."""


class JournalLog(JournalWriter):
    """The log of records that `identity` has signed, stored at `path`.

    Raises LocalError if the path can't be used.
    """

    def __init__(
        self,
        path: Path,
        identity: Identity,
        *,
        now_ms: Callable[[], int] = wall_ms,
        keep_records: int = KEEP_RECORDS,
        wrote_before: bool = False,
        read_only: str = "",
    ) -> None:
        """Opens or creates the journal.

        If `wrote_before` is True, an empty file means that records were lost. A non-empty `read_only` opens the file
        read-only, and is the reason with which all writes fail.
        """
        super().__init__(path, identity, now_ms, keep_records, read_only)
        self._open()
        if wrote_before and self._head.id == 0:
            self._start_after_loss()

    # -- records

    def append(
        self,
        kind: str,
        body: dict[str, Any] | None = None,
        disposition: Disposition = DISPATCHED,
        *,
        at_ms: int | None = None,
    ) -> int:
        """Appends a record without waiting for the commit, and returns the record's provisional number.

        The number changes if an earlier durable write fails. Raises LocalError if the body can't be encoded.
        """
        if self._closed:
            self.counters["append_after_close"] += 1
            return self._head.id
        if len(self._pending) >= (PENDING_MAX if self._failing else BACKLOG_MAX):
            being_written = len(self._running.transaction.records) if self._running else 0
            logger.debug("journal buffer is full: dropping %d records", len(self._pending) - being_written)
            self.counters["append_dropped"] += len(self._pending) - being_written
            self._drop_pending(being_written)
        self._add_pending(self._draft(kind, body, disposition, at_ms))
        number = self._head.id
        self._commit_soon()
        return number

    async def append_durably(
        self, kind: str, body: dict[str, Any] | None = None, *, at_ms: int | None = None
    ) -> None:
        """Appends a record, which is on disk when this returns. Raises Refused `journal_full`."""
        await self._write(Change(records=[self._draft(kind, body, at_ms=at_ms)], durable=True))

    def append_blocking(self, kind: str, body: dict[str, Any] | None = None) -> None:
        """Appends a record, and blocks until it is on disk. Raises Refused `journal_full`."""
        self._write_blocking(Change(records=[self._draft(kind, body)], durable=True))

    def tail(self, count: int) -> list[Record]:
        """Returns the newest `count` records, oldest first, without those that don't decode."""
        return list(self.iter_tail(count))

    def iter_tail(self, count: int) -> Iterator[Record]:
        """Yields the newest `count` records, oldest first.

        They are decoded lazily, because a decoded record takes five times the memory.
        """
        pending = [blob for _, blob, _ in self._pending[-count:]] if count > 0 else []
        stored_count = count - len(pending)
        stored: list[bytes] = []
        if stored_count > 0:
            with log_and_ignore(logger, "reading the newest records", sqlite3.Error):
                rows = self._db.execute(
                    "SELECT blob FROM records WHERE id <= ? ORDER BY id DESC LIMIT ?",
                    (self._committed.id, stored_count),
                ).fetchall()
                stored = [row[0] for row in reversed(rows)]
        yield from _decode_valid(stored + pending)

    def iter_containing(self, text: bytes) -> Iterator[Record]:
        """Yields the records whose bytes contain `text`, oldest first, including uncommitted ones.

        Records are read in small batches, so the caller can yield to the event loop between them.
        """
        last = self._committed.id
        pending = [blob for _, blob, _ in self._pending if text in blob]
        rows = self.rows(0, last, SEARCH_BATCH, text)
        while rows:
            yield from _decode_valid(blob for _, blob, _ in rows)
            rows = self.rows(rows[-1][0] + 1, last, SEARCH_BATCH, text)
        yield from _decode_valid(pending)

    def newest_of(self, kinds: Sequence[str], count: int) -> list[Record]:
        """Returns the newest `count` committed records of these kinds, oldest first, however far back they are."""
        condition = " OR ".join("instr(blob, ?)" for _ in kinds)
        with log_and_ignore(logger, "searching the journal", sqlite3.Error):
            rows = self._db.execute(
                f"SELECT blob FROM records WHERE {condition} ORDER BY id DESC LIMIT ?",
                (*(kind.encode() for kind in kinds), count),
            ).fetchall()
            records = _decode_valid(blob for (blob,) in reversed(rows))
            return [record for record in records if record.kind in kinds]
        return []

    @property
    def head(self) -> RecordRef:
        """Returns number and hash of the newest record, committed or not."""
        return self._head

    @property
    def committed(self) -> RecordRef:
        """Returns number and hash of the newest committed record."""
        return self._committed

    @property
    def failing(self) -> bool:
        """Returns True if the last write failed."""
        return self._failing

    @property
    def base(self) -> RecordRef:
        """Returns the number and hash of the newest record that has been pruned."""
        return self._base

    def rows(
        self, first: int, last: int, limit: int, containing: bytes = b""
    ) -> list[tuple[int, bytes, bytes]]:
        """Returns (number, bytes, signature) for up to `limit` committed records from `first` to `last`.

        `containing` selects the records that contain this byte string.
        """
        sql = "SELECT id, blob, sig FROM records WHERE id BETWEEN ? AND ? AND instr(blob, ?) ORDER BY id LIMIT ?"
        with log_and_ignore(logger, "reading journal records", sqlite3.Error):
            rows = self._db.execute(sql, (first, last, containing, limit)).fetchall()
            return [row for row in rows if isinstance(row[1], bytes) and isinstance(row[2], bytes)]
        return []

    def missing(self) -> list[tuple[int, int]]:
        """Returns (first, last) for each range of record numbers missing here. Other nodes may still have copies."""
        with log_and_ignore(logger, "listing missing journal records", sqlite3.Error):
            return journal_tables.missing_spans(self._db, self._base, self._committed)
        return []

    async def fill(self, rows: Sequence[tuple[bytes, bytes]]) -> int:
        """Restores lost records from a replica's (bytes, signature) pairs. Returns the number of restored records."""
        missing = self.missing()
        statements: list[Statement] = []
        for blob, sig in rows:
            try:
                number = journal_tables.lost_record_number(self._db, self._identity.pub, blob, sig)
            except (RemoteError, sqlite3.Error, TypeError) as error:
                logger.debug("not restoring a journal record: %s", type(error).__name__)
                self.counters["fill_refused"] += 1
                continue
            if any(first <= number <= last for first, last in missing):
                statements.append((journal_tables.FILL_RECORD, (number, blob, sig)))
        if not statements or self._closed:
            return 0
        try:
            await self._write(Change(statements=statements))
        except Refused:
            logger.debug("writing %d restored journal records failed", len(statements))
            return 0
        self.append("chain.mended", {"records": len(statements)})
        return len(statements)

    async def resume_above(self, number: int) -> None:
        """Continues the journal's record numbers above `number`, to end a conflict with its replicas.

        After this node's disk is restored from an old copy, other nodes have records up to `number` that this file
        lacks, and stop replicating the journal. A `chain.damage` record marks the jump. Raises Refused `journal_full`
        if it can't be written.
        """
        reason = (
            "other nodes hold other records of this node, as after its disk was restored from an old copy"
        )
        body = {"first": None, "last": number, "reason": reason, FORKED: True}

        def follows(head: RecordRef) -> RecordRef:
            body["last"] = last = max(head.id, number)
            return RecordRef(last, head.hash)

        await self._write(Change(records=[self._draft(DAMAGE_KIND, body)], durable=True, follows=follows))

    def verify(self, *, repair: bool = False) -> Report:
        """Verifies the bytes, signature and hash link of every record, and checks for gaps. Takes about 0.1 ms per record.

        With `repair`, damaged records are moved to the quarantine table. `journal_tables.verify_file` does the same check
        from another thread or process.
        """
        self.flush()
        report = journal_tables.verify_file(self.path, self._identity.pub)
        if repair and report.damage:
            self._quarantine(report.damage)
        return report

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    # -- opening and damage

    def _open(self) -> None:
        opened = self._file.open()
        if isinstance(opened, Replacement):
            self._continue_in(opened)
            self._store_new_start()
            return
        self._facts = opened.facts
        self._base = opened.base
        self._head = self._committed = opened.head
        self.problems += opened.notes
        if opened.damage:
            self._quarantine(opened.damage)

    def _quarantine(self, damage: Sequence[Damage]) -> None:
        """Moves damaged records to the quarantine table, and appends a record of the damage after the last valid record."""
        self.flush()
        logger.debug("quarantining %d damaged ranges of the journal", len(damage))
        damaged_numbers = [entry.seq for entry in damage if entry.present and entry.seq is not None]
        try:
            last_valid = journal_tables.newest_except(self._db, set(damaged_numbers)) or self._base
            self.problems += [f"journal record {entry.name}: {entry.reason}" for entry in damage]
            self.counters["records_damaged"] += len(damage)
            bodies = [{"first": entry.seq, "last": entry.last, "reason": entry.reason} for entry in damage]
            change = Change(
                records=[self._draft(DAMAGE_KIND, body) for body in bodies],
                statements=journal_tables.quarantine(damage, self._now_ms()),
                durable=True,
                follows=lambda head: RecordRef(max(head.id, last_valid.id), last_valid.hash),
            )
            self._write_blocking(change)
        except (Refused, sqlite3.Error) as error:
            self.problems.append(f"damaged records of the journal could not be moved aside: {error}")

    def _start_after_loss(self) -> None:
        """Starts a new journal after the file was lost, numbered above any record that the old file could have had.

        The loss is recorded. Reusing a number would conflict with other nodes' replicas, which would then stop
        updating.
        """
        reason = "the file was missing, though this node had written one"
        self.problems.append(f"journal {self.path}: {reason}; started a new one, without this host's history")
        self._restart_chain(None, {"reason": reason})
        self._store_new_start()

    def _store_new_start(self) -> None:
        try:
            self._write_blocking(Change(durable=True, may_replace_file=False))
        except Refused as error:
            raise LocalError(f"journal {self.path}: {error}; check the disk") from error


def _decode_valid(blobs: Iterable[bytes]) -> Iterator[Record]:
    for blob in blobs:
        try:
            record = decode(blob)
        except RemoteError, TypeError:
            continue
        yield record
