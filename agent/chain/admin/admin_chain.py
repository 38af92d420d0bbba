"""The admin chain of a mesh on one node: reads and folds its records, and commits new ones.

The fold judges each commit before it is written, so an op that would be void is refused with the reason.
Records that arrive late, or after damage, are read when they arrive and folded at their place in the order.

The fold holds only the newest records, and checkpoints of it are stored on disk. For a record that belongs
before the held ones, the chain is folded again from the newest checkpoint that stands before it, or from the
beginning. Until that is done the state does not include the record.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import msgspec

from agent.chain.admin import admin_record
from agent.chain.admin.admin_fold import AdminFold, checkpoint_key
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
from agent.chain.admin.admin_state import AdminState, Revocation, Spec
from agent.chain.admin.checkpoints import CheckpointStore, StoredCheckpoint
from agent.chain.admin.size_limit import check_room, size_warning
from agent.chain.admin.windows import WINDOW
from agent.chain.hlc import HybridClock, Position, next_stamp, parse_stamp, stamp_after
from agent.chain.record import DISPATCHED, Record, record_hash
from agent.chain.replication.feed_reader import StoredRecord
from agent.chain.replication.feed_store import FeedStore
from agent.core.ops.message import decode_op
from agent.core.quantities import KEEP_BYTES_MAX
from agent.process.event_log import wall_ms
from discovery.errors import Refused, RemoteError
from discovery.identity import Identity

HELD_EVENTS_MIN = 64
"""Minimum number of events that the fold holds, so that an event that is a little late costs next to nothing.
So many new records also justify a checkpoint on disk when the process ends."""
CHECKPOINT_FACTOR = 4
"""Number of held events, as a multiple of the minimum, between two checkpoints while the process runs. If more
records than that are new, they are read in their order and not in that of the file."""
QUIET_S = 0.1
"""Time without new records before a long refold starts."""
VERIFIED_NOTE = "admin checked"


class Commits(Protocol):
    """The methods of `Replicator` that this module uses."""

    clock: HybridClock

    async def commit(
        self, chain: str, kind: str, body: Mapping[str, Any] | None = None, *, timeout_s: float = 2.0
    ) -> Any: ...


class AdminChain:
    """The admin chain of one mesh. `genesis` is the first roster, in lines of `authorized_keys`."""

    def __init__(
        self,
        store: FeedStore,
        commits: Commits,
        identity: Identity,
        mesh: str,
        genesis: str | list[str],
        *,
        now_ms: Callable[[], int] = wall_ms,
        hold: int = HELD_EVENTS_MIN,
        limit_bytes: int = KEEP_BYTES_MAX,
    ) -> None:
        self._limit_bytes = limit_bytes
        self._genesis = genesis
        self._held_min, self._checkpoint_after = hold, CHECKPOINT_FACTOR * hold
        self.reader = AdminReader(store, mesh)
        self._checkpoints = CheckpointStore(store, checkpoint_key(mesh, genesis))
        self.fold = self._fold_from(None, {}, {})
        self._mark = ReadMark()
        """The records that were read into the fold."""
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
        """Reads the chain when a process starts and returns the state. Signatures that an earlier process
        verified are not verified again, and records below the checkpoint are not read."""
        self._stored_verified = self._store.read_note(VERIFIED_NOTE) or b""
        self.reader.verified = VerifiedRecords(self._stored_verified)
        async with self._catching_up:
            await self._refold()
        for feed in self._store.feeds(
            ADMIN
        ):  # records below the checkpoint are not read, but they advance the clock too
            for stored in self._store.tail(ADMIN, feed.writer, 1):
                with contextlib.suppress(RemoteError):
                    stamp = parse_stamp((stored.record.body or {}).get("hlc"))
                    self._commits.clock.observe(stamp, self._now_ms())
        state = await self.catch_up()
        await self.save()
        return state

    async def catch_up(self) -> AdminState:
        """Reads and folds new records in short steps, so that the event loop is not blocked, and returns the
        state."""
        async with self._catching_up:
            while True:
                if self.fold.needs_refold or self.reader.unread_count(self._mark) > self._checkpoint_after:
                    await self._refold()
                taken = 0
                while taken < self._checkpoint_after and (found := self._read_new(RECORDS_PER_STEP)):
                    taken += found
                    await asyncio.sleep(0)
                self._advance()
                if not taken and not self.fold.needs_refold:
                    break
            if self.fold.count - self._stored_count >= self._checkpoint_after:
                await self._store_checkpoint()
        return self.fold.state

    async def save(self) -> None:
        """Stores which signatures were verified, and a checkpoint if enough records are new. Call it from time
        to time and before the process ends."""
        async with self._catching_up:
            packed = self.reader.verified.packed()
            if packed != self._stored_verified:
                with contextlib.suppress(Refused):
                    await self._store.write_note(VERIFIED_NOTE, packed)
                    self._stored_verified = packed
            if self.fold.count - self._stored_count >= self._held_min:
                await self._store_checkpoint()

    def state(self) -> AdminState:
        """Returns the current state. It reads and folds a few new records at once (0.3 ms each). Larger
        numbers, and records that belong further back, are left to `catch_up`."""
        if self.reader.unread_count(self._mark) <= self._checkpoint_after:
            while self._read_new(self._checkpoint_after):
                pass
        return self._advance()

    def _read_new(self, most: int) -> int:
        """Reads up to `most` new records into the fold and returns how many."""
        found = self.reader.read_filled_gaps(self._mark) or self.reader.read_next(self._mark, most)
        for stored in found:
            event = self.reader.event(stored)
            if event is not None:
                self._add_event(stored, event)
        return len(found)

    def _add_event(self, stored: StoredRecord, event: AdminEvent) -> None:
        self._commits.clock.observe(event.position.stamp, self._now_ms())
        if state_sort_key(stored) is not None and event.defect is None:
            self.fold.add([_without_signed_bytes(event)])

    def _advance(self) -> AdminState:
        for node, number in self.reader.forks().items():
            self.fold.add_fork(node, number)
        state = self.fold.advance()
        self.fold.trim(self._held_min)
        return state

    # --- refold

    async def _refold(self) -> None:
        """Folds again from the newest checkpoint that stands before all records which are not in it. Records
        that arrive meanwhile are read afterwards."""
        await self._wait_until_quiet()
        began = time.monotonic()
        ends = self.reader.heads()
        forks = self.reader.forks()
        cuts: dict[str, Revocation] = {}
        while True:
            kept, mark, places = await self._find_start(ends, cuts, forks)
            fold = self._fold_from(kept, cuts, forks)
            count = 0
            async for _, event in self.reader.in_order(places, mark):
                self._commits.clock.observe(event.position.stamp, self._now_ms())
                if event.defect is None:
                    fold.add([_without_signed_bytes(event)])
                count += 1
                if count % RECORDS_PER_STEP == 0:
                    fold.advance()
                    fold.trim(self._held_min)
            state = fold.advance()
            if not fold.needs_refold:
                break
            cuts = state.cuts
        if kept is not None:
            self._commits.clock.observe(kept.checkpoint.end.stamp, self._now_ms())
        self.fold, self._mark = fold, mark
        self._refold_s = time.monotonic() - began
        self._stored_count = 0 if kept is None else kept.checkpoint.count

    async def _wait_until_quiet(self) -> None:
        """Waits while more records arrive, at most as long as the last refold took. So a long chain that
        arrives feed by feed is not folded again for each piece."""
        if self._refold_s <= QUIET_S:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._refold_s):
                seen, now = None, self.reader.heads()
                while seen != now:
                    await asyncio.sleep(QUIET_S)
                    seen, now = now, self.reader.heads()

    def _fold_from(
        self, kept: StoredCheckpoint | None, cuts: Mapping[str, Revocation], forks: Mapping[int, int]
    ) -> AdminFold:
        base = None if kept is None else kept.checkpoint
        every = max(1, self._held_min // 2)
        return AdminFold(self._genesis, base=base, cuts=cuts, forks=forks, checkpoint_every=every)

    async def _find_start(
        self, ends: Mapping[bytes, Any], cuts: Mapping[str, Revocation], forks: Mapping[int, int]
    ) -> tuple[StoredCheckpoint | None, ReadMark, list[SortKey]]:
        """Returns the checkpoint to continue from (None: the beginning), the read mark at that point, and the
        records to fold."""
        for kept in self._checkpoints.newest_first():
            if kept.checkpoint.fits(cuts, forks):
                mark = kept.read_mark()
                places = await self.reader.sort_keys(mark, ends)
                if not places or position_of(places[0]) > kept.checkpoint.end:
                    return kept, mark, places
        mark = ReadMark()
        return None, mark, await self.reader.sort_keys(mark, ends)

    async def _store_checkpoint(self) -> None:
        """Stores a checkpoint of the fold on disk."""
        checkpoint = self.fold.checkpoint()
        if checkpoint is None or checkpoint.count == self._stored_count:
            return
        held = [event.position for event in self.fold.held_events()]
        writers = {position.node: self.reader.writer_of(position.node) for position in held}
        again = [(w, p.number, p.number) for p in held if (w := writers[p.node]) is not None]
        if await self._checkpoints.store(checkpoint, self._mark, again):
            self._stored_count = checkpoint.count

    # --- queries

    async def verdicts(self) -> list[tuple[AdminEvent, VoidReason | None]]:
        """Returns every record that may count, in order, with the reason why it is void, or None."""
        await self.catch_up()
        judge = self.fold.authority_check()
        places = await self.reader.sort_keys(ReadMark(), self.reader.heads())
        return [(event, judge.void_reason(event)) async for _, event in self.reader.in_order(places)]

    def spec_bytes(self, spec: Spec) -> bytes | None:
        """Returns the bytes of a spec from its record, or None while that record is missing here."""
        for feed in self._store.feeds(ADMIN):
            if feed.node != spec.position.node:
                continue
            for stored in self._store.records(ADMIN, feed.writer, spec.position.number - 1):
                found = (stored.record.body or {}).get("content")
                whole = isinstance(found, bytes) and hashlib.sha256(found).hexdigest() == spec.sha256
                return found if whole and stored.record.id == spec.position.number else None
        return None

    def size_warning(self) -> str | None:
        """Returns a line for people if the chain is nearly full."""
        return size_warning(self._size(), self._limit_bytes)

    def _size(self) -> int:
        return sum(feed.bytes for feed in self._store.feeds_by_writer(ADMIN).values())

    def last_position(self, fingerprint: str) -> Position | None:
        """Returns the position of the newest valid record of a key, which a revocation should name."""
        self.state()
        return self.fold.last_position(fingerprint)

    async def commit_op(
        self, message: bytes, signature: str, by: str, content: bytes | None = None, *, timeout_s: float = 2.0
    ) -> Any:
        """Commits an operator's op whose signature this node has verified; `by` is the name of the signer.

        Returns the result of `Replicator.commit`. Refused with the reason for which the fold would call the op
        void, or as by `decode_op`, `check_room` or the store.
        """
        await self.catch_up()
        op = decode_op(message)
        body = admin_record.op_body(op, message, signature, by, content)
        refusal = self._refusal(body)
        if refusal is not None:
            raise refusal
        check_room(op.verb, self._size() + len(message) + len(content or b""), self._limit_bytes)
        return await self._commits.commit(ADMIN, OP, self._with_order_stamp(body), timeout_s=timeout_s)

    async def commit_own_state(self, verb: str, **fields: Any) -> Any:
        """Commits a statement of this node about itself: the verb `maintenance` with `state` and `reason`. Only a
        window needs room: all other statements follow from a command."""
        if verb == WINDOW:
            check_room(verb, self._size(), self._limit_bytes)
        return await self._commits.commit(
            ADMIN, OWN, self._with_order_stamp(admin_record.own_body(verb, **fields))
        )

    async def commit_result(self, op_id: str, verb: str | None, result: str, reason: str | None) -> Any:
        """Commits the result of an op at this node."""
        return await self._commits.commit(
            ADMIN, RESULT, admin_record.result_body(op_id, verb, result, reason)
        )

    def _with_order_stamp(self, body: dict[str, Any]) -> dict[str, Any]:
        """Returns the body of the next commit, with an `after` stamp if its place is later than now. That
        happens if the clock of a node was ahead at an earlier commit: a later decision has to count all the
        same."""
        end = stamp_after(self.fold.end)
        return (
            {**body, "after": list(end)}
            if end > next_stamp(self._commits.clock.last, self._now_ms())
            else body
        )

    def _refusal(self, body: dict[str, Any]) -> Refused | None:
        """Returns the reason why the fold would not count a record with this body now, or None."""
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
    """Returns the event without the parts that only an audit needs."""
    return msgspec.structs.replace(event, message=None, signature=None)
