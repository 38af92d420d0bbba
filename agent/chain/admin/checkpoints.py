"""Stores checkpoints of the admin chain's fold on disk, so that a start reads only the records since then.

A checkpoint names the records that it contains: the newest of each feed with its hash, and the missing numbers
below. It is ignored if it doesn't match the feeds, was altered, or belongs to another version of the fold or
another first roster. Recent checkpoints are close together and older ones further apart: slot n holds the last
of every 2ⁿ-th checkpoint.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import msgspec

from agent.chain.admin.admin_fold import Checkpoint
from agent.chain.admin.admin_reader import ReadMark
from agent.chain.admin.admin_record import ADMIN
from agent.chain.replication.feed_store import FeedStore
from agent.chain.verify import RecordRef
from discovery.errors import Refused

CHECKPOINT_SLOTS = 8
NOTE_PREFIX = "admin fold"


class StoredCheckpoint(msgspec.Struct, frozen=True):
    """A checkpoint as it is stored. `of` is the key of its fold; `read` and `again` name the records that it
    contains and lacks."""

    of: bytes
    serial: int
    checkpoint: Checkpoint
    read: list[tuple[bytes, RecordRef]]
    again: list[tuple[bytes, int, int]] = []

    def read_mark(self) -> ReadMark:
        """Returns the progress of a reader that continues from this checkpoint."""
        return ReadMark(self.read, self.again)


class CheckpointStore:
    """The stored checkpoints of the fold with the key `of`."""

    def __init__(self, store: FeedStore, of: bytes) -> None:
        self._store = store
        self._of = of
        self._serials: dict[int, int] = {}
        """Serial number of the checkpoint in each slot."""
        for slot in range(CHECKPOINT_SLOTS):
            if (kept := self._read(slot)) is not None:
                self._serials[slot] = kept.serial

    def newest_first(self) -> Iterator[StoredCheckpoint]:
        """Yields the checkpoints that match the feeds, newest first."""
        for slot in sorted(self._serials, key=lambda slot: -self._serials[slot]):
            kept = self._read(slot)
            if kept is not None and self._fits(kept):
                yield kept

    async def store(
        self, checkpoint: Checkpoint, mark: ReadMark, again: list[tuple[bytes, int, int]]
    ) -> bool:
        """Stores a checkpoint that was made when a reader was at `mark` without the records in `again`. Returns
        False if the disk refused."""
        serial = max(self._serials.values(), default=0) + 1
        slot = min((serial & -serial).bit_length(), CHECKPOINT_SLOTS) - 1
        kept = StoredCheckpoint(
            self._of, serial, checkpoint, list(mark.read.items()), [*mark.gap_spans(), *again]
        )
        with contextlib.suppress(Refused):
            await self._store.write_note(f"{NOTE_PREFIX} {slot}", msgspec.msgpack.encode(kept))
            self._serials[slot] = serial
            return True
        return False

    def _read(self, slot: int) -> StoredCheckpoint | None:
        with contextlib.suppress(msgspec.MsgspecError):
            kept = msgspec.msgpack.decode(
                self._store.read_note(f"{NOTE_PREFIX} {slot}") or b"", type=StoredCheckpoint
            )
            return kept if kept.of == self._of else None
        return None

    def _fits(self, kept: StoredCheckpoint) -> bool:
        feeds = {feed.writer: feed for feed in self._store.feeds(ADMIN)}
        for writer, link in kept.read:
            feed = feeds.get(writer)
            if feed is None or feed.head.id < link.id:
                return False
            if feed.head != link and self._store.hashes(ADMIN, writer, link.id, link.id) != [link]:
                return False
        return True
