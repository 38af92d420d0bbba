"""A node's durable journal: its chain of records, the ops that it accepted, and a few facts that must outlive
the process.

`journal_log` handles writes, crashes and damage; this module defines what is stored. Ops are kept for a day, so
that a repeated one gets the recorded answer and is never applied twice, also after a restart.
"""

from __future__ import annotations

import contextlib
import json
import sqlite3
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from agent.chain.journal import journal_tables
from agent.chain.journal.journal_log import JournalLog
from agent.chain.journal.journal_tables import Statement
from agent.chain.journal.journal_writer import Change
from agent.process.system.disk_reserve import DiskReserve
from agent.process.system.disk_threads import refuse_if_stalled, write_in_order
from discovery.errors import Refused

OPS_KEPT_MS = 24 * 3600 * 1000
OPS_MAX = 20_000
OPS_NEVER_YOUNGER_MS = 600_000
"""Minimum age at which an op may be forgotten: five times the longest lifetime of a signed op."""

INCARNATION = "incarnation"
OVERRIDE = "override"
STANDING = "standing"
CRASHES = "crashes"
TAKEN_ON = "taken_on"
LAST_PORT = "last_port"
START_MS = "start_ms"
HANDOVER = "handover"
REMEMBERED = "remembered"
TAGS = "tags"


FACTS_KEPT_ON_REKEY = (STANDING, OVERRIDE, CRASHES, LAST_PORT, REMEMBERED, TAGS)
"""Facts that a node with a new key takes over from its former journal."""


def read_facts(journal: Path) -> dict[str, Any]:
    """Returns the facts in a journal file, whichever key wrote it. Returns none if the file can't be read."""
    uri = f"{journal.absolute().as_uri()}?mode=ro"
    with (
        contextlib.suppress(sqlite3.Error, ValueError, TypeError),
        contextlib.closing(sqlite3.connect(uri, uri=True)) as db,
    ):
        return {str(key): json.loads(value) for key, value in db.execute("SELECT key, value FROM facts")}
    return {}


class OpEntry(msgspec.Struct, frozen=True):
    """An op that this node accepted. `result` is None while the op is applied, or if the node ended before the
    result was known."""

    op_id: str
    content: bytes
    verb: str
    target: str
    operator: str
    received_ms: int
    finished_ms: int | None
    result: dict[str, Any] | None


class Handover(msgspec.Struct, frozen=True):
    """State that an updating process leaves to the process that replaces it."""

    op_id: str
    earlier: str
    """Name of the node's state before `updating`."""
    by: str
    started_ms: int
    build: str


class Journal(JournalLog):
    """The journal of one node. Raises LocalError if its path can't be used."""

    disk_reserve: DiskReserve | None = None
    """Space kept free on the disk for ops that relieve a full one."""

    # -- facts: small values that outlive the process

    def get(self, key: str, default: Any = None, kind: object = None) -> Any:
        """Returns the JSON value stored under a key, as the type `kind` or that of `default`. A value of another type is
        one of `problems`, and gives the default."""
        if (text := self._facts.get(key)) is None:
            return default
        try:
            return msgspec.json.decode(text, type=kind or (Any if default is None else type(default)))
        except msgspec.ValidationError:
            if (problem := f"journal fact {key!r}: not readable, ignored") not in self.problems:
                self.problems.append(problem)
            return default

    def keys(self, prefix: str) -> list[str]:
        """Returns the stored keys with a prefix."""
        return [key for key in self._facts if key.startswith(prefix)]

    def set(self, key: str, value: Any) -> None:
        """Stores a JSON value with the next commit; None deletes it. An unchanged value costs nothing."""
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
        """Sets facts, and starts a durable commit without waiting for it. If the commit fails, the values stay in force,
        and `on_refused` is called."""
        changed = {key: value for key, value in values.items() if self._facts.get(key) != _fact_text(value)}
        if not changed:
            return
        self._require_fsync()
        for key, value in changed.items():
            self.set(key, value)
        self.start_commit()

    async def set_durably(self, key: str, value: Any) -> None:
        """Stores a JSON value, which is on disk when this returns. Refused `journal_full`; then nothing has changed."""
        await self._write(Change(facts={key: _fact_text(value)}, durable=True))

    def next_incarnation(self) -> int:
        """Returns the last incarnation + 1 for a process that starts now. Blocks until it is on disk, unless the
        journal is read-only: the next process then learns from the other members that its number is used."""
        incarnation = int(self.get(INCARNATION, 0)) + 1
        if self.read_only:
            self.set(INCARNATION, incarnation)
        else:
            self._write_blocking(Change(facts={INCARNATION: _fact_text(incarnation)}, durable=True))
        return incarnation

    def next_start_ms(self, wall_ms: int) -> int:
        """Returns the start time of this process by the wall clock, but always later than the start of the
        process before it, even if the clock was set back. Other nodes drop packets of a process that began
        before the newest one they know. The next durable write brings the time to disk."""
        start_ms = max(wall_ms, int(self.get(START_MS, 0)) + 1)
        self.set(START_MS, start_ms)
        return start_ms

    def set_incarnation(self, incarnation: int) -> None:
        """Raises the stored incarnation; a lower value changes nothing.

        A refutation can't wait for the disk, so a power cut may lose the number. That is safe: the next process refutes
        any record of its own that isn't older than its newest one, and so takes a higher number."""
        if incarnation > int(self.get(INCARNATION, 0)):
            self.set_urgently({INCARNATION: incarnation})

    def handover(self) -> Handover | None:
        """Returns the state that an update left, if one was in progress when the last process ended."""
        handover: Handover | None = self.get(HANDOVER, kind=Handover)
        return handover

    async def set_handover(self, handover: Handover) -> None:
        """Stores the state for the next process, on disk when this returns. Refused `journal_full`."""
        await self.set_durably(HANDOVER, msgspec.to_builtins(handover))

    def clear_handover(self) -> None:
        """Deletes the state that an update left."""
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
        """Records an op before it is applied, with one fsync, and returns None. If the op id is known, it
        returns the earlier entry and changes nothing. Calls for the same op id must not overlap.

        `content` is the hash of the exact signed bytes, and `body` goes into the `control.op` record. On a full
        disk a `relieving` op uses the space that was kept free.
        """
        known = self.find_op(op_id)
        if known is not None:
            return known
        refuse_if_stalled("journal_full")  # else the op would be applied long after its operator has given up
        facts = {"op_id": op_id, "op": verb, "target": target, "operator": operator}
        records = [self._draft("control.op", facts | (body or {}), at_ms=at_ms)]
        row = (op_id, content, verb, target, operator, at_ms)
        statements: list[Statement] = [(journal_tables.INSERT_OP, row)]
        if (self._head.id + 1) % 128 == 0:
            statements += journal_tables.forget_ops(at_ms, OPS_KEPT_MS, OPS_MAX, OPS_NEVER_YOUNGER_MS)
        try:
            await self._write(Change(records=records, statements=statements, durable=True))
        except Refused:
            if not relieving or not await self.release_reserve():
                raise
            await self._write(Change(records=records, statements=statements, durable=True))
        return None

    async def release_reserve(self) -> bool:
        """Frees a piece of the reserve. Returns False if that can't help."""
        if self.disk_reserve is None or self.read_only:
            return False
        return await write_in_order(self.disk_reserve.release)

    def finish_op(self, op_id: str, result: dict[str, Any], *, at_ms: int, durable: bool = False) -> None:
        """Starts to store the result of an op; `commit` waits for that. Without `durable` the result survives the end of
        the process but no power cut."""
        if self._closed:
            self.counters["append_after_close"] += 1
            return
        self._add_pending(self._draft("control.result", result, at_ms=at_ms))
        text = msgspec.json.encode(result).decode()
        self._pending_statements.append((journal_tables.FINISH_OP, (at_ms, text, op_id)))
        self.start_commit(durable=durable)

    def find_op(self, op_id: str) -> OpEntry | None:
        """Returns the op accepted under an id, if any. Refused `journal_full` if the journal can't be read."""
        try:
            row = self._db.execute(journal_tables.SELECT_OP, (op_id,)).fetchone()
        except sqlite3.Error as error:
            raise Refused("journal_full", f"the journal can't be read: {error}") from error
        # The file may lack the result, or after damage the whole op.
        for sql, values in self._pending_statements:
            if sql == journal_tables.INSERT_WHOLE_OP and values[0] == op_id:
                row = values
            elif sql == journal_tables.FINISH_OP and values[2] == op_id and row is not None:
                row = (*row[:6], *values[:2])
        return None if row is None else _entry(row)


def _fact_text(value: Any) -> str | None:
    return None if value is None else msgspec.json.encode(value).decode()


def _entry(row: Sequence[Any]) -> OpEntry:
    result = None
    if isinstance(row[7], str):
        with contextlib.suppress(msgspec.DecodeError):
            result = msgspec.json.decode(row[7], type=dict[str, Any])
    op_id, content, verb, target, operator, received_ms, finished_ms = row[:7]
    return OpEntry(op_id, content, verb, target, operator, received_ms, finished_ms, result)
