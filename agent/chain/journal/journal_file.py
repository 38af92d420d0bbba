"""The journal's blocking I/O: opens, writes and replaces its SQLite file.

The writer thread calls `write` and `replace_after`. The event loop reads through a second connection, which in WAL
mode doesn't wait for the writer. `ChainFile` ensures that these reads cause no disk writes.
"""

import logging
import sqlite3
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from agent.chain.journal import journal_tables
from agent.chain.journal.journal_tables import OpenedFile, SalvagedRows, Statement
from agent.chain.sqlite_file import ChainFile, NewerFormat, is_damaged, move_aside
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError

logger = logging.getLogger(__name__)

TAIL_CHECKED = 64
CHECKPOINT_COMMITS = 64


class Replacement(msgspec.Struct):
    """The result of replacing a damaged file with an empty one.

    `aside` is the old file's new path, and `rows` is the data recovered from it.
    """

    reason: str
    aside: Path
    rows: SalvagedRows


class Transaction(msgspec.Struct):
    """The input and the result of one commit."""

    records: Sequence[tuple[int, bytes, bytes]]
    statements: Sequence[Statement]
    durable: bool
    error: Exception | None = None
    replacement: Replacement | Exception | None = None
    """The result or error of replacing the file, if this transaction found it damaged."""


class JournalFile:
    """The read and write connections to the journal file of the node with the public key `pub`."""

    reader: sqlite3.Connection

    def __init__(self, path: Path, pub: bytes, now_ms: Callable[[], int], *, read_only: bool) -> None:
        self.writer = ChainFile(path, read_only=read_only)
        self._path = path
        self._pub = pub
        self._now_ms = now_ms
        self._commits = 0

    def open(self) -> OpenedFile | Replacement:
        """Opens the file, or replaces a damaged one. Raises LocalError if the path can't be used."""
        self.writer.create()
        db = self.writer.connect()
        try:
            opened = journal_tables.open_tables(db, self._pub, TAIL_CHECKED)
        except sqlite3.Error as error:
            db.close()
            # SQLITE_ERROR, such as a missing table, also means that the content is unusable.
            if not is_damaged(error) and getattr(error, "sqlite_errorcode", 1) != sqlite3.SQLITE_ERROR:
                raise LocalError(
                    f"journal {self._path}: {error}; check the disk and the file's owner"
                ) from error
            return self._replace(str(error))
        except (journal_tables.AnotherWriter, ValueError, TypeError) as error:
            db.close()
            return self._replace(str(error), salvage=not isinstance(error, journal_tables.AnotherWriter))
        except NewerFormat as error:
            db.close()
            raise LocalError(
                f"journal {self._path}: {error}; start the newer build, or move the file away"
            ) from error
        self._open_reader()
        return opened

    def write(self, transaction: Transaction) -> None:
        """Commits a transaction, or sets its `error`."""

        def work() -> None:
            self.writer.db.executemany(journal_tables.INSERT_RECORD, transaction.records)
            for sql, values in transaction.statements:
                self.writer.db.execute(sql, values)

        try:
            self.writer.run_transaction(work, durable=transaction.durable)
        except Exception as error:  # whatever the cause, the records must not count as stored
            transaction.error = error
            return
        self._commits += 1
        if self._commits % CHECKPOINT_COMMITS == 0 and self.writer.needs_checkpoint():
            journal_tables.checkpoint(self._path)

    def replace_after(self, transaction: Transaction) -> None:
        """Replaces the file after a transaction failed on corruption, and sets `transaction.replacement`.

        Call `close_reader` first.
        """
        self.writer.close()
        try:
            transaction.replacement = self._replace(str(transaction.error))
        except (LocalError, OSError, sqlite3.Error) as error:
            transaction.replacement = error

    def close_reader(self) -> None:
        """Closes the read connection. This causes no disk write while the write connection is open."""
        with log_and_ignore(logger, "closing the journal's read connection", sqlite3.Error):
            self.reader.close()

    def close(self) -> None:
        self.close_reader()
        self.writer.close()

    def _open_reader(self) -> None:
        self.reader = ChainFile(self._path, read_only=self.writer.read_only).connect()

    def _replace(self, reason: str, *, salvage: bool = True) -> Replacement:
        try:
            aside = move_aside(self._path, self._now_ms())
        except OSError as error:
            raise LocalError(
                f"journal {self._path}: {reason}, and can't be moved: {error.strerror}"
            ) from error
        logger.debug("moved the unusable journal to %s", aside.name)
        rows = journal_tables.salvage(aside, self._pub) if salvage else SalvagedRows()
        db = self.writer.connect()
        self._path.chmod(0o600)
        journal_tables.open_tables(db, self._pub, TAIL_CHECKED)
        self._open_reader()
        return Replacement(reason, aside, rows)
