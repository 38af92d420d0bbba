"""A node's durable journal: its chain of records, its accepted ops, and "facts", which are small JSON values by key.

This module defines the stored data, and `journal_log` handles writes, crashes and damage. Ops are retained for a day,
so that a repeated op gets the recorded response and is never applied twice, even after a restart.
"""

import contextlib
import json
import logging
import sqlite3
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from agent.chain.journal import journal_tables
from agent.chain.journal.journal_log import JournalLog
from agent.chain.journal.journal_tables import Statement
from agent.chain.journal.journal_writer import Change
from agent.system.clocks.steady_clock import retention
from agent.system.files.disk_reserve import DiskReserve
from agent.system.files.disk_threads import refuse_if_stalled, write_in_order
from agent.system.files.sqlite_uri import reader_uri
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.time_units import DAY_MS

logger = logging.getLogger(__name__)

OP_RETENTION_MS = DAY_MS
OPS_MAX = 20_000
OP_CLEANUP_EVERY_RECORDS = 128
OP_MIN_RETENTION_MS = 600_000
"""Minimum retention of an op, even above OPS_MAX: five times the longest validity of a signed op."""

INCARNATION = "incarnation"
OVERRIDE = "override"
STANDING = "standing"
CRASHES = "crashes"
TAKEN_ON = "taken_on"
LAST_PORT = "last_port"
START_MS = "start_ms"
HANDOVER = "handover"
PEERS = "met"
TAGS = "tags"


FACTS_KEPT_ON_REKEY = (STANDING, OVERRIDE, CRASHES, LAST_PORT, PEERS, TAGS)
"""Keys of the values that a node copies from its old journal when it gets a new identity key."""


def read_facts(journal: Path) -> dict[str, Any]:
    """Returns the key-value store of any node's journal file, or an empty dict if the file can't be read."""
    uri = reader_uri(journal)
    with (
        log_and_ignore(logger, "reading the facts of a journal", sqlite3.Error, ValueError, TypeError),
        contextlib.closing(sqlite3.connect(uri, uri=True)) as db,
    ):
        return {str(key): json.loads(value) for key, value in db.execute("SELECT key, value FROM facts")}
    return {}


class OpEntry(msgspec.Struct, frozen=True):
    """An op that this node accepted.

    `result` is None while the op is applied, or if the node ended before the result was known.
    """

    op_id: str
    content: bytes
    verb: str
    target: str
    operator: str
    received_ms: int
    finished_ms: int | None
    result: dict[str, Any] | None


class Handover(msgspec.Struct, frozen=True):
    """The state that an agent process saves during an update, for the process that replaces it."""

    op_id: str
    earlier: str
    """Name of the node's state before `updating`."""
    by: str
    started_ms: int
    build: str


class Journal(JournalLog):
    """The journal of one node. Raises LocalError if its path can't be used."""

    disk_reserve: DiskReserve | None = None
    """Reserved disk space, which lets the node record ops that free space when the disk is full."""
    previous_start_ms = 0
    """Start time of the node's previous process, or 0. `next_start_ms` sets it."""

    # -- facts: small values that outlive the process

    def get(self, key: str, default: Any = None, kind: object = None) -> Any:
        """Returns the value stored under a key, decoded as the type `kind`, or else as the type of `default`.

        Returns `default` if the value is missing or has the wrong type. The latter is reported in `problems`.
        """
        text = self._facts.get(key)
        if text is None:
            return default
        try:
            return msgspec.json.decode(text, type=kind or (Any if default is None else type(default)))
        except msgspec.ValidationError:
            problem = f"journal fact {key!r}: not readable, ignored"
            if problem not in self.problems:
                logger.debug("journal fact %s: wrong type, using the default", key)
                self.problems.append(problem)
            return default

    def keys(self, prefix: str) -> list[str]:
        """Returns the stored keys with a prefix."""
        return [key for key in self._facts if key.startswith(prefix)]

    def set(self, key: str, value: Any) -> None:
        """Stores a JSON value with the next commit. None deletes the key, and an unchanged value isn't written again."""
        text = _fact_text(value)
        if self._facts.get(key) == text:
            return
        if self._closed:
            self.counters["set_after_close"] += 1
            return
        self._set_cached_fact(key, text)
        self._pending_facts[key] = text
        self._commit_soon()

    def set_urgently(self, values: Mapping[str, Any]) -> None:
        """Stores several values, and starts a durable commit without waiting for it.

        If the commit fails, the values remain in memory and `on_refused` is called.
        """
        changed = {key: value for key, value in values.items() if self._facts.get(key) != _fact_text(value)}
        if not changed:
            return
        self._require_fsync()
        for key, value in changed.items():
            self.set(key, value)
        self.start_commit()

    async def set_durably(self, key: str, value: Any) -> None:
        """Stores a JSON value and waits until it is on disk.

        On failure, raises Refused `journal_full` and changes nothing.
        """
        await self._write(Change(facts={key: _fact_text(value)}, durable=True))

    def next_incarnation(self) -> int:
        """Increments and returns the node's gossip incarnation number at start-up. Blocks until it is on disk.

        A read-only journal can't store the number, so the next process will reuse it, and detect that through gossip.
        """
        incarnation = int(self.get(INCARNATION, 0)) + 1
        if self.read_only:
            self.set(INCARNATION, incarnation)
        else:
            self._write_blocking(Change(facts={INCARNATION: _fact_text(incarnation)}, durable=True))
        return incarnation

    def next_start_ms(self, wall_ms: int) -> int:
        """Returns this process's start time, adjusted to be later than the previous start even if the clock was set back.

        Other nodes drop packets from a process that started before the newest one they have seen. The next durable write
        stores the time.
        """
        self.previous_start_ms = int(self.get(START_MS, 0))
        start_ms = max(wall_ms, self.previous_start_ms + 1)
        self.set(START_MS, start_ms)
        return start_ms

    def set_incarnation(self, incarnation: int) -> None:
        """Stores a higher gossip incarnation number, without waiting for the disk. A lower value is ignored.

        A node raises this number to refute false gossip about itself, which is too urgent to wait for a write. Losing
        the number in a power cut is safe: if the next process receives gossip about itself with the same or a higher
        number, it raises its own number again.
        """
        if incarnation > int(self.get(INCARNATION, 0)):
            self.set_urgently({INCARNATION: incarnation})

    def handover(self) -> Handover | None:
        """Returns the state that the previous agent process saved for its successor, or None if it wasn't updating."""
        handover: Handover | None = self.get(HANDOVER, kind=Handover)
        return handover

    async def set_handover(self, handover: Handover) -> None:
        """Durably saves the state for the agent process that follows an update. Raises Refused `journal_full`."""
        await self.set_durably(HANDOVER, msgspec.to_builtins(handover))

    def clear_handover(self) -> None:
        """Deletes the state that the previous agent process saved during an update."""
        self.set_urgently({HANDOVER: None})

    # -- ops

    async def accept_op(
        self,
        op_id: str,
        content: bytes,
        *,
        verb: str,
        target: str,
        operator: str,
        at_ms: int,
        body: dict[str, Any] | None = None,
        relieving: bool = False,
    ) -> OpEntry | None:
        """Durably records an op before it is applied. Returns the earlier entry for a repeated op id, and otherwise None.

        Calls for the same op id must not overlap. `content` is the hash of the signed bytes, and `body` has extra fields
        for the `control.op` record. `relieving` marks an op that frees disk space, and so may use the disk reserve.
        """
        earlier = self.find_op(op_id)
        if earlier is not None:
            logger.debug("op %s: already accepted", op_id)
            return earlier

        refuse_if_stalled("journal_full")  # else the op would be applied long after its operator has given up
        fields = {"op_id": op_id, "op": verb, "target": target, "operator": operator}
        records = [self._draft("control.op", fields | (body or {}), at_ms=at_ms)]
        row = (op_id, content, verb, target, operator, at_ms)
        statements: list[Statement] = [(journal_tables.INSERT_OP, row)]
        if (self._head.id + 1) % OP_CLEANUP_EVERY_RECORDS == 0:
            statements += journal_tables.prune_ops(
                at_ms, retention(OP_RETENTION_MS), OPS_MAX, OP_MIN_RETENTION_MS
            )

        try:
            await self._write(Change(records=records, statements=statements, durable=True))
        except Refused:
            if not relieving or not await self.release_reserve():
                raise
            logger.debug("op %s: retrying the write with space from the disk reserve", op_id)
            await self._write(Change(records=records, statements=statements, durable=True))
        return None

    async def release_reserve(self) -> bool:
        """Frees part of the reserved disk space. Returns False if none is left, or the journal is read-only."""
        if self.disk_reserve is None or self.read_only:
            return False
        return await write_in_order(self.disk_reserve.release)

    def finish_op(self, op_id: str, result: dict[str, Any], *, at_ms: int, durable: bool = False) -> None:
        """Starts to store an op's result.

        Await `commit` for completion. Without `durable`, the result survives a process exit but not a power cut.
        """
        if self._closed:
            self.counters["append_after_close"] += 1
            return
        self._add_pending(self._draft("control.result", result, at_ms=at_ms))
        text = msgspec.json.encode(result).decode()
        self._pending_statements.append((journal_tables.FINISH_OP, (at_ms, text, op_id)))
        self.start_commit(durable=durable)

    def find_op(self, op_id: str) -> OpEntry | None:
        """Returns the op accepted under an id, if any. Raises Refused `journal_full` if the journal can't be read."""
        try:
            row = self._db.execute(journal_tables.SELECT_OP, (op_id,)).fetchone()
        except sqlite3.Error as error:
            raise Refused("journal_full", f"the journal can't be read: {error}") from error
        # The file may lack the result, or after damage the whole op.
        for sql, values in self._pending_statements:
            if sql == journal_tables.INSERT_WHOLE_OP and values[0] == op_id:
                row = values
            elif sql == journal_tables.FINISH_OP and row is not None:
                finished_ms, result_json, finished_id = values
                if finished_id == op_id:
                    row = (*row[:-2], finished_ms, result_json)
        return None if row is None else _entry(row)


def _fact_text(value: Any) -> str | None:
    return None if value is None else msgspec.json.encode(value).decode()


def _entry(row: Sequence[Any]) -> OpEntry:
    op_id, content, verb, target, operator, received_ms, finished_ms, result_json = row
    result = None
    if isinstance(result_json, str):
        with log_and_ignore(logger, "decoding the result of an op", msgspec.DecodeError):
            result = msgspec.json.decode(result_json, type=dict[str, Any])
    return OpEntry(op_id, content, verb, target, operator, received_ms, finished_ms, result)
