"""Converts the facts in a node's journal in one transaction, so that a killed process leaves the old or the new ones.

A missing or damaged journal is left alone, because opening it reports the problem.
"""

import contextlib
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any
lazy import sqlite3

from agent.system.files.sqlite_uri import reader_uri
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

MALFORMED = (AttributeError, LookupError, TypeError, ValueError)
"""The errors that a conversion raises for data of an unexpected shape."""


def rewrite_facts(folder: Path, keys: tuple[str, ...], convert: Callable[[dict[str, Any]], None]) -> None:
    """Rewrites some facts of a node's journal. Writes nothing if they stay the same.

    `convert` gets the decoded values of those `keys` that exist, and changes, adds or deletes entries in place.
    """
    path = folder / "journal.db"
    if not path.exists():
        return

    with log_and_ignore(logger, "migrating the journal", sqlite3.Error, *MALFORMED):
        with contextlib.closing(sqlite3.connect(reader_uri(path), uri=True)) as db:
            texts = {key: text for key, text in db.execute("SELECT key, value FROM facts") if key in keys}
        facts = {key: json.loads(text) for key, text in texts.items()}
        convert(facts)
        if facts == {key: json.loads(text) for key, text in texts.items()}:
            return
        with contextlib.closing(sqlite3.connect(path)) as db, db:
            db.executemany("DELETE FROM facts WHERE key = ?", [(key,) for key in texts])
            rows = [(key, json.dumps(value)) for key, value in facts.items()]
            db.executemany("INSERT OR REPLACE INTO facts VALUES (?, ?)", rows)
