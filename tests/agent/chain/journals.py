"""A node's journal for tests of it: its keys and its op, its file behind its back, and a disk that fails."""

import asyncio
import contextlib
import sqlite3
from pathlib import Path

import pytest

from agent.chain import Journal, OpEntry
from discovery.identity import Identity

ME = Identity.from_seed(b"j" * 32)
OTHER = Identity.from_seed(b"k" * 32)
OP = "01ARZ3NDEKTSV4RRFFQ69G5FAV"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "state" / "journal.db"


async def accept(journal: Journal, op_id: str = OP, at_ms: int = 1000) -> OpEntry | None:
    return await journal.accept_op(
        op_id, b"c" * 32, verb="kill", target="t" * 16, operator="ops1", at_ms=at_ms
    )


def reserve(journal: Journal, op_id: str = OP, at_ms: int = 1000) -> OpEntry | None:
    return asyncio.run(accept(journal, op_id, at_ms))


@contextlib.contextmanager
def raw(path: Path):
    """The file behind its owner's back."""
    with contextlib.closing(sqlite3.connect(path)) as db:
        yield db
        db.commit()


class Failing:
    """A connection whose commits fail as long as `failing` holds: stands for a full or broken disk."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self.db = db
        self.failing = True

    def execute(self, sql: str, *params: object):
        if self.failing and sql == "COMMIT":
            raise sqlite3.OperationalError("database or disk is full")
        return self.db.execute(sql, *params)

    def executescript(self, sql: str):
        return self.db.executescript(sql)

    def executemany(self, *args: object):
        return self.db.executemany(*args)

    def close(self) -> None:
        self.db.close()


def kinds(journal: Journal, count: int = 100) -> list[str]:
    return [record.kind for record in journal.tail(count)]
