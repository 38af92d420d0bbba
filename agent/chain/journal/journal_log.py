"""The file below a node's journal: a signed chain of records that survives crashes, full disks and damage.

It is one SQLite file in WAL mode, used only from the thread of the event loop. The caller chooses between two
guarantees:

- A *durable* write returns after one fsync. Otherwise it raises Refused `journal_full` and changes nothing.
- All other writes are collected and committed together after FLUSH_DELAY_S, without an fsync. Once committed
  they survive the end of the process. They cost an idle node nothing and never fail the caller; `counters`
  counts the losses.

Damage never ends the agent. A torn, altered or missing record is reported and moved to the table `quarantine`.
The chain then continues with a `chain.damage` record that follows the last valid one. A file that SQLite can't
read is moved aside, and its readable facts and ops are copied to a new one. `problems` has a line for people
about each damage.

Long chains lose their oldest records. A `chain.pruned` record and `base` keep the number and hash of the last
deleted record, so the rest can still be verified.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Self

from agent.chain.journal import journal_tables
from agent.chain.journal.journal_tables import Damage, Report
from agent.chain.record import (
    DISPATCHED,
    Disposition,
    Record,
    decode,
    encode,
    genesis_hash,
    record_hash,
    sign,
)
from agent.chain.sqlite_file import ChainFile, NewerFormat, is_damaged, move_aside
from agent.chain.verify import FORKED, Link, unused_number
from agent.process.event_log import wall_ms
from discovery.errors import LocalError, Refused, RemoteError
from discovery.identity import Identity

logger = logging.getLogger(__name__)
FLUSH_DELAY_S = 0.2
FLUSH_AT_RECORDS = 64
RETRY_DELAY_S = 5.0
PENDING_MAX = 1024
KEEP_RECORDS = 75_000
"""About 15 MB. A calm node writes 1,500 records a day, so the changes of a host are kept for 30 days and more."""
PRUNE_SLACK_RECORDS = 500
TAIL_CHECKED = 64
CHECKPOINT_COMMITS = 64


class JournalLog:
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
        self.path = path
        self.read_only = read_only
        self.counters: Counter[str] = Counter()
        self.problems: list[str] = []
        """A line for people about each damage found since the journal was opened."""
        self.on_commit: Callable[[], None] = lambda: None
        """Called after records were committed."""
        self._identity = identity
        self._now_ms = now_ms
        self._keep = keep_records
        self._pending: list[tuple[int, bytes, bytes]] = []
        self._pending_facts: dict[str, str | None] = {}
        self._facts: dict[str, str] = {}
        self._salvaged: list[tuple[str, Sequence[Any]]] = []
        """Statements that copy the rows of a damaged file; they run with the next commit."""
        self._timer: asyncio.TimerHandle | None = None
        self._failing = False
        self._commits = 0
        self._file = ChainFile(path, read_only=bool(read_only))
        self._closed = False
        self._checkpointing: asyncio.Future[None] | None = None
        self._head = self._committed = self._base = Link(0, genesis_hash(identity.pub))
        self._open()
        if wrote_before and self._head.id == 0:
            self._start_after_loss()

    @property
    def _db(self) -> sqlite3.Connection:
        return self._file.db

    @_db.setter
    def _db(self, db: sqlite3.Connection) -> None:
        self._file.db = db

    # -- records

    def append(
        self,
        kind: str,
        body: dict[str, Any] | None = None,
        disposition: Disposition = DISPATCHED,
        *,
        at_ms: int | None = None,
        durable: bool = False,
    ) -> int:
        """Appends a record and returns its number. Raises LocalError if the body can't be encoded."""
        if self._closed:
            self.counters["append_after_close"] += 1
            if durable:
                raise Refused("journal_full", "the journal is closed")
            return self._head.id
        if durable:
            before = len(self._pending)
            number = self._add_pending(kind, body, disposition, at_ms)
            self._write([], durable=True, undo_to=before)
            return number
        if len(self._pending) >= PENDING_MAX:
            self.counters["append_dropped"] += len(self._pending)
            self._pending.clear()
            self._head = self._committed
        number = self._add_pending(kind, body, disposition, at_ms)
        self._flush_soon()
        return number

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
                    "SELECT blob FROM records ORDER BY id DESC LIMIT ?", (wanted,)
                ).fetchall()
                stored = [row[0] for row in reversed(rows)]
        for blob in stored + pending:
            try:
                record = decode(blob)
            except (RemoteError, TypeError):
                continue
            yield record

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
    def head(self) -> Link:
        """Returns number and hash of the newest record, committed or not."""
        return self._head

    @property
    def committed(self) -> Link:
        """Returns number and hash of the newest committed record."""
        return self._committed

    @property
    def failing(self) -> bool:
        """Returns True if the last write failed."""
        return self._failing

    @property
    def base(self) -> Link:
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

    def fill(self, rows: Sequence[tuple[bytes, bytes]]) -> int:
        """Restores lost records from the bytes and signatures that another node held. Returns how many matched."""
        missing = self.missing()
        statements: list[tuple[str, Sequence[Any]]] = []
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
            self._write(statements, durable=False)
        except Refused:
            return 0
        self.append("chain.mended", {"records": len(statements)})
        return len(statements)

    def resume_above(self, number: int) -> None:
        """Continues the chain above a record of this writer that other nodes hold and this file never had, and records
        that. They have frozen the chain, or would. Refused `journal_full`."""
        before = len(self._pending)
        self._head = Link(max(self._head.id, number), self._head.hash)
        reason = (
            "other nodes hold other records of this node, as after its disk was restored from an old copy"
        )
        body = {"first": None, "last": self._head.id, "reason": reason, FORKED: True}
        self._add_pending("chain.damage", body, DISPATCHED, None)
        self._write([], durable=True, undo_to=before)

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

    def flush(self) -> bool:
        """Commits the waiting records without an fsync. Returns False if that failed; a timer repeats it."""
        self._cancel_timer()
        if self._closed or not (self._pending or self._pending_facts):
            return True
        try:
            self._write([], durable=False)
        except Refused:
            self._flush_soon()
            return False
        return True

    def close(self) -> None:
        """Commits the waiting records and closes the file. A second call does nothing."""
        if self._closed:
            return
        self.flush()
        self._closed = True
        self._cancel_timer()
        self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    # -- writing

    def _drop_pending(self, keep: int) -> None:
        """Drops all pending records after the first `keep`."""
        del self._pending[keep:]
        self._head = (
            Link(self._pending[-1][0], record_hash(self._pending[-1][1]))
            if self._pending
            else self._committed
        )

    def _add_pending(
        self, kind: str, body: dict[str, Any] | None, disposition: Disposition, at_ms: int | None
    ) -> int:
        number = self._head.id + 1
        when = self._now_ms() if at_ms is None else at_ms
        record = Record(
            id=number,
            kind=kind,
            emitted_at_ms=max(0, when),
            disposition=disposition,
            prev=self._head.hash,
            body=body,
        )
        try:
            blob = encode(record)
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            raise LocalError(f"record {kind!r} can't be stored: {error}") from error
        digest = record_hash(blob)
        self._pending.append((number, blob, sign(digest, self._identity.sign)))
        self._head = Link(number, digest)
        return number

    def _write(
        self,
        statements: list[tuple[str, Sequence[Any]]],
        *,
        durable: bool,
        undo_to: int | None = None,
        again: bool = True,
    ) -> None:
        """Runs all pending writes and `statements` in one transaction.

        On failure it raises Refused, counts the error, and drops the pending records after the first `undo_to`.
        """
        if self._closed:
            if undo_to is not None:
                self._drop_pending(undo_to)
            raise Refused("journal_full", "the journal is closed")

        def work() -> None:
            self._db.executemany(journal_tables.INSERT_RECORD, self._pending)
            for key, text in self._pending_facts.items():
                self._db.execute(*journal_tables.put_fact(key, text))
            for sql, params in [*self._salvaged, *statements]:
                self._db.execute(sql, params)
            if self._head != self._committed:
                self._db.execute(*journal_tables.put_link("head", self._head))

        try:
            self._file.run_transaction(work, durable=durable)
        except (sqlite3.Error, OverflowError) as error:
            if again and is_damaged(error) and self._try_replace_file(str(error)):
                undo_to = None if undo_to is None else undo_to + 1
                self._write(statements, durable=durable, undo_to=undo_to, again=False)
                return
            self.counters["append_failed"] += 1
            if not self._failing:
                logger.warning("can't write %s: %s", self.path, error)
            self._failing = True
            if undo_to is not None:
                self._drop_pending(undo_to)
            raise Refused(
                "journal_full", f"the journal can't be written: {self.read_only or error}"
            ) from error
        self._pending.clear()
        self._pending_facts.clear()
        self._salvaged.clear()
        grew, self._committed = self._head != self._committed, self._head
        self._failing = False
        self._cancel_timer()
        self._after_commit(durable)
        if grew:
            self.on_commit()

    def _after_commit(self, durable: bool) -> None:
        self._commits += 1
        if not durable and self._head.id - self._base.id > self._keep + PRUNE_SLACK_RECORDS:
            self._prune()
        if self._commits % CHECKPOINT_COMMITS == 0:
            self._checkpoint_aside()

    def _prune(self) -> None:
        cut = self._head.id - self._keep
        try:
            row = self._db.execute(
                "SELECT id, blob FROM records WHERE id <= ? ORDER BY id DESC LIMIT 1", (cut,)
            )
            found = row.fetchone()
            if found is None:
                return
            base = Link(found[0], record_hash(found[1]))
            before = len(self._pending)
            self._add_pending("chain.pruned", {"upto": base.id, "hash": base.hash}, DISPATCHED, None)
            self._base, old = base, self._base
            try:
                self._write(
                    [
                        ("DELETE FROM records WHERE id <= ?", (base.id,)),
                        journal_tables.put_link("base", base),
                    ],
                    durable=False,
                    undo_to=before,
                )
            except Refused:
                self._base = old
        except (sqlite3.Error, TypeError):
            self.counters["prune_failed"] += 1

    def _flush_soon(self) -> None:
        """Commits after a delay, or at once if no event loop runs."""
        if len(self._pending) >= FLUSH_AT_RECORDS and not self._failing:
            self.flush()
            return
        if self._timer is not None:
            return
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            if self._pending or self._pending_facts:
                with contextlib.suppress(Refused):
                    self._write([], durable=False)
            return
        self._timer = loop.call_later(RETRY_DELAY_S if self._failing else FLUSH_DELAY_S, self.flush)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _checkpoint_aside(self) -> None:
        """Moves the WAL into the file in another thread, because this includes slow fsyncs."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            return
        if not self._file.needs_checkpoint():
            return
        if self._checkpointing is None or self._checkpointing.done():
            self._checkpointing = loop.run_in_executor(None, journal_tables.checkpoint, self.path)

    # -- opening and damage

    def _set_cached_fact(self, key: str, text: str | None) -> None:
        if text is None:
            self._facts.pop(key, None)
        else:
            self._facts[key] = text

    def _open(self) -> None:
        self._file.create()
        db = self._file.connect()
        try:
            found = journal_tables.open_tables(db, self._identity.pub, TAIL_CHECKED)
        except sqlite3.Error as error:
            db.close()
            if not is_damaged(error) and getattr(error, "sqlite_errorcode", 1) != sqlite3.SQLITE_ERROR:
                raise LocalError(
                    f"journal {self.path}: {error}; check the disk and the file's owner"
                ) from error
            self._replace_file(str(error), carry=False)
            return
        except (journal_tables.AnotherWriter, ValueError, TypeError) as error:
            db.close()
            self._replace_file(
                str(error), carry=False, salvage=not isinstance(error, journal_tables.AnotherWriter)
            )
            return
        except NewerFormat as error:
            db.close()
            raise LocalError(
                f"journal {self.path}: {error}; start the newer build, or move the file away"
            ) from error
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
        before = len(self._pending)
        taken = [d.seq for d in damage if d.present and d.seq is not None]
        try:
            good = journal_tables.newest_except(self._db, set(taken)) or self._base
            self._head = Link(max(self._head.id, good.id), good.hash)
            for d in damage:
                body = {"first": d.seq, "last": d.last, "reason": d.reason}
                self._add_pending("chain.damage", body, DISPATCHED, None)
                self.problems.append(f"journal record {d.name}: {d.reason}")
                self.counters["records_damaged"] += 1
            self._write(journal_tables.quarantine(damage, self._now_ms()), durable=True, undo_to=before)
        except (Refused, sqlite3.Error) as error:
            self._drop_pending(before)
            self.problems.append(f"damaged records of the journal could not be moved aside: {error}")

    def _try_replace_file(self, reason: str) -> bool:
        """Replaces a file that was found damaged while in use. Returns True if that succeeded."""
        try:
            self._replace_file(reason, carry=True)
        except (LocalError, sqlite3.Error) as error:
            self.problems.append(
                f"journal {self.path}: {reason}, and a new one could not be created: {error}"
            )
            return False
        return True

    def _start_after_loss(self) -> None:
        """Starts a lost chain above every number that its records can have had, and records the loss. A second
        record with an old number would freeze this chain at the nodes that hold the lost ones."""
        reason = "the file was missing, though this node had written one"
        self._base = self._committed = self._head = self._unused_link()
        self.problems.append(f"journal {self.path}: {reason}; started a new one")
        self.counters["journal_replaced"] += 1
        self._add_pending(
            "chain.damage", {"first": None, "last": self._head.id, "reason": reason}, DISPATCHED, None
        )
        self._salvaged = [journal_tables.put_link("base", self._base)]
        try:
            self._write([], durable=True, again=False)
        except Refused as error:
            raise LocalError(f"journal {self.path}: {error}; check the disk") from error

    def _unused_link(self) -> Link:
        """Returns the link before the first number that a new file of this writer may use."""
        return Link(unused_number(self._now_ms()), genesis_hash(self._identity.pub))

    def _replace_file(self, reason: str, *, carry: bool, salvage: bool = True) -> None:
        """Renames the damaged file, with the time in its name, and starts a new one with the rows that can
        still be read."""
        if carry:
            self._file.close()
        try:
            aside = move_aside(self.path, self._now_ms())
        except OSError as error:
            raise LocalError(
                f"journal {self.path}: {reason}, and can't be moved: {error.strerror}"
            ) from error
        saved = (
            journal_tables.salvage(aside, self._identity.pub) if salvage else journal_tables.SalvagedRows()
        )
        if carry:
            saved.facts = self._facts
            saved.head = self._committed
        pending = [decode(blob) for _, blob, _ in self._pending]
        db = self._file.connect()
        self.path.chmod(0o600)
        journal_tables.open_tables(db, self._identity.pub, TAIL_CHECKED)
        self._facts = saved.facts
        self._pending_facts = dict(saved.facts)
        self._base = self._committed = self._head = saved.head or self._unused_link()
        self._pending.clear()
        self.problems.append(f"journal {self.path}: {reason}; moved to {aside.name} and started a new one")
        self.counters["journal_replaced"] += 1
        body = {"first": None, "last": self._head.id, "reason": reason, "moved_to": aside.name}
        self._add_pending("chain.damage", body, DISPATCHED, None)
        for r in pending:
            self._add_pending(r.kind, r.body, r.disposition, r.emitted_at_ms)
        self._salvaged = [(journal_tables.INSERT_WHOLE_OP, op) for op in saved.ops]
        self._salvaged.append(journal_tables.put_link("base", self._base))
        if not carry:
            try:
                self._write([], durable=True, again=False)
            except Refused as error:
                raise LocalError(f"journal {self.path}: {error}; check the disk") from error
