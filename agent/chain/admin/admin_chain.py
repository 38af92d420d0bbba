"""One node's copy of the admin chain: computes the state from its records (the fold), and commits new records.

Each op is validated before it is written, so an op that would be void is refused with the reason. Records that arrive
late, or are restored after damage, are applied at their position in the order.

Only the newest records stay in memory, and checkpoints of the state are stored on disk. If a record sorts before
those in memory, the chain is replayed from the newest checkpoint before that record, or from the beginning (a
refold). Until then, the state doesn't include the record.
"""

import asyncio
import contextlib
import hashlib
import logging
import time
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import msgspec

from agent.chain.admin import admin_record
from agent.chain.admin.access_set import AccessSet
from agent.chain.admin.access_state import AccessState
from agent.chain.admin.admin_fold import AdminFold, checkpoint_key, fits
from agent.chain.admin.admin_reader import (
    RECORDS_PER_STEP,
    AdminReader,
    ReadMark,
    SortKey,
    VerifiedRecords,
    position_of,
    state_sort_key,
)
from agent.chain.admin.admin_record import ADMIN, OP, OWN, RESULT, AdminEvent
from agent.chain.admin.admin_rules import VoidReason
from agent.chain.admin.admin_state import AdminState, Spec
from agent.chain.admin.checkpoints import CheckpointStore, StoredCheckpoint
from agent.chain.admin.size_limit import check_size_limit, size_warning
from agent.chain.admin.windows import WINDOW
from agent.chain.hlc import HybridClock, Position, next_stamp, parse_stamp, stamp_after
from agent.chain.record import DISPATCHED, Record, record_hash
from agent.chain.replication.feed_reader import StoredRecord
from agent.chain.replication.feed_store import FeedStore
from agent.protocol.ops.message import decode_op
from agent.system.runtime.event_log import wall_ms
from agent.text.quantities import KEEP_BYTES_MAX
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, RemoteError
from discovery.identity import Identity
from discovery.topic import Topic

logger = logging.getLogger(__name__)

HELD_EVENTS_MIN = 64
"""Minimum number of recent events that stay in memory, so that a slightly late event is cheap to insert.

`save` also writes a checkpoint once this many records are new.
"""
CHECKPOINT_FACTOR = 4
"""Number of records between two checkpoints, as a multiple of HELD_EVENTS_MIN.

A larger backlog is sorted by position before it is read.
"""
QUIET_S = 0.1
"""Time without new records before a long refold starts."""
VERIFIED_NOTE = "admin checked"


class Committer(Protocol):
    """The methods of `Replicator` that this module uses."""

    clock: HybridClock

    async def commit(
        self, chain: str, kind: str, body: Mapping[str, Any] | None = None, *, timeout_s: float = 2.0
    ) -> Any: ...


class AdminChain:
    """The replicated log of one mesh's operator commands. `access()` returns the records of its operators and members."""

    def __init__(
        self,
        store: FeedStore,
        commits: Committer,
        identity: Identity,
        access: Callable[[], AccessSet],
        *,
        now_ms: Callable[[], int] = wall_ms,
        hold: int = HELD_EVENTS_MIN,
        limit_bytes: int = KEEP_BYTES_MAX,
    ) -> None:
        mesh = access().mesh
        genesis = self._genesis = access().genesis
        self._access = access
        self.record_read: Topic[[StoredRecord]] = Topic()
        """Published for each record that is about to be folded."""
        self._limit_bytes = limit_bytes
        self._held_min = hold
        self._checkpoint_after = CHECKPOINT_FACTOR * hold
        self.reader = AdminReader(store, mesh)
        self._checkpoints = CheckpointStore(store, checkpoint_key(mesh, genesis))
        self.fold = self._fold_from(None, access().state)
        self._mark = ReadMark()
        """Tracks which records have been read into the fold."""
        self._replaced = self.reader.replaced_count()
        """The reader's `replaced_count` at the last refold."""
        self._store = store
        self._commits = commits
        self._pub = identity.pub
        self._mesh = mesh
        self._now_ms = now_ms
        self._catching_up = asyncio.Lock()
        self._stored_count = 0
        """Number of records in the last stored checkpoint."""
        self._stored_verified = b""
        self._refold_s = 0.0
        """Duration of the last refold."""

    async def load(self) -> AdminState:
        """Reads the chain when a process starts and returns the state.

        Signatures that an earlier process verified are not verified again, and records below the checkpoint are not
        read.
        """
        self._stored_verified = self._store.read_note(VERIFIED_NOTE) or b""
        self.reader.verified = VerifiedRecords(self._stored_verified)
        async with self._catching_up:
            await self._refold()

        # Records before the checkpoint aren't read, but they must advance the clock too.
        for feed in self._store.feeds(ADMIN):
            for stored in self._store.tail(ADMIN, feed.writer, 1):
                with log_and_ignore(logger, "reading the newest stamp of a feed", RemoteError):
                    stamp = parse_stamp((stored.record.body or {}).get("hlc"))
                    self._commits.clock.observe(stamp, self._now_ms())
        state = await self.catch_up()
        await self.save()
        return state

    async def catch_up(self) -> AdminState:
        """Applies all new records and returns the state. Works in short steps, so as not to block the event loop."""
        async with self._catching_up:
            while True:
                if self.fold.needs_refold or self.reader.unread_count(self._mark) > self._checkpoint_after:
                    await self._refold()
                read_count = 0
                while read_count < self._checkpoint_after and (
                    batch_size := self._read_new(RECORDS_PER_STEP)
                ):
                    read_count += batch_size
                    await asyncio.sleep(0)
                self._advance()
                if not read_count and not self.fold.needs_refold:
                    break
            if self.fold.count - self._stored_count >= self._checkpoint_after:
                await self._store_checkpoint()
        return self.fold.state

    async def save(self) -> None:
        """Saves the list of verified signatures, and also a checkpoint of the state if there are enough new records.

        Call it from time to time and before the process ends.
        """
        async with self._catching_up:
            packed = self.reader.verified.packed()
            if packed != self._stored_verified:
                with log_and_ignore(logger, "storing the list of verified records", Refused):
                    await self._store.write_note(VERIFIED_NOTE, packed)
                    self._stored_verified = packed
            if self.fold.count - self._stored_count >= self._held_min:
                await self._store_checkpoint()

    def state(self) -> AdminState:
        """Returns the current state, after applying a small backlog of new records (0.3 ms each).

        A large backlog, and records that require rebuilding the state, are left to `catch_up`.
        """
        if self.reader.unread_count(self._mark) <= self._checkpoint_after:
            while self._read_new(self._checkpoint_after):
                pass
        return self._advance()

    def _read_new(self, limit: int) -> int:
        """Reads up to `limit` new records, and queues them to be applied to the state. Returns their count."""
        records = self.reader.read_filled_gaps(self._mark) or self.reader.read_next(self._mark, limit)
        for stored in records:
            event = self.reader.event(stored)
            if event is not None:
                self._add_event(stored, event)
        return len(records)

    def _add_event(self, stored: StoredRecord, event: AdminEvent) -> None:
        self.record_read.publish(stored)
        self._commits.clock.observe(event.position.stamp, self._now_ms())
        if state_sort_key(stored) is not None and event.defect is None:
            self.fold.add([_without_signed_bytes(event)])

    def _advance(self) -> AdminState:
        if self._replaced != self.reader.replaced_count():
            self.fold.needs_refold = True
        self.fold.use_access(self._access().state)
        state = self.fold.advance()
        self.fold.trim(self._held_min)
        return state

    # --- refold

    async def _refold(self) -> None:
        """Rebuilds the state by replaying records from the newest usable checkpoint.

        Records that arrive meanwhile are read afterwards.
        """
        await self._wait_until_quiet()
        started_s = time.monotonic()
        heads = self.reader.heads()
        replaced = self.reader.replaced_count()
        while True:
            access = self._access().state
            saved, mark, sort_keys = await self._find_start(heads, access, replaced)
            fold = self._fold_from(saved, access)
            count = 0
            async for stored, event in self.reader.in_order(sort_keys, mark):
                self.record_read.publish(stored)
                fold.use_access(self._access().state)
                self._commits.clock.observe(event.position.stamp, self._now_ms())
                if event.defect is None:
                    fold.add([_without_signed_bytes(event)])
                count += 1
                if count % RECORDS_PER_STEP == 0:
                    fold.advance()
                    fold.trim(self._held_min)
            fold.use_access(self._access().state)
            fold.advance()
            if not fold.needs_refold:
                break
            logger.debug("admin chain: replaying again, because the access set has changed")

        logger.debug("admin chain: replayed %d records, from a checkpoint: %s", count, saved is not None)
        if saved is not None:
            self._commits.clock.observe(saved.checkpoint.end.stamp, self._now_ms())
        self.fold = fold
        self._mark = mark
        self._replaced = replaced
        self._refold_s = time.monotonic() - started_s
        self._stored_count = 0 if saved is None else saved.checkpoint.count

    async def _wait_until_quiet(self) -> None:
        """Waits until records stop arriving, but no longer than the last rebuild of the state took.

        This avoids one rebuild per batch while a long chain is being replicated.
        """
        if self._refold_s <= QUIET_S:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._refold_s):
                previous_heads = None
                heads = self.reader.heads()
                while previous_heads != heads:
                    await asyncio.sleep(QUIET_S)
                    previous_heads = heads
                    heads = self.reader.heads()

    def _fold_from(self, saved: StoredCheckpoint | None, access: AccessState) -> AdminFold:
        base = None if saved is None else saved.checkpoint
        interval = max(1, self._held_min // 2)
        return AdminFold(self._genesis, access, base=base, checkpoint_every=interval)

    async def _find_start(
        self, heads: Mapping[bytes, Any], access: AccessState, replaced: int
    ) -> tuple[StoredCheckpoint | None, ReadMark, list[SortKey]]:
        """Finds the checkpoint from which to rebuild the state. Returns (checkpoint, read progress, sort keys).

        The checkpoint is None if the rebuild must start at the first record. The sort keys identify the records to replay,
        and the read progress already includes those records.
        """
        for saved in self._checkpoints.newest_first():
            if saved.replaced == replaced and fits(saved.checkpoint.state, access):
                mark = saved.read_mark()
                sort_keys = await self.reader.sort_keys(mark, heads)
                if not sort_keys or position_of(sort_keys[0]) > saved.checkpoint.end:
                    return saved, mark, sort_keys
        mark = ReadMark()
        return None, mark, await self.reader.sort_keys(mark, heads)

    async def _store_checkpoint(self) -> None:
        """Saves a checkpoint of the admin state to disk, so that a restart needn't replay all records."""
        checkpoint = self.fold.checkpoint()
        if checkpoint is None or checkpoint.count == self._stored_count:
            return
        held = [event.position for event in self.fold.held_events()]
        writers = {position.node: self.reader.writer_of(position.node) for position in held}
        # The held events were read but aren't in the checkpoint, so the next process must read them again.
        excluded = []
        for position in held:
            writer = writers[position.node]
            if writer is not None:
                excluded.append((writer, position.number, position.number))
        if await self._checkpoints.store(checkpoint, self._mark, excluded, self._replaced):
            self._stored_count = checkpoint.count

    # --- queries

    async def verdicts(self) -> list[tuple[AdminEvent, VoidReason | None]]:
        """Returns (event, reason why it is invalid) for each record that can change the state, in order.

        The reason is None for a valid record.
        """
        await self.catch_up()
        authority_check = self.fold.authority_check()
        sort_keys = await self.reader.sort_keys(ReadMark(), self.reader.heads())
        return [
            (event, authority_check.void_reason(event)) async for _, event in self.reader.in_order(sort_keys)
        ]

    def spec_bytes(self, spec: Spec) -> bytes | None:
        """Returns the bytes of a spec from its record, or None while that record is missing here."""
        for feed in self._store.feeds(ADMIN):
            if feed.node != spec.position.node:
                continue
            for stored in self._store.records(ADMIN, feed.writer, spec.position.number - 1):
                content = (stored.record.body or {}).get("content")
                is_intact = isinstance(content, bytes) and hashlib.sha256(content).hexdigest() == spec.sha256
                return content if is_intact and stored.record.id == spec.position.number else None
        return None

    def size_warning(self) -> str | None:
        """Returns a warning message if the chain is nearly full."""
        return size_warning(self._size(), self._limit_bytes)

    def _size(self) -> int:
        return sum(feed.bytes for feed in self._store.feeds_by_writer(ADMIN).values())

    def last_position(self, fingerprint: str) -> Position | None:
        """Returns the position of the newest valid record that a key signed. A revocation invalidates only later records."""
        self.state()
        return self.fold.last_position(fingerprint)

    async def commit_op(
        self, message: bytes, signature: str, by: str, content: bytes | None = None, *, timeout_s: float = 2.0
    ) -> Any:
        """Commits an op whose signature this node has verified. `by` is the name of the signer.

        Returns the result of `Replicator.commit`. Raises Refused if the op is malformed or would be invalid, or if the
        chain or the disk is full.
        """
        await self.catch_up()
        op = decode_op(message)
        body = admin_record.op_body(op, message, signature, by, content)
        refusal = self._refusal(body)
        if refusal is not None:
            logger.debug("op %s (%s): refused with %s", op.op_id, op.verb, refusal.code)
            raise refusal
        check_size_limit(op.verb, self._size() + len(message) + len(content or b""), self._limit_bytes)
        return await self._commits.commit(ADMIN, OP, self._with_order_stamp(body), timeout_s=timeout_s)

    async def commit_own_state(self, verb: str, **fields: Any) -> Any:
        """Commits a record that no operator signs, such as this node's maintenance state.

        The chain's size limit is checked only for the start of a scheduled patch window, because every other unsigned
        record results from an op that was already accepted.
        """
        if verb == WINDOW:
            check_size_limit(verb, self._size(), self._limit_bytes)
        return await self._commits.commit(
            ADMIN, OWN, self._with_order_stamp(admin_record.own_body(verb, **fields))
        )

    async def commit_result(
        self, op_id: str, verb: str | None, result: str, reason: str | None, code: str | None = None
    ) -> Any:
        """Appends the result of an op that this node has executed to the admin chain."""
        return await self._commits.commit(
            ADMIN, RESULT, admin_record.result_body(op_id, verb, result, reason, code)
        )

    def _with_order_stamp(self, body: dict[str, Any]) -> dict[str, Any]:
        """Adds an `after` stamp to the body if the new record would otherwise sort before an existing record.

        That happens if a node's clock was ahead at an earlier commit. The later decision must still take precedence.
        """
        end = stamp_after(self.fold.end)
        if end > next_stamp(self._commits.clock.last, self._now_ms()):
            return {**body, "after": list(end)}
        return body

    def _refusal(self, body: dict[str, Any]) -> Refused | None:
        """Returns the error that would make an op record with this body invalid, or None if the record would be valid."""
        self.state()
        now_ms = self._now_ms()
        stamp = next_stamp(self._commits.clock.last, now_ms)
        record = Record(
            id=self._store.head_of(ADMIN, self._pub).id + 1,
            kind=OP,
            emitted_at_ms=stamp.wall_ms,
            disposition=DISPATCHED,
            prev=bytes(32),
            body={**self._with_order_stamp(body), "hlc": list(stamp)},
        )
        event = admin_record.read_event(record, record_hash(b""), self._pub, self._mesh)
        assert event is not None
        return self.fold.refusal(event, now_ms)


def _without_signed_bytes(event: AdminEvent) -> AdminEvent:
    """Returns the event without its signed message and signature, which only the audit log needs."""
    return msgspec.structs.replace(event, message=None, signature=None)
