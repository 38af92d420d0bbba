"""Buffers the journal's writes on the event loop, and commits them in the writer thread, one transaction at a time.

All state belongs to the event loop. The thread receives a `Transaction`, and the loop processes its result. Records
appended meanwhile link to those being written, and are renumbered if an earlier record is rolled back.
"""

import asyncio
import logging
import sqlite3
from collections import Counter, deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from agent.chain.journal import journal_tables
from agent.chain.journal.journal_file import JournalFile, Replacement, Transaction
from agent.chain.journal.journal_tables import Statement
from agent.chain.journal.postmortem import VITALS_KIND
from agent.chain.record import (
    DAMAGE_KIND,
    DISPATCHED,
    Disposition,
    Record,
    decode,
    encode,
    genesis_hash,
    record_hash,
    sign,
)
from agent.chain.sqlite_file import is_damaged
from agent.chain.verify import RecordRef, unused_number
from agent.system.files.disk_threads import block_until_writes_done, running_loop, write_in_order
from agent.system.runtime import activity
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Refused, RemoteError
from discovery.identity import Identity

logger = logging.getLogger(__name__)

FLUSH_DELAY_S = 0.2
FLUSH_AT_RECORDS = 64
RETRY_DELAY_S = 5.0
CATCH_UP_TIMEOUT_S = 1.0
PRUNE_SLACK_RECORDS = 500


class Change(msgspec.Struct, kw_only=True):
    """A group of writes that are committed atomically. The transaction also includes all buffered writes."""

    records: Sequence[Record] = ()
    """The records to append, which get their numbers when the transaction starts."""
    facts: dict[str, str | None] = {}
    statements: Sequence[Statement] = ()
    durable: bool = False
    follows: Callable[[RecordRef], RecordRef] | None = None
    """Maps the current head to the number and hash that the new records link to. Used to skip damaged records."""
    base: RecordRef | None = None
    """The new `base`, if the statements delete old records."""
    may_replace_file: bool = True
    error: Refused | None = None
    """Set if the change has failed."""
    done: asyncio.Event = msgspec.field(default_factory=asyncio.Event)

    @property
    def is_empty(self) -> bool:
        return not (self.records or self.facts or self.statements)


class _Commit(msgspec.Struct):
    """A transaction that the writer thread is committing.

    It writes the oldest records of the buffer `JournalWriter._pending`. The records before the index `change_start`
    were already buffered, and the rest were added by `change`.
    """

    change: Change
    transaction: Transaction
    change_start: int
    facts: dict[str, str | None]
    statement_count: int
    needed_fsync: bool


class JournalWriter:
    """The base class of `JournalLog` that buffers and commits writes. `JournalLog` documents the arguments."""

    def __init__(
        self, path: Path, identity: Identity, now_ms: Callable[[], int], keep_records: int, read_only: str
    ) -> None:
        self.path = path
        self.read_only = read_only
        self.counters: Counter[str] = Counter()
        self.problems: list[str] = []
        """A user-facing message for each case of damage found since the journal was opened."""
        self.on_commit: Callable[[], None] = lambda: None
        """Called after records were committed."""
        self.on_refused: Callable[[Refused], None] = lambda error: None
        """Called when a durable background commit fails."""
        self._identity = identity
        self._now_ms = now_ms
        self._keep_records = keep_records
        self._pending: list[tuple[int, bytes, bytes]] = []
        self._pending_facts: dict[str, str | None] = {}
        self._pending_statements: list[Statement] = []
        self._needs_fsync = False
        """True if the waiting writes need an fsync."""
        self._is_refusal_reported = False
        """True once `on_refused` has been called for the buffered durable writes."""
        self._facts: dict[str, str] = {}
        self._changes: deque[Change] = deque()
        """Changes whose transactions haven't started."""
        self._running: _Commit | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._failing = False
        self._file = JournalFile(path, identity.pub, now_ms, read_only=bool(read_only))
        self._closed = False
        self._head = self._committed = self._base = RecordRef(0, genesis_hash(identity.pub))

    @property
    def _db(self) -> sqlite3.Connection:
        return self._file.reader

    def start_commit(self, *, durable: bool = False) -> None:
        """Commits the waiting writes without the usual delay, and with an fsync if `durable`.

        Doesn't wait for the commit; a timer repeats one that fails.
        """
        self._cancel_timer()
        if durable and self._has_pending():
            self._require_fsync()
        if not self._changes:  # a queued change would commit the buffered writes anyway
            self._submit(Change())

    async def commit(self) -> None:
        """Waits until all earlier writes are committed, including any requested fsync. Raises Refused `journal_full`."""
        await self._write(Change())

    async def catch_up(self) -> None:
        """Tries to commit the buffered writes so that a following read sees them.

        Gives up if the disk is slow or full.
        """
        with log_and_ignore(logger, "committing the journal before a read", Refused, TimeoutError):
            await asyncio.wait_for(self.commit(), CATCH_UP_TIMEOUT_S)

    def flush(self) -> bool:
        """Blocks until the waiting writes are committed. Returns False if that failed."""
        if self._closed:
            return True
        try:
            self._write_blocking(Change())
        except Refused:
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

    # -- writing

    def _drop_pending(self, keep: int) -> None:
        """Discards the uncommitted records, except for the oldest `keep` of them."""
        del self._pending[keep:]
        self._head = _link_of(self._pending[-1]) if self._pending else self._committed

    def _draft(
        self,
        kind: str,
        body: dict[str, Any] | None,
        disposition: Disposition = DISPATCHED,
        at_ms: int | None = None,
    ) -> Record:
        """Builds a record whose number and `prev` hash are placeholders until `_add_pending` assigns them."""
        if kind != VITALS_KIND:
            activity.note()  # A quiet node would delay sending the record to its replicas.
        emitted_at_ms = self._now_ms() if at_ms is None else at_ms
        return Record(
            id=journal_tables.NUMBER_MAX,
            kind=kind,
            emitted_at_ms=max(0, emitted_at_ms),
            disposition=disposition,
            prev=self._head.hash,
            body=body,
        )

    def _add_pending(self, draft: Record) -> None:
        number = self._head.id + 1
        blob = _encode(msgspec.structs.replace(draft, id=number, prev=self._head.hash))
        digest = record_hash(blob)
        self._pending.append((number, blob, sign(digest, self._identity.sign)))
        self._head = RecordRef(number, digest)

    def _renumber_and_add(self, rows: Sequence[tuple[int, bytes, bytes]]) -> None:
        """Buffers uncommitted records again under new numbers, after a record that preceded them was discarded."""
        for _, blob, _ in rows:
            try:
                self._add_pending(decode(blob))
            except RemoteError, LocalError:
                logger.debug("dropping a journal record that can't be renumbered")
                self.counters["append_dropped"] += 1

    def _require_fsync(self) -> None:
        self._needs_fsync = True
        self._is_refusal_reported = False

    def _has_pending(self) -> bool:
        return bool(self._pending or self._pending_facts or self._pending_statements)

    async def _write(self, change: Change) -> None:
        """Commits a change and waits for the commit, or raises Refused. Cancelling the call doesn't withdraw the change."""
        if change.is_empty and self._changes and self._changes[-1].is_empty:
            change = self._changes[-1]  # keeps the queue of a stuck disk short
        else:
            self._submit(change)
        await change.done.wait()
        if change.error is not None:
            raise change.error

    def _write_blocking(self, change: Change) -> None:
        """Commits a change and blocks until it is committed, or raises Refused."""
        self._submit(change)
        while self._running is not None:
            block_until_writes_done()
            self._finish(self._running)
        if change.error is not None:
            raise change.error

    def _submit(self, change: Change) -> None:
        for draft in change.records:
            _encode(draft)  # raises LocalError to the caller now, instead of failing the transaction later
        if self._closed:
            change.error = Refused("journal_full", "the journal is closed")
            change.done.set()
            return
        self._changes.append(change)
        self._start_next()

    def _start_next(self) -> None:
        """Starts a transaction for the next queued group of writes, unless a transaction is already running."""
        while self._running is None and self._changes:
            change = self._changes.popleft()
            if self._has_pending() or not change.is_empty:
                self._start(change)
            else:
                change.done.set()

    def _start(self, change: Change) -> None:
        self._cancel_timer()
        change_start = len(self._pending)
        if change.follows is not None:
            self._head = change.follows(self._head)
        for draft in change.records:
            self._add_pending(draft)

        facts = self._pending_facts | change.facts
        statements = [journal_tables.put_fact(key, text) for key, text in facts.items()]
        statements += [*self._pending_statements, *change.statements]
        if self._head != self._committed:
            statements.append(journal_tables.put_link("head", self._head))

        transaction = Transaction(
            list(self._pending), statements, durable=change.durable or self._needs_fsync
        )
        commit = _Commit(
            change,
            transaction,
            change_start,
            dict(self._pending_facts),
            len(self._pending_statements),
            self._needs_fsync,
        )
        self._running = commit
        self._needs_fsync = False
        self._run(commit, self._file.write)

    def _run(self, commit: _Commit, work: Callable[[Transaction], None]) -> None:
        """Runs blocking work in the writer thread, or at once if no event loop runs. Then calls `_finish`."""
        transaction = commit.transaction
        if running_loop() is None:
            work(transaction)
            self._finish(commit)
        else:
            write_in_order(work, transaction).add_done_callback(lambda _: self._finish(commit))

    def _finish(self, commit: _Commit) -> None:
        """Processes the result of a transaction, and starts the next one."""
        if commit is not self._running:
            return  # a blocking call has finished this commit
        change = commit.change
        transaction = commit.transaction
        error = transaction.error
        if error is not None and change.may_replace_file and is_damaged(error):
            change.may_replace_file = False
            self._file.close_reader()
            # A copy, so that a late callback of the failed write doesn't match the running commit.
            self._running = msgspec.structs.replace(commit)
            self._run(self._running, self._file.replace_after)
            return

        self._running = None
        has_new_records = error is None and bool(transaction.records)
        if error is None:
            self._apply(commit)
            change.done.set()
        else:
            self._undo(commit)
            self._retry_or_refuse(commit, error)

        self._start_next()
        if self._has_pending() and self._running is None and running_loop() is not None:
            self._commit_soon()
        if has_new_records:
            self.on_commit()

    def _apply(self, commit: _Commit) -> None:
        """Updates the in-memory state after a successful commit."""
        change = commit.change
        records = commit.transaction.records
        self._failing = False
        if records:
            self._committed = _link_of(records[-1])
        del self._pending[: len(records)]
        del self._pending_statements[: commit.statement_count]

        for key, text in commit.facts.items():
            if self._pending_facts[key] == text:  # else the fact has changed again
                del self._pending_facts[key]
        for key, text in change.facts.items():
            if key not in self._pending_facts:
                self._set_cached_fact(key, text)

        self._base = change.base or self._base
        is_too_long = self._committed.id - self._base.id > self._keep_records + PRUNE_SLACK_RECORDS
        if is_too_long and not any(queued.base for queued in self._changes):
            self._queue_pruning()

    def _undo(self, commit: _Commit) -> None:
        """Discards the records of `commit.change` after its transaction has failed.

        The other writes of that transaction stay buffered, and the next commit retries them.
        """
        self._needs_fsync |= commit.needed_fsync
        if commit.change.records:
            later = self._pending[len(commit.transaction.records) :]
            self._drop_pending(commit.change_start)
            self._renumber_and_add(later)

    def _retry_or_refuse(self, commit: _Commit, error: Exception) -> None:
        """Queues a failed change again if the damaged file was replaced. Otherwise fails it with `journal_full`."""
        change = commit.change
        replacement = commit.transaction.replacement
        if isinstance(replacement, Replacement):
            replacement.rows.facts = self._facts
            replacement.rows.head = self._committed
            self._continue_in(replacement)
            if change.base is None:  # the new file has nothing to prune
                self._changes.appendleft(change)
            return

        if replacement is not None:
            self.problems.append(
                f"journal {self.path}: {error}, and a new one could not be created: {replacement}"
            )
        self.counters["append_failed"] += 1
        if not self._failing:
            logger.warning("can't write %s: %s", self.path, error)
        self._failing = True
        change.error = Refused("journal_full", f"the journal can't be written: {self.read_only or error}")
        change.done.set()
        if commit.needed_fsync and not self._is_refusal_reported:
            self._is_refusal_reported = True
            self.on_refused(change.error)

    def _queue_pruning(self) -> None:
        try:
            row = self._db.execute(
                "SELECT id, blob FROM records WHERE id <= ? ORDER BY id DESC LIMIT 1",
                (self._committed.id - self._keep_records,),
            ).fetchone()
            if row is None:
                return
            number, blob = row
            base = RecordRef(number, record_hash(blob))
        except (sqlite3.Error, TypeError) as error:
            logger.debug("pruning the journal failed: %s", type(error).__name__)
            self.counters["prune_failed"] += 1
            return

        logger.debug("pruning the journal up to record %d", base.id)
        record = self._draft("chain.pruned", {"upto": base.id, "hash": base.hash})
        statements = [
            ("DELETE FROM records WHERE id <= ?", (base.id,)),
            journal_tables.put_link("base", base),
        ]
        self._changes.append(Change(records=[record], statements=statements, base=base))

    def _commit_soon(self) -> None:
        """Schedules a commit of the buffered writes. Starts it at once if the batch is full or no event loop runs."""
        loop = running_loop()
        is_batch_full = len(self._pending) >= FLUSH_AT_RECORDS and not self._failing
        if loop is None or is_batch_full:
            self.start_commit()
        elif self._timer is None:
            self._timer = loop.call_later(
                RETRY_DELAY_S if self._failing else FLUSH_DELAY_S, self.start_commit
            )

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _set_cached_fact(self, key: str, text: str | None) -> None:
        if text is None:
            self._facts.pop(key, None)
        else:
            self._facts[key] = text

    # -- damage

    def _continue_in(self, replacement: Replacement) -> None:
        """Restarts the journal in the file that replaces a damaged one, and carries over the salvaged data."""
        self.problems.append(
            f"journal {self.path}: {replacement.reason}; moved to {replacement.aside.name} and started a new one, "
            "without this host's history"
        )
        self._facts = replacement.rows.facts
        self._pending_facts = dict(replacement.rows.facts)
        self._pending_statements[:0] = [(journal_tables.INSERT_WHOLE_OP, op) for op in replacement.rows.ops]
        self._restart_chain(
            replacement.rows.head, {"reason": replacement.reason, "moved_to": replacement.aside.name}
        )

    def _restart_chain(self, after: RecordRef | None, cause: dict[str, str]) -> None:
        """Starts the chain in an empty file with a `chain.damage` record.

        `after` is the last record of the previous file, or None if that is unknown.
        """
        after = after or RecordRef(unused_number(self._now_ms()), genesis_hash(self._identity.pub))
        waiting = self._pending
        self._pending = []
        self._base = self._committed = self._head = after
        self.counters["journal_replaced"] += 1
        self._add_pending(self._draft(DAMAGE_KIND, {"first": None, "last": after.id, **cause}))
        self._renumber_and_add(waiting)
        self._pending_statements.append(journal_tables.put_link("base", after))


def _encode(record: Record) -> bytes:
    try:
        return encode(record)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise LocalError(f"record {record.kind!r} can't be stored: {error}") from error


def _link_of(row: tuple[int, bytes, bytes]) -> RecordRef:
    number, blob, _ = row
    return RecordRef(number, record_hash(blob))
