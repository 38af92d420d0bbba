"""Reads Uptime Kuma's SQLite database, even while Kuma is running, without changing any file in its folder."""

import itertools
import shutil
import sqlite3
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

from agent.spec.parser import ENTRIES_MAX
from discovery.errors import LocalError
from tui.model.importing.documents import ACCEPTED_FORMATS, JSON_MAX_BYTES
from tui.model.importing.kuma import Database, Row

MAGIC = b"SQLite format 3\0"
HEADER_BYTES = 100
FORMAT_VERSION_BYTES = slice(18, 20)
WAL_FORMAT_VERSION = b"\2\2"
"""The file format version in the header of an SQLite database that uses a write-ahead log."""
WINDOWS_MAX = 10 * ENTRIES_MAX
TABLES_MAX = 1000
STEPS_PER_CALLBACK = 1000
STEPS_MAX = 20_000_000
"""Limit on the SQLite virtual machine instructions of all queries together.

Kuma's history, which can take gigabytes, is never read.
"""


def read_kuma_database(path: Path) -> Database | None:
    """Reads the monitors, maintenance windows and time zone from an Uptime Kuma database.

    Returns None if `path` isn't an SQLite file. Raises LocalError if the file can't be read.
    """
    try:
        if not path.is_file():
            return None
        with path.open("rb") as file:
            header = file.read(HEADER_BYTES)
        if not header.startswith(MAGIC):
            return None
        with ExitStack() as stack:
            uri = _read_only_uri(path.resolve(), header, stack)
            database = stack.enter_context(closing(sqlite3.connect(uri, uri=True)))
            return _read_tables(database)
    except OSError as error:
        raise LocalError(f"{error.strerror or error}; specify a file that you can read") from error
    except (sqlite3.Error, UnicodeError) as error:
        fix = "make a copy with `sqlite3 kuma.db '.backup copy.db'`, and import that"
        raise LocalError(f"the database can't be read ({error}); {fix}") from error


def _read_only_uri(path: Path, header: bytes, stack: ExitStack) -> str:
    """Returns an SQLite URI that reads all committed data without writing beside the database.

    With `mode=ro` alone, SQLite would create the `-wal` and `-shm` files, or write to the `-shm` file.
    """
    log = Path(f"{path}-wal")
    index = Path(f"{path}-shm")
    if header[FORMAT_VERSION_BYTES] != WAL_FORMAT_VERSION:
        return f"{path.as_uri()}?mode=ro"
    if not log.exists():
        return f"{path.as_uri()}?immutable=1"
    if index.exists():
        return f"{path.as_uri()}?mode=ro&readonly_shm=1"

    # Kuma isn't running, and SQLite must create the `-shm` file to read the log. Use a copy for that.
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    for file in (path, log):
        shutil.copyfile(file, Path(folder, file.name))
    return Path(folder, path.name).as_uri()


def _read_tables(database: sqlite3.Connection) -> Database:
    database.row_factory = sqlite3.Row
    database.text_factory = lambda data: data.decode(errors="replace")
    database.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, JSON_MAX_BYTES)
    steps = itertools.count(step=STEPS_PER_CALLBACK)
    database.set_progress_handler(lambda: next(steps) > STEPS_MAX, STEPS_PER_CALLBACK)
    database.execute("BEGIN")  # reads all tables from one snapshot

    def rows(query: str, max_rows: int) -> list[Row]:
        result: list[Row] = []
        size = 0
        for row in database.execute(query):
            result.append(dict(row))
            size += sum(len(value) for value in row if isinstance(value, str | bytes))
            if len(result) > max_rows or size > JSON_MAX_BYTES:
                raise LocalError(f"it is too large; a spec has {ENTRIES_MAX} checks at most")
        return result

    tables = {row["name"] for row in rows("SELECT name FROM sqlite_master WHERE type = 'table'", TABLES_MAX)}
    if "monitor" not in tables:
        raise LocalError(f"this database has no table of monitors; {ACCEPTED_FORMATS}")
    windows: list[Row] = []
    zones: list[Row] = []
    if {"maintenance", "monitor_maintenance"} <= tables:
        query = "SELECT m.*, monitor_id FROM maintenance m JOIN monitor_maintenance ON maintenance_id = m.id"
        windows = rows(f"{query} ORDER BY m.id", WINDOWS_MAX)
    if "setting" in tables:
        zones = rows("SELECT value FROM setting WHERE key = 'serverTimezone' LIMIT 1", 1)
    zone = str(zones[0]["value"]).strip('"') if zones else "UTC"  # a JSON string
    return Database(rows("SELECT * FROM monitor", ENTRIES_MAX), windows, zone)
