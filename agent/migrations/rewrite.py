"""Applies a conversion to stored data in one atomic write, so that a killed process leaves the old or the new data.

Missing and damaged data is left alone, because its reader reports it.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

from agent.process.system.small_files import locked_folder, write_file
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

MALFORMED = (AttributeError, LookupError, TypeError, ValueError)
"""The errors that a conversion raises for data of an unexpected shape."""


def rewrite_file(path: Path, convert: Callable[[bytes], bytes]) -> None:
    """Replaces a file's content with `convert(content)`. Writes and locks nothing if that is the same."""
    with log_and_ignore(logger, f"migrating {path.name}", *MALFORMED), contextlib.suppress(FileNotFoundError):
        old = path.read_bytes()
        if convert(old) == old:
            return
        # Several commands can open a configuration folder at once, so the file is read again under a lock.
        with locked_folder(path.parent):
            write_file(path, convert(path.read_bytes()), durable=True, shared=True)


def rewrite_json(path: Path, convert: Callable[[Any], None]) -> None:
    """Rewrites a JSON file if `convert` changes the decoded document, which it does in place."""

    def convert_bytes(old: bytes) -> bytes:
        document = json.loads(old)
        convert(document)
        return old if document == json.loads(old) else json.dumps(document).encode()

    rewrite_file(path, convert_bytes)


def rewrite_facts(folder: Path, keys: tuple[str, ...], convert: Callable[[dict[str, Any]], None]) -> None:
    """Rewrites some facts of a node's journal, in one transaction.

    `convert` gets the decoded values of those `keys` that exist, and changes, adds or deletes entries in place.
    """
    path = folder / "journal.db"
    if not path.exists():
        return
    import sqlite3  # late: commands migrate only the configuration folder, which has no journal

    with log_and_ignore(logger, "migrating the journal", sqlite3.Error, *MALFORMED):
        with contextlib.closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as db:
            texts = {key: text for key, text in db.execute("SELECT key, value FROM facts") if key in keys}
        facts = {key: json.loads(text) for key, text in texts.items()}
        convert(facts)
        if facts == {key: json.loads(text) for key, text in texts.items()}:
            return
        with contextlib.closing(sqlite3.connect(path)) as db, db:
            db.executemany("DELETE FROM facts WHERE key = ?", [(key,) for key in texts])
            rows = [(key, json.dumps(value)) for key, value in facts.items()]
            db.executemany("INSERT OR REPLACE INTO facts VALUES (?, ?)", rows)
