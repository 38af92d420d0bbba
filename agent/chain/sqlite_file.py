"""The SQLite file that stores chains: readable only by its owner, in WAL mode, with an optional fsync per commit.

Both the journal (`journal_log`) and the store of replicated feeds (`feed_store`) use this module. Only one thread at
a time may use a `ChainFile`.
"""

import contextlib
import logging
import os
import sqlite3
from collections.abc import Callable
from pathlib import Path

from agent.system.files.sqlite_uri import reader_uri
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError

logger = logging.getLogger(__name__)


CACHE_PRAGMA = "PRAGMA cache_size=-128"
"""Limits the page cache of a connection to 128 KiB. The system caches the pages that are read often."""
PAGE_PRAGMA = "PRAGMA page_size=1024"
"""Gives a new file small pages, to reduce disk writes.

A commit writes three or four whole pages for a record of 200 bytes, and an idle agent commits four times a minute.
Existing files keep their page size.
"""
CHECKPOINT_BYTES = 2 * 1024 * 1024
"""WAL size at which a checkpoint is due."""
WAL_SIZE_PRAGMA = f"PRAGMA journal_size_limit={2 * CHECKPOINT_BYTES}"
"""Makes SQLite truncate the WAL after a burst of writes.

Otherwise the WAL keeps its peak size until the process exits.
"""
WAL_PAGES_MAX = 20_000
"""Number of WAL pages at which SQLite checkpoints during a commit.

This is a fallback in case the explicit checkpoints don't run.
"""
QUARANTINE_MAX = 1000
"""Maximum number of damaged records that are retained for inspection. The oldest are deleted first."""
DAMAGED_FILES_MAX = 3
"""Maximum number of damaged files that are retained next to their replacement. The oldest are deleted first."""


class NewerFormat(Exception):
    """Raised if a newer build made the tables of this file."""


def is_damaged(error: BaseException) -> bool:
    """Returns True if SQLite reports that the file itself is broken (and not a full disk or a locked file)."""
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_OK)
    is_truncated = code == sqlite3.SQLITE_IOERR_SHORT_READ
    return is_truncated or code & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def read_only_uri(path: Path) -> str:
    """Returns a SQLite URI that opens a database without any disk write. The database must have no active writer.

    `mode=ro` alone would create or change the WAL index, and `immutable` would omit the records in the WAL.
    """
    wal = Path(f"{path}-wal")
    has_wal = wal.exists() and wal.stat().st_size > 0
    option = "readonly_shm" if has_wal else "immutable"
    return f"{reader_uri(path)}&{option}=1"


class ChainFile:
    """A SQLite file and its connection `db`, which `connect` opens.

    `label` names the file in error messages. With `read_only`, nothing is written to disk and all transactions fail.
    """

    db: sqlite3.Connection

    def __init__(self, path: Path, label: str = "journal", *, read_only: bool = False) -> None:
        self.read_only = read_only
        self.path = path
        self.label = label
        self.synchronous = ""
        """SQLite's `synchronous` mode of the last transaction: FULL or NORMAL."""

    def create(self) -> None:
        """Creates the file with mode 0600 if it is missing. Raises LocalError if that fails."""
        if self.read_only:
            return
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            os.close(os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        except OSError as error:
            raise LocalError(
                f"{self.label} {self.path}: {error.strerror}; check the disk and the file's owner"
            ) from error

    def connect(self) -> sqlite3.Connection:
        """Opens a new connection, stores it in `db` and returns it."""
        self.db = sqlite3.connect(
            read_only_uri(self.path) if self.read_only else self.path,
            uri=self.read_only,
            isolation_level=None,
            timeout=1.0,
            check_same_thread=False,
        )
        # If the file is unusable, the first query reports the problem.
        with log_and_ignore(logger, "configuring the connection", sqlite3.Error):
            self.db.execute(PAGE_PRAGMA)
            self.db.execute(CACHE_PRAGMA)
            self.db.execute(WAL_SIZE_PRAGMA)
        self.synchronous = ""
        return self.db

    def run_transaction[T](self, work: Callable[[], T], *, durable: bool) -> T:
        """Runs `work` in one transaction, and rolls back if it raises.

        If `durable`, the data is on disk when this returns.
        """
        if self.read_only:
            raise sqlite3.OperationalError("its disk could not be written when the agent started")
        mode = "FULL" if durable else "NORMAL"
        try:
            if mode != self.synchronous:
                self.db.execute(f"PRAGMA synchronous={mode}")
                self.synchronous = mode
            self.db.execute("BEGIN IMMEDIATE")
            result = work()
            self.db.execute("COMMIT")
        except BaseException:
            with log_and_ignore(logger, "rolling back", sqlite3.Error):
                self.db.execute("ROLLBACK")
            raise
        self._set_read_mark()
        return result

    def _set_read_mark(self) -> None:
        """Performs a dummy read after a commit, so that later reads on the event loop can't block on a write.

        In SQLite's WAL mode, the first reader after a commit writes a "read mark" to a memory-mapped index file, which
        blocks if the file system is frozen or stuck. Later readers reuse that mark and write nothing.
        """
        with log_and_ignore(logger, "setting the read mark", sqlite3.Error):
            self.db.execute("PRAGMA schema_version").fetchall()

    def needs_checkpoint(self) -> bool:
        """Returns True if SQLite's write-ahead log is so large that it should be copied into the database file."""
        try:
            return Path(f"{self.path}-wal").stat().st_size >= CHECKPOINT_BYTES
        except OSError:
            return False

    def close(self) -> None:
        with log_and_ignore(logger, "closing the database", sqlite3.Error):
            self.db.close()


def move_aside(path: Path, now_ms: int) -> Path:
    """Renames the file and its WAL to `<name>.damaged-<ms>` and returns the new path.

    The newest DAMAGED_FILES_MAX of such files are kept.
    """
    aside = path.with_name(f"{path.name}.damaged-{now_ms}")
    while aside.exists():
        now_ms += 1
        aside = path.with_name(f"{path.name}.damaged-{now_ms}")
    for suffix in ("-wal", "-shm"):
        with contextlib.suppress(FileNotFoundError):
            Path(f"{path}{suffix}").rename(f"{aside}{suffix}")
    path.rename(aside)

    damaged_files = sorted(
        file
        for file in path.parent.glob(f"{path.name}.damaged-*")
        if not file.name.endswith(("-wal", "-shm"))
    )
    for old in damaged_files[:-DAMAGED_FILES_MAX]:
        for suffix in ("", "-wal", "-shm"):
            with log_and_ignore(logger, "deleting an old damaged file", OSError):
                Path(f"{old}{suffix}").unlink()
    return aside
