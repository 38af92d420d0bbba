"""The file below a node's journal: a signed chain of records that survives crashes, full disks and damage.

It is one SQLite file in WAL mode. This class belongs to the event loop, and never makes the loop wait for a write: one
transaction at a time runs in the disk's writer thread (`journal_writer`). The caller chooses between two guarantees:

- A *durable* write is awaited, and returns after one fsync. Otherwise it raises Refused `journal_full` and changes
  nothing.
- All other writes are collected and committed together after a short delay, without an fsync. Once committed
  they survive the end of the process. They cost an idle node nothing and never fail the caller; `counters`
  counts the losses. `start_commit` skips the delay and can add the fsync, and `commit` waits for the result.

The constructor, `append_blocking`, `flush`, `verify` and `close` block. They are for the start and the end of a node,
and for commands.

Damage never ends the agent. A torn, altered or missing record is reported and moved to the table `quarantine`.
The chain then continues with a `chain.damage` record that follows the last valid one. A file that SQLite can't
read is moved aside, and its readable facts and ops are copied to a new one. `problems` has a line for people
about each damage.

Long chains lose their oldest records. A `chain.pruned` record and `base` keep the number and hash of the last
deleted record, so the rest can still be verified.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Self

from agent.chain.journal import journal_tables
from agent.chain.journal.journal_file import Replacement
from agent.chain.journal.journal_tables import Damage, Report, Statement
from agent.chain.journal.journal_writer import Change, JournalWriter
from agent.chain.record import (
    DISPATCHED,
    Disposition,
    Record,
    decode,
)
from agent.chain.verify import FORKED, RecordRef
from agent.process.event_log import wall_ms
from discovery.errors import LocalError, Refused, RemoteError
from discovery.identity import Identity

PENDING_MAX = 1024
"""Maximum of records that wait while writes fail."""
BACKLOG_MAX = 16_384
"""Maximum of records that wait for a slow disk; about 7 MB."""
SEARCH_BATCH = 32
KEEP_RECORDS = 75_000
"""About 15 MB. A calm node writes 1,500 records a day, so the changes of a host are kept for 30 days and more."""


class JournalLog(JournalWriter):
    """The chain of `identity` in the file `path`. Raises LocalError if the path can't be used."""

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
        """`wrote_before`: this identity has written here before, so an empty file means that records were lost.
        `read_only`: why the file is opened only to be read; all writes fail with this reason."""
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
        """Appends a record, which is committed soon. Returns its number, which changes if a durable write before it fails.
        Raises LocalError if the body can't be encoded."""
        if self._closed:
            self.counters["append_after_close"] += 1
            return self._head.id
        if len(self._pending) >= (PENDING_MAX if self._failing else BACKLOG_MAX):
            being_written = len(self._running.transaction.records) if self._running else 0
            self.counters["append_dropped"] += len(self._pending) - being_written
            self._drop_pending(being_written)
        self._add_pending(self._draft(kind, body, disposition, at_ms))
        number = self._head.id
        self._commit_soon()
        return number

    async def append_durably(
        self, kind: str, body: dict[str, Any] | None = None, *, at_ms: int | None = None
    ) -> None:
        """Appends a record, which is on disk when this returns. Refused `journal_full`."""
        await self._write(Change(records=[self._draft(kind, body, at_ms=at_ms)], durable=True))

    def append_blocking(self, kind: str, body: dict[str, Any] | None = None) -> None:
        """Blocks until a record is on disk. Refused `journal_full`."""
        self._write_blocking(Change(records=[self._draft(kind, body)], durable=True))

    def tail(self, count: int) -> list[Record]:
        """Returns the newest `count` records, oldest first, without those that don't decode."""
        return list(self.each_of_tail(count))

    def each_of_tail(self, count: int) -> Iterator[Record]:
        """Yields the records of `tail`. Each is decoded when its turn comes, because it then takes five times the memory."""
        pending = [blob for _, blob, _ in self._pending[-count:]] if count > 0 else []
        wanted = count - len(pending)
        stored: list[bytes] = []
        if wanted > 0:
            with contextlib.suppress(sqlite3.Error):
                rows = self._db.execute(
                    "SELECT blob FROM records WHERE id <= ? ORDER BY id DESC LIMIT ?",
                    (self._committed.id, wanted),
                ).fetchall()
                stored = [row[0] for row in reversed(rows)]
        yield from _decode_valid(stored + pending)

    def each_containing(self, text: bytes) -> Iterator[Record]:
        """Yields the records whose bytes contain `text`, oldest first, including those that wait for the disk.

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
        found = []
        with contextlib.suppress(sqlite3.Error):
            rows = self._db.execute(
                f"SELECT blob FROM records WHERE {condition} ORDER BY id DESC LIMIT ?",
                (*(kind.encode() for kind in kinds), count),
            ).fetchall()
            for (blob,) in reversed(rows):
                with contextlib.suppress(RemoteError, TypeError):
                    found.append(decode(blob))
        return [record for record in found if record.kind in kinds]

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
        """Returns number and hash of the last deleted record at the old end."""
        return self._base

    def rows(
        self, first: int, last: int, most: int, containing: bytes = b""
    ) -> list[tuple[int, bytes, bytes]]:
        """Returns number, bytes and signature of the committed records `first`…`last`, at most `most` of them. With
        `containing` only records with these bytes."""
        sql = "SELECT id, blob, sig FROM records WHERE id BETWEEN ? AND ? AND instr(blob, ?) ORDER BY id LIMIT ?"
        with contextlib.suppress(sqlite3.Error):
            found = self._db.execute(sql, (first, last, containing, most)).fetchall()
            return [row for row in found if isinstance(row[1], bytes) and isinstance(row[2], bytes)]
        return []

    def missing(self) -> list[tuple[int, int]]:
        """Returns the first and last number of each gap. Other nodes may still hold these records."""
        with contextlib.suppress(sqlite3.Error):
            return journal_tables.missing_spans(self._db, self._base, self._committed)
        return []

    async def fill(self, rows: Sequence[tuple[bytes, bytes]]) -> int:
        """Restores lost records from the bytes and signatures that another node held. Returns how many matched."""
        missing = self.missing()
        statements: list[Statement] = []
        for blob, sig in rows:
            try:
                number = journal_tables.lost_record_number(self._db, self._identity.pub, blob, sig)
            except (RemoteError, sqlite3.Error, TypeError):
                self.counters["fill_refused"] += 1
                continue
            if any(first <= number <= last for first, last in missing):
                statements.append((journal_tables.FILL_RECORD, (number, blob, sig)))
        if not statements or self._closed:
            return 0
        try:
            await self._write(Change(statements=statements))
        except Refused:
            return 0
        self.append("chain.mended", {"records": len(statements)})
        return len(statements)

    async def resume_above(self, number: int) -> None:
        """Continues the chain above a record of this writer that other nodes hold and this file never had, and records
        that. They have frozen the chain, or would. Refused `journal_full`."""
        reason = (
            "other nodes hold other records of this node, as after its disk was restored from an old copy"
        )
        body = {"first": None, "last": number, "reason": reason, FORKED: True}

        def follows(head: RecordRef) -> RecordRef:
            body["last"] = last = max(head.id, number)
            return RecordRef(last, head.hash)

        await self._write(Change(records=[self._draft("chain.damage", body)], durable=True, follows=follows))

    def verify(self, *, repair: bool = False) -> Report:
        """Verifies every record: bytes, signature, links and gaps. Takes about 0.1 ms a record. `repair` moves
        damaged records to the quarantine.

        `journal_tables.verify_file` does the same from another thread or process.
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
        found = self._file.open()
        if isinstance(found, Replacement):
            self._continue_in(found)
            self._store_new_start()
            return
        self._facts = found.facts
        self._base = found.base
        self._head = self._committed = found.head
        self.problems += found.notes
        if found.damage:
            self._quarantine(found.damage)

    def _quarantine(self, damage: Sequence[Damage]) -> None:
        """Moves damaged records to the quarantine, records that in the chain, and continues after the last
        valid record."""
        self.flush()
        taken = [d.seq for d in damage if d.present and d.seq is not None]
        try:
            good = journal_tables.newest_except(self._db, set(taken)) or self._base
            self.problems += [f"journal record {d.name}: {d.reason}" for d in damage]
            self.counters["records_damaged"] += len(damage)
            bodies = [{"first": d.seq, "last": d.last, "reason": d.reason} for d in damage]
            change = Change(
                records=[self._draft("chain.damage", body) for body in bodies],
                statements=journal_tables.quarantine(damage, self._now_ms()),
                durable=True,
                follows=lambda head: RecordRef(max(head.id, good.id), good.hash),
            )
            self._write_blocking(change)
        except (Refused, sqlite3.Error) as error:
            self.problems.append(f"damaged records of the journal could not be moved aside: {error}")

    def _start_after_loss(self) -> None:
        """Starts a lost chain above every number that its records can have had, and records the loss. A second
        record with an old number would freeze this chain at the nodes that hold the lost ones."""
        reason = "the file was missing, though this node had written one"
        self.problems.append(f"journal {self.path}: {reason}; started a new one")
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
        except (RemoteError, TypeError):
            continue
        yield record
