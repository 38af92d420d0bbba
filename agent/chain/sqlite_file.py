"""The SQLite file below a chain: private to its owner, in WAL mode, written in whole transactions, with an
fsync only where the caller asks for one.

The journal of a node (`journal_log`) and the store of replicated feeds (`feed_store`) both use it. A
`ChainFile` belongs to one thread at a time.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from discovery.errors import LocalError

T = TypeVar("T")

CACHE_PRAGMA = "PRAGMA cache_size=-128"
"""Limits the page cache of a connection to 128 KiB. The system caches the pages that are read often."""
PAGE_PRAGMA = "PRAGMA page_size=1024"
"""Gives a new file small pages. A commit writes each page that it touches, three or four for a record of 200 bytes, and an
idle agent commits four times a minute. A file that exists keeps its size of pages."""
CHECKPOINT_BYTES = 2 * 1024 * 1024
"""Size of the WAL above which its pages should be moved into the file."""
WAL_SIZE_PRAGMA = f"PRAGMA journal_size_limit={2 * CHECKPOINT_BYTES}"
"""Has SQLite shorten the WAL after a burst of writes. Otherwise it keeps its largest size until the process ends."""
WAL_PAGES_MAX = 20_000
"""Number of WAL pages at which SQLite itself moves them into the file, inside a commit. This happens only if
the checkpoints beside the commits never got their turn."""
QUARANTINE_MAX = 1000
"""Number of damaged records that a file keeps for people to look at; the oldest go first."""
DAMAGED_FILES_MAX = 3
"""Number of damaged files that are kept beside their successor; the oldest go first."""


class NewerFormat(Exception):
    """Raised if a newer build made the tables of this file."""


def is_damaged(error: BaseException) -> bool:
    """Returns True if SQLite reports that the file itself is broken (and not a full disk or a locked file)."""
    code = getattr(error, "sqlite_errorcode", None)
    return code is not None and code & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def read_only_uri(path: Path) -> str:
    """Returns the URI that opens a file which nobody writes, without a write to its disk. `mode=ro` alone would make or
    change the index of the WAL, and `immutable` would leave out the records in the WAL."""
    has_wal = Path(f"{path}-wal").exists() and Path(f"{path}-wal").stat().st_size > 0
    return f"{path.absolute().as_uri()}?mode=ro&{'readonly_shm' if has_wal else 'immutable'}=1"


class ChainFile:
    """A SQLite file at `path`; `what` is its name in messages for people. `db` is the connection after
    `connect`. With `read_only` nothing is written to its disk, and all transactions fail."""

    db: sqlite3.Connection

    def __init__(self, path: Path, what: str = "journal", *, read_only: bool = False) -> None:
        self.read_only = read_only
        self.path = path
        self.what = what
        self.synchronous = ""
        """SQLite's `synchronous` mode of the last transaction: FULL or NORMAL."""

    def create(self) -> None:
        """Creates the file for its owner alone if it does not exist. Raises LocalError if the directory can't
        be used."""
        if self.read_only:
            return
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            os.close(os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        except OSError as error:
            raise LocalError(
                f"{self.what} {self.path}: {error.strerror}; check the disk and the file's owner"
            ) from error

    def connect(self, *, any_thread: bool = False) -> sqlite3.Connection:
        """Opens the file, or opens it again."""
        self.db = sqlite3.connect(
            read_only_uri(self.path) if self.read_only else self.path,
            uri=self.read_only,
            isolation_level=None,
            timeout=1.0,
            check_same_thread=not any_thread,
        )
        with contextlib.suppress(sqlite3.Error):  # the first reader reports the problem
            self.db.execute(PAGE_PRAGMA)
            self.db.execute(CACHE_PRAGMA)
            self.db.execute(WAL_SIZE_PRAGMA)
        self.synchronous = ""
        return self.db

    def run_transaction(self, work: Callable[[], T], *, durable: bool) -> T:
        """Runs `work` in one transaction. If `durable`, the data is on disk when this returns. An exception of
        `work` undoes the transaction and is raised again."""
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
            with contextlib.suppress(sqlite3.Error):
                self.db.execute("ROLLBACK")
            raise
        self._set_read_mark()
        return result

    def _set_read_mark(self) -> None:
        """Starts and ends a read, so that the event loop's connection needn't write.

        The first reader after a commit stores a mark in the WAL's index, which is a mapped file. On a frozen or stuck
        file system that store blocks. Later readers share the mark."""
        with contextlib.suppress(sqlite3.Error):
            self.db.execute("PRAGMA schema_version").fetchall()

    def needs_checkpoint(self) -> bool:
        """Returns True if the WAL is so large that its pages should be moved into the file."""
        try:
            return Path(f"{self.path}-wal").stat().st_size >= CHECKPOINT_BYTES
        except OSError:
            return False

    def close(self) -> None:
        with contextlib.suppress(sqlite3.Error):
            self.db.close()


def move_aside(path: Path, now_ms: int) -> Path:
    """Renames the file and its WAL to `<name>.damaged-<ms>` and returns the new path. The newest
    DAMAGED_FILES_MAX of such files are kept."""
    aside = path.with_name(f"{path.name}.damaged-{now_ms}")
    while aside.exists():
        now_ms += 1
        aside = path.with_name(f"{path.name}.damaged-{now_ms}")
    for suffix in ("-wal", "-shm"):
        with contextlib.suppress(FileNotFoundError):
            Path(f"{path}{suffix}").rename(f"{aside}{suffix}")
    path.rename(aside)
    older = sorted(
        p for p in path.parent.glob(f"{path.name}.damaged-*") if not p.name.endswith(("-wal", "-shm"))
    )
    for old in older[:-DAMAGED_FILES_MAX]:
        for suffix in ("", "-wal", "-shm"):
            with contextlib.suppress(OSError):
                Path(f"{old}{suffix}").unlink()
    return aside
